"""The log's description of a database's collections."""

from __future__ import annotations

import math
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from copy import deepcopy
from pathlib import Path
from typing import Any, Literal, NamedTuple, TypedDict, cast
from uuid import NAMESPACE_URL, uuid4, uuid5

from chromadb.types import Collection as Model

from ...errors import ConflictError, OffsetConflictError
from .database import sync_path
from .streams import MARKER, Streams, decode_json, encode_json, log_directory

DEFAULT_INDEX = {
    "space": "l2",
    "ef_construction": 100,
    "ef_search": 100,
    "max_neighbors": 16,
    "resize_factor": 1.2,
    "sync_threshold": 1000,
}
"""What Chroma 1.5.9 reports for a collection from before 1.0, whose index still uses its first metadata."""
LEGACY_SETTINGS = {
    "hnsw:construction_ef": ("ef_construction", 1),
    "hnsw:search_ef": ("ef_search", 1),
    "hnsw:M": ("max_neighbors", 1),
    "hnsw:num_threads": ("num_threads", 1),
    "hnsw:resize_factor": ("resize_factor", 0.0),
    "hnsw:sync_threshold": ("sync_threshold", 2),
    "hnsw:batch_size": ("batch_size", 2),
}
"""The name in the schema, and the minimum, of each numeric setting."""


class Base(TypedDict):
    """The contents of a collection at SeqId ``position``, stored at ``(after, last]`` in ``copies``."""

    position: int
    after: int
    last: int


class Folded(TypedDict):
    """A copy in a stream of its own, which replaces ``origin`` and the writes since then."""

    origin: Base
    base: Base
    attempt: int
    difference: str | None
    """How the original differed from its history at the last survey before the copy's position."""


class Fold(TypedDict):
    """The history now starts at SeqId ``position``, which was written at ``unix_micros``."""

    position: int
    unix_micros: int
    cutoff: float
    """The Unix time at which the window started."""
    copies: int
    """The records in ``copies`` are no longer needed through this SeqId."""
    bases: dict[str, Folded | None]
    """The changes to ``Catalog.folded``."""


class Entry(NamedTuple):
    """A collection. Its key in the catalog is the first ID that Chroma gave it."""

    name: str
    metadata: dict[str, Any] | None
    configuration: dict[str, Any]
    schema: dict[str, Any] | None
    dimension: int | None = None
    state: Literal["live", "deleting", "deleted"] = "live"
    base: Base | None = None
    """Where the collection's history starts, or ``None`` if it cannot be rebuilt."""
    legacy: dict[str, Any] = {}
    """The index settings from ``hnsw:*`` metadata that are in effect but not in the configuration."""

    @classmethod
    def of(cls, model: Model) -> Entry:
        entry = cls(
            model.name, model.metadata, model.configuration_json, model.serialized_schema, model.dimension
        )
        is_default = DEFAULT_INDEX.items() <= entry.index_settings().items()
        return entry._replace(legacy=_legacy_settings(model.metadata or {})) if is_default else entry

    def updated(self, model: Model) -> Entry:
        """Return this entry with the description that Chroma reports for the collection."""
        new = Entry.of(model)._replace(dimension=model.dimension or self.dimension, base=self.base)
        # Replacing the metadata does not affect the index, but changing the configuration does.
        before, after = self.index_settings(), new.index_settings()
        new = new._replace(legacy={k: v for k, v in self.legacy.items() if before.get(k) == after.get(k)})
        # Every new metadata key extends the schema, which is not worth a catalog change.
        return self if before == after and new._replace(schema=self.schema) == self else new

    def effective(self, space: str | None) -> Entry:
        """Return this entry with the settings that its index really uses, given the measured ``space``."""
        settings = self.legacy | ({"space": space} if space else {})
        entry = deepcopy(self)
        if reported := entry.configuration.get("hnsw"):
            reported.update({name: value for name, value in settings.items() if name in reported})
        for config in entry._vector_configs():
            if config.get("hnsw"):
                for name, value in settings.items():
                    (config if name == "space" else config["hnsw"])[name] = value
        return entry

    def index_settings(self) -> dict[str, Any]:
        """Return the reported index settings. The schema has some that the configuration omits."""
        settings: dict[str, Any] = {}
        for config in self._vector_configs():
            settings |= config.get("hnsw") or {}
        return settings | dict(self.configuration.get("hnsw") or {})

    def _vector_configs(self) -> Iterator[dict[str, Any]]:
        schema = self.schema or {}
        for types in (schema.get("defaults"), schema.get("keys", {}).get("#embedding")):
            if index := ((types or {}).get("float_list") or {}).get("vector_index"):
                yield index["config"]


def _legacy_settings(metadata: dict[str, Any]) -> dict[str, Any]:
    """Return the valid ``hnsw:*`` settings. Chroma does not validate those that are added later."""
    settings = {
        name: value
        for key, (name, minimum) in LEGACY_SETTINGS.items()
        if type(value := metadata.get(key)) in (int, type(minimum)) and cast(float, value) >= minimum
    }
    if metadata.get("hnsw:space") in ("l2", "cosine", "ip"):
        settings["space"] = metadata["hnsw:space"]
    return settings


