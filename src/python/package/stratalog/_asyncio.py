"""Adapts the native futures to asyncio."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Any

from . import _native
from ._appends import Append


async def resolve(pending: _native.Pending | Append) -> Any:
    """Await the result of ``pending``. After a cancellation, it can be awaited again."""
    ready = asyncio.Event()
    wake = partial(asyncio.get_running_loop().call_soon_threadsafe, ready.set)
    try:
        while (result := pending.poll(wake)) is None:
            await ready.wait()
            ready.clear()
    except SystemExit:
        if _native.is_thread_abandoned():  # Otherwise asyncio would report the task as failed.
            await asyncio.sleep(math.inf)
        raise
    return result


class Follower(AsyncIterator[_native.Records]):
    """The iterator returned by ``Collection.follow``.

    Unlike an asynchronous generator, it can continue after a timeout, a cancellation or an error.
    """

    def __init__(self, open_pull: Callable[[], _native.Pending]) -> None:
        self._open_pull: Callable[[], _native.Pending] | None = open_pull
        self._pull: _native.Pull | None = None
        self._pending: _native.Pending | None = None
        self._lock = asyncio.Lock()

    async def __anext__(self) -> _native.Records:
        async with self._lock:
            if self._open_pull is None:
                raise StopAsyncIteration
            pull = self._pull = self._pull or await self._resume(self._open_pull)
            records: _native.Records = await self._resume(pull.next)
        if not records:
            raise StopAsyncIteration
        return records

    async def aclose(self) -> None:
        """End the iteration, save the cursor and release the reader.

        If a service does not answer for a few seconds, the save is given up and the failure is logged. If this call
        is cancelled, the save continues, and another call waits for it.
        """
        if self._lock.locked():
            raise RuntimeError("another task is waiting for this iterator; cancel it first")
        if self._open_pull is not None:
            # The traceback of a cancelled call can keep its operation, and with it the reader, alive.
            if self._pending is not None:
                self._pending.cancel()
            self._pending = None if self._pull is None else self._pull.stop()
            self._open_pull = self._pull = None
        if (save := self._pending) is not None:
            async with self._lock:
                await self._resume(lambda: save)

    async def _resume(self, start: Callable[[], _native.Pending]) -> Any:
        """Await the operation that a cancelled call left unfinished, or start a new one."""
        pending, self._pending = self._pending or start(), None
        try:
            return await resolve(pending)
        except asyncio.CancelledError:
            self._pending = pending
            raise
