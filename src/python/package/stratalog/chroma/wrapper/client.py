"""``wrap`` and the client that it returns."""

from __future__ import annotations

import atexit
import logging
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cached_property, wraps
from typing import Any, TypeVar, cast

from chromadb import Collection
from chromadb.api import ClientAPI, ServerAPI
from chromadb.api.client import Client
from overrides import override

from ...errors import InvalidArgumentError
from .database import check_client, directory_of, lock_directory
from .dead_letters import DeadLetter
from .options import Options, check_number
from .server import LoggedServer
from .session import Session
from .streams import LogSource, is_directory, open_log

logger = logging.getLogger("stratalog")

REQUEST_GRACE_SECONDS = 10.0
"""How long ``close`` waits for a request in flight after it has given up on the backlog."""

Method = TypeVar("Method", bound=Callable[..., Collection])


def wrap(
    client: ClientAPI,
    log: LogSource,
    *,
    history: bool | None = None,
    read_your_writes: bool = True,
    linger: float = 0.5,
    max_backlog: int = 100_000,
    timeout: float = 30.0,
    apply: bool = True,
    takeover_after: float | None = 20.0,
    resync: bool = False,
) -> WrappedClient:
    """Return a Chroma client whose writes return once they are durable in ``log``.

    A background thread applies the writes to Chroma in batches, starting with any that a crash left behind.

    Args:
        client: A ``chromadb.PersistentClient`` or ``HttpClient``. Closing the result does not close it.
        log: A directory, the URL of a log service or PostgreSQL, or an open ``Ingest``, which stays open.
        history: ``True`` copies the existing records into the log and keeps every write, for ``rebuild``.
            ``False`` discards the history and purges applied writes. By default the log's previous setting
            applies, which is ``False`` for a new log.
        read_your_writes: Whether reads first wait for all acknowledged writes to be applied.
        linger: How many seconds a write waits for others to share its batch, unless a read needs it.
        max_backlog: The number of unapplied records at which writes start to wait. Each concurrent writer can
            exceed it by one batch.
        timeout: A waiting call raises ``RetryError`` if nothing is applied for this many seconds.
        apply: Whether this client applies writes, or leaves that to another client of the same log.
        takeover_after: The number of seconds without a heartbeat after which an applier on another host or
            container is presumed to have died in the middle of a batch. Heartbeats are 2 seconds apart.
            ``None`` waits indefinitely.
        resync: Whether to accept a database that was replaced, or changed by writes that bypassed the log.

    Raises:
        ConflictError: The database does not match the log.
        LockedError: Another client uses the log's directory, or applies writes to the same embedded database.
    """
    shared = not is_directory(log)
    options = Options(
        history, read_your_writes, linger, max_backlog, timeout, apply, takeover_after, resync, shared
    )
    return WrappedClient(check_client(client), log, options)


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


class WrappedClient(Client):
    """A Chroma client that writes through a log. It is thread-safe, and is closed at interpreter exit."""

    create_collection = _caching_schema(Client.create_collection)
    get_collection = _caching_schema(Client.get_collection)
    get_or_create_collection = _caching_schema(Client.get_or_create_collection)

    def __init__(self, client: Client, log: LogSource, options: Options) -> None:
        with ExitStack() as resources:
            # Share the original's connection, and keep it open even if the original is closed first.
            vars(self).update(vars(client))
            self._increment_refcount(self._identifier)
            resources.callback(self._release_system, self._identifier)
            directory = directory_of(client)
            if (
                directory
                and not options.shared
                and os.path.realpath(cast(str, log)) == str(directory.resolve())
            ):
                raise InvalidArgumentError(f"the log needs its own directory, but {directory} is Chroma's")
            if directory and options.apply:
                resources.enter_context(lock_directory(directory))
            self._logged = LoggedServer(client, resources.enter_context(open_log(log)), options)
            self._server = cast(ServerAPI, self._logged)
            self._logged.recover_others(self.tenant, self.database)
            self._session()
            self._resources = resources.pop_all()
        self._close_lock = threading.RLock()
        _OPEN_CLIENTS.add(self)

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
        """
        if timeout is not None:
            check_number("timeout", timeout)
        seq_id = self._session().newest()
        for session in self._logged.sessions():
            session.wait_for(session.newest(), timeout)
        for session in self._logged.sessions():
            session.dead_letters.report()
        return seq_id

    def dead_letters(self) -> Iterator[DeadLetter]:
        """Yield the writes to the current database that Chroma has rejected, oldest first."""
        return iter(self._session().dead_letters)

    @override
    def close(self, timeout: float | None = None) -> None:
        """Apply the backlog and release the log. This is idempotent.

        The client is closed even if this raises one of the errors of ``flush``. The next ``wrap`` applies any
        writes that remain. A client with ``apply=False`` does not wait for them.

        With history, this also reads every record, within ``timeout``, and stores checksums for ``rebuild``.
        """
        if timeout is not None:
            check_number("timeout", timeout)
        with self._close_lock, ExitStack() as stack:
            if self in _OPEN_CLIENTS:
                _OPEN_CLIENTS.remove(self)
                self._logged.closed = True
                stack.callback(self._release)
                for session in self._logged.sessions():
                    stack.callback(session.drain, timeout)

    def _session(self) -> Session:
        return self._logged.session(self.tenant, self.database)

    def _release(self) -> None:
        sessions = self._logged.sessions()
        for session in sessions:
            self._resources.callback(session.stop)
        if all([session.interrupt(REQUEST_GRACE_SECONDS) for session in sessions]):
            self._resources.close()
        else:
            # Chroma's requests have no timeout. The locks must be held until the one in flight has ended.
            threading.Thread(target=self._resources.close, name="stratalog-close", daemon=True).start()


_OPEN_CLIENTS: set[WrappedClient] = set()
os.register_at_fork(after_in_child=_OPEN_CLIENTS.clear)


@atexit.register
def _close_all() -> None:
    for client in list(_OPEN_CLIENTS):
        try:
            client.close()
        except Exception:
            logger.exception("failed to apply all writes to Chroma before exiting; they remain in the log")
