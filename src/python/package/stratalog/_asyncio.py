"""Adapts the native futures to asyncio."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

from . import _native


async def resolve(pending: _native.Pending) -> Any:
    """Await the result of ``pending`` without occupying a thread."""
    loop, ready = asyncio.get_running_loop(), asyncio.Event()

    def wake() -> None:
        with suppress(RuntimeError):  # The event loop may have been closed.
            loop.call_soon_threadsafe(ready.set)

    while (result := pending.poll(wake)) is None:
        await ready.wait()
        ready.clear()
    return result
