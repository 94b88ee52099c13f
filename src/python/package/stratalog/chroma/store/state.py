"""The log's description of the cache. Files that do not match it are not trusted."""

from __future__ import annotations

import threading
from collections.abc import Mapping
from typing import Any, NamedTuple

from ...ingest import Ingest
from .files import Stamp
from .streams import Events

MIN_REWRITE_INTERVAL = 256
"""The number of records after which one has all slots, so that the earlier ones can be purged."""


class Slot(NamedTuple):
    """What the cache has of one collection. Without an ``id``, it has to be filled."""

    name: str = ""
    id: str = ""
    """The collection's name and ID in Chroma, which clients never see."""
    position: int = 0
    """Chroma has applied the writes through this SeqId, or had before the collection was lost."""
    offset: int = 0
    """The log offset of ``position``."""
    directory: str = ""
    """That of the vector index."""
    files: list[int] = []
    """The ``stamp_index`` from when the index was last synced."""
    unsaved: int = 0
    threshold: int = 1
    """Chroma overwrites the index once ``unsaved``, the number of writes since it last did, reaches this."""
    failures: int = 0
    """The number of attempts to use or fill the collection since the last one that succeeded."""
    error: str | None = None
    """Why no more attempts are made."""
    checksum: int | None = None
    """That of the index files, if the database has been closed since they were saved."""

    def emptied(self) -> Slot:
        """The name is kept, because the old collection may be the only good copy until the log is read."""
        return Slot(self.name, "", self.position, self.offset, failures=self.failures, error=self.error)


class Seal(NamedTuple):
    """Identifies the cache's directory."""

    tenant: str = ""
    """The random tenant of all collections, which keeps others from finding them through Chroma's port."""
    chroma: str = ""
    """The version of Chroma."""
    marker: int = 0
    """The contents of the cache's marker file, which is the SeqId of the last announcement."""
    sqlite: Stamp = Stamp()
    origin: str = ""
    mount: str = ""
    """The results of ``files.origin`` and ``files.mount`` when Chroma was started."""
    checksum: int | None = None
    """That of the SQLite file, if the database is closed."""


class State:
    """The result of the records in the cache stream. Each has the seal, and the slots that have changed."""

    def __init__(self, log: Ingest) -> None:
        self.slots: dict[str, Slot] = {}
        self.seal = Seal()
        self.seq_id = 0
        """The SeqId of the newest record."""
        self.stream = Events(log, "chroma/cache")
        self._announced: dict[str, Slot] = {}
        self._lock = threading.Lock()
        self._records = 0
        for record, value in self.stream.read_json():
            (self.seal, slots), self.seq_id = self.decode(value), record.seq_id
            self._apply(slots)
            self._records += 1

    @staticmethod
    def decode(value: Any) -> tuple[Seal, dict[str, Slot | None]]:
        seal, slots = (
            Seal(*value["seal"]),
            {key: slot and Slot(**slot) for key, slot in value["slots"].items()},
        )
        return seal._replace(sqlite=Stamp(*seal.sqlite)), slots

    def announce(self, slots: Mapping[str, Slot]) -> None:
        """Store what the slots will be if this process dies before it saves them."""
        with self._lock:
            self._append(slots, self.seal)
            self._announced |= slots

    def save(self, slots: Mapping[str, Slot | None], seal: Seal) -> None:
        """Store changes atomically. ``None`` removes a slot."""
        with self._lock:
            self._append(slots, seal)
            self.seal = seal
            self._apply(slots)

    def _append(self, slots: Mapping[str, Slot | None], seal: Seal) -> None:
        previous = self.seq_id
        if is_complete := self._records >= max(MIN_REWRITE_INTERVAL, len(self.slots)):
            slots = {**self.slots, **self._announced, **slots}
        values = {key: slot and slot._asdict() for key, slot in slots.items()}
        self.seq_id = self.stream.append_json({"seal": seal, "slots": values})
        self._records = 0 if is_complete else self._records + 1
        if is_complete:
            self.stream.purge(previous)

    def _apply(self, slots: Mapping[str, Slot | None]) -> None:
        for key, slot in slots.items():
            self._announced.pop(key, None)
            if slot:
                self.slots[key] = slot
            else:
                self.slots.pop(key, None)
