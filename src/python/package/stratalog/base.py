"""Lifecycle, cursors and maintenance, shared by ``Log`` and ``Ingest``."""

from __future__ import annotations

import asyncio
import atexit
import logging
import os
import weakref
from collections.abc import Iterable
from typing import Any, Literal, NamedTuple, TypedDict
from uuid import UUID

from typing_extensions import Self, Unpack

from . import _native
from ._asyncio import resolve
from .errors import ForkedError, QueueFullError

logger = logging.getLogger("stratalog")

StreamName = str | UUID
"""A stream's name or UUID. A name maps to the same UUID in every log."""

Producer = tuple[int | UUID, int]
"""A producer ID and the batch's sequence number, which together make a write idempotent."""


class Options(TypedDict, total=False):
    """Options for opening a local log for writing."""

    durability: Literal["sync", "buffered"] | float
    """With ``"sync"`` (the default), acknowledged records survive power loss. With ``"buffered"``, they
    survive a process crash. A number selects buffered writes with a sync at that interval, in seconds."""
    segment_bytes: int
    """The size of a segment file. Defaults to 64 MiB."""
    checkpoint_bytes: int
    """The amount of data between checkpoints, which bounds recovery time. Defaults to 32 MiB."""
    max_batch_records: int
    """The maximum number of records in a batch. Defaults to 1,048,576."""
    max_batch_bytes: int
    """The maximum encoded size of a batch. Defaults to 64 MiB."""
    max_record_bytes: int
    """The maximum size of a record. Defaults to 16 MiB."""
    queue_bytes: int
    """The amount of data in flight at which writers start to wait. Defaults to 64 MiB."""
    max_producers: int
    """The maximum number of idempotent producers. Defaults to 1,048,576."""
    recycle: bool
    """Whether to reuse the files of reclaimed segments."""
    purge_on_advance: bool
    """Whether advancing a cursor also purges the records that all cursors have consumed."""


class Cursor(NamedTuple):
    """A consumer's durable position. All records up to and including ``seq_id`` have been consumed."""

    name: str
    seq_id: int
    log_offset: int


