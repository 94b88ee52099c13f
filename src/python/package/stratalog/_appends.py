"""Tracks asynchronous appends, so that ``sync`` and ``close`` can wait for them and report failures."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from typing_extensions import Self

from . import _native
from .errors import ConflictError

IN_FLIGHT: dict[Append, None] = {}
"""The appends whose callers have not received the outcome yet, in the order in which they started."""


class Append:
    """A native future that both its task and a blocking call can wait for."""

    def __init__(self, log: _native.Log, pending: _native.Pending) -> None:
        self.log = log
        self._pending = pending
        self._lock = threading.RLock()
        self._wakers: set[Callable[[], object]] = set()
        self._result: Any = None
        self._error: Exception | None = None

    def __enter__(self) -> Self:
        IN_FLIGHT[self] = None
        return self

    def __exit__(self, *exception: object) -> None:
        """Abandon the append if it has not ended. Its caller knows that it may not have been written."""
        IN_FLIGHT.pop(self, None)
        with self._lock:
            if self._result is None and self._error is None:
                self._result = ()
                self._pending.cancel()
                self._wake()

    def poll(self, wake: Callable[[], object], wakeups: _native.Wakeups | None = None) -> Any:
        """Like ``Pending.poll``, but this can be called again after completion."""
        with self._lock:
            self._wakers.add(wake)
            if self._result is None and self._error is None:
                try:
                    # A blocking call must not depend on the event loop, which it may be blocking.
                    self._result = self._pending.poll(self._wake, wakeups if len(self._wakers) == 1 else None)
                except Exception as error:
                    self._error = error
                except BaseException:
                    self._error = ConflictError(
                        "the append was interrupted; read the log to see if it is stored"
                    )
                    raise
                finally:
                    if self._result is not None or self._error is not None:
                        self._wakers.discard(wake)
                        self._wake()
            if self._error is not None:
                raise self._error
            return self._result

    def wait(self, timeout: float | None) -> bool:
        """Block until the append ends, and raise its error. Returns ``False`` on a timeout."""
        ready = threading.Event()
        while self.poll(ready.set) is None:
            if not ready.wait(timeout):
                return False
            ready.clear()
        return True

    def _wake(self) -> None:
        for wake in tuple(self._wakers):
            with suppress(RuntimeError):  # The event loop has been closed.
                wake()


def in_flight(log: _native.Log) -> list[Append]:
    return [append for append in tuple(IN_FLIGHT) if append.log is log]


def settle(appends: list[Append], timeout: float | None) -> bool:
    """Wait for ``appends``, and raise the first error. Returns whether all of them ended.

    The wait stops when one of them makes no progress for ``timeout`` seconds.
    """
    errors, finished = [], True
    for append in appends:
        try:
            finished &= append.wait(timeout if finished else 0)
        except Exception as error:
            errors.append(error)
    if errors:
        raise errors[0]
    return finished
