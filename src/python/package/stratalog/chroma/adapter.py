"""Implements the ``ServerAPI`` that Chroma's ``Client`` and ``Collection`` call.

Chroma's own code has normalized the arguments and run the embedding functions by then.
"""

from __future__ import annotations

from functools import partialmethod
from typing import Any
from uuid import UUID

from chromadb.config import DEFAULT_DATABASE, DEFAULT_TENANT, Settings
from chromadb.errors import AuthorizationError
from chromadb.types import Collection as Model

from ..records import Operation
from .store.applier import MAX_RECORDS
from .store.cache import Read
from .store.catalog import Scope, page
from .store.store import Store
from .store.validation import to_records

FORWARDED = {
    *(
        "heartbeat",
        "get_version",
        "get_user_identity",
        "_fork",
        "_fork_count",
        "_search",
        "_get_indexing_status",
    ),
    *("attach_function", "get_attached_function", "detach_function"),
}
"""These involve no data, or an embedded Chroma refuses them."""


class Adapter:
    """Answers from the catalog, appends writes to the log, and sends reads to Chroma."""

    def __init__(self, store: Store, settings: Settings) -> None:
        self._opened = store
        self._settings = settings

    @property
    def store(self) -> Store:
        self._opened.check_open()
        return self._opened

    def __getattr__(self, name: str) -> Any:
        if name not in FORWARDED:
            raise AttributeError(name)
        return getattr(self.store.engine.server, name)

    def get_settings(self) -> Settings:
        return self._settings

    def get_max_batch_size(self) -> int:
        return MAX_RECORDS

    def reset(self) -> bool:
        if not self._settings.allow_reset:
            raise AuthorizationError("Reset is disabled by config")
        self.store.reset()
        return True

    # These methods are also those of ``chromadb.AdminClient``.

    def create_tenant(self, name: str) -> None:
        self.store.catalog.create_tenant(name)

    def get_tenant(self, name: str) -> dict[str, Any]:
        return self.store.catalog.get_tenant(name)

    def create_database(self, name: str, tenant: str = DEFAULT_TENANT) -> None:
        self.store.catalog.create_database(Scope(tenant, name))

    def get_database(self, name: str, tenant: str = DEFAULT_TENANT) -> dict[str, Any]:
        return self.store.catalog.get_database(Scope(tenant, name))

    def delete_database(self, name: str, tenant: str = DEFAULT_TENANT) -> None:
        self.store.delete_database(Scope(tenant, name))

    def list_databases(
        self, limit: int | None = None, offset: int | None = None, tenant: str = DEFAULT_TENANT
    ) -> list[dict[str, Any]]:
        return self.store.catalog.list_databases(tenant, limit, offset)

    # Collections.

    def create_collection(
        self,
        name: str,
        tenant: str = DEFAULT_TENANT,
        database: str = DEFAULT_DATABASE,
        get_or_create: bool = False,
        **description: Any,
    ) -> Model:
        def create(temporary: str) -> Model:
            return engine.server.create_collection(temporary, **description, **engine.scope)

        engine = self.store.engine
        return self.store.create_collection(Scope(tenant, database), name, get_or_create, create)

    get_or_create_collection = partialmethod(create_collection, get_or_create=True)

    def get_collection(self, name: str, **scope: str) -> Model:
        return self.store.describe(self.store.catalog.by_name(Scope(**scope), name))[0]

    def get_collection_by_id(self, collection_id: UUID, **scope: str) -> Model:
        return self.store.describe(self.store.catalog.by_id(Scope(**scope), str(collection_id)))[0]

    def list_collections(self, limit: int | None, offset: int | None, **scope: str) -> list[Model]:
        entries = self.store.catalog.list_collections(Scope(**scope))
        return self.store.describe(dict(page(entries.items(), limit, offset)))

    def count_collections(self, **scope: str) -> int:
        return len(self.store.catalog.list_collections(Scope(**scope)))

    def delete_collection(self, name: str, **scope: str) -> None:
        self.store.delete_collection(Scope(**scope), name)

    def _modify(self, id: UUID, new_name: str | None, tenant: str, database: str, **changes: Any) -> None:
        def modify(target: str) -> None:
            engine.server._modify(UUID(target), **changes, **engine.scope)

        engine = self.store.engine
        has_changes = any(change is not None for change in changes.values())
        self.store.modify_collection(str(id), new_name, modify if has_changes else None)

    # Records. Like Chroma, these find a collection by its ID alone.

    def _write(
        self, operation: Operation, collection_id: UUID, tenant: str, database: str, **columns: Any
    ) -> bool:
        self.store.write(str(collection_id), to_records(False, operation, **columns))
        return True

    _add = partialmethod(_write, "add")
    _update = partialmethod(_write, "update")
    _upsert = partialmethod(_write, "upsert")

    def _delete(self, collection_id: UUID, tenant: str, database: str, **selection: Any) -> dict[str, int]:
        return {"deleted": self.store.delete(str(collection_id), **selection)}

    def _read(self, method: str, collection_id: UUID, tenant: str, database: str, **arguments: Any) -> Any:
        def call(id: str) -> Any:
            return getattr(engine.server, method)(**arguments, **engine.target(id))

        engine = self.store.engine
        return self.store.read(str(collection_id), Read(call, lambda: arguments.get("ids")))

    _count = partialmethod(_read, "_count")
    _get = partialmethod(_read, "_get")
    _peek = partialmethod(_read, "_peek")
    _query = partialmethod(_read, "_query")
