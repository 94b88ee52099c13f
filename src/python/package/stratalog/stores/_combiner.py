"""Lets the threads of several collections share one call of a database."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Sequence
from queue import SimpleQueue
from typing import Generic, TypeVar

from ..errors import PermanentError

T = TypeVar("T")
R = TypeVar("R")


class _Request(Generic[T, R]):
    def __init__(self, item: T, size: int) -> None:
        self.item, self.size = item, size
        self.outcome: list[R | BaseException] = []
        self.changed: SimpleQueue[None] = SimpleQueue()
        """Unlike a condition, this lets a thread go on without the combiner's lock, which its whole group would contend for."""


class Combiner(Generic[T, R]):
    """Passes the items that have arrived during one call of ``run`` to the next. An item never waits for company.

    ``run`` returns a result or an exception for each item. If it raises instead, it is called without items. If that fails
    too, there is an outage, and all items fail. Otherwise one thread tries each half, so that only the item at fault fails.

    Args:
        max_size: The total size of the items that share a call. A larger item has its own.
        concurrency: The number of calls at once.
    """

    def __init__(
        self, run: Callable[[list[T]], Sequence[R | Exception]], *, max_size: int, concurrency: int = 1
    ) -> None:
        self._run = run
        self._max_size = max_size
        self._lock = threading.Lock()
        self._waiting: deque[_Request[T, R]] = deque()
        self._free_turns = concurrency

    def __call__(self, item: T, size: int = 1) -> R:
        request: _Request[T, R] = _Request(item, size)
        if group := self._wait(request):
            try:
                self._settle(group)
            except BaseException as error:  # noqa: BLE001 - Each thread raises it.
                self._finish([member for member in group if not member.outcome], error)
            finally:
                with self._lock:
                    self._free_turns += 1
                    self._wake_next()
        [outcome] = request.outcome
        if isinstance(outcome, BaseException):
            raise outcome
        return outcome

    def _wait(self, request: _Request[T, R]) -> list[_Request[T, R]]:
        """Wait until another thread has served the request, or return the group for which this one has to call."""
        try:
            with self._lock:
                self._waiting.append(request)
                self._wake_next()
            while True:
                request.changed.get()
                if request.outcome:
                    return []
                if group := self._take_turn(request):
                    return group
        except BaseException:  # A signal has interrupted the main thread.
            with self._lock:
                if request in self._waiting:
                    self._waiting.remove(request)
                self._wake_next()
            raise

    def _take_turn(self, request: _Request[T, R]) -> list[_Request[T, R]]:
        with self._lock:
            if not (self._free_turns and self._waiting and self._waiting[0] is request):
                return []
            self._free_turns -= 1
            group, room = [self._waiting.popleft()], self._max_size - request.size
            while self._waiting and self._waiting[0].size <= room:
                room -= self._waiting[0].size
                group.append(self._waiting.popleft())
            self._wake_next()
            return group

    def _wake_next(self) -> None:
        if self._free_turns and self._waiting:
            self._waiting[0].changed.put(None)

    def _settle(self, group: list[_Request[T, R]]) -> None:
        """Give each request its outcome, or raise the error of an outage."""
        try:
            outcomes = self._run([request.item for request in group])
        except Exception as error:  # noqa: BLE001 - The thread of the item at fault raises it.
            if len(group) == 1:
                return self._finish(group, error)
            if not isinstance(error, PermanentError):
                self._run([])
        else:
            for request, outcome in zip(group, outcomes, strict=True):
                self._finish([request], outcome)
            return
        self._settle(group[: len(group) // 2])
        self._settle(group[len(group) // 2 :])

    def _finish(self, requests: list[_Request[T, R]], outcome: R | BaseException) -> None:
        for request in requests:
            request.outcome.append(outcome)
            request.changed.put(None)
