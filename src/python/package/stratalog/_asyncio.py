"""Adapts the native futures to asyncio."""

from __future__ import annotations

import asyncio
import math
from functools import partial
from typing import Any

from . import _native
from ._appends import Append


async def resolve(pending: _native.Pending | Append, ready: asyncio.Event | None = None) -> Any:
    """Await the result of ``pending``. After a cancellation, it can be awaited again.

    Setting ``ready`` makes this poll again.
    """
    ready = ready or asyncio.Event()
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