class BaseLog:
    """An open log. It is closed by ``close``, on leaving a ``with`` block, or at interpreter exit."""

    _store: _native.Store

    def __init__(
        self, directory: str | os.PathLike[str] | None, *, read_only: bool = False, **options: Unpack[Options]
    ) -> None:
        path = None if directory is None else os.fspath(directory)
        self._attach(
            _native.Store.open(path, read_only, dict(options)), "in memory" if path is None else path
        )

    def _attach(self, store: _native.Store, location: str) -> None:
        self._store = store
        self._location = location
        _OPEN_LOGS.add(self)

    @classmethod
    def open(
        cls, directory: str | os.PathLike[str], *, read_only: bool = False, **options: Unpack[Options]
    ) -> Self:
        """Open the log in ``directory``, creating or recovering it if necessary.

        Only one process can write at a time. Others can pass ``read_only=True`` to see durable records,
        which become visible up to 100 ms after they are acknowledged.

        Raises:
            LockedError: The log is already open for writing.
            CorruptError: Recovery found corrupt committed data.
        """
        return cls(os.fspath(directory), read_only=read_only, **options)

    @classmethod
    def ephemeral(cls, **options: Unpack[Options]) -> Self:
        """Create an in-memory log, whose contents are discarded on close."""
        return cls(None, **options)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    def __repr__(self) -> str:
        try:
            state = "closed" if self._store.is_closed() else "open"
        except ForkedError:
            state = "owned by the parent process"
        return f"<{type(self).__name__} {self._location}, {state}>"

    def close(self) -> None:
        """End all subscriptions, commit pending writes and unlock the directory. This is idempotent."""
        try:
            self._store.close()
        finally:
            forget_subscriptions(self._store)

    @property
    def newest_seq_id(self) -> int:
        """The newest committed SeqId, or 0 for a new log."""
        return self._store.committed()

    def sync(self) -> None:
        """Make all committed records durable, regardless of the ``durability`` option."""
        self._store.sync()

    def advance_cursor(self, stream: StreamName, name: str, seq_id: int) -> Cursor:
        """Durably move a cursor forward to ``seq_id``, creating it if necessary."""
        return Cursor(*self._store.advance_cursor(stream, name, seq_id))

    def rollback_cursor(self, stream: StreamName, name: str, seq_id: int) -> Cursor:
        """Move a cursor back to ``seq_id``, which must not precede the stream's purge point."""
        return Cursor(*self._store.rollback_cursor(stream, name, seq_id))

    def drop_cursor(self, stream: StreamName, name: str) -> bool:
        """Remove a cursor so that it no longer blocks purging, and return whether it existed."""
        return self._store.drop_cursor(stream, name)

    def cursors(self, stream: StreamName) -> list[Cursor]:
        """Return the stream's cursors."""
        return [Cursor(*cursor) for cursor in self._store.cursors(stream)]

    def backlog(self, stream: StreamName, name: str) -> int:
        """Return the number of records after a cursor, or in the stream if the cursor does not exist."""
        return self._store.backlog(stream, name)

    def purge(self, stream: StreamName, upto: int | None = None) -> int | None:
        """Remove records through SeqId ``upto`` and return the SeqId of the stream's purge point.

        By default, this removes the records that every cursor has consumed, or none if there are no cursors.

        Raises:
            BlockedByCursorError: A cursor has not reached ``upto``.
        """
        return self._store.purge(stream, upto)

    def delete(self, stream: StreamName) -> None:
        """Remove a stream's records and cursors. Its SeqIds and log offsets are not reused."""
        self._store.delete(stream)

    def fork(self, source: StreamName, target: StreamName) -> None:
        """Create the stream ``target`` with the records of ``source``, without copying them."""
        self._store.fork(source, target)

    def stream_names(self) -> dict[UUID, str]:
        """Return the name of each named stream, keyed by stream ID."""
        return {UUID(stream): name for stream, name in self._store.stream_names()}

    def compact(self, *, min_garbage_ratio: float = 0.3) -> dict[str, Any]:
        """Rewrite segments with at least the given fraction of purged data, and return statistics."""
        return _native.compact(self._store, min_garbage_ratio)

    def snapshot(self, target: str | os.PathLike[str]) -> dict[str, Any]:
        """Write a point-in-time copy of the log to the directory ``target`` while appends continue."""
        return _native.snapshot(self._store, os.fspath(target))

    def stat(self) -> dict[str, Any]:
        """Return the log's statistics without performing I/O."""
        return _native.stat(self._store)

    def _append(
        self, stream: StreamName, batch: _native.Batch, producer: Producer | None, next_offset: int | None
    ) -> range:
        first, _, count = self._store.append(stream, batch, _native_producer(producer), next_offset)
        return range(first, first + count)

    async def _append_async(
        self, stream: StreamName, batch: _native.Batch, producer: Producer | None, next_offset: int | None
    ) -> range:
        args = (stream, batch, _native_producer(producer), next_offset)
        try:
            first, _, count = await resolve(self._store.submit(*args))
        except QueueFullError:
            # Only the blocking call can wait for queue capacity.
            first, _, count = await asyncio.get_running_loop().run_in_executor(
                None, self._store.append, *args
            )
        return range(first, first + count)


_OPEN_LOGS: weakref.WeakSet[BaseLog] = weakref.WeakSet()
_SUBSCRIPTIONS: set[tuple[_native.Store, str]] = set()
"""Active subscriptions. These keep their logs open even if the application holds no reference."""


def forget_subscriptions(store: _native.Store) -> None:
    """Release the references held for the subscriptions of ``store``."""
    _SUBSCRIPTIONS.difference_update([entry for entry in tuple(_SUBSCRIPTIONS) if entry[0] is store])


@atexit.register
def _close_all() -> None:
    """Close all logs while their threads can still call into the interpreter."""
    close_stores([*(log._store for log in _OPEN_LOGS), *{store for store, _ in tuple(_SUBSCRIPTIONS)}])


def close_stores(stores: Iterable[_native.Store]) -> None:
    """Close every store, logging failures instead of raising them."""
    for store in stores:
        try:
            store.close()
        except Exception:
            logger.exception("failed to close a log")


def _after_fork() -> None:
    """Prevent a forked child from using or closing its parent's logs."""
    _native.refresh_pid()
    _OPEN_LOGS.clear()
    _SUBSCRIPTIONS.clear()


os.register_at_fork(after_in_child=_after_fork)


def _native_producer(producer: Producer | None) -> tuple[int, int] | None:
    if producer is None:
        return None
    id, sequence = producer
    return (id.int if isinstance(id, UUID) else id, sequence)
