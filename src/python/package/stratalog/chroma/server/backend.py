"""The server's use of the wrapper. Methods may block, unless they say otherwise."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any, NamedTuple
from uuid import UUID

from chromadb.errors import NotFoundError
from chromadb.types import Collection as Model

from ..wrapper.server import LoggedServer
from ..wrapper.session import Session
from ..wrapper.streams import check_scope
from .upstream import Headers

logger = logging.getLogger("stratalog")


class Scope(NamedTuple):
    tenant: str
    database: str


class Backend:
    """The sessions of all databases. It contacts Chroma with the server's own ``credentials``.

    A session adds streams to the log, so one is opened only for a database that Chroma has confirmed.
    """

    def __init__(self, logged: LoggedServer, credentials: Headers, directory: Path | None) -> None:
        self.credentials = credentials
        self.directory = directory
        """Chroma's directory, if it runs as a child process."""
        self.pre_flight_checks = logged.get_pre_flight_checks()
        self.names = logged.background.names
        self.opened = logged.opened
        self.dropping = logged.dropping
        self._logged = logged
        self._chroma = logged._server
        logged.open_all()
        for scope in logged.take_inventory():
            try:
                logged.session(*scope)
            except Exception as error:  # A backup or rebuild reports it too.
                logger.error("database %s/%s has no history: %r", *scope, error)

    def find(self, scope: Scope, id: UUID) -> Session | None:
        """Return the session that has a collection in its catalog. This does not block.

        Chroma finds a collection by its ID alone, even if the request names another database.
        """
        if (session := self._logged.opened(*scope)) and session.has(id):
            return session
        return next((session for session in self._logged.sessions() if session.has(id)), None)

    def session(self, scope: Scope, id: UUID) -> Session:
        """Like ``find``, but ask Chroma about a collection that the log has not seen, or raise."""
        if not (session := self.find(scope, id)):
            for model in self._chroma.list_collections(None, None, *scope):
                if model.id == id:
                    self.track(model)
        if not (session := session or self.find(scope, id)):
            raise NotFoundError(f"Collection [{id}] does not exist.")
        return session

    def track(self, model: Model) -> dict[str, Any]:
        """Add a collection to the catalog, and return the fields of its description that the log decides."""
        session = self._logged.session(model.tenant, model.database)
        with suppress(NotFoundError):  # It was deleted before it could be copied.
            session.track(model)
        return {"id": session.identify(model.id), "dimension": model.dimension or session.dimension(model.id)}

    def look_up(self, scope: Scope, name: str | None) -> dict[str, Any] | None:
        """Describe a collection without contacting Chroma."""
        session = self._logged.opened(*scope)
        if not (session and name and (model := session.lookup(name))):
            return None
        fields = model.model_dump()
        return fields | {"schema": fields.pop("serialized_schema")}

    def totals(self) -> dict[str, int]:
        totals = Counter[str]()
        for session in self._logged.sessions():
            totals.update(session.totals())
        return totals

    # Each of the following context managers surrounds a request to Chroma, and records its outcome.

    @contextmanager
    def modifying(self, collection: str, **scope: str) -> Iterator[None]:
        try:
            session = self.session(Scope(**scope), id := UUID(collection))
        except (ValueError, NotFoundError):
            session = None
        if session is None:
            yield  # Chroma reports the error.
            return
        try:
            with session.paused():
                yield
        except Exception:
            with suppress(Exception):  # The request may have succeeded without a reply.
                session.describe(id)
            raise
        session.describe(id)

    def deleting_collection(
        self, collection: str, tenant: str, database: str
    ) -> AbstractContextManager[None]:
        models = self._chroma.list_collections(None, None, tenant, database)
        if not (found := [model for model in models if model.name == collection]):
            return nullcontext()
        return self._logged.session(tenant, database).deleting(found)

    @contextmanager
    def creating_tenant(self, tenant: str) -> Iterator[None]:
        yield
        self._logged.inventory.save({tenant: {}, **self._logged.inventory.read()})

    @contextmanager
    def creating_database(self, tenant: str, database: str) -> Iterator[None]:
        check_scope(tenant, database)
        yield
        self._logged.session(tenant, database).catalog.set_dropped(False)
