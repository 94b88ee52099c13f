"""The API for raw byte records."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from . import _native
from .base import BaseLog, Producer, StreamName

_READ_BATCH_RECORDS = 1024


class Log(BaseLog):
    """A log of byte records, grouped into streams.

    >>> with Log.ephemeral() as log:
    ...     log.append("events", [b"first", b"second"])
    ...     [record.payload for record in log.read("events")]
    range(1, 3)
    [b'first', b'second']
    """

    def append(
        self,
        stream: StreamName,
        payloads: bytes | Iterable[bytes],
        *,
        producer: Producer | None = None,
        next_offset: int | None = None,
    ) -> range:
        """Append one or more records atomically and return their SeqIds.

        With the default durability, the records are on disk when this returns. ``producer`` and
        ``next_offset`` work as in ``Ingest.submit``.
        """
        return self._append(stream, _batch(payloads), producer, next_offset)

    async def append_async(
        self,
        stream: StreamName,
        payloads: bytes | Iterable[bytes],
        *,
        producer: Producer | None = None,
        next_offset: int | None = None,
    ) -> range:
        """Append records without blocking the event loop. See ``Ingest.submit_async``."""
        return await self._append_async(stream, _batch(payloads), producer, next_offset)

    def read(
        self,
        stream: StreamName | None = None,
        start: int | None = None,
        end: int | None = None,
        *,
        wait: bool | float = False,
    ) -> Iterator[_native.Record]:
        """Yield the committed records with SeqIds in ``(start, end]``.

        By default, the read begins at the oldest remaining record. If ``stream`` is ``None``, all streams
        are read, and a record shared by forks is yielded once for each stream that contains it. With
        ``wait=True``, the iterator blocks for new records indefinitely. A number sets an idle timeout in
        seconds.

        Raises:
            PurgedError: Records after ``start`` have been purged.
            NotCommittedError: The log ends before ``start``, for example because it lost unsynced records.
        """
        reader = self._store.read(stream, start, end)
        timeout = None if wait is True else float(wait)
        while records := reader.next(_READ_BATCH_RECORDS, timeout):
            yield from records


def _batch(payloads: bytes | Iterable[bytes]) -> _native.Batch:
    if isinstance(payloads, (bytes, bytearray, memoryview)):
        payloads = [bytes(payloads)]
    return _native.Batch.from_bytes(list(payloads))
