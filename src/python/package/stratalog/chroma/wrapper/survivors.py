"""Reduces a sequence of writes to the records that Chroma would have after it."""

from __future__ import annotations

import pickle
import sqlite3
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from ..._native import LogRecord
from ...records import Operation

PAGE_RECORDS = 1000
PAGE_BYTES = 8 << 20
DOCUMENT_KEY, URI_KEY = "chroma:document", "chroma:uri"
"""Chroma stores these two fields as metadata, so a write can also set or remove them that way."""

SCHEMA = """
PRAGMA journal_mode = OFF;
PRAGMA cache_size = -16384;
CREATE TABLE records (place INTEGER PRIMARY KEY, id TEXT UNIQUE, key TEXT, version INTEGER, data BLOB);
CREATE INDEX by_place ON records (key);
CREATE INDEX by_version ON records (key, version);
CREATE TABLE steps (id TEXT, data BLOB);
CREATE INDEX by_id ON steps (id);
BEGIN;
"""


class Write(NamedTuple):
    """A ``LogRecord`` that can be created and changed."""

    seq_id: int
    id: str
    operation: Operation
    embedding: Any = None
    document: str | None = None
    uri: str | None = None
    metadata: dict[str, Any] | None = None

    @classmethod
    def of(cls, record: LogRecord) -> Write:
        return cls(*(getattr(record, field) for field in cls._fields))

    def merged(self, later: Write) -> Write:
        """Combine this ``add`` or ``update`` with a later change. ``None`` removes a metadata key."""
        values = self._values() | later._values()
        fields = (DOCUMENT_KEY, URI_KEY)
        document, uri = (values.pop(key) if isinstance(values.get(key), str) else None for key in fields)
        if self.operation == "add":
            values = {key: value for key, value in values.items() if value is not None}
        embedding = self.embedding if later.embedding is None else later.embedding
        return Write(later.seq_id, self.id, self.operation, embedding, document, uri, values or None)

    def _values(self) -> dict[str, Any]:
        fields = {DOCUMENT_KEY: self.document, URI_KEY: self.uri}
        return (self.metadata or {}) | {key: value for key, value in fields.items() if value is not None}


def coalesce(writes: Iterable[Write], present: set[str]) -> list[list[Write]]:
    """Return up to four requests with the effect of ``writes``, given the IDs that are ``present``."""
    deletes: dict[str, Write] = {}
    changes: dict[str, Write] = {}
    for write in writes:
        id = write.id
        exists = id in changes or (id in present and id not in deletes)
        if write.operation == "delete":
            changes.pop(id, None)
            deletes[id] = write
        elif write.operation != ("add" if exists else "update"):
            changes[id] = changes.get(id, Write(0, id, "update" if exists else "add")).merged(write)
    requests: dict[tuple[str, bool], list[Write]] = {}
    for write in (*deletes.values(), *changes.values()):
        requests.setdefault((write.operation, write.embedding is None), []).append(write)
    return list(requests.values())


def as_result(page: list[Write]) -> dict[str, Any]:
    """Return records in the form of ``Collection.get``, which hides Chroma's own metadata keys."""
    return {
        "ids": [record.id.partition("/")[2] for record in page],
        "embeddings": [record.embedding for record in page],
        "documents": [record.document for record in page],
        "uris": [record.uri for record in page],
        "metadatas": [
            {k: v for k, v in (record.metadata or {}).items() if not k.startswith("chroma:")} for record in page
        ],
    }


class Survivors:
    """The records of several collections, in a temporary file that vanishes even if the process is killed."""

    def __init__(self) -> None:
        self.version = 0
        """Increases with every write."""
        self._sql = sqlite3.connect("", isolation_level=None)
        self._sql.executescript(SCHEMA)

    def close(self) -> None:
        self._sql.close()

    def apply(self, key: str, write: Write, is_proven: bool = True) -> None:
        """Apply a write to one ID. ``is_proven`` means that Chroma has accepted it before."""
        if write.operation == "delete":
            return self.delete(write.id)
        old, has_steps = self._sql.execute(
            "SELECT (SELECT data FROM records WHERE id = ?1), EXISTS (SELECT 1 FROM steps WHERE id = ?1)",
            [write.id],
        ).fetchone()
        if old is None and write.operation == "update":
            return
        if has_steps or not is_proven:
            steps = [old, pickle.dumps(write)] if old and not has_steps else [pickle.dumps(write)]
            self._sql.executemany("INSERT INTO steps VALUES (?, ?)", [(write.id, step) for step in steps])
        if old is None or write.operation != "add":
            record = pickle.loads(old) if old else Write(0, write.id, "add")
            self.version += 1
            self._sql.execute(
                "INSERT INTO records (id, key, version, data) VALUES (?1, ?2, ?3, ?4) "
                "ON CONFLICT (id) DO UPDATE SET version = ?3, data = ?4",
                [write.id, key, self.version, pickle.dumps(record.merged(write))],
            )

    def delete(self, id: str) -> None:
        self._sql.execute("DELETE FROM records WHERE id = ?", [id])
        self._sql.execute("DELETE FROM steps WHERE id = ?", [id])

    def count(self, key: str) -> int:
        return int(self._sql.execute("SELECT count(*) FROM records WHERE key = ?", [key]).fetchone()[0])

    def pages(self, key: str, changed_after: int = 0) -> Iterator[list[Write]]:
        """Yield all records in the order of their insertion, as ``get`` does, or those of later versions."""
        clause = f"AND version > {changed_after} ORDER BY version" if changed_after else "ORDER BY place"
        page: list[Write] = []
        size = 0
        for (data,) in self._sql.execute(f"SELECT data FROM records WHERE key = ? {clause}", [key]):
            if page and (len(page) == PAGE_RECORDS or size + len(data) > PAGE_BYTES):
                yield page
                page, size = [], 0
            page.append(pickle.loads(data))
            size += len(data)
        if page:
            yield page

    def steps(self, record: Write) -> Iterator[Write]:
        """Yield writes that result in ``record``: its proven state, and then each later write by itself."""
        rows = self._sql.execute("SELECT data FROM steps WHERE id = ? ORDER BY rowid", [record.id])
        first = rows.fetchone()
        yield pickle.loads(first[0]) if first else record
        for (data,) in rows:
            yield pickle.loads(data)
