"""A file in an embedded database's directory that identifies the last write that was applied to it.

Backups of the directory include the file, so it reveals that only Chroma or only the log was restored.
"""

from __future__ import annotations

import os
import struct
from pathlib import Path
from uuid import NAMESPACE_URL, uuid4, uuid5

from ...errors import ConflictError
from .binding import ADVICE
from .progress import OwnedProgress, Progress
from .streams import FORMAT_VERSION, Stream, check_version

FORMAT = struct.Struct("<I16sQq")
"""The version, ``State.checkpoint_id``, and the write's SeqId and time.

This fits in a sector, so updates are atomic.
"""


class Checkpoint:
    """The checkpoint file, saved after Chroma's files and before ``Progress``. Saving needs its lock."""

    def __init__(self, directory: Path, writes: Stream, progress: Progress) -> None:
        self._path = directory / f"stratalog-{uuid5(NAMESPACE_URL, writes.name).hex}.checkpoint"
        self._writes = writes
        self._progress = progress
        self.id = progress.state.checkpoint_id or uuid4().hex

    def save(self, seq_id: int, unix_micros: int) -> None:
        with open(os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o666), "wb") as file:
            file.write(FORMAT.pack(FORMAT_VERSION, bytes.fromhex(self.id), seq_id, unix_micros))
            file.flush()
            getattr(os, "fdatasync", os.fsync)(file)  # macOS has only the latter.

    def is_current(self) -> bool:
        """Return whether the database has every write that the log has applied. This needs no lock."""
        position = self._progress.state.position
        id, seq_id, _ = self._read()
        return id.hex() == self.id and seq_id >= position

    def recover(self, progress: OwnedProgress, history: bool, resync: bool) -> None:
        """Skip the writes that Chroma already has. Unless ``resync`` is set, raise if writes were lost."""
        state = progress.state
        if not self.is_current():
            if state.checkpoint_id is not None and not resync:
                raise ConflictError(
                    f"the database in {self._path.parent} is older than the log, or was used with another "
                    f"log, according to {self._path.name}; {ADVICE}"
                )
            return self.save(state.position, 0)
        _, seq_id, unix_micros = self._read()
        position, offset = state.position, state.offset
        for record in self._writes.records(position):
            # A restored log assigns the lost SeqIds again, to writes with later times.
            if record.seq_id > seq_id or record.unix_micros > unix_micros:
                break
            position, offset = record.seq_id, record.log_offset
        if position < seq_id and history and not resync:
            raise ConflictError(
                f"the log is older than the database in {self._path.parent}, so its history is incomplete; "
                f"{ADVICE}"
            )
        progress.save(position=position, offset=offset)
        self.save(position, unix_micros)

    def _read(self) -> tuple[bytes, int, int]:
        data = self._path.read_bytes() if self._path.exists() else b""
        check_version(int.from_bytes(data[:4], "little"), str(self._path))
        return FORMAT.unpack(data)[1:] if len(data) == FORMAT.size else (b"", 0, 0)
