"""Adapts the native futures to asyncio."""

from __future__ import annotations

import asyncio
import math
import weakref
from functools import partial
from typing import Any

from . import _native
from ._appends import Append

_WAKEUPS: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, _native.Wakeups] = weakref.WeakKeyDictionary()


async def resolve(pending: _native.Pending | Append, ready: asyncio.Event | None = None) -> Any:
    """Await the result of ``pending``. After a cancellation, it can be awaited again.

    Setting ``ready`` makes this poll again.
    """
    ready = ready or asyncio.Event()
    loop = asyncio.get_running_loop()
    if (wakeups := _WAKEUPS.get(loop)) is None:
        wakeups = _WAKEUPS[loop] = _native.Wakeups(partial(_schedule_wakeups, weakref.ref(loop)))
    wake = partial(_set, loop, ready)
    try:
        while (result := pending.poll(wake, wakeups)) is None:
            await ready.wait()
            ready.clear()
    except SystemExit:
        if _native.is_thread_abandoned():  # Otherwise asyncio would report the task as failed.
            await asyncio.sleep(math.inf)
        raise
    return result


def _schedule_wakeups(reference: weakref.ref[asyncio.AbstractEventLoop]) -> None:
    if (loop := reference()) is not None:
        loop.call_soon_threadsafe(_WAKEUPS[loop].run)


def _set(loop: asyncio.AbstractEventLoop, ready: asyncio.Event) -> None:
    if asyncio._get_running_loop() is loop:
        ready.set()
    else:
        loop.call_soon_threadsafe(ready.set)
