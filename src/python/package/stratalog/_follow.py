"""The iterators that ``Collection.follow`` returns."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Any, Self

from . import _native
from ._asyncio import resolve
from ._callbacks import logger
from .errors import Error, InvalidArgumentError

_STOP_SECONDS = 3
"""How long the end of an iterator waits for the log."""


class BatchIterator(AsyncIterator[_native.Records]):
    """An iterator over the batches of a collection, as returned by ``Collection.follow``.

    Unlike an asynchronous generator, it can continue after a timeout, a cancellation or an error.
    """

    def __init__(self, open_pull: Callable[[], _native.Pending]) -> None:
        self._open_pull: Callable[[], _native.Pending] | None = open_pull
        self._pull: _native.Pull | None = None
        self._pending: _native.Pending | None = None
        self._ready = asyncio.Event()
        self._lock = asyncio.Lock()
        self._skipped_records = 0

    @property
    def skipped_records(self) -> int:
        """The number of purged records that ``skip_purged`` has let the iterator skip."""
        return self._pull.skipped_records() if self._pull else self._skipped_records

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    async def __anext__(self) -> _native.Records:
        async with self._lock:
            return await self._next(None)

    def acknowledge(self, records: _native.Records) -> None:
        """Mark ``records``, the batch that was returned last, as processed, so that the cursor may pass it.

        This does not block. The cursor is saved while you await a later batch, or at the end of the block.

        Raises:
            InvalidArgumentError: The iterator advances no cursor, its block has ended, or ``records`` is not
                the last batch of the current loop.
        """
        raise InvalidArgumentError("this iterator advances no cursor, so it has nothing to acknowledge")

    async def aclose(self) -> None:
        """End the iteration, also for a task that is waiting. The end of the block makes the last save."""
        self._end()
        await self._stop(None, lambda _: None)

    async def _next(self, acknowledged: int | None) -> _native.Records:
        if self._open_pull is None:
            raise StopAsyncIteration
        self._pull = self._pull or await self._resume(self._open_pull)
        records: _native.Records = await self._resume(partial(self._pull.next, acknowledged))
        if not records:
            raise StopAsyncIteration
        return records

    async def _resume(self, start: Callable[[], _native.Pending]) -> Any:
        """Await the operation that a cancelled call left unfinished, or start a new one."""
        self._pending = self._pending or start()
        self._ready = asyncio.Event()
        try:
            result = await resolve(self._pending, self._ready)
        except asyncio.CancelledError:
            raise
        except BaseException:
            self._abandon()
            if self._open_pull is None:  # Another task has ended the iteration.
                raise StopAsyncIteration from None
            raise
        self._pending = None
        return result

    def _abandon(self) -> None:
        # A traceback can keep the operation alive, and with it the reader's lock.
        if self._pending is not None:
            self._pending.cancel()
        self._pending = None

    def _end(self) -> None:
        self._open_pull = None
        self._abandon()
        self._ready.set()

    async def _stop(self, acknowledged: int | None, report: Callable[[object], None]) -> None:
        self._skipped_records = self.skipped_records
        pull, self._pull = self._pull, None
        if pull:
            await _finish(pull.stop(acknowledged), report)


class CursorIterator(BatchIterator):
    """An iterator that advances a cursor past the batches that its owner has acknowledged.

    A request for the next batch cannot serve as the acknowledgement, because it can also come from a loop that
    has caught an error, or from a wrapper that reads ahead.
    """

    def __init__(self, open_pull: Callable[[], _native.Pending], collection: object, cursor: str) -> None:
        super().__init__(open_pull)
        self._collection = collection
        self._cursor = cursor
        self._is_entered = False
        self._acknowledged = 0
        self._batch: _native.Records | None = None
        """The last batch of the current loop."""

    async def __aenter__(self) -> Self:
        if self._is_entered or self._open_pull is None:
            raise InvalidArgumentError("this iterator has already been entered or closed; call follow again")
        self._is_entered = True
        return self

    async def __aexit__(self, *_: object) -> None:
        self._is_entered = False
        self._batch = None
        self._end()
        await self._stop(self._acknowledged, self._report_unsaved)

    def __aiter__(self) -> Self:
        # The reader returns a batch again until it has been acknowledged.
        self._batch = None
        return self

    async def __anext__(self) -> _native.Records:
        self._check_entered()
        async with self._lock:
            if self._batch is not None and self._batch[-1].seq_id > self._acknowledged:
                raise self._usage_error(
                    "the previous batch has not been acknowledged. To receive it again, start a new `async for` "
                    "or call `aiter(batches)`. Acknowledge each batch once it has been processed"
                )
            self._batch = await self._next(self._acknowledged)
            return self._batch

    def acknowledge(self, records: _native.Records) -> None:
        self._check_entered()
        if self._batch is None or records is not self._batch:
            raise self._usage_error(
                "this is not the last batch of the current loop; pass the whole batch, and use one loop at a time"
            )
        self._acknowledged = records[-1].seq_id

    async def aclose(self) -> None:
        # The loop may still acknowledge its batch, so the reader is left to the end of the block.
        self._end()

    def _check_entered(self) -> None:
        if not self._is_entered:
            raise self._usage_error(
                "an iterator that advances a cursor works only inside a block, whose end saves the cursor"
            )

    def _usage_error(self, message: str) -> InvalidArgumentError:
        return InvalidArgumentError(
            f"{message}:\n"
            f"    async with collection.follow({self._cursor!r}) as batches:\n"
            "        async for records in batches:\n"
            "            ...\n"
            "            batches.acknowledge(records)"
        )

    def _report_unsaved(self, reason: object) -> None:
        logger.warning(
            "cursor %r of collection %s was not saved at SeqId %d: %s",
            self._cursor,
            self._collection,
            self._acknowledged,
            reason,
        )


async def _finish(stop: _native.Pending, report: Callable[[object], None]) -> None:
    """Await ``stop`` for a limited time, and ``report`` its failure. A cancellation takes effect afterwards."""
    deadline = time.monotonic() + _STOP_SECONDS
    cancellation = None
    try:
        while (remaining := deadline - time.monotonic()) > 0:
            try:
                async with asyncio.timeout(remaining):
                    await resolve(stop)
                return
            except asyncio.CancelledError as error:
                cancellation = error
            except Error as error:
                return report(error)
            except TimeoutError:
                break
        report("the log does not respond, so the next consumer may receive those records again")
    finally:
        stop.cancel()
        if cancellation:
            raise cancellation
