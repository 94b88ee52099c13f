"""The threads and locks that all databases of one Chroma share."""

from __future__ import annotations

import logging
import sched
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from ...errors import ClosedError, RetryError

logger = logging.getLogger("stratalog")

POLL_SECONDS = 0.05


class Worker:
    """Runs jobs one at a time. Unlike an executor, it keeps working while clients close at interpreter exit."""

    def __init__(self, name: str, stopping: threading.Event) -> None:
        self._stopping = stopping
        self._jobs = sched.scheduler()
        self._wake = threading.Event()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def submit(self, job: Callable[[], object], delay: float = 0) -> None:
        self._jobs.enter(delay, 0, lambda: self._stopping.is_set() or job())
        self._wake.set()

    def join(self, timeout: float | None) -> bool:
        """Return whether the thread has ended within ``timeout`` seconds. ``stopping`` must be set."""
        self._wake.set()
        self._thread.join(timeout)
        return not self._thread.is_alive()

    def _run(self) -> None:
        while not self._stopping.is_set():
            try:
                self._wake.wait(self._jobs.run(blocking=False))
            except ClosedError:
                pass
            except Exception:
                logger.exception("a background job failed")
            self._wake.clear()


class Gate:
    """Admits any number of requests, except while one thread keeps it closed."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._inside = 0
        self._closed = False

    def enter(self, timeout: float) -> bool:
        with self._changed:
            is_open = self._changed.wait_for(lambda: not self._closed, min(timeout, threading.TIMEOUT_MAX))
            self._inside += is_open
            return is_open

    def leave(self) -> None:
        with self._changed:
            self._inside -= 1
            self._changed.notify_all()

    @contextmanager
    def entered(self, timeout: float) -> Iterator[None]:
        if not self.enter(timeout):
            raise RetryError("Chroma has not finished a reset, or renaming a repaired collection")
        try:
            yield
        finally:
            self.leave()

    @contextmanager
    def closed(self, timeout: float) -> Iterator[None]:
        with self._changed, self.entered(timeout):  # Another thread may have closed it.
            self._closed = True
        try:
            with self._changed:
                if not self._changed.wait_for(lambda: not self._inside, min(timeout, threading.TIMEOUT_MAX)):
                    raise RetryError("Chroma has not responded to an earlier request")
            yield
        finally:
            with self._changed:
                self._closed = False
                self._changed.notify_all()


class Background:
    """Locks are taken in this order: ``names``, a database's ``OwnedProgress.lock``, and ``trials``."""

    def __init__(self) -> None:
        self._stopping = threading.Event()
        self.names = Gate()
        """Keeps requests that use the names of collections out during a reset, or while a repair swaps two."""
        self.trials = threading.Lock()
        """Lets one collection be examined at a time, so that a crash is blamed on the right one."""
        self.checks = Worker("stratalog-check", self._stopping)
        """For short jobs that reads may be waiting for."""
        self.maintenance = Worker("stratalog-maintain", self._stopping)
        """For jobs that read whole collections. A fold therefore never removes what a repair is reading."""

    def sleep(self, seconds: float = 0) -> None:
        """Wait, but raise ``ClosedError`` once ``stop`` has been called."""
        if self._stopping.wait(seconds):
            raise ClosedError("the client was closed")

    def stop(self, timeout: float | None = None) -> bool:
        """Interrupt the jobs, and return whether they have ended within ``timeout`` seconds each."""
        self._stopping.set()
        return all([worker.join(timeout) for worker in (self.checks, self.maintenance)])
