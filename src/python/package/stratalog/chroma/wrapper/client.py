"""``wrap`` and the client that it returns."""

from __future__ import annotations

import atexit
import logging
import math
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from datetime import timedelta
from functools import cached_property, partial, wraps
from typing import Any, Never, TypeVar, cast

from chromadb import Collection
from chromadb.api import ClientAPI, ServerAPI
from chromadb.api.client import Client
from overrides import override

from ...errors import InvalidArgumentError, LockedError
from ...ingest import Ingest
from .background import POLL_SECONDS
from .database import ServerClient, check_client, directory_of, identify, lock_directory
from .dead_letters import DeadLetter
from .options import Options, check_number
from .server import LoggedServer
from .session import Session
from .streams import SHARING_ADVICE, LogSource, check_log, open_log

logger = logging.getLogger("stratalog")

REQUEST_GRACE_SECONDS = 10.0
"""How long ``close`` waits for a request in flight after it has given up on the backlog."""

Method = TypeVar("Method", bound=Callable[..., Collection])


def wrap(
    client: ClientAPI,
    log: LogSource,
    *,
    history: bool | timedelta | None = None,
    read_your_writes: bool = True,
    linger: float = 0.5,
    max_backlog: int = 100_000,
    max_lag: float = 0.3,
    timeout: float = 30.0,
    resync: bool = False,
    **unknown: Never,
) -> WrappedClient:
    """Return a Chroma client whose writes return once they are durable in ``log``.

    A background thread applies the writes to Chroma in batches, starting with any that a crash left behind.

    A log has one owning process. Within it, clients of the same Chroma and log share their backlog, and the
    last ``close`` releases the log.

    Args:
        client: A ``chromadb.PersistentClient`` or ``HttpClient``. Closing the result does not close it.
        log: A directory, or an open local ``Ingest``, which stays open.
        history: ``True`` copies the existing records into the log and keeps every write, for ``rebuild``.
            A ``timedelta`` does the same, but folds the writes that are older than that into the copy.
            ``False`` discards the history and purges applied writes. By default the log's previous setting
            applies, which is ``False`` for a new log.
        read_your_writes: Whether reads first wait for all acknowledged writes to be applied.
        linger: How many seconds a write waits for others to share its batch, unless a read needs it.
        max_backlog: The number of unapplied records at which writes start to wait. Each concurrent writer can
            exceed it by one batch.
        max_lag: Writes slow down when Chroma would need more than about this many seconds to apply the
            backlog, which is how long a read can wait. This does not apply while Chroma is down.
        timeout: A waiting call raises ``RetryError`` if nothing is applied for this many seconds.
        resync: Whether to accept a database that was replaced, or changed by writes that bypassed the log.
            In front of a server, the backlog of a restored or copied log becomes dead letters.

    Raises:
        ConflictError: The database does not match the log.
        LockedError: Another process owns the log or the embedded database.
    """
    if unknown:
        raise InvalidArgumentError(
            f"wrap has no option {min(unknown)!r}. A log is released when its process ends; {SHARING_ADVICE}"
        )
    check_log(log)
    options = Options(history, read_your_writes, linger, max_backlog, max_lag, timeout, resync)
    stock = check_client(client)
    with _opening, ExitStack() as resources:
        shared = _SHARED.get(_key(log))
        if shared is None or not shared.join(stock, options):
            shared = _SharedLog(stock, log, options, resources)
    return WrappedClient(shared, stock.tenant, stock.database)


class _Collection(Collection):
    """Parses its schema once. Chroma does so for every write, which takes longer than appending to a log."""

    @cached_property
    def _sparse_targets(self) -> dict[str, Any]:
        return super()._get_sparse_embedding_targets()

    def _get_sparse_embedding_targets(self) -> dict[str, Any]:
        return self._sparse_targets


def _caching_schema(method: Method) -> Method:
    """Make a method of ``Client`` return a ``_Collection``."""

    @wraps(method)
    def wrapper(*args: Any, **kwargs: Any) -> Collection:
        collection = method(*args, **kwargs)
        collection.__class__ = _Collection
        return collection

    return cast(Method, wrapper)


def _key(log: LogSource) -> object:
    """Return a value that identifies a log, however it was opened."""
    if not isinstance(log, Ingest):
        return os.path.realpath(log)
    return os.path.realpath(log._location) if os.path.isdir(log._location) else log._store


