"""The log's description of a database's collections."""

from __future__ import annotations

import json
import math
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Literal, NamedTuple, TypedDict

from chromadb.types import Collection as Model

from ...errors import OffsetConflictError
from .streams import MARKER, Streams


class Base(TypedDict):
    """The contents of a collection at SeqId ``position``, stored at ``(after, last]`` in ``copies``."""

    position: int
    after: int
    last: int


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

    @classmethod
    def of(cls, model: Model) -> Entry:
        return cls(
            model.name, model.metadata, model.configuration_json, model.serialized_schema, model.dimension
        )

    def updated(self, model: Model) -> Entry:
        """Return this entry with the description that Chroma reports for the collection."""
        new = Entry.of(model)._replace(dimension=model.dimension or self.dimension, base=self.base)
        # Every new metadata key extends the schema, which is not worth a catalog change.
        return self if new._replace(schema=self.schema) == self else new


class Rebuild(TypedDict):
    """A database that was rebuilt through SeqId ``position``, from the given revision of the catalog."""

    position: int
    offset: int
    revision: int
    ids: dict[str, str]


class Catalog:
    """The state that results from the events in the catalog stream, through SeqId ``until`` of the writes."""

    def __init__(self, streams: Streams, until: float = math.inf) -> None:
        self.entries: dict[str, Entry] = {}
        self.history = False
        self.revision = 0
        self.generations = [Rebuild(position=0, offset=0, revision=0, ids={})]
        """The original database, followed by each rebuild of it."""
        self._streams = streams
        self._until = until
        self._lock = threading.RLock()
        self._seq_id = 0
        self._next_offset = 1
        self.refresh()

    def refresh(self) -> None:
        """Read the changes that other clients have made."""
        with self._lock:
            for record in self._streams.catalog.records(self._seq_id):
                event = json.loads(record.document or "")
                if event["position"] <= self._until:
                    self._apply(event)
                self._seq_id, self._next_offset = record.seq_id, record.log_offset + 1

    def existing(self) -> dict[str, Entry]:
        """Return the collections whose deletion has not been confirmed."""
        with self._lock:
            return {key: entry for key, entry in self.entries.items() if entry.state != "deleted"}

    def add(self, key: str, model: Model) -> None:
        """Add a collection, unless another client already has."""
        self._commit(
            lambda: None if key in self.entries else {"key": key, "entry": Entry.of(model)._asdict()}
        )

    def reset(self, key: str, model: Model) -> None:
        """Discard what is known about a collection, including its history and any deletion."""
        self._commit(lambda: {"key": key, "entry": Entry.of(model)._asdict()})

    def update(self, key: str, change: Callable[[Entry], Entry]) -> None:
        """Replace an entry atomically. ``change`` runs again if another client changes the catalog first."""

        def event() -> dict[str, Any] | None:
            old = self.entries[key]
            new = old if old.state == "deleted" else change(old)
            return None if new == old else {"key": key, "entry": new._asdict()}

        self._commit(event)

    def set_history(self, history: bool) -> None:
        self._commit(lambda: None if history == self.history else {"history": history})

    def add_generation(self, rebuild: Rebuild) -> None:
        self._commit(lambda: {"rebuild": rebuild})

    def _commit(self, make_event: Callable[[], dict[str, Any] | None]) -> None:
        with self._lock:
            while True:
                self.refresh()
                if (event := make_event()) is None:
                    return
                event["position"] = self._streams.writes.append([{"id": MARKER}])
                with suppress(OffsetConflictError):
                    self._streams.catalog.append_json(event, self._next_offset)
                    return self.refresh()

    def _apply(self, event: dict[str, Any]) -> None:
        if "rebuild" in event:
            self.generations.append(event["rebuild"])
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
        self.entries[key] = entry
