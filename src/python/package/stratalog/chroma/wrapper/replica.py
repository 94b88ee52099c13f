"""Creates a Chroma collection from surviving records."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import chain
from typing import Any, NamedTuple, cast

import numpy as np
from chromadb.api.collection_configuration import CreateCollectionConfiguration
from chromadb.api.types import DefaultEmbeddingFunction, Schema
from chromadb.errors import InternalError, NotFoundError

from .catalog import Entry
from .database import PAGE_RECORDS, Database, convert_panics, is_rejection, unused_id
from .survivors import Survivors, Write
from .validation import MAX_VALUES

MIN_FAILURES = 5
"""How often a single write must fail, while its collection accepts others, before it is given up."""


class _StoredSchema(NamedTuple):
    """Stands in for ``Schema``, whose deserialization needs the embedding function's code and credentials."""

    json: dict[str, Any]

    def serialize_to_json(self) -> dict[str, Any]:
        return self.json


class _Damaged(Exception):
    """A request has made the collection unusable."""


class Replica:
    """A new collection with the settings of ``entry``, for the records that ``survivors`` has for ``key``."""

    def __init__(self, database: Database, entry: Entry, survivors: Survivors, key: str) -> None:
        self.id = ""
        self.entry = entry
        self.rejected: list[tuple[Write, Exception]] = []
        self._database = database
        self._survivors = survivors
        self._key = key
        self._version = 0
        self._suspects: set[str] = set()
        """The IDs of the records in requests that damaged the collection."""
        self._damaging: dict[tuple[str, int], Exception] = {}
        """The errors of the single writes that did so, by ID and SeqId."""

    def update(self, on_progress: Callable[[int], object]) -> None:
        """Create the collection if necessary, and write the records that have changed since the last call."""
        while True:
            if not self.id:
                self.id, self.rejected, self._version = self._create(), [], 0
            try:
                for page in self._survivors.pages(self._key, self._version):
                    if self._version:
                        self._database.write(self.id, [Write(0, record.id, "delete") for record in page])
                    self._add(page)
                    on_progress(len(page))
                break
            except _Damaged:
                self.delete()
        self._version = self._survivors.version

    def delete(self) -> None:
        database, name = self._database, self.entry.name
        # The reply to its creation may have been lost.
        with suppress(NotFoundError):
            database.discard(str(database.server.get_collection(name, database.tenant, database.name).id), name)
        self.id = ""

    def _create(self) -> str:
        database, entry = self._database, self.entry
        scope: dict[str, Any] = {"tenant": database.tenant, "database": database.name}
        if entry.schema is None:
            model = database.server.create_collection(entry.name, metadata=entry.metadata or None, **scope)
        else:
            # The schema includes the configuration, and cannot be passed together with `hnsw:*` metadata.
            schema, configuration = cast(Schema, _StoredSchema(entry.schema)), CreateCollectionConfiguration()
            if (entry.configuration.get("embedding_function") or {}).get("name") == "default":
                # Chroma replaces a schema that has only defaults, and then takes the function from here.
                configuration["embedding_function"] = cast(Any, DefaultEmbeddingFunction())
            model = database.server.create_collection(entry.name, schema, configuration, **scope)
            if entry.metadata:
                database.modify(str(model.id), new_metadata=entry.metadata)
        if entry.dimension:
            # Updating a missing record sets the dimension, which a collection keeps even when it is empty.
            database.collection(str(model.id)).update(unused_id(), np.ones(entry.dimension, np.float32))
        return str(model.id)

    def _add(self, records: Sequence[Write]) -> None:
        """Add records, splitting the request to isolate the writes that Chroma does not accept."""
        if not any(record.id in self._suspects or len(_split(record)) > 1 for record in records):
            try:
                if self._send(records, attempts=1) is None:
                    return
            except _Damaged:
                self._suspects.update(record.id for record in records)
                raise
        if half := len(records) // 2:
            self._add(records[:half])
            return self._add(records[half:])
        steps = self._survivors.steps(records[0])
        for write in chain(_split(next(steps)), steps):
            try:
                error = self._damaging.get((write.id, write.seq_id)) or self._send([write], MIN_FAILURES)
            except _Damaged as damage:
                # An outage would have prevented this attempt from getting so far.
                if write.id in self._suspects:
                    self._damaging[write.id, write.seq_id] = damage.args[0]
                self._suspects.add(write.id)
                raise
            if error:
                self.rejected.append((write, error))

    def _send(self, writes: Sequence[Write], attempts: int) -> Exception | None:
        """Return the error if the writes are at fault, and raise it if the database is."""
        failure = None
        for _ in range(attempts):
            try:
                self._write(writes)
                return None
            except Exception as error:
                failure = error
            if isinstance(failure, NotFoundError) or self._database.is_full(failure):
                raise failure
            if is_rejection(failure):
                break
            try:
                self._database.probe(self.id, writes[0].operation)
            except InternalError:
                raise _Damaged(failure) from failure
        return failure

    def _write(self, writes: Sequence[Write]) -> None:
        self._database.write(self.id, writes)


class FilterIndex(Replica):
    """A replica without the embeddings, on which Chroma itself evaluates filters."""

    def __init__(self, database: Database, entry: Entry, survivors: Survivors, key: str) -> None:
        super().__init__(database, entry._replace(name=key, dimension=None), survivors, key)
        self._random = np.random.default_rng(0)

    @convert_panics()
    def delete_matches(self, selection: dict[str, Any]) -> list[str]:
        """Return the IDs that a delete by filter removes. Some may have been deleted since ``update``."""
        ids = self._database.select(self.id, **selection)
        for start in range(0, len(ids), PAGE_RECORDS):
            self._database.collection(self.id).delete(ids[start : start + PAGE_RECORDS])
        return ids

    def _write(self, writes: Sequence[Write]) -> None:
        super()._write([write._replace(embedding=self._random.random(2, np.float32)) for write in writes])


def _split(record: Write) -> list[Write]:
    """Divide a record that has collected more metadata than Chroma accepts in one write."""
    parts: list[dict[str, Any]] = [{}]
    size = 2  # The document and the URI.
    for key, value in (record.metadata or {}).items():
        count = len(value) if isinstance(value, list) else 1
        if parts[-1] and size + count > MAX_VALUES:
            parts.append({})
            size = 0
        parts[-1][key] = value
        size += count
    updates = [Write(record.seq_id, record.id, "update", metadata=part) for part in parts[1:]]
    return [record._replace(metadata=parts[0]), *updates]
