"""The manifest, which is the log's description of the cache. Files that do not match it are not trusted.

The field names of ``CollectionState`` and the field order of ``Fingerprint`` are part of the disk format.
"""

from __future__ import annotations

import threading
from collections.abc import Mapping
from typing import Any, NamedTuple

from ...ingest import Ingest
from .files import Stamp
from .streams import Events

MANIFEST = "chroma/cache"
MIN_REWRITE_INTERVAL = 256
"""The fewest changes after which the whole manifest is written again, so that they can be purged."""


class CollectionState(NamedTuple):
    """Describes where one collection is in the cache, and which writes it has."""

    name: str = ""
    """The collection's random name in Chroma, which clients never see."""
    id: str = ""
    """The collection's ID in Chroma. It is empty if the collection has to be filled from the log."""
    position: int = 0
    """The SeqId of the last write that Chroma has applied, or had before the collection was invalidated."""
    offset: int = 0
    """The log offset of the write at ``position``."""
    directory: str = ""
    """The subdirectory of the cache that has the vector index."""
    files: list[int] = []
    """The sizes and times of the index files when they were last synced. See ``stamp_index``."""
    unsaved: int = 0
    """The number of writes that Chroma has received since it last saved the index."""
    threshold: int = 1
    """The value of ``unsaved`` at which Chroma overwrites the index files."""
    failures: int = 0
    """The number of consecutive attempts to use or fill the collection that have failed."""
    error: str | None = None
    """The reason why the store has given up on the collection, if it has."""
    checksum: int | None = None
    """The CRC-32 of the index files. Closing the database computes it, and saving the index clears it."""

    def invalidated(self) -> CollectionState:
        """Return the state in which the collection has to be filled again.

        The name is kept, because the old collection may be the only good copy until the log has been read.
        """
        return CollectionState(
            name=self.name,
            position=self.position,
            offset=self.offset,
            failures=self.failures,
            error=self.error,
        )


class Fingerprint(NamedTuple):
    """Distinguishes the cache's directory from a copy, and from an earlier or later version of itself."""

    tenant: str = ""
    """The tenant of all collections. It is random, so that others cannot find them through Chroma's port."""
    chroma: str = ""
    """The version of Chroma that has written the files."""
    marker: int = 0
    """The contents of the cache's marker file, which are the SeqId of a record of the manifest."""
    sqlite: Stamp = Stamp()
    """The change counter, size and time of the SQLite file when it was last synced."""
    origin: str = ""
    """The value of ``files.origin``, which changes if the directory is copied."""
    mount: str = ""
    """The value of ``files.mount``, which changes if the machine restarts or the volume is mounted again."""
    checksum: int | None = None
    """The CRC-32 of the SQLite file. It is set only while the database is closed."""


def proven_tenant(log: Ingest) -> str:
    """Return the tenant of the cache whose checksums count as proof, or an empty string.

    A checksum includes any damage that precedes it. It is proof only if, ever since the cache was created, each
    session has verified the previous one before a change, and has made all changes itself.
    """
    return log.collection(MANIFEST).attributes().get("proven", b"").decode()


def set_proven_tenant(log: Ingest, tenant: str) -> None:
    if proven_tenant(log) != tenant:
        log.collection(MANIFEST).set_attribute("proven", tenant.encode())


class Manifest:
    """Stores the cache's fingerprint, and the state of each collection by its key.

    Each record of the stream has the fingerprint and the states that have changed.
    """

    def __init__(self, log: Ingest) -> None:
        self.states: dict[str, CollectionState] = {}
        self.fingerprint = Fingerprint()
        self.seq_id = 0
        """The SeqId of the newest record."""
        self._stream = Events(log, MANIFEST)
        self._provisional: dict[str, CollectionState] = {}
        self._lock = threading.Lock()
        self._changes_since_rewrite = 0
        for record, value in self._stream.read_json():
            self.fingerprint, changes = self.decode(value)
            self._apply(changes)
            self.seq_id = record.seq_id
            self._changes_since_rewrite += 1

    @staticmethod
    def decode(value: Any) -> tuple[Fingerprint, dict[str, CollectionState | None]]:
        """Return the fingerprint and the changed states in the JSON of one record."""
        fingerprint = Fingerprint(*value["seal"])
        changes = {key: fields and CollectionState(**fields) for key, fields in value["slots"].items()}
        return fingerprint._replace(sqlite=Stamp(*fingerprint.sqlite)), changes

    def save(self, changes: Mapping[str, CollectionState | None], fingerprint: Fingerprint) -> None:
        """Store changes atomically. ``None`` removes a collection."""
        with self._lock:
            self._append(changes, fingerprint)
            self.fingerprint = fingerprint
            self._apply(changes)

    def save_provisional(self, changes: Mapping[str, CollectionState]) -> None:
        """Store states that take effect only if this process dies before it saves those collections again."""
        with self._lock:
            self._append(changes, self.fingerprint)
            self._provisional |= changes

    def _append(self, changes: Mapping[str, CollectionState | None], fingerprint: Fingerprint) -> None:
        previous = self.seq_id
        is_rewrite = self._changes_since_rewrite >= max(MIN_REWRITE_INTERVAL, len(self.states))
        if is_rewrite:
            changes = {**self.states, **self._provisional, **changes}
        values = {key: state and state._asdict() for key, state in changes.items()}
        self.seq_id = self._stream.append_json({"seal": fingerprint, "slots": values})
        self._changes_since_rewrite += 1
        if is_rewrite:
            self._changes_since_rewrite = 0
            self._stream.purge(previous)

    def _apply(self, changes: Mapping[str, CollectionState | None]) -> None:
        for key, state in changes.items():
            self._provisional.pop(key, None)
            if state:
                self.states[key] = state
            else:
                self.states.pop(key, None)
