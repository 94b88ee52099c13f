"""A store in LanceDB. It needs the extra ``lancedb``."""

# The client is optional, and only partly typed.
# mypy: disable-error-code="import-not-found, import-untyped"

from __future__ import annotations

import json
import math
import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

from ..errors import InvalidArgumentError
from ..rows import Changes, Row
from ._arguments import to_vector
from ._embeddings import Embed
from ._vector_store import (
    Distance,
    Match,
    VectorStore,
    create_private_directory,
    needs_extra,
    row_key,
    to_json,
)

with needs_extra("lancedb"):
    import lancedb
    import pyarrow as pa
    from lancedb.index import BTree

__all__ = ["LanceDB"]

_TIMEOUT = timedelta(seconds=30)
_WRITES_PER_OPTIMIZE = 32
_COMPACTION = {"target_rows_per_fragment": 10_000}  # By default, each run rewrites up to a million rows.
_DISTANCES = {"cosine": "cosine", "l2": "l2", "inner_product": "dot"}


class LanceDB(VectorStore):
    """Keeps all collections in one table of LanceDB. It does not reject late writes, so run only one process that feeds it.

    The store creates no vector index, so ``search`` is exact. The metadata is JSON, and a position is a row with neither a
    ``collection`` nor an embedding. The same search as ``search`` is::

        tenant = f"collection = '{collection}' and embedding is not null"
        found = database.open_table("items").search(vector).distance_type("cosine").where(tenant).limit(10).to_list()

    Here ``collection`` is ``ingest.collection(name).id``.

    Each write adds files, so give the feed larger batches, as with ``linger=0.2`` and ``max_batch_records=1024``. The store
    merges the files regularly, and then removes the table's versions that are more than a minute old.

    Args:
        database: The result of ``lancedb.connect``. Leave its ``read_consistency_interval`` unset. An open table then stays
            at its version, so that a write fails if another version is restored meanwhile.

    ``VectorStore`` describes the other arguments.
    """

    def __init__(
        self,
        database: lancedb.DBConnection,
        *,
        table: str = "items",
        dimensions: int,
        distance: Distance = "cosine",
        embed: Embed | None = None,
    ) -> None:
        super().__init__(table, dimensions, distance, embed)
        if not isinstance(database, lancedb.DBConnection):
            raise InvalidArgumentError(f"database: expected the result of lancedb.connect, found {type(database)}")
        self._database = database
        text_columns = dict.fromkeys(
            ["key", "collection", "id", "document", "uri", "metadata", "position"], pa.string()
        )
        self._schema = pa.schema(
            text_columns | {"seq_id": pa.int64(), "embedding": pa.list_(pa.float32(), self._dimensions)}
        )
        self._write_lock = threading.Lock()  # Concurrent writes to a table conflict with each other.
        self._prepare()

    def _positions(self) -> dict[str, str]:
        with self._write_lock:
            query = self._prepare().search().where("position is not null").select(["key", "position"]).limit(None)
            return {item["key"]: item["position"] for item in query.to_list(timeout=_TIMEOUT)}

    @contextmanager
    def _open(self, collection: str) -> Iterator[_Collection]:
        with self._write_lock:
            table = self._prepare()
            version = table.version
            yield _Collection(table, self._dimensions, collection)
            # Each write adds files, which slow down reads until they are merged and indexed.
            if table.version // _WRITES_PER_OPTIMIZE > version // _WRITES_PER_OPTIMIZE:
                table.optimize(cleanup_older_than=timedelta(minutes=1), compaction_options=_COMPACTION)
            self._sync()

    def _search(self, collection: str, vector: list[float], limit: int) -> list[Match]:
        def nearest(vector: list[float], distance: str) -> Any:
            query = table.search(vector, vector_column_name="embedding").distance_type(distance)
            return query.where(f"collection = '{collection}' and embedding is not null").limit(limit)

        table: Any = self._database.open_table(self._table)
        items = nearest(vector, _DISTANCES[self._distance]).to_list(timeout=_TIMEOUT)
        if self._distance == "cosine" and (len(items) < limit or items[-1]["_distance"] > 1):
            # LanceDB omits zero vectors, whose cosine is NaN.
            shortest = nearest([0.0] * self._dimensions, "l2").to_list(timeout=_TIMEOUT)
            items += [item | {"_distance": 1.0} for item in shortest if not any(item["embedding"])]
            items.sort(key=lambda item: item["_distance"])
        return [self._to_match(item) for item in items[:limit]]

    def _to_match(self, item: dict[str, Any]) -> Match:
        distance = item["_distance"]
        if self._distance == "l2":  # LanceDB returns the square.
            distance = math.sqrt(distance)
        elif self._distance == "inner_product":  # LanceDB returns one minus the product.
            distance -= 1
        return Match(item["id"], distance, item["document"], item["uri"], json.loads(item["metadata"]))

    def _prepare(self) -> Any:
        """Open the table's newest version, and check its shape. Create the table if it is missing, as after a loss."""
        try:
            table = self._database.open_table(self._table)
        except ValueError:
            if directory := self._directory():
                create_private_directory(os.path.join(directory, f"{self._table}.lance"))
            table = self._database.create_table(self._table, schema=self._schema, exist_ok=True)
        if table.schema != self._schema:
            raise self._other_shape("the columns " + ", ".join(f"{field.name} {field.type}" for field in table.schema))
        if not any(index.columns == ["key"] for index in table.list_indices()):
            table.create_index("key", config=BTree())
        return table

    def _directory(self) -> str | None:
        """Return the database's directory, if it is local."""
        directory: str = self._database.uri.removeprefix("file://")
        return None if "://" in directory else directory

    def _sync(self) -> None:
        """LanceDB does not sync its local files, so a power cut could otherwise lose rows whose records are purged."""
        if (directory := self._directory()) is None:
            return
        if sys.platform == "linux":
            subprocess.run(["sync", "-f", os.path.abspath(directory)], check=True, timeout=_TIMEOUT.total_seconds())
        else:
            os.sync()


