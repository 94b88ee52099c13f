"""A store in Qdrant. It needs the extra ``qdrant``."""

# The client is optional.
# mypy: disable-error-code="import-not-found"

from __future__ import annotations

import json
import os
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any
from uuid import uuid4

from .._native import LogRecord
from ..errors import ConflictError, InvalidArgumentError, PermanentError
from ..rows import Changes, Row
from ._arguments import to_vector
from ._embeddings import Embed
from ._vector_store import (
    Distance,
    Match,
    VectorStore,
    check_standard_json,
    create_private_directory,
    needs_extra,
    row_key,
    to_json,
)

with needs_extra("qdrant"):
    from qdrant_client import QdrantClient, models
    from qdrant_client.http.exceptions import UnexpectedResponse

__all__ = ["Qdrant"]

_VECTOR = "embedding"
"""The vector has a name, so that a point can do without it."""
_LOCAL_MODE_LOCK = threading.RLock()
"""The local mode is not thread-safe, and several stores may share a client."""
_PAGE_SIZE = 1000
_MISSING_POINT = "5d0cfa0e-93b1-4c57-a6f2-7be1c04d8e39"
"""A random ID, which no point has."""
_DISTANCES = {"cosine": models.Distance.COSINE, "l2": models.Distance.EUCLID, "inner_product": models.Distance.DOT}
_INDEXES: dict[str, Any] = {
    "collection": models.KeywordIndexParams(type=models.KeywordIndexType.KEYWORD, is_tenant=True),
    "is_position": models.PayloadSchemaType.BOOL,
    "position": models.PayloadSchemaType.KEYWORD,
    "token": models.PayloadSchemaType.KEYWORD,
}
"""The fields that filters use. Strict mode, which Qdrant Cloud turns on, refuses a filter on a field without an index."""


class Qdrant(VectorStore):
    """Keeps all collections in one collection of Qdrant. It has been tested only with the client's local mode.

    Each row is a point, whose payload has its ``collection``, ``id``, ``seq_id``, ``document``, ``uri`` and ``metadata``. A
    position is a point without a vector. The same search as ``search`` is::

        tenant = models.FieldCondition(key="collection", match=models.MatchValue(value=collection))
        found = client.query_points("items", vector, using="embedding", query_filter=models.Filter(must=[tenant]), limit=10)

    Here ``collection`` is ``str(ingest.collection(name).id)``.

    Qdrant has no transactions. A late write is rejected if the position has changed before it starts. If that happens while
    it runs, its own request removes the position, and the feed delivers the collection again, which needs its unpurged records.

    A record is rejected if it has NaN or infinity in its metadata.

    Args:
        client: Your client, such as ``QdrantClient(url, timeout=30)``. A client in local mode is not thread-safe, so use it
            only through stores while the feed runs. On macOS, it also needs ``force_disable_check_same_thread=True``.
        table: The name of the collection in Qdrant. To choose its shards, create it first, with a vector named ``embedding``.

    ``VectorStore`` describes the other arguments.
    """

    def __init__(
        self,
        client: QdrantClient,
        *,
        table: str = "items",
        dimensions: int,
        distance: Distance = "cosine",
        embed: Embed | None = None,
    ) -> None:
        super().__init__(table, dimensions, distance, embed)
        if not isinstance(client, QdrantClient):
            raise InvalidArgumentError(f"client: expected a synchronous QdrantClient, found {type(client)}")
        self._client = client
        self._is_local = client.init_options["path"] is not None or client.init_options["location"] == ":memory:"
        self._lock: AbstractContextManager[object] = _LOCAL_MODE_LOCK if self._is_local else nullcontext()
        with self._lock:
            self._check_points()
            self._prepare()

    def _positions(self) -> dict[str, str]:
        positions = {}
        offset = None
        with self._lock:
            self._prepare()
            while True:
                points, offset = self._client.scroll(self._table, _having(is_position=True), _PAGE_SIZE, offset=offset)
                for point in points:
                    if position := _payload(point).get("position"):
                        positions[str(point.id)] = position
                if offset is None:
                    return positions

    @contextmanager
    def _open(self, collection: str) -> Iterator[_Collection]:
        with self._lock:
            self._prepare()
            # A write that has timed out may still be in the server's queue. This one does nothing, but waits behind it.
            self._client.delete(self._table, [_MISSING_POINT], wait=True)
            yield _Collection(self._client, self._table, self._dimensions, collection)

    def _search(self, collection: str, vector: list[float], limit: int) -> list[Match]:
        with self._lock:
            tenant = _having(collection=collection)
            found = self._client.query_points(self._table, vector, using=_VECTOR, query_filter=tenant, limit=limit)
        return [self._to_match(point.score, _payload(point)) for point in found.points]

    def _to_match(self, score: float, payload: dict[str, Any]) -> Match:
        distance = {"cosine": 1 - score, "l2": score, "inner_product": -score}[self._distance]
        return Match(payload["id"], distance, payload.get("document"), payload.get("uri"), payload["metadata"])

    def _check_fields(self, record: LogRecord) -> None:
        check_standard_json(record.metadata)

    def _check_points(self) -> None:
        """Refuse a collection that the application has filled."""
        if self._client.collection_exists(self._table):
            # The indexes that a filter would need must not be created in somebody else's collection.
            points, _ = self._client.scroll(self._table, limit=_PAGE_SIZE, with_payload=["collection", "is_position"])
            if foreign := next((point for point in points if not point.payload), None):
                raise self._other_shape(f"the point {foreign.id}, which no feed has written")

    def _prepare(self) -> None:
        """Create the collection and its indexes if they are missing, as after a loss, and check its shape."""
        distance = _DISTANCES[self._distance]
        if not self._client.collection_exists(self._table):
            if (path := self._client.init_options["path"]) not in (None, ":memory:"):
                create_private_directory(os.path.join(path, "collection", self._table))
            self._client.create_collection(
                self._table, {_VECTOR: models.VectorParams(size=self._dimensions, distance=distance)}
            )
        info = self._client.get_collection(self._table)
        vectors = info.config.params.vectors
        if not isinstance(vectors, dict) or _VECTOR not in vectors:
            raise self._other_shape(f"no vector with the name {_VECTOR!r}")
        vector = vectors[_VECTOR]
        if (vector.size, vector.distance) != (self._dimensions, distance):
            raise self._other_shape(f"{vector.size} dimensions and the distance {vector.distance.value}")
        if not self._is_local:  # The local mode has no indexes.
            for field in _INDEXES.keys() - info.payload_schema.keys():
                self._client.create_payload_index(self._table, field, _INDEXES[field])


