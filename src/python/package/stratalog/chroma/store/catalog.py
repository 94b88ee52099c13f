"""The tenants, databases and collections, which only the log knows by name."""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from copy import deepcopy
from datetime import datetime, timedelta
from typing import Any, Literal, NamedTuple, TypeVar
from uuid import UUID, uuid4

from chromadb.config import DEFAULT_DATABASE, DEFAULT_TENANT
from chromadb.errors import InternalError, InvalidArgumentError, NotFoundError
from chromadb.types import Collection as Model

from ..._native import LogRecord
from ...errors import PurgedError
from ...ingest import Ingest
from ..messages import printable
from .streams import Events, claim, cure
from .validation import check_name

T = TypeVar("T")
Change = tuple[Literal["tenant", "database", "collection", "window"], str, Any]
"""A change has a kind of object, its key, and its new value, which is ``None`` for a deletion."""

CATALOG = "chroma/catalog"
DEFAULT_WINDOW = 7 * 24 * 3600.0


class AlreadyExistsError(InternalError):
    """A name is taken. An embedded Chroma raises its base class for that, and a server returns status 409."""


class Point(NamedTuple):
    """A point in the history. It includes the records that exceed neither limit."""

    seq_id: float = math.inf
    unix_micros: float = math.inf

    def includes(self, other: LogRecord | Point) -> bool:
        return other.seq_id <= self.seq_id and other.unix_micros <= self.unix_micros

    def __str__(self) -> str:
        return (
            f"SeqId {self.seq_id} ({datetime.fromtimestamp(self.unix_micros / 1e6).astimezone().isoformat()})"
        )


class Scope(NamedTuple):
    tenant: str
    database: str


class Entry(NamedTuple):
    """A collection. Its key in the catalog is the ID that clients see."""

    tenant: str
    database: str
    name: str
    metadata: dict[str, Any] | None
    configuration: dict[str, Any]
    schema: dict[str, Any] | None
    dimension: int | None

    @classmethod
    def of(cls, model: Model) -> Entry:
        description = model.metadata, model.configuration_json, model.serialized_schema, model.dimension
        return cls(model.tenant, model.database, model.name, *description)

    @property
    def scope(self) -> Scope:
        return Scope(self.tenant, self.database)

    @property
    def label(self) -> str:
        place = (
            "" if self.scope == (DEFAULT_TENANT, DEFAULT_DATABASE) else f" in {self.tenant}/{self.database}"
        )
        return f"collection {self.name!r}{printable(place)}"

    def model(self, key: str) -> Model:
        description = deepcopy((self.configuration, self.schema, self.metadata, self.dimension))
        return Model(UUID(key), self.name, *description, self.tenant, self.database)

    def index_settings(self) -> dict[str, Any]:
        """Return the settings of the vector index. The schema has some that the configuration omits."""
        settings: dict[str, Any] = {}
        for config in self._vector_configs():
            settings |= config.get("hnsw") or {}
        return settings | dict(self.configuration.get("hnsw") or {})

    def with_index_settings(self, settings: dict[str, Any]) -> Entry:
        entry = deepcopy(self)
        if reported := entry.configuration.get("hnsw"):
            reported.update({name: value for name, value in settings.items() if name in reported})
        for config in entry._vector_configs():
            if config.get("hnsw"):
                for name, value in settings.items():
                    (config if name == "space" else config["hnsw"])[name] = value
        return entry

    def _vector_configs(self) -> Iterator[dict[str, Any]]:
        schema = self.schema or {}
        for types in (schema.get("defaults"), schema.get("keys", {}).get("#embedding")):
            if index := ((types or {}).get("float_list") or {}).get("vector_index"):
                yield index["config"]


