"""Makes one process the owner of a log.

A local log has a file lock for this. A remote log names its owner in a stream, and a takeover fences off the
previous owner in two places: ``FencedStream`` stops its appends, and ``Progress`` its requests to Chroma.
"""

from __future__ import annotations

import logging
import os
import shutil
import socket
import tempfile
import threading
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import TypedDict
from uuid import uuid4

from ...errors import ConflictError, Error, LockedError, OffsetConflictError
from ...ingest import Ingest
from ...records import OperationRecord
from .database import lock_directory
from .streams import MARKER, SHARING_ADVICE, Stream, Streams, databases, is_remote

logger = logging.getLogger("stratalog")

STREAM = "chroma/owner"
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


class Identity(TypedDict):
    token: str
    host: str
    pid: int


def describe(identity: Identity) -> str:
    return f"process {identity['pid']} on {identity['host']}"


def read_owner(log: Ingest) -> Identity | None:
    """Return the owner of a remote log, which may have crashed."""
    return _newest(Stream(log, STREAM))[0]


def _witness(identity: Identity) -> Path:
    """Return a directory that the process keeps locked while it lives, if it runs on this machine."""
    return Path(tempfile.gettempdir(), f"stratalog-owner-{identity['token']}")


def _seal(witness: Path) -> Path:
    """Return the file that shows that this very directory was locked, on this kernel.

    The lock is not visible in a copy, nor on another machine that mounts the directory.
    """
    kernel = BOOT_ID.read_text().strip() if BOOT_ID.exists() else socket.gethostname()
    return witness / f"{kernel}-{witness.stat().st_ino}"


def _newest(stream: Stream) -> tuple[Identity | None, int]:
    """Return the owner and the log offset of the next change."""
    if (record := stream.last()) is None:
        return None, 1
    return stream.read_json(record)["owner"], record.log_offset + 1


class Owner:
    """This process's claim to a log."""

    def __init__(self, log: Ingest) -> None:
        self.identity = Identity(token=uuid4().hex, host=socket.gethostname(), pid=os.getpid())
        self.deposed = False
        self.sending: set[str] = set()
        """The progress streams that may name this process as their ``State.sender``."""
        self._log = log
        self._stream = Stream(log, STREAM)
        self.remote = is_remote(log)
        self._next_offset = 0

    @contextmanager
    def claim(self, takeover: bool) -> Iterator[None]:
        """Own the log. Unless ``takeover`` is set, raise ``LockedError`` if it has an owner."""
        with ExitStack() as stack:
            if self.remote:
                with suppress(OSError):  # Without the witness, an operator has to confirm a crash.
                    (witness := _witness(self.identity)).mkdir()
                    stack.callback(self._remove_witness)
                    stack.enter_context(lock_directory(witness))
                    _seal(witness).touch()
                self._acquire(takeover)
                stack.callback(self._release)
            try:
                yield
            finally:
                if os.getpid() != self.identity["pid"]:  # A forked child is collecting its garbage.
                    stack.pop_all()

    def streams(self, tenant: str, database: str) -> Streams:
        streams = Streams.of(self._log, tenant, database)
        return streams._replace(writes=FencedStream(streams.writes, self)) if self.remote else streams

    def check(self, cached: bool = False) -> None:
        """Raise if the log was taken over. ``cached`` accepts the result of an earlier check."""
        if self.remote and not (cached or self.deposed):
            if self._stream.positions().next_offset != self._next_offset:
                self.deposed = True
        if self.deposed:
            raise ConflictError(
                "another process has taken over the log and applies the writes that were acknowledged here; "
                "close this client"
            )

    def has_outlived(self, other: Identity) -> bool:
        """Return whether an earlier owner has provably ended."""
        if not self.remote or other == self.identity:
            return True
        with suppress(OSError, LockedError), lock_directory(witness := _witness(other)):
            return _seal(witness).exists()
        return False

    def _remove_witness(self) -> None:
        if not self.sending:
            shutil.rmtree(_witness(self.identity), ignore_errors=True)

    def _acquire(self, takeover: bool) -> None:
        self._stream.protect()
        while not self._next_offset:
            previous, offset = _newest(self._stream)
            if previous and not takeover:
                raise LockedError(
                    f"the log is owned by {describe(previous)}; {SHARING_ADVICE}. If that process has "
                    "crashed, pass takeover=True",
                    {"directory": self._log._location, "pid": previous["pid"]},
                )
            with suppress(OffsetConflictError):
                self._stream.append_json({"owner": self.identity}, offset)
                self._next_offset = offset + 1
        # If this fails, the claim remains, so the next owner also has to take over and repeats it.
        for scope in databases(self._log) if previous else ():
            Streams.of(self._log, *scope).writes.append([{"id": MARKER}])

    def _release(self) -> None:
        try:
            with suppress(OffsetConflictError):  # The log was taken over.
                self._stream.append_json({"owner": None}, self._next_offset)
        except Error as error:
            logger.warning("could not release the log, so its next owner needs takeover=True: %s", error)


class FencedStream(Stream):
    """A stream that only the log's owner can append to.

    Every append is conditional on a log offset that was current before a successful ``Owner.check``. A new
    owner appends a marker after its claim, which invalidates every such offset.
    """

    def __init__(self, stream: Stream, owner: Owner) -> None:
        super().__init__(stream.log, stream.name)
        self._owner = owner
        self._lock = threading.Lock()
        self._next_offset: int | None = None

    def append(self, records: Iterable[OperationRecord], next_offset: int | None = None) -> int:
        batch = list(records)
        with self._lock:
            while True:
                known, self._next_offset = self._next_offset, None
                offset = next_offset or known or self.positions().next_offset
                self._owner.check(cached=offset == known)
                try:
                    seq_id = super().append(batch, offset)
                except OffsetConflictError:
                    if next_offset is not None:
                        raise
                else:
                    # A takeover skips a stream that does not exist yet, so check again once it does.
                    self._next_offset = offset + len(batch) if offset > 1 else None
                    return seq_id