class _Collection:
    """The position is in the row whose key is the ID of the collection."""

    def __init__(self, table: Any, dimensions: int, collection: str) -> None:
        self._table = table
        self._dimensions = dimensions
        self._collection = collection

    def position(self) -> str | None:
        query = self._table.search().where(f"key = '{self._collection}'").select(["position"])
        return next((item["position"] for item in query.to_list(timeout=_TIMEOUT)), None)

    def read(self, ids: list[str], /) -> list[Row]:
        query = self._table.search().where(self._having(ids)).select(list(Row._fields)).limit(None)
        return [Row(**item | {"metadata": json.loads(item["metadata"])}) for item in query.to_list(timeout=_TIMEOUT)]

    def write(self, changes: Changes, position: str, /) -> None:
        items = [*map(self._to_item, changes.upserts), {"key": self._collection, "position": position}]
        if changes.deletes:  # This takes no timeout. If we abandoned the call, it could take effect after its retry.
            self._table.delete(self._having(changes.deletes))
        merge = self._table.merge_insert("key").when_matched_update_all().when_not_matched_insert_all()
        # This is atomic. A missing embedding counts as a bad vector.
        merge.execute(pa.Table.from_pylist(items, self._table.schema), on_bad_vectors="null", timeout=_TIMEOUT)

    def erase(self) -> None:
        self._table.delete(f"collection = '{self._collection}' or key = '{self._collection}'")

    def _having(self, ids: list[str]) -> str:
        keys = ", ".join(f"'{row_key(self._collection, id)}'" for id in ids)
        return f"key in ({keys})"

    def _to_item(self, row: Row) -> dict[str, Any]:
        return row._asdict() | {
            "key": row_key(self._collection, row.id),
            "collection": self._collection,
            "embedding": None if row.embedding is None else to_vector(row.embedding, self._dimensions),
            "metadata": to_json(row.metadata),
        }