class _Collection:
    """The position is in the point whose ID is that of the collection."""

    def __init__(self, client: QdrantClient, table: str, dimensions: int, collection: str) -> None:
        self._client = client
        self._table = table
        self._dimensions = dimensions
        self._collection = collection
        self._position = self._read_position()
        """The position on which this block's changes are based."""

    def position(self) -> str | None:
        self._check_position()
        return self._position

    def read(self, ids: list[str], /) -> Iterator[Row]:
        for point in self._client.retrieve(self._table, self._keys(ids), with_vectors=True):
            payload = _payload(point)
            embedding = point.vector.get(_VECTOR) if isinstance(point.vector, dict) else None
            yield Row(
                payload["id"],
                payload["seq_id"],
                embedding,
                payload.get("document"),
                payload.get("uri"),
                payload["metadata"],
            )

    def write(self, changes: Changes, position: str, /) -> None:
        points = [self._to_point(row) for row in changes.upserts]
        self._check_position()
        # A restore or another writer replaces this token, so that the new position is then not stored.
        token = str(uuid4())
        if self._position is None:
            first = models.PointStruct(id=self._collection, vector={}, payload={"is_position": True, "token": token})
            self._client.upsert(self._table, [first], wait=True)
        else:
            self._update_position({"token": token}, _having(position=self._position))
        self._change_rows(self._keys(changes.deletes), points, token)
        self._update_position({"position": position}, _having(token=token))

        found = self._read_position()
        if found != position:
            if found is None:  # The collection may have been erased, and nothing would ever erase these rows again.
                self._delete([point.id for point in points])
            # This write may have undone newer ones. Without a position, the feed delivers the collection again.
            self._delete([self._collection])
            raise ConflictError("another writer or a restore has changed the collection during a write")
        self._position = position

    def erase(self) -> None:
        self._check_position()
        self._client.delete(self._table, _having(collection=self._collection), wait=True)
        self._delete([self._collection])

    def _read_position(self) -> str | None:
        found = self._client.retrieve(self._table, [self._collection])
        return _payload(found[0]).get("position") if found else None

    def _check_position(self) -> None:
        if self._read_position() != self._position:
            raise ConflictError("another writer or a restore has changed the collection while it was open")

    def _update_position(self, payload: dict[str, str], condition: models.Filter) -> None:
        point = models.Filter(must=[models.HasIdCondition(has_id=[self._collection]), condition])
        self._client.set_payload(self._table, payload, point, wait=True)

    def _change_rows(self, deletes: list[Any], points: list[models.PointStruct], token: str) -> None:
        operations: list[models.UpdateOperation] = []
        if deletes:
            operations.append(models.DeleteOperation(delete=models.PointIdsList(points=deletes)))
        if points:
            operations.append(models.UpsertOperation(upsert=models.PointsList(points=points)))
        if not operations:
            return
        # A request that has timed out can still arrive after newer ones, when its sender no longer checks the result.
        position = models.HasIdCondition(has_id=[self._collection])
        if_overtaken = models.FilterSelector(filter=models.Filter(must=[position], must_not=[_having(token=token)]))
        operations.append(models.DeleteOperation(delete=if_overtaken))
        try:
            self._client.batch_update_points(self._table, operations, wait=True)
        except UnexpectedResponse as error:
            # Qdrant answers 400 if a request is too large, but also if it is full, which is only an outage.
            if error.status_code == 413 or b"larger than allowed" in error.content:
                raise PermanentError(str(error)) from error
            raise

    def _delete(self, keys: list[Any]) -> None:
        if keys:
            self._client.delete(self._table, keys, wait=True)

    def _keys(self, ids: list[str]) -> list[str]:
        return [row_key(self._collection, id) for id in ids]

    def _to_point(self, row: Row) -> models.PointStruct:
        payload = {
            "collection": self._collection,
            "id": row.id,
            "seq_id": row.seq_id,
            "document": row.document,
            "uri": row.uri,
            "metadata": json.loads(to_json(row.metadata)),
        }
        vector: dict[str, Any] = {} if row.embedding is None else {_VECTOR: to_vector(row.embedding, self._dimensions)}
        return models.PointStruct(id=row_key(self._collection, row.id), vector=vector, payload=payload)


def _having(**fields: str | bool) -> models.Filter:
    return models.Filter(
        must=[models.FieldCondition(key=key, match=models.MatchValue(value=value)) for key, value in fields.items()]
    )


def _payload(point: models.Record | models.ScoredPoint) -> dict[str, Any]:
    return point.payload or {}
