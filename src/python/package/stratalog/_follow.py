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


class Follower(AsyncIterator[_native.Records]):
    """An iterator over the batches of a collection.

    Unlike an asynchronous generator, it can continue after a timeout, a cancellation or an error.
    """

    def __init__(self, open_pull: Callable[[], _native.Pending]) -> None:
        self._open_pull: Callable[[], _native.Pending] | None = open_pull
        self._pull: _native.Pull | None = None
        self._pending: _native.Pending | None = None
        self._ready = asyncio.Event()
        self._lock = asyncio.Lock()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    async def __anext__(self) -> _native.Records:
        return await self._next(None)

    async def aclose(self) -> None:
        """End the iteration, as leaving ``async with`` does."""
        if pull := self._end():
            await _finish(pull.stop(None), lambda _: None)

    async def _next(self, consumed: int | None) -> _native.Records:
        async with self._lock:
            if self._open_pull is None:
                raise StopAsyncIteration
            self._pull = self._pull or await self._resume(self._open_pull)
            records: _native.Records = await self._resume(partial(self._pull.next, consumed))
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

    def _end(self) -> _native.Pull | None:
        """End the iteration, also for a task that is waiting. Return the reader if it has yet to be stopped."""
        pull = self._pull
        self._open_pull = self._pull = None
        self._abandon()
        self._ready.set()
        return pull


class CursorFollower(Follower):
    """An iterator that advances a cursor past a batch when its loop asks for the next one."""

    def __init__(self, open_pull: Callable[[], _native.Pending], collection: object, cursor: str) -> None:
        super().__init__(open_pull)
        self._collection = collection
        self._cursor = cursor
        self._is_entered = False
        self._loops = 0
        self._direct_loop = 0
        """The number of the loop that the calls of ``anext`` on this object form."""
        self._consumed = 0
        self._returned = 0
        """The SeqId through which the current loop has received the records."""

    async def __aenter__(self) -> Self:
        if self._is_entered or self._open_pull is None:
            raise InvalidArgumentError("this iterator has already been entered or closed; call follow again")
        self._is_entered = True
        return self

    async def __aexit__(self, *_: object) -> None:
        self._is_entered = False
        await self.aclose()

    def __aiter__(self) -> AsyncIterator[_native.Records]:
        return _Loop(self, self._start_loop())

    async def __anext__(self) -> _native.Records:
        if self._direct_loop != self._loops:
            self._direct_loop = self._start_loop()
        return await self._next_in_loop(self._direct_loop)

    async def aclose(self) -> None:
        """End the iteration and save the cursor. A save that fails or takes three seconds is logged."""
        if pull := self._end():
            await _finish(pull.stop(self._consumed), self._report_unsaved)

    def _start_loop(self) -> int:
        self._loops += 1
        self._returned = self._consumed
        return self._loops

    async def _next_in_loop(self, loop: int) -> _native.Records:
        if not self._is_entered:
            raise InvalidArgumentError(
                "an iterator that advances a cursor works only inside a block, whose end saves the cursor:\n"
                f"    async with collection.follow({self._cursor!r}) as batches:\n"
                "        async for records in batches:\n"
                "            ..."
            )
        if loop != self._loops:
            raise _shared_error()
        self._consumed = consumed = self._returned
        records = await self._next(consumed)
        if loop != self._loops or consumed != self._returned:
            raise _shared_error()
        self._returned = records[-1].seq_id
        return records

    def _report_unsaved(self, reason: object) -> None:
        logger.warning(
            "cursor %r of collection %s was not saved at SeqId %d: %s",
            self._cursor,
            self._collection,
            self._consumed,
            reason,
        )


class _Loop(AsyncIterator[_native.Records]):
    """One ``async for`` over a ``CursorFollower``."""

    def __init__(self, follower: CursorFollower, number: int) -> None:
        self._follower = follower
        self._number = number

    def __aiter__(self) -> AsyncIterator[_native.Records]:
        return aiter(self._follower)

    async def __anext__(self) -> _native.Records:
        return await self._follower._next_in_loop(self._number)


def _shared_error() -> InvalidArgumentError:
    return InvalidArgumentError(
        "another loop or task has taken this iterator over; use one loop at a time, because asking for a batch "
        "acknowledges all earlier ones"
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
