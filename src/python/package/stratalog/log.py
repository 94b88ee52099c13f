"""A log of bytes."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial

from . import _native
from .opened import Opened, Producer, StreamName, producer_numbers, without_blocking

_AT_ONCE = 1024


class Log(Opened):
    """A log of bytes, in streams.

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
        """Appends records: after any crash all of them are there, or none. Returns their SeqIds.

        When it returns they are durable. With ``producer``, trying again after an unclear outcome writes nothing
        twice. With ``next_offset`` they are written only if the first one gets that log_offset.
        """
        numbers = producer_numbers(producer)
        first, _, count = self._store.append(stream, _batch(payloads), numbers, next_offset)
        return range(first, first + count)

    async def append_async(
        self,
        stream: StreamName,
        payloads: bytes | Iterable[bytes],
        *,
        producer: Producer | None = None,
        next_offset: int | None = None,
    ) -> range:
        """As ``append``, without blocking the event loop. Appends that wait at the same time share one sync."""
        arguments = (stream, _batch(payloads), producer_numbers(producer), next_offset)
        return await without_blocking(partial(self._store.submit, *arguments), partial(self._store.append, *arguments))

    def read(
        self,
        stream: StreamName | None = None,
        start: int = 0,
        end: int | None = None,
        *,
        wait: bool | float = False,
    ) -> Iterator[_native.Record]:
        """What is committed after the SeqId ``start``, up to ``end``: of one stream, or of all.

        Without ``stream``, a record shared by forks is returned once for each stream that contains it.

        With ``wait`` it goes on at the tail: for ever, or until nothing came for so many seconds.
        """
        reader = self._store.read(stream, start, end)
        seconds = None if wait is True else float(wait)
        while records := reader.next(_AT_ONCE, seconds):
            yield from records


def _batch(payloads: bytes | Iterable[bytes]) -> _native.Batch:
    if isinstance(payloads, (bytes, bytearray, memoryview)):
        payloads = [bytes(payloads)]
    return _native.Batch.of_bytes(list(payloads))
