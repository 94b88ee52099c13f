"""The applied position, and the state that must change atomically with it."""

from __future__ import annotations

import math
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from ...errors import RetryError
from .streams import Stream

PURGE_EVERY = 256


class State(NamedTuple):
    position: int = 0
    """Chroma has applied the writes through this SeqId."""
    offset: int = 0
    """The log offset of ``position``."""
    generation: int = 0
    """The index in ``Catalog.generations`` of the database that the log is applied to."""
    purge_position: int = 0
    purge_time: float = 0
    """The Unix time from which the writes through ``purge_position`` may be purged."""
    sent: int = 0
    """No write after this SeqId has been sent to Chroma."""
    location: str | None = None
    """The ``Database.location`` at which the log was last applied."""
    checkpoint_id: str | None = None
    """Identifies this log in the database's ``Checkpoint``, if it has one."""
    files: int | None = None
    """The ``identify_files`` of the log that was last applied."""


class Progress:
    """The newest ``State`` in the progress stream."""

    def __init__(self, stream: Stream) -> None:
        self.state = State()
        self._stream = stream
        self._state_lock = threading.Condition()
        self.refresh()

    def refresh(self) -> State:
        with self._state_lock:
            if record := self._stream.last():
                self.state = State(**self._stream.read_json(record))
            return self.state


class OwnedProgress(Progress):
    """The ``Progress`` of a log's owner, which alone can update it."""

    def __init__(self, stream: Stream) -> None:
        super().__init__(stream)
        self._lock = threading.RLock()
        self.save()  # The record marks the log as used, and gives the version of its other streams.

    @contextmanager
    def lock(self, sending: int = 0, timeout: float = math.inf) -> Iterator[None]:
        """Permit this thread alone to change Chroma. The lock is reentrant.

        ``sending`` is the SeqId of the last write that the caller may send.
        """
        if not self._lock.acquire(timeout=min(timeout, threading.TIMEOUT_MAX)):
            raise RetryError("Chroma has not responded to an earlier request")
        try:
            if sending > self.state.sent:
                self.save(sent=sending)
            yield
        finally:
            self._lock.release()

    def wait_past(self, offset: int, timeout: float) -> None:
        """Wait up to ``timeout`` seconds for the applied position to pass a log offset."""
        with self._state_lock:
            self._state_lock.wait_for(lambda: self.state.offset > offset, timeout)

    def wait_unlocked(self, timeout: float) -> bool:
        """Return whether the other threads left ``lock`` within ``timeout`` seconds."""
        if unlocked := self._lock.acquire(timeout=timeout):
            self._lock.release()
        return unlocked

    def save(self, **changes: Any) -> None:
        """Append the state with ``changes``, unless the stream already ends with it."""
        with self._state_lock:
            state = self.state._replace(**changes)
            _, previous, offset = self._stream.positions()
            if previous and state == self.state:
                return
            self._stream.append_json(state._asdict())
            self.state = state
            self._state_lock.notify_all()
            if offset % PURGE_EVERY == 0:
                self._stream.purge(previous)
