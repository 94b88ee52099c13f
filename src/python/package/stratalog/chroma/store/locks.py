"""Locks that the standard library lacks."""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

from ...errors import RetryError

POLL_SECONDS = 0.05


def seconds_until(deadline: float) -> float:
    """Convert a monotonic time, which may be infinite, to a timeout."""
    return min(max(deadline - time.monotonic(), 0), threading.TIMEOUT_MAX)


class FairLock:
    """A reentrant mutex that is granted in the order of the requests, so that a loop starves no one."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._queue: deque[int] = deque()

    def is_held(self) -> bool:
        return bool(self._queue)

    @contextmanager
    def held(self, deadline: float = math.inf) -> Iterator[None]:
        ticket = threading.get_ident()
        with self._changed:
            is_nested = ticket in self._queue
        if is_nested:
            return (yield)
        try:
            with self._changed:
                self._queue.append(ticket)
                if not self._changed.wait_for(lambda: self._queue[0] == ticket, seconds_until(deadline)):
                    raise RetryError("Chroma has not finished an earlier request")
            yield
        finally:
            with self._changed:
                if ticket in self._queue:
                    self._queue.remove(ticket)
                self._changed.notify_all()


class Gate:
    """Admits any number of threads, except while one keeps it closed."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._inside = 0
        self._closed = False

    @contextmanager
    def entered(self, deadline: float) -> Iterator[None]:
        with self._changed:
            self._wait_until_open(deadline)
            self._inside += 1
        try:
            yield
        finally:
            with self._changed:
                self._inside -= 1
                self._changed.notify_all()

    @contextmanager
    def closed(self, deadline: float) -> Iterator[None]:
        with self._changed:
            self._wait_until_open(deadline)
            self._closed = True
        try:
            with self._changed:
                self._changed.wait_for(lambda: not self._inside)
            yield
        finally:
            with self._changed:
                self._closed = False
                self._changed.notify_all()

    def _wait_until_open(self, deadline: float) -> None:
        if not self._changed.wait_for(lambda: not self._closed, seconds_until(deadline)):
            raise RetryError("an earlier delete by filter has not finished, so this write was not stored")
