"""The applied position, and the lock that lets one client at a time write to Chroma.

The lock is held for one batch, and is taken over if its owner has died. An owner on another host or container
is presumed dead when its heartbeats stop; ``Applier.repair`` handles the case that it was only paused.
"""

from __future__ import annotations

import json
import os
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple, TypedDict
from uuid import uuid4

from ...errors import ClosedError, ConflictError, Error, OffsetConflictError, PurgedError, RetryError
from .streams import Stream

POLL_SECONDS = 0.005
HEARTBEAT_SECONDS = 2.0
TAKEOVER_GRACE_SECONDS = 1.0
"""How long a server gets to finish or abandon the last request of an applier that died."""
PURGE_EVERY = 256

_LOCKING: set[str] = set()
"""The tokens of the clients in this process that are acquiring or holding ``Progress.lock``."""


class Owner(TypedDict):
    token: str
    host: str
    pid: int
    namespace: str | None
    started: str | None


def _pid_namespace() -> str | None:
    """Identify the set of processes that ``/proc`` describes."""
    with suppress(OSError):
        if os.readlink("/proc/self") == str(os.getpid()):
            boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
            return f"{boot} {os.readlink('/proc/self/ns/pid')}"
    return None


def _start_time(pid: int) -> str | None:
    """Return the start time from proc_pid_stat(5), which distinguishes processes with the same ID."""
    with suppress(OSError, IndexError):
        fields = Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")[2].split()
        return "exited" if fields[0] == "Z" else fields[19]
    return None


def is_alive(owner: Owner) -> bool | None:
    """Return whether the owner's process exists, or ``None`` if it is on another host or container."""
    if owner["namespace"] is None or owner["namespace"] != _pid_namespace():
        return None
    try:
        with suppress(PermissionError):
            os.kill(owner["pid"], 0)
    except ProcessLookupError:
        return False
    return owner["started"] is None or _start_time(owner["pid"]) in (owner["started"], None)


class State(NamedTuple):
    position: int = 0
    """Chroma has applied the writes through this SeqId."""
    offset: int = 0
    """The log offset of ``position``."""
    generation: int = 0
    """The index in ``Catalog.generations`` of the database that the log is applied to."""
    owner: Owner | None = None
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
    """The newest ``State`` in the progress stream, which every client updates by compare-and-swap."""

    def __init__(
        self,
        stream: Stream,
        exclusive: bool = False,
        remote: bool = False,
        takeover_after: float | None = None,
    ) -> None:
        """Set ``exclusive`` if a file lock excludes other appliers, and ``remote`` for a Chroma server."""
        self.state = State()
        self.closing = threading.Event()
        self._stream = stream
        self._exclusive = exclusive
        self._grace = TAKEOVER_GRACE_SECONDS if remote else 0
        self._takeover_after = takeover_after
        pid = os.getpid()
        self._identity = Owner(
            token=uuid4().hex,
            host=socket.gethostname(),
            pid=pid,
            namespace=_pid_namespace(),
            started=_start_time(pid),
        )
        self._state_lock = threading.RLock()
        self._thread_lock = threading.Lock()
        self._seq_id = 0
        self._next_offset = 1
        self._changed_at = time.monotonic()
        self.refresh()

    def refresh(self) -> State:
        with self._state_lock:
            while (positions := self._stream.positions()).newest > self._seq_id:
                try:
                    ((record,),) = self._stream.batches(positions.newest - 1, positions.newest)
                except PurgedError:
                    if positions.purged >= positions.newest:
                        raise
                    continue  # A newer state has replaced this one.
                self._set(State(**json.loads(record.document or "")), record.seq_id, record.log_offset)
                break
            return self.state

    def replace(self, old: State, new: State) -> bool:
        """Store ``new`` if ``old`` is still the newest state, and return whether it was."""
        with self._state_lock:
            if self.state is not old:
                return False
            previous = self._seq_id
            try:
                seq_id = self._stream.append_json(new._asdict(), self._next_offset)
            except OffsetConflictError:
                return False
            self._set(new, seq_id, self._next_offset)
            if self._next_offset % PURGE_EVERY == 0:
                self._stream.purge(previous)
            return True

    @contextmanager
    def lock(self, timeout: float, sending: int = 0) -> Iterator[None]:
        """Hold the lock for writing to Chroma, or raise ``RetryError`` if its owner makes no progress.

        ``sending`` is the SeqId of the last write that the caller may send.
        """
        with self._thread_lock:
            released = threading.Event()
            try:
                _LOCKING.add(self._identity["token"])
                self._acquire(timeout, sending)
                if not self._exclusive:
                    with suppress(RuntimeError):  # Python 3.12 cannot start threads in an exit handler.
                        threading.Thread(target=self._send_heartbeats, args=[released], daemon=True).start()
                yield
            finally:
                released.set()
                try:
                    if self.refresh().owner == self._identity:
                        self.save(owner=None)
                finally:
                    _LOCKING.discard(self._identity["token"])

    def wait_unlocked(self, timeout: float) -> bool:
        """Return whether this client's threads left ``lock`` within ``timeout`` seconds."""
        if unlocked := self._thread_lock.acquire(timeout=timeout):
            self._thread_lock.release()
        return unlocked

    def check_owner(self) -> State:
        """Raise unless this client holds the lock."""
        if (state := self.refresh()).owner != self._identity:
            raise ConflictError("another applier took over while this client was unresponsive")
        return state

    def save(self, **changes: Any) -> None:
        """Update the state while holding the lock."""
        while not self.replace(state := self.check_owner(), state._replace(**changes)):
            pass

    def set_location(self, location: str | None) -> None:
        while not self.replace(state := self.refresh(), state._replace(location=location)):
            pass

    def lock_status(self) -> str | None:
        """Describe the other client that holds the lock, if any."""
        owner = self.state.owner
        if owner is None or owner == self._identity:
            return None
        advice = "resume or kill it" if is_alive(owner) else "it is replaced when takeover_after expires"
        return f"process {owner['pid']} on {owner['host']} has not finished its batch; {advice}"

    def _acquire(self, timeout: float, sending: int) -> None:
        started = time.monotonic()
        while True:
            state = self.refresh()
            other = None if state.owner == self._identity else state.owner
            if other is None or self._is_gone(other):
                if self.replace(state, state._replace(owner=self._identity, sent=max(state.sent, sending))):
                    if other is not None:
                        time.sleep(self._grace)
                    return
            elif time.monotonic() - max(started, self._changed_at) > timeout:
                raise RetryError(f"cannot apply writes: {self.lock_status()}")
            if self.closing.wait(poll_interval(started)):
                raise ClosedError("the client was closed")

    def _send_heartbeats(self, released: threading.Event) -> None:
        while not released.wait(HEARTBEAT_SECONDS):
            with suppress(Error):  # The thread that holds the lock reports these failures.
                self.save()

    def _is_gone(self, owner: Owner) -> bool:
        alive = not self._exclusive and is_alive(owner)
        if alive and owner["pid"] == self._identity["pid"]:
            # A client cannot release the lock if it is closed while the log is unreachable.
            return owner["token"] not in _LOCKING
        if alive is not None:
            return not alive
        return self._takeover_after is not None and time.monotonic() - self._changed_at > self._takeover_after

    def _set(self, state: State, seq_id: int, offset: int) -> None:
        self.state, self._seq_id, self._next_offset = state, seq_id, offset + 1
        self._changed_at = time.monotonic()


def poll_interval(started: float) -> float:
    """Return a delay that grows with the time spent waiting since ``started``."""
    return min(POLL_SECONDS + (time.monotonic() - started) / 10, 0.2)
