"""Implements the ``ServerAPI`` that Chroma's ``Client`` and ``Collection`` call, in the directory's owner.

Chroma's own code has normalized the arguments and run the embedding functions by then, and the client has
reduced them to plain data. A method that changes the log returns what the store does.
"""

from __future__ import annotations

from datetime import timedelta
from functools import partialmethod
from typing import Any
from uuid import UUID

from chromadb.config import DEFAULT_TENANT
from chromadb.types import Collection as Model

from ..records import Operation
from .store.cache import Read
from .store.catalog import Scope, page
from .store.dead_letters import DeadLetter
from .store.engine import StoredSchema
from .store.options import Options
from .store.store import Store
from .store.validation import check_collection_metadata, to_records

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
"""The methods that involve no data, or that an embedded Chroma refuses."""


class _StoredFunction:
    """Stands in for an embedding function, of which only the caller's process has the code."""

    def __init__(self, json: dict[str, Any]) -> None:
        self.is_legacy, self.get_config = lambda: json["type"] == "legacy", lambda: json["config"]
        self.validate_config, self.supported_spaces = lambda _: None, lambda: ["l2", "cosine", "ip"]
        vars(self)["name"] = lambda: json["name"]

    @staticmethod
    def name() -> str:
        """Chroma registers the class under this name, which must not replace that of a real function."""
        return "stratalog"

    @classmethod
    def within(cls, configuration: dict[str, Any] | None) -> Any:
        function = configuration and configuration.get("embedding_function")
        return configuration and configuration | {"embedding_function": function and cls(function)}


class Adapter:
    """Answers from the catalog, appends writes to the log, and sends reads to Chroma."""

    def __init__(self, store: Store, read_your_writes: bool) -> None:
        self.store = store
        self._read_your_writes = read_your_writes

    def __getattr__(self, name: str) -> Any:
        if name not in FORWARDED:
            raise AttributeError(name)
        return getattr(self.store.engine.server, name)

    def reset(self) -> None:
        self.store.reset()

    # Chroma lacks these methods.

    def attach(self, history: timedelta | None) -> Options:
        self.store.catalog.set_window(history)
        return self.store.options

    def last_sequence(self, producer: int) -> int | None:
        return self.store.log.last_sequence(producer)

    def backlog(self) -> int:
        return sum(self.store.applier.backlogs().values())

    def flush(self, timeout: float | None) -> int:
        seq_id = self.store.log.committed
        self.store.flush(timeout)
        self.store.dead_letters.report()
        return seq_id

    def repair(self, scope: Scope, name: str | None) -> None:
        self.store.repair(None if name is None else self.store.catalog.key(scope, name)).result()

    def dead_letters(self, after: int) -> tuple[list[DeadLetter], int]:
        return self.store.dead_letters.page(after)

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
        self, scope: Scope, name: str, reuse: bool, schema: Any, configuration: Any, metadata: Any
    ) -> Model:
        def create(temporary: str) -> Model:
            description: Any = (
                schema and StoredSchema(schema),
                _StoredFunction.within(configuration),
                metadata,
            )
            return engine.server.create_collection(temporary, *description, **engine.scope)

        if reuse:
            check_collection_metadata(metadata)
        engine = self.store.engine
        return self.store.create_collection(
            scope, name, reuse, create, read_your_writes=self._read_your_writes
        )

    def get_collection(self, name: str, **scope: str) -> Model:
        return self.store.describe(self.store.catalog.by_name(Scope(**scope), name), self._read_your_writes)[
            0
        ]

    def get_collection_by_id(self, collection_id: UUID, **scope: str) -> Model:
        return self.store.describe(
            self.store.catalog.by_id(Scope(**scope), str(collection_id)), self._read_your_writes
        )[0]

    def list_collections(self, limit: int | None, offset: int | None, **scope: str) -> list[Model]:
        entries = self.store.catalog.list_collections(Scope(**scope))
        return self.store.describe(dict(page(entries.items(), limit, offset)), self._read_your_writes)

    def count_collections(self, **scope: str) -> int:
        return len(self.store.catalog.list_collections(Scope(**scope)))

    def delete_collection(self, name: str, **scope: str) -> None:
        self.store.delete_collection(Scope(**scope), name)

    def modify(self, id: UUID, name: str | None, metadata: Any, configuration: Any) -> None:
        def modify(target: str) -> None:
            engine.server._modify(
                UUID(target), None, metadata, _StoredFunction.within(configuration), **engine.scope
            )

        engine, has_changes = self.store.engine, metadata is not None or configuration is not None
        self.store.modify_collection(str(id), name, modify if has_changes else None)

    # Records. Like Chroma, these find a collection by its ID alone.

    def _write(
        self, operation: Operation, collection_id: UUID, tenant: str, database: str, **columns: Any
    ) -> int:
        return self.store.write(str(collection_id), to_records(False, operation, **columns))

    _add = partialmethod(_write, "add")
    _update = partialmethod(_write, "update")
    _upsert = partialmethod(_write, "upsert")

    def _delete(self, collection_id: UUID, tenant: str, database: str, **selection: Any) -> int:
        return self.store.delete(str(collection_id), **selection)

    def read(self, method: str, key: str, arguments: dict[str, Any]) -> Any:
        """Call a method of Chroma's ``ServerAPI`` that reads a collection."""

        def call(id: str) -> Any:
            return getattr(engine.server, method)(**arguments, **engine.target(id))

        engine = self.store.engine
        seq_id = None if self._read_your_writes else 0
        return self.store.read(key, Read(call, lambda: arguments.get("ids")), seq_id=seq_id)
