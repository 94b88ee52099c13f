"""A file in an embedded database's directory that identifies the last write that was applied to it.

Backups of the directory include the file, so it reveals that only Chroma or only the log was restored.
"""

from __future__ import annotations

import os
import struct
import time
from pathlib import Path
from uuid import NAMESPACE_URL, uuid4, uuid5

from ...errors import ConflictError
from ...ingest import Ingest
from .binding import ADVICE
from .catalog import Catalog
from .database import UNUSED_PREFIX
from .files import QueuedWrite, last_writes, uses_plugin
from .progress import OwnedProgress, Progress
from .streams import FORMAT_VERSION, Stream, check_version, databases, split_id

FORMAT = struct.Struct("<I16sQq")
"""The version, ``State.checkpoint_id``, the write's SeqId, and the Unix second of saving.

This fits in a sector, so updates are atomic.
"""
UNFINISHED = "stratalog.rebuilding"
"""A file that is in a database's directory during a rebuild."""


def check_directory(directory: Path, log: Ingest, resync: bool) -> None:
    """Raise if the database is incomplete, or another log may have writes that belong to it."""
    if (directory / UNFINISHED).exists():
        raise ConflictError(f"the rebuild into {directory} did not finish; rebuild into a new directory")
    # A log has its progress stream before there is a checkpoint, so the files are listed first.
    has_checkpoint = any(directory.glob("stratalog-*.checkpoint"))
    new_log = not databases(log, "progress")
    if new_log and uses_plugin(directory):
        raise ConflictError(
            f"the database in {directory} belongs to the plug-in; open it with stratalog.chroma.settings(), "
            "and copy its records to a new database with get() and add()"
        )
    if new_log and has_checkpoint and not resync:
        raise ConflictError(
            f"this log is new, but the database in {directory} has been used with a log; check the log's "
            "path, or wrap with resync=True to give up the old log's history and unapplied writes"
        )


class Checkpoint:
    """The checkpoint file, saved after Chroma's files and before ``Progress``. Saving needs its lock."""

    def __init__(self, directory: Path, writes: Stream, progress: Progress) -> None:
        self._path = directory / f"stratalog-{uuid5(NAMESPACE_URL, writes.name).hex}.checkpoint"
        self._writes = writes
        self._progress = progress
        self.id = progress.state.checkpoint_id or uuid4().hex

    def save(self, seq_id: int, sync: bool = True) -> None:
        data = FORMAT.pack(FORMAT_VERSION, bytes.fromhex(self.id), seq_id, int(time.time()))
        with open(os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o666), "wb") as file:
            file.write(data)
            file.flush()
            if sync:
                getattr(os, "fdatasync", os.fsync)(file)  # macOS has only the latter.

    def is_current(self) -> bool:
        """Return whether the database has every write that the log has applied. This needs no lock."""
        position = self._progress.state.position
        id, seq_id, _ = self._read()
        return id.hex() == self.id and seq_id >= position

    def is_ahead(self) -> bool:
        """Return whether the database has writes that this log has lost. This needs no lock."""
        return self._read()[1] > self._writes.positions().newest

    def recover(self, progress: OwnedProgress, catalog: Catalog, history: bool, resync: bool) -> None:
        """Skip the writes that Chroma already has. Unless ``resync`` is set, raise if any would be lost."""
        state = progress.state
        if not self.is_current():
            if state.checkpoint_id is not None and not resync:
                raise ConflictError(
                    f"the database in {self._path.parent} is older than the log, or was used with another "
                    f"log, according to {self._path.name}; {ADVICE}"
                )
            return self.save(state.position)
        _, seq_id, saved = self._read()
        position, offset = state.position, state.offset
        for record in self._writes.records(position):
            if record.seq_id > seq_id:
                break
            position, offset = record.seq_id, record.log_offset
        if position < seq_id and history and not resync:
            raise ConflictError(
                f"the log is older than the database in {self._path.parent}, so its history is incomplete; "
                f"{ADVICE}"
            )
        if not resync and (names := self._overtaken(catalog, position, saved)):
            raise ConflictError(
                f"the collections {names} were changed without the log, and the log's unapplied writes could "
                "overwrite those changes; wrap with resync=True, using this log to apply the writes anyway, "
                "or a new log to discard them"
            )
        progress.save(position=position, offset=offset)
        # If only the time changes, losing it can only make `_overtaken` stricter.
        self.save(position, sync=position != seq_id or position != state.position)

    def _overtaken(self, catalog: Catalog, position: int, saved: int) -> list[str]:
        """Return the collections with writes after ``position`` that others have changed since ``saved``."""
        if position >= self._writes.positions().newest:
            return []
        state, entries = self._progress.state, catalog.existing()
        ids, found = catalog.generations[state.generation]["ids"], last_writes(self._path.parent, saved)
        changed = {key: last for key in entries if (last := found.get(ids.get(key, key)))}
        overtaken: dict[str, bool] = {}
        for record in self._writes.records(position) if changed else ():
            key, id = split_id(record)
            if (last := changed.get(key)) and overtaken.get(key, True):
                embedding = b"" if record.embedding is None else record.embedding.tobytes()
                write = QueuedWrite(id or "", record.operation, embedding, record.document)
                matches = last.operation == "delete" if id is None else last == write
                # The previous owner may have been interrupted after sending this write.
                is_own = record.seq_id <= state.sent and matches
                overtaken[key] = not (is_own or last.id.startswith(UNUSED_PREFIX))
        return sorted(entries[key].name for key in overtaken if overtaken[key])

    def _read(self) -> tuple[bytes, int, int]:
        data = self._path.read_bytes() if self._path.exists() else b""
        check_version(int.from_bytes(data[:4], "little"), str(self._path))
        return FORMAT.unpack(data)[1:] if len(data) == FORMAT.size else (b"", 0, 0)