class Rebuild(TypedDict):
    """A database that was rebuilt through SeqId ``position``, from the given revision of the catalog."""

    position: int
    offset: int
    revision: int
    ids: dict[str, str]


class Quarantine(TypedDict):
    """A damaged collection, which has the writes through SeqId ``applied`` and receives no more."""

    reason: str
    applied: int
    sent: int
    """It may also have some of the writes through this SeqId."""


class Catalog:
    """The state that results from the events in the catalog stream, through SeqId ``until`` of the writes."""

    def __init__(self, streams: Streams, until: float = math.inf) -> None:
        self.entries: dict[str, Entry] = {}
        self.spaces: dict[str, str] = {}
        """The measured distance functions that differ from what the entries say."""
        self.history = False
        self.dropped = False
        """Whether the database was deleted. Collections that were added later show that it exists again."""
        self.window: float | None = None
        """For how many seconds writes stay in the history, if that is limited."""
        self.fold = Fold(position=0, unix_micros=0, cutoff=0, copies=0, bases={})
        """The last fold. Like ``window`` and ``folded``, it does not depend on ``until``."""
        self.fold_seq_id = 0
        self.folded: dict[str, Folded] = {}
        """The copies that have the contents of their collections at the last fold."""
        self.revision = 0
        self.generations = [Rebuild(position=0, offset=0, revision=0, ids={})]
        """The original database, followed by each rebuild of it."""
        self.keys: dict[str, str] = {}
        """The keys of the collections that repairs have created or replaced, by their IDs in Chroma."""
        self.quarantines: dict[str, Quarantine] = {}
        """By ID in Chroma, so that neither a replacement nor a rebuild inherits one."""
        self._streams = streams
        self._until = until
        self._copied: list[tuple[int, int]] = []
        """The position of each copy, and that of the event which records it."""
        self._lock = threading.RLock()
        self._seq_id = 0
        self._next_offset = 1
        self.refresh()

    def refresh(self) -> None:
        """Read the changes that other clients have made."""
        with self._lock:
            for record in self._streams.catalog.records(self._seq_id):
                event = self._streams.catalog.read_json(record)
                if event["position"] <= self._until:
                    self._apply(event, record.seq_id)
                self._seq_id, self._next_offset = record.seq_id, record.log_offset + 1

    def existing(self) -> dict[str, Entry]:
        """Return the collections whose deletion has not been confirmed."""
        with self._lock:
            return {key: entry for key, entry in self.entries.items() if entry.state != "deleted"}

    def deleting(self) -> list[str]:
        """Return the keys of the collections that Chroma may or may not have deleted."""
        return [key for key, entry in self.existing().items() if entry.state == "deleting"]

    def quarantined(self, generation: int) -> dict[str, Quarantine]:
        """Return the quarantines of the existing collections, by key."""
        ids, keys = self.generations[generation]["ids"], self.existing() if self.quarantines else ()
        return {key: found for key in keys if (found := self.quarantines.get(ids.get(key, key)))}

    def may_have_stale_lists(self) -> bool:
        """Return whether a collection was deleted, whose metadata lists Chroma 1.5.9 gives to new records."""
        return bool(self.keys) or any(entry.state != "live" for entry in list(self.entries.values()))

    def has_history(self, key: str) -> bool:
        return self.history and self.entries[key].base is not None

    def add(self, key: str, model: Model) -> None:
        """Add a collection, unless another client already has."""
        self._commit(
            lambda: None if key in self.entries else {"key": key, "entry": Entry.of(model)._asdict()}
        )

    def reset(self, key: str, model: Model) -> None:
        """Discard a collection's history and any deletion."""

        def event() -> dict[str, Any]:
            entry = self.entries[key].updated(model) if key in self.entries else Entry.of(model)
            entry = entry._replace(dimension=model.dimension, state="live", base=None)
            return {"key": key, "entry": entry._asdict()}

        self._commit(event)

    def space(self, key: str) -> str | None:
        """Return the distance function of a collection's HNSW index."""
        entry = self.entries[key].effective(self.spaces.get(key))
        return (entry.configuration.get("hnsw") or {}).get("space")

    def set_space(self, key: str, space: str) -> None:
        """Record a measurement, which also holds for the time before it was made."""
        event = {"key": key, "space": space, "position": 0}
        self._commit(lambda: None if self.space(key) in (space, None) else event)

    def update(self, key: str, change: Callable[[Entry], Entry]) -> None:
        """Replace an entry atomically. ``change`` runs again if another client changes the catalog first."""

        def event() -> dict[str, Any] | None:
            old = self.entries[key]
            new = old if old.state == "deleted" else change(old)
            return None if new == old else {"key": key, "entry": new._asdict()}

        self._commit(event)

    def set_quarantine(self, id: str, quarantine: Quarantine | None) -> None:
        self._commit(lambda: {"key": id, "quarantine": quarantine, "position": 0})

    def replace(self, key: str, id: str, generation: int) -> None:
        """Bind a key to the collection ``id``, in one of the ``generations``."""
        self._commit(lambda: {"key": key, "replacement": [generation, id]})

    def set_history(self, history: bool) -> None:
        self._commit(lambda: None if history == self.history else {"history": history})

    def set_dropped(self, dropped: bool) -> None:
        self._commit(lambda: None if dropped == self.dropped else {"dropped": dropped})

    def clear(self) -> None:
        """Record the deletion of every collection."""
        for key in self.existing():
            self.update(key, lambda entry: entry._replace(state="deleted"))

    def set_window(self, seconds: float | None) -> None:
        self._commit(lambda: None if seconds == self.window else {"window": seconds, "position": 0})

    def foldable(self, position: int) -> int:
        """Return the last SeqId up to ``position`` whose write no copy that was recorded later needs."""
        with self._lock:
            for start, recorded in sorted(self._copied, reverse=True):
                if start < position < recorded:
                    position = start
        return position

    def begin_fold(self) -> int:
        """Return a number for an attempt to fold, which exceeds those of all earlier attempts."""
        return self._commit(lambda: {"window": self.window, "position": 0})

    def add_fold(self, fold: Fold, revision: int) -> None:
        """Commit an attempt that saw ``revision`` of the catalog at the fold's position."""

        def event() -> dict[str, Any]:
            # A change to a collection reserves its position before it is recorded.
            if Catalog(self._streams, fold["position"]).revision != revision:
                raise ConflictError("the catalog was changed during the fold")
            return {"fold": fold, "position": 0}

        self._commit(event)

    def add_generation(self, rebuild: Rebuild) -> None:
        self._commit(lambda: {"rebuild": rebuild, "position": 0})

    def leave_generation(self, rebuild: Rebuild, directory: Path) -> None:
        """Leave a file for ``adopt_generations`` in the log's directory, which another process has locked."""
        path = directory / f"{self._file_prefix()}{uuid4().hex}"
        with path.open("x") as file:
            file.write(encode_json(rebuild))
            file.flush()
            os.fsync(file)
        path.rename(path.with_suffix(".json"))
        sync_path(directory)

    def adopt_generations(self) -> None:
        if directory := log_directory(self._streams.catalog.log):
            for path in directory.glob(f"{self._file_prefix()}*.json"):
                if (rebuild := decode_json(path.read_text(), str(path))) not in self.generations:
                    self.add_generation(rebuild)
                path.unlink()

    def _file_prefix(self) -> str:
        return f"rebuild-{uuid5(NAMESPACE_URL, self._streams.catalog.name).hex}-"

    def _commit(self, make_event: Callable[[], dict[str, Any] | None]) -> int:
        """Append the event, if there is one, and return its SeqId or 0."""
        with self._lock:
            while True:
                self.refresh()
                if (event := make_event()) is None:
                    return 0
                if "position" not in event:
                    event["position"] = self._streams.writes.append([{"id": MARKER}])
                with suppress(OffsetConflictError):
                    seq_id = self._streams.catalog.append_json(event, self._next_offset)
                    self.refresh()
                    return seq_id

    def _apply(self, event: dict[str, Any], seq_id: int) -> None:
        if "fold" in event:
            self.fold, self.fold_seq_id = event["fold"], seq_id
            self.folded = {key: base for key, base in {**self.folded, **self.fold["bases"]}.items() if base}
            return
        if "window" in event:
            self.window = event["window"]
            return
        if "rebuild" in event:
            self.generations.append(event["rebuild"])
            return
        if "replacement" in event:
            key, (generation, id) = event["key"], event["replacement"]
            ids = self.generations[generation]["ids"]
            self.keys |= {ids.get(key, key): key, id: key}
            ids[key] = id
            return
        if "quarantine" in event:
            changed = self.quarantines | {event["key"]: event["quarantine"]}
            self.quarantines = {id: quarantine for id, quarantine in changed.items() if quarantine}
            return
        if "space" in event:
            self.spaces[event["key"]] = event["space"]
            return
        if "dropped" in event:
            self.dropped = event["dropped"]
            return
        self.revision += 1
        if "history" in event:
            self.history = event["history"]
            self.entries = {key: entry._replace(base=None) for key, entry in self.entries.items()}
            return
        key, entry = event["key"], Entry(**event["entry"])
        if key not in self.entries and entry.dimension is None:
            # Chroma sets the dimension on the first write, so the collection is empty.
            entry = entry._replace(base=Base(position=event["position"], after=0, last=0))
        elif entry.base and key in self.entries and entry.base != self.entries[key].base:
            self._copied.append((entry.base["position"], event["position"]))
        self.entries[key] = entry
