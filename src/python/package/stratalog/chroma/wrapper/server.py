"""Intercepts the calls that Chroma's ``Client`` and ``Collection`` make to their ``ServerAPI``.

Chroma's own code has normalized the arguments and run the embedding functions by then.
"""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial, partialmethod
from typing import Any
from uuid import UUID

import httpx
from chromadb.api.client import Client
from chromadb.errors import NotFoundError
from chromadb.types import Collection as Model

from ...errors import ClosedError, ConflictError
from ...ingest import Ingest
from ...records import Operation
from .background import Background
from .catalog import Catalog
from .checkpoint import check_directory
from .database import Database, files_of
from .inventory import Inventory
from .options import Options
from .progress import Progress
from .session import Session
from .streams import Streams, databases
from .validation import to_records

logger = logging.getLogger("stratalog")


class LoggedServer:
    """Sends writes to the log, and everything else to Chroma."""

    def __init__(self, client: Client, log: Ingest, options: Options) -> None:
        self.closed = False
        self.inventory = Inventory(log)
        self._client = client
        self._server = client._server
        self._log = log
        self._options = options
        self._lock = threading.Lock()
        self._sessions: dict[tuple[str, str], Session] = {}
        if directory := files_of(client):
            check_directory(directory, log, options.resync)
        self.background = Background()
        self._using_names = partial(self.background.names.entered, options.timeout)

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_server"), name)

    def session(self, tenant: str, database: str) -> Session:
        if self.closed:
            raise ClosedError("the client was closed")
        if (tenant, database) not in self._sessions:
            with self._lock:
                if (tenant, database) not in self._sessions:
                    target = Database(self._client, tenant, database)
                    options = self._options_for(target)
                    self._sessions[tenant, database] = Session(self._log, target, options, self.background)
        return self._sessions[tenant, database]

    def _options_for(self, database: Database) -> Options:
        """By default, a database that is new to the log keeps as much history as any of the others."""
        streams = Streams.of(self._log, database.tenant, database.name)
        if self._options.history is not None or Catalog(streams).revision:
            return self._options
        catalogs = (Catalog(Streams.of(self._log, *scope)) for scope in databases(self._log))
        if not (windows := [catalog.window or math.inf for catalog in catalogs if catalog.history]):
            return self._options
        return replace(self._options, history=math.inf in windows or timedelta(seconds=max(windows)))

    def recover_others(self, tenant: str, database: str) -> None:
        """Apply the backlog of every other database, and finish its deletions."""
        for scope in databases(self._log) - {(tenant, database)}:
            try:
                streams = Streams.of(self._log, *scope)
                newest = streams.writes.positions().newest
                if Progress(streams.progress).state.position < newest or Catalog(streams).deleting():
                    with self._visit(scope) as session:
                        session.wait_for(newest)
            except Exception as error:
                logger.warning("the writes to database %s/%s remain in the log: %r", *scope, error)

    @contextmanager
    def _visit(self, scope: tuple[str, str]) -> Iterator[Session]:
        """Open a database briefly, without applying this client's ``history`` and ``resync`` to it."""
        options = replace(self._options, history=None, resync=False)
        with ExitStack() as stack:
            stack.callback((background := Background()).stop)
            session = Session(self._log, Database(self._client, *scope), options, background)
            stack.callback(session.stop)
            yield session

    @contextmanager
    def dropping(self, tenant: str | None = None, database: str | None = None) -> Iterator[None]:
        """Surround the deletion of a database or, without arguments, a reset."""
        with self._lock:
            known = databases(self._log) | self._sessions.keys()
            scopes = [scope for scope in known if tenant is None or scope == (tenant, database)]
            with ExitStack() as stack:
                for scope in scopes:
                    with suppress(ConflictError):  # A database that no longer matches the log can go too.
                        session = self.opened(*scope) or stack.enter_context(self._visit(scope))
                        stack.enter_context(session.deleting(session.models()))
                yield
            for scope in scopes:
                opened = self.opened(*scope)
                catalog = opened.catalog if opened else Catalog(Streams.of(self._log, *scope))
                catalog.clear()  # Chroma may have lost some collections earlier.
                catalog.set_dropped(Database(self._client, *scope).is_deleted())
            if tenant is None:
                self.inventory.save({})

    def open_all(self) -> None:
        """Open a session for every database in the log."""
        for scope in databases(self._log):
            self.session(*scope)

    def take_inventory(self) -> set[tuple[str, str]]:
        """With history, record which databases Chroma has, and return those that are new to the log."""
        client = self._client
        if not Catalog(Streams.of(self._log, client.tenant, client.database)).history:
            return set()
        found = {(tenant, name) for tenant, names in self.inventory.take(client).items() for name in names}
        return found - databases(self._log)

    def opened(self, tenant: str, database: str) -> Session | None:
        return self._sessions.get((tenant, database))

    def sessions(self) -> list[Session]:
        return list(self._sessions.values())

    def _write(
        self, operation: Operation, *, collection_id: UUID, tenant: str, database: str, **columns: Any
    ) -> bool:
        session = self.session(tenant, database)
        session.write(collection_id, to_records(session.database, operation, **columns))
        return True

    _add = partialmethod(_write, "add")
    _update = partialmethod(_write, "update")
    _upsert = partialmethod(_write, "upsert")

    def _delete(self, *, collection_id: UUID, tenant: str, database: str, **selection: Any) -> Any:
        return {"deleted": self.session(tenant, database).delete(collection_id, **selection)}

    def _read(self, method: str, *, collection_id: UUID, **arguments: Any) -> Any:
        session = self.session(arguments["tenant"], arguments["database"])
        if self._options.read_your_writes:
            session.before_read(collection_id)
        read = getattr(self._server, method)
        return session.read(collection_id, lambda id: read(collection_id=id, **arguments))

    _count = partialmethod(_read, "_count")
    _get = partialmethod(_read, "_get")
    _peek = partialmethod(_read, "_peek")
    _query = partialmethod(_read, "_query")
    _search = partialmethod(_read, "_search")

    def _open(self, method: str, **arguments: Any) -> Model:
        session = self.session(arguments["tenant"], arguments["database"])
        if arguments.get("get_or_create", True):
            session.before_lookup()
        try:
            session.check()
            with self._using_names():
                if "collection_id" in arguments:
                    arguments["collection_id"] = session.locate(arguments["collection_id"])
                model = getattr(self._server, method)(**arguments)
        except NotFoundError:
            session.not_found(arguments.get("name", ""))
            raise
        except httpx.TransportError:
            # Many applications look up their collection before every write.
            if arguments.get("get_or_create", True) and (known := session.lookup(arguments.get("name", ""))):
                return known
            raise
        return session.track(model)

    create_collection = partialmethod(_open, "create_collection")
    get_collection = partialmethod(_open, "get_collection")
    get_collection_by_id = partialmethod(_open, "get_collection_by_id")
    get_or_create_collection = partialmethod(_open, "get_or_create_collection")

    def list_collections(
        self, limit: int | None, offset: int | None, *, tenant: str, database: str
    ) -> list[Model]:
        session = self.session(tenant, database)
        session.before_lookup()
        with self._using_names():
            models = self._server.list_collections(limit, offset, tenant, database)
            if session.database.had_temporaries:
                models = session.models()[offset:][:limit]
        return list(map(session.track, models))

    def count_collections(self, *, tenant: str, database: str) -> int:
        session = self.session(tenant, database)
        count = self._server.count_collections(tenant, database)
        return len(session.models()) if session.database.had_temporaries else count

    def _fork(self, **arguments: Any) -> Model:
        session = self.session(arguments["tenant"], arguments["database"])
        session.before_read(arguments["collection_id"])
        return session.track(self._read("_fork", **arguments))

    def _modify(self, *, id: UUID, **arguments: Any) -> None:
        session = self.session(arguments["tenant"], arguments["database"])
        with self._using_names(), session.paused():
            self._server._modify(id=session.locate(id), **arguments)
            session.describe(id)

    def delete_collection(self, *, name: str, tenant: str, database: str) -> None:
        session = self.session(tenant, database)
        # Without the pause, the name could pass to another collection between the lookup and the deletion.
        with self._using_names(), session.paused():
            with session.deleting([self._server.get_collection(name, tenant, database)]):
                self._server.delete_collection(name, tenant, database)

    def reset(self) -> bool:
        if self.closed:
            raise ClosedError("the client was closed")
        with self.background.names.closed(self._options.timeout), self.dropping():
            return self._server.reset()