class Catalog:
    """The result of the catalog stream's events through ``until``. Errors are those of Chroma 1.5.9.

    An import passes the ``events`` that it has salvaged instead, among which any may be missing.
    """

    def __init__(
        self, log: Ingest, until: Point = Point(), events: Sequence[tuple[LogRecord, Any]] | None = None
    ) -> None:
        self.tenants: dict[str, bool] = {}
        self.databases: dict[str, Scope] = {}
        """The key is the database's ID."""
        self.entries: dict[str, Entry] = {}
        """The collections are listed by key, in the order of their creation."""
        self.window = DEFAULT_WINDOW
        """How many seconds writes stay in the history."""
        self.start = Point(0, 0)
        """The point through which the events have been folded."""
        self.mentioned: set[str] = set()
        """The keys of the collections that have existed since ``start``."""
        self.lock = threading.RLock()
        self.stream = Events(log, CATALOG)
        self._keys: dict[tuple[Scope, str], str] = {}
        self._database_ids: dict[Scope, str] = {}
        if events is None:
            events = stored = self.stream.read_json()
            if stored and stored[0][0].log_offset > 1 and not any("start" in event for _, event in stored):
                raise PurgedError(f"stream {self.stream.name} was purged; {cure(log._location)}")
        for _, event in [item for item in events if "start" in item[1]][-1:]:
            self.start = Point(*event["start"])
            self._apply(event["changes"])
        for record, event in events:
            if "start" not in event and not self.start.includes(record) and until.includes(record):
                self._apply(event["changes"])
        self.is_new = not events

    def commit(self, *changes: Change, result: object = None, ends_call: bool = True) -> None:
        """Make changes atomically. Normally that completes a client's call, which has ``result``."""
        with self.lock:
            if self.is_new:
                self.stream.protect()
            self.stream.append_json({"changes": changes}, claim.get()(result) if ends_call else None)
            self._apply(changes)
            self.is_new = False

    def set_window(self, window: timedelta | None) -> None:
        if window and window.total_seconds() != self.window:
            self.commit(("window", "", window.total_seconds()), ends_call=False)

    def fold(self, due: Point, through: Point) -> bool:
        """If an event is as old as ``due``, replace those up to ``through`` with their result."""
        log, events = self.stream.log, self.stream.read_json()
        old = [record for record, event in events if "start" not in event and through.includes(record)]
        if not (old and due.includes(old[0])):
            return False
        start = max(Point(old[-1].seq_id, old[-1].unix_micros), self.start)
        self.stream.append_json({"start": start, "changes": Catalog(log, start)._all()})
        self.stream.purge(int(start.seq_id))
        with self.lock:
            self.start, self.mentioned = start, Catalog(log).mentioned
        return True

    def reset(self) -> None:
        """Delete everything, and create the default tenant and database."""
        with self.lock:
            deletions: list[Change] = [(kind, key, None) for kind, key, _ in self._all() if kind != "window"]
            database = DEFAULT_TENANT, DEFAULT_DATABASE
            self.commit(
                *deletions, ("tenant", DEFAULT_TENANT, True), ("database", str(UUID(int=0)), database)
            )

    def create_tenant(self, name: str) -> None:
        if len(name.encode()) < 3:
            raise InvalidArgumentError("Validation error: name: Expected at least 3 characters")
        with self.lock:
            if name in self.tenants:
                raise AlreadyExistsError(f"Tenant [{name}] already exists")
            self.commit(("tenant", name, True))

    def get_tenant(self, name: str) -> dict[str, Any]:
        if name not in self.tenants:
            raise NotFoundError(f"Tenant [{name}] not found")
        return {"name": name}

    def create_database(self, scope: Scope) -> None:
        """Create a database and, if necessary, its tenant."""
        _check_length(scope.database)
        with self.lock:
            if scope in self._database_ids:
                raise AlreadyExistsError(f"Database [{scope.database}] already exists")
            self.commit(("tenant", scope.tenant, True), ("database", str(uuid4()), scope))

    def get_database(self, scope: Scope) -> dict[str, Any]:
        _check_length(scope.database)
        if not (id := self._database_ids.get(scope)):
            raise NotFoundError(f"Database [{scope.database}] not found. Are you sure it exists?")
        return {"id": UUID(id), "name": scope.database, "tenant": scope.tenant}

    def list_databases(self, tenant: str, limit: int | None, offset: int | None) -> list[dict[str, Any]]:
        with self.lock:
            scopes = sorted(scope for scope in self._database_ids if scope.tenant == tenant)
            return list(map(self.get_database, page(scopes, limit, offset)))

    def delete_database(self, scope: Scope) -> None:
        with self.lock:
            if not (id := self._database_ids.get(scope)):
                raise NotFoundError(f"Database [{scope.database}] not found")
            collections: list[Change] = [("collection", key, None) for key in self.list_collections(scope)]
            self.commit(*collections, ("database", id, None))

    def list_collections(self, scope: Scope) -> dict[str, Entry]:
        return {key: entry for key, entry in self.entries.copy().items() if entry[:2] == scope}

    def entry(self, key: str) -> Entry:
        if not (entry := self.entries.get(key)):
            raise NotFoundError(f"Collection [{key}] does not exist.")
        return entry

    def by_id(self, scope: Scope, key: str) -> dict[str, Entry]:
        if not (entry := self.entries.get(key)) or entry.scope != scope:
            raise NotFoundError(f"Collection [{key}] does not exist")
        return {key: entry}

    def by_name(self, scope: Scope, name: str) -> dict[str, Entry]:
        return {(key := self.key(scope, name)): self.entry(key)}

    def find(self, scope: Scope, name: str) -> str | None:
        return self._keys.get((scope, name))

    def key(self, scope: Scope, name: str) -> str:
        if not (key := self.find(scope, name)):
            raise NotFoundError(f"Collection [{name}] does not exist")
        return key

    def check_creation(self, scope: Scope, name: str, reuse: bool = False) -> dict[str, Entry]:
        """Raise unless a collection can be created. With ``reuse``, return any that has the name."""
        check_name(name, "name")
        if scope not in self._database_ids:
            raise InvalidArgumentError(f"Database [{scope.database}] does not exist")
        entry = self.entries.get(key := self.find(scope, name) or "")
        if entry and not reuse:
            raise AlreadyExistsError(f"Collection [{name}] already exists")
        return {key: entry} if entry else {}

    def check_rename(self, key: str, name: str) -> None:
        check_name(name, "new_name")
        if self.find(self.entry(key).scope, name) not in (None, key):
            raise InternalError(f"Collection name [{name}] is in use (UNIQUE constraint failed)")

    def create_collection(self, key: str, entry: Entry) -> None:
        with self.lock:
            self.check_creation(entry.scope, entry.name)
            self.commit(("collection", key, entry._asdict()), result=entry.model(key))

    def set_dimension(self, key: str, dimension: int) -> None:
        with self.lock:
            if (entry := self.entry(key)).dimension is None:
                self.commit(
                    ("collection", key, entry._replace(dimension=dimension)._asdict()), ends_call=False
                )

    def update_collection(self, key: str, change: Callable[[Entry], Entry]) -> None:
        with self.lock:
            if (new := change(old := self.entry(key))).name != old.name:
                self.check_rename(key, new.name)
            self.commit(("collection", key, new._asdict()))

    def delete_collection(self, scope: Scope, name: str) -> None:
        with self.lock:
            self.commit(("collection", self.key(scope, name), None))

    def _all(self) -> list[Change]:
        changes: list[Change] = [("window", "", self.window)]
        changes += [("tenant", name, True) for name in self.tenants]
        changes += [("database", id, scope) for id, scope in self.databases.items()]
        return changes + [("collection", key, entry._asdict()) for key, entry in self.entries.items()]

    def _apply(self, changes: Iterable[Change]) -> None:
        for kind, key, value in changes:
            if kind == "window":
                self.window = value
            elif kind == "tenant":
                _put(self.tenants, key, value)
            elif kind == "database":
                if old_scope := self.databases.get(key):
                    self._database_ids.pop(old_scope, None)
                _put(self.databases, key, value and Scope(*value))
                if value:
                    self._database_ids[Scope(*value)] = key
            else:
                old, new = self.entries.get(key), value and Entry(**value)
                self.mentioned.add(key)
                _put(self.entries, key, new)
                # Lookups take no lock, so a name that stays must never be missing.
                if new:
                    self._keys[new.scope, new.name] = key
                if old and not (new and new.name == old.name):
                    self._keys.pop((old.scope, old.name), None)


def page(items: Iterable[T], limit: int | None, offset: int | None) -> list[T]:
    if min(limit or 0, offset or 0) < 0:
        raise OverflowError("limit and offset must not be negative")
    return list(items)[offset:][:limit]


def _check_length(database: str) -> None:
    if len(database.encode()) < 3:
        raise InvalidArgumentError("database name must be at least 3 characters")


def _put(table: dict[str, T], key: str, value: T | None) -> None:
    if value is None:
        table.pop(key, None)
    else:
        table[key] = value
