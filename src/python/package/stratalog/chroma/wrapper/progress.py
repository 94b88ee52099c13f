"""The applied position, and the record of who may have a request on its way to Chroma.

Chroma cannot refuse the request of a deposed owner. An owner therefore announces itself in the log before it
sends one, which fails after a takeover, and a new owner does not start while such an announcement stands.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple

from ...errors import OffsetConflictError, RetryError
from .owner import Identity, Owner, describe
from .streams import Stream

POLL_SECONDS = 0.05
ABANDON_SECONDS = 1.0
"""How long a server gets to finish or abandon the last request of a process that died."""
PURGE_EVERY = 256


class State(NamedTuple):
    position: int = 0
    """Chroma has applied the writes through this SeqId."""
    offset: int = 0
    """The log offset of ``position``."""
    generation: int = 0
    """The index in ``Catalog.generations`` of the database that the log is applied to."""
    sender: Identity | None = None
    """The process that may be sending a request to Chroma."""
    purge_position: int = 0
    purge_time: float = 0
    """The Unix time from which the writes through ``purge_position`` may be purged."""
    sent: int = 0
    """No write after this SeqId has been sent to Chroma."""
    location: str | None = None
    """The ``Database.location`` at which the log was last applied."""
    checkpoint_id: str | None = None
    """Identifies this log in the database's ``Checkpoint``, if it has one."""


class Progress:
    """The newest ``State`` in the progress stream."""

    def __init__(self, stream: Stream) -> None:
        self.state = State()
        self._stream = stream
        self._state_lock = threading.Condition()
        self._next_offset = 1
        self.refresh()

    def refresh(self) -> State:
        with self._state_lock:
            if record := self._stream.last():
                self.state = State(**self._stream.read_json(record))
                self._next_offset = record.log_offset + 1
            return self.state


class OwnedProgress(Progress):
    """The ``Progress`` of a log's owner, which updates it by compare-and-swap."""

    def __init__(self, stream: Stream, owner: Owner) -> None:
        super().__init__(stream)
        self._owner = owner
        self._lock = threading.RLock()
        self._locked = False
        self._seq_id = 0

    def take_over(self, server: bool, dead: str | None, timeout: float) -> None:
        """Wait until no earlier owner can reach Chroma, and keep it from announcing another request.

        ``server`` means that Chroma is not embedded, so no file lock excludes others from it. ``dead`` is
        the token of an owner that the user knows to have ended.
        """
        deadline = time.monotonic() + timeout
        while True:
            sender = self.refresh().sender if server else None
            self._owner.check()
            if sender is None or sender["token"] == dead or self._owner.has_outlived(sender):
                if sender:
                    time.sleep(ABANDON_SECONDS)
                with self._state_lock:
                    if self._replace(sender=None):
                        return
            elif time.monotonic() < deadline:
                time.sleep(POLL_SECONDS)
            else:
                raise RetryError(
                    f"the previous owner, {describe(sender)}, has an unfinished request to Chroma, which "
                    "could overwrite newer writes; resume or kill that process and try again. If you are "
                    f"certain that it has ended, pass takeover={sender['token']!r}"
                )

    @contextmanager
    def lock(self, sending: int = 0, timeout: float = math.inf) -> Iterator[None]:
        """Permit this thread alone to change Chroma, and make a takeover wait. The lock is reentrant.

        ``sending`` is the SeqId of the last write that the caller may send.
        """
        if not self._lock.acquire(timeout=min(timeout, threading.TIMEOUT_MAX)):
            raise RetryError("Chroma has not responded to an earlier request")
        with ExitStack() as stack:
            stack.callback(self._lock.release)
            if not self._locked:
                self._locked = True
                self._owner.sending.add(self._stream.name)
                stack.callback(self._unlock)
                self._owner.check(cached=True)
                self.save(sender=self._owner.identity, sent=max(self.state.sent, sending))
            yield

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
        """Update the state. A deposed owner can do so only to finish what it has announced."""
        with self._state_lock:
            while True:
                if self.state.sender != self._owner.identity:
                    self._owner.check()
                if self._replace(**changes):
                    return

    def _unlock(self) -> None:
        self._locked = False
        if self.refresh().sender == self._owner.identity:  # An append that failed may have been stored.
            self.save(sender=None)
        self._owner.sending.discard(self._stream.name)

    def _replace(self, **changes: Any) -> bool:
        state = self.state._replace(**changes)
        try:
            seq_id = self._stream.append_json(state._asdict(), self._next_offset)
        except OffsetConflictError:
            self.refresh()
            return False
        self.state = state
        self._next_offset += 1
        self._state_lock.notify_all()
        previous, self._seq_id = self._seq_id, seq_id
        if self._next_offset % PURGE_EVERY == 0:
            self._stream.purge(previous)
        return True