class _SharedLog:
    """A log that this process owns, and the number of clients that use it."""

    def __init__(self, client: Client, log: LogSource, options: Options, resources: ExitStack) -> None:
        """Open the log. On success, this takes over the contents of ``resources``."""
        self.attributes = vars(client).copy()
        # Share the original's connection, and keep it open even if the original is closed first.
        client._increment_refcount(client._identifier)
        resources.callback(client._release_system, client._identifier)
        if directory := directory_of(client):
            if _key(log) == str(directory.resolve()):
                raise InvalidArgumentError(f"the log needs its own directory, but {directory} is Chroma's")
            resources.enter_context(lock_directory(directory))
        ingest = resources.enter_context(open_log(log))
        self.logged = LoggedServer(client, ingest, options)
        resources.callback(self.logged.background.stop)
        self.logged.recover_others(client.tenant, client.database)
        resources.callback(self.logged.session(client.tenant, client.database).stop)
        if not isinstance(client, ServerClient):  # The server first compares all databases with the log.
            self.logged.take_inventory()
        self._key = _key(ingest)
        self._chroma = identify(client)
        self._options = options
        self._clients = 1
        self._lock = threading.Lock()
        self._released = threading.Event()
        self._resources = resources.pop_all()
        _SHARED[self._key] = self

    def join(self, client: Client, options: Options) -> bool:
        """Add a client, or return ``False`` if the log has been released."""
        with self._lock:
            if self._clients and identify(client) == self._chroma:
                options.check_compatible(self._options)
                self.logged.session(client.tenant, client.database)
                self._clients += 1
                return True
        if self._clients or not self._released.wait(min(options.timeout, threading.TIMEOUT_MAX)):
            raise LockedError(
                "this process is using the log with another Chroma database or other credentials, or is "
                "still closing it; close the other clients first",
                {"directory": None, "pid": os.getpid()},
            )
        return False

    def leave(self, timeout: float | None, everyone: bool = False) -> None:
        """Remove a client and apply the backlog. The last client releases the log."""
        with self._lock:
            if not self._clients:
                return
            if is_last := everyone or self._clients == 1:
                self._clients = 0
        if is_last:
            return self._close(timeout)
        try:
            self.flush(timeout)  # This client still counts, so no other can close the log meanwhile.
        finally:
            with self._lock:
                is_last, self._clients = self._clients == 1, max(self._clients - 1, 0)
            if is_last:
                self._close(timeout)

    def flush(self, timeout: float | None) -> None:
        for session in self.logged.sessions():
            session.flush(timeout)
        for session in self.logged.sessions():
            session.dead_letters.report()

    def _close(self, timeout: float | None) -> None:
        self.logged.closed = True
        deadline = time.monotonic() + (math.inf if timeout is None else timeout)
        with ExitStack() as stack:
            stack.callback(self._stop)
            stack.callback(self._conclude, deadline)
            for session in self.logged.sessions():
                stack.callback(session.drain, timeout)

    def _conclude(self, deadline: float) -> None:
        is_idle = self.logged.background.stop(REQUEST_GRACE_SECONDS)
        with ExitStack() as stack:
            for session in self.logged.sessions():
                stack.callback(partial(session.conclude, deadline) if is_idle else session.dead_letters.report)

    def _stop(self) -> None:
        sessions = self.logged.sessions()
        for session in sessions:
            self._resources.callback(session.stop)
        ended = [session.interrupt(REQUEST_GRACE_SECONDS) for session in sessions]
        if all(ended) and self.logged.background.stop(0):
            self._release()
        else:
            # Chroma's requests have no timeout. The locks must be held until the one in flight has ended.
            threading.Thread(target=self._release, name="stratalog-close", daemon=True).start()

    def _release(self) -> None:
        try:
            self._resources.close()
        finally:
            del _SHARED[self._key]
            self._released.set()


class WrappedClient(Client):
    """A Chroma client that writes through a log. It is thread-safe, and is closed at interpreter exit."""

    create_collection = _caching_schema(Client.create_collection)
    get_collection = _caching_schema(Client.get_collection)
    get_or_create_collection = _caching_schema(Client.get_or_create_collection)

    def __init__(self, shared: _SharedLog, tenant: str, database: str) -> None:
        vars(self).update(shared.attributes, tenant=tenant, database=database)
        self._shared = shared
        self._logged = shared.logged
        self._server = cast(ServerAPI, shared.logged)
        self._close_lock = threading.RLock()
        self._pid = os.getpid()

    @property
    def backlog(self) -> int:
        """The number of unapplied records for the current database, including changes to collections."""
        return self._session().backlog()

    def flush(self, timeout: float | None = None) -> int:
        """Wait until Chroma has applied every acknowledged write.

        Returns a SeqId that identifies the state of the current database, for ``rebuild(until=...)``.

        Raises:
            RetryError: ``timeout`` seconds passed or, by default, applying stalled. No writes are lost.
            RejectedError: Chroma has rejected writes since the last report.
            chromadb.errors.InternalError: A damaged collection could not be repaired. No writes are lost.
        """
        if timeout is not None:
            check_number("timeout", timeout)
        seq_id = self._session().newest()
        self._shared.flush(timeout)
        return seq_id

    def repair(self, name: str) -> None:
        """Rebuild a collection from its history while it stays in use, as ``stratalog-chroma repair`` does.

        This shrinks a bloated index and restores its recall. Without history, it only ends the quarantine of
        a collection that works again.

        Raises:
            ConflictError: The collection differs from its history, and was left as it is.
            InvalidArgumentError: The collection has no history, and is not quarantined.
        """
        result = self._session().repair(name)
        while not result.done():
            self._logged.background.sleep(POLL_SECONDS)
        result.result()

    def dead_letters(self) -> Iterator[DeadLetter]:
        """Yield the writes to the current database that Chroma has rejected, oldest first."""
        return iter(self._session().dead_letters)

    @override
    def close(self, timeout: float | None = None) -> None:
        """Apply the backlog, and release the log unless another client shares it. This is idempotent.

        The client is closed even if this raises one of the errors of ``flush``. The next ``wrap`` applies any
        writes that remain.

        With history, this also stores checksums for ``rebuild``, of the records it can read within ``timeout``.
        It then folds the writes that have left the history's window, if that is due.
        """
        if timeout is not None:
            check_number("timeout", timeout)
        with self._close_lock:
            if not self._closed and self._pid == os.getpid():
                self._closed = True
                self._shared.leave(timeout)

    def _session(self) -> Session:
        return self._logged.session(self.tenant, self.database)


_SHARED: dict[object, _SharedLog] = {}
_opening = threading.RLock()


def _after_fork() -> None:
    global _opening
    _opening = threading.RLock()
    _SHARED.clear()


os.register_at_fork(after_in_child=_after_fork)


@atexit.register
def _close_all() -> None:
    for shared in list(_SHARED.values()):
        try:
            shared.leave(None, everyone=True)
        except Exception:
            logger.exception("failed to apply all writes to Chroma before exiting; they remain in the log")
