"""A store in LanceDB. It needs the extra ``lancedb``."""

# The client is optional, and only partly typed.
# mypy: disable-error-code="import-not-found, import-untyped"

from __future__ import annotations

import json
import math
import os
import re
import secrets
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, TypeVar

import numpy as np

from ...errors import InvalidArgumentError, RepairError
from ...rows import Row
from .._arguments import Vector, join_vectors
from .._distances import Distance
from .._embedding.chunks import Split
from .._embedding.model import Embed, Model
from .._filter import Condition
from .._grouped import Block, GroupedStore, still_valid
from .._local_files import create_private_directory, sync_file_system
from .._match import Match
from .._vector_store import needs_extra, row_key, to_json
from ._files import Sweeper, optimize
from ._where import to_sql

with needs_extra("lancedb"):
    import lancedb
    import pyarrow as pa
    from lancedb.expr import col
    from lancedb.index import BTree

__all__ = ["LanceDB"]

T = TypeVar("T")

_TIMEOUT = timedelta(seconds=30)
_WRITES_PER_OPTIMIZE = 32
_DISTANCES = {"cosine": "cosine", "l2": "l2", "inner_product": "dot"}
_GUARD = "version"
"""The key of the row that every commit changes, and whose ``seq_id`` names the last one."""
_BLANK = f"collection is null and position is null and key != '{_GUARD}'"
"""The rows that a commit has deleted. It only empties them, because a deletion of its own would not be atomic with the rest."""
_MAX_COMMIT_ATTEMPTS = 5
_OVERTAKEN = re.compile("Divide by zero|Retryable commit conflict|Incompatible transaction")
"""The errors of a guard that has changed, and those of a table or an index that another process is creating too."""
_MISSING_FILE = re.compile(r"Not found: .*\.lance/")


class LanceDB(GroupedStore):
    """Keeps all collections in one table of LanceDB.

    The store creates no vector index, so ``search`` is exact. The metadata is JSON, and the store's own rows have neither a
    ``collection`` nor an embedding. The same search as ``search`` is::

        tenant = f"collection = '{collection}' and embedding is not null"
        found = database.open_table("items").search(vector).distance_type("cosine").where(tenant).limit(10).to_list()

    Here ``collection`` is ``ingest.collection(name).id``.

    The store merges the table's files regularly, and then removes the versions that are more than a minute old. When a feed
    starts, and every 25 minutes while it runs, it also rewrites each file that has a deleted or replaced row. Commits wait for
    that. Such a row therefore leaves the files within an hour, even if the table is idle. If that fails, the feed logs a warning
    each minute. LanceDB keeps a version that you have tagged, and keeps the files of a failed commit for seven days.

    Args:
        database: The result of ``lancedb.connect``.

    Raises:
        RepairError: Here or in any method, if a power cut has interrupted a commit, or a file is missing. The message says what to do.

    ``VectorStore`` describes the other arguments.
    """

    _prefers_large_batches = True

    def __init__(
        self,
        database: lancedb.DBConnection,
        *,
        table: str = "items",
        dimensions: int,
        distance: Distance = "cosine",
        embed: Embed | Model | None = None,
        split: Split | None = None,
    ) -> None:
        super().__init__(table, dimensions, distance, embed, split)
        if not isinstance(database, lancedb.DBConnection):
            raise InvalidArgumentError(f"database: expected the result of lancedb.connect, found {type(database)}")
        self._database = database
        text_columns = dict.fromkeys(
            ["key", "collection", "id", "document", "uri", "metadata", "position"], pa.string()
        )
        self._schema = pa.schema(
            text_columns | {"seq_id": pa.int64(), "embedding": pa.list_(pa.float32(), self._dimensions)}
        )
        self._write_lock = threading.Lock()
        """Keeps commits from overtaking a sweep, which would then fail."""
        self._sweeper = Sweeper(self._title)
        self._open_table()

    def _positions(self) -> dict[str, str]:
        items = self._select("position is not null", ["key", "position"])
        return {item["key"]: item["position"] for item in items}

    def _has_any_position(self) -> bool:
        return bool(self._select("position is not null", ["key"], 1))

    def _has_any_document(self) -> bool:
        return bool(self._select("document != ''", ["key"], 1))

    def _read_positions(self, collections: list[str]) -> dict[str, str]:
        items = self._select(_among("key", collections), ["key", "position"])
        return {item["key"]: item["position"] for item in items}

    def _read_rows(self, keys: list[tuple[str, str]]) -> dict[tuple[str, str], Row]:
        def read(table: Any) -> list[tuple[str, Row]]:
            # LanceDB is slow to parse a long list in SQL.
            query = table.search().where(col("key").isin(row_key(*key) for key in keys))
            return _to_rows(query.select(["collection", *Row._fields]).limit(None).to_arrow(timeout=_TIMEOUT))

        return {(collection, row.id): row for collection, row in (self._read(read) if keys else ())}

    def _select(self, condition: str, columns: list[str], limit: int | None = None) -> list[dict[str, Any]]:
        return self._read(lambda table: _select(table, condition, columns, limit))

    def _read(self, query: Callable[[Any], list[T]]) -> list[T]:
        """Run a query on the newest version, and once more if a sweep has removed that meanwhile. The table may be missing."""
        if (table := self._open_table()) is None:
            return []
        version = table.version
        try:
            return query(table)
        except Exception as error:
            if (table := self._open_table()) is None:
                return []
            if table.version == version:
                if not _MISSING_FILE.search(str(error)):
                    raise
                raise RepairError(
                    f"{self._title} lacks a file, as when its directory is lost during a commit; restore a backup of the "
                    "table. Call drop only if the log can fill it again, because the table has the only copy of the records "
                    "that purge=True or retention has removed"
                ) from error
        return query(table)

    def _maintain(self) -> None:
        with self._write_lock:
            self._sweeper.sweep_if_due(self._open_table, self._sync)

    def _commit(self, blocks: list[Block]) -> list[Block]:
        with self._write_lock:
            return self._apply(blocks)

    def _apply(self, blocks: list[Block]) -> list[Block]:
        for attempts_left in range(_MAX_COMMIT_ATTEMPTS - 1, -1, -1):
            try:
                table = self._open_table()
                table = self._create_table() if table is None else table
                keys = [_GUARD, *(block.collection for block in blocks)]
                items = _select(table, _among("key", keys), ["key", "position", "seq_id"])
                valid = still_valid(blocks, {item["key"]: item["position"] for item in items})
                version = table.version
                # Two processes that start a table can each add a guard. The next commit gives both the same value.
                guards = {item["seq_id"] for item in items if item["key"] == _GUARD}
                self._merge(table, valid, guards or {self._add_guard(table)})
                break
            except RuntimeError as error:
                if not _OVERTAKEN.search(str(error)) or not attempts_left:
                    raise
        # Each commit adds files, which slow down reads until they are merged and indexed.
        if table.version // _WRITES_PER_OPTIMIZE > version // _WRITES_PER_OPTIMIZE:
            self._sync()
            table.delete(_BLANK)
            _create_index(table)
            optimize(table)
        self._sync()
        return valid

    def _merge(self, table: Any, blocks: list[Block], guards: set[int]) -> None:
        """Apply blocks in one commit, which fails if there has been another since ``guards`` were read."""
        # LanceDB runs a merge again on top of any commit that conflicts with it. A condition can only skip a row, or fail.
        is_unchanged = " or ".join(f"target.seq_id = {guard}" for guard in guards)
        is_next = f"1 / cast(target.key != '{_GUARD}' or {is_unchanged} as int) = 1"
        merge = table.merge_insert("key").when_matched_update_all(where=is_next).when_not_matched_insert_all()
        if erased := [block.collection for block in blocks if block.is_erased]:
            merge = merge.when_not_matched_by_source_delete(_among("collection", erased))
        # A missing embedding counts as a bad vector.
        merge.execute(self._to_arrow(blocks), on_bad_vectors="null", timeout=_TIMEOUT)

    def _add_guard(self, table: Any) -> int:
        """Give the table its guard, unless another process has just done so. Return its value in the first case."""
        guard = pa.Table.from_pylist([{"key": _GUARD, "seq_id": 0}], self._schema)
        table.merge_insert("key").when_not_matched_insert_all().execute(guard, on_bad_vectors="null", timeout=_TIMEOUT)
        return 0

    def _to_arrow(self, blocks: list[Block]) -> Any:
        """Return the rows of the blocks, their deletions, the guard, and their positions, whose keys are the collections."""
        collections = [block.collection for block in blocks for _ in block.upserts]
        rows = [row for block in blocks for row in block.upserts.values()]
        zeros = np.zeros(self._dimensions, np.float32)
        values = pa.array(join_vectors(zeros if row.embedding is None else row.embedding for row in rows))
        is_missing = pa.array([row.embedding is None for row in rows], pa.bool_())
        columns = {
            "key": list(map(row_key, collections, (row.id for row in rows))),
            "collection": collections,
            "id": [row.id for row in rows],
            "document": [row.document for row in rows],
            "uri": [row.uri for row in rows],
            "metadata": [to_json(row.metadata) for row in rows],
            "position": [None] * len(rows),
            "seq_id": [row.seq_id for row in rows],
            "embedding": pa.FixedSizeListArray.from_arrays(values, self._dimensions, mask=is_missing),
        }
        others = [
            {"key": _GUARD, "seq_id": secrets.randbits(63)},
            *({"key": row_key(block.collection, id)} for block in blocks for id in block.deletes),
            *({"key": block.collection, "position": block.new_position} for block in blocks),
        ]
        # LanceDB's check of the vectors takes four times as long for a chunk in which one is missing.
        return pa.concat_tables([pa.table(columns, schema=self._schema), pa.Table.from_pylist(others, self._schema)])

    def _search(self, collection: str, vector: Vector, limit: int, conditions: list[Condition]) -> list[Match]:
        where = " and ".join([f"collection = '{collection}'", *to_sql(conditions)])
        return self._read(lambda table: self._search_in(table, where, vector, limit))

    def _search_in(self, table: Any, where: str, vector: Vector, limit: int) -> list[Match]:
        def nearest(vector: Vector, distance: str, *columns: str) -> list[dict[str, Any]]:
            query = table.search(vector, vector_column_name="embedding").distance_type(distance)
            query = query.select(["id", "document", "uri", "metadata", "_distance", *columns])
            # A row without an embedding has no distance. A filter for those would read every embedding twice.
            items = query.where(where).limit(limit).to_list(timeout=_TIMEOUT)
            return [item for item in items if item["_distance"] is not None]

        items = nearest(vector, _DISTANCES[self._distance])
        if self._distance == "cosine" and (len(items) < limit or items[-1]["_distance"] > 1):
            # LanceDB omits zero vectors, whose cosine is NaN.
            shortest = nearest(np.zeros_like(vector), "l2", "embedding")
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

    def _drop(self) -> None:
        with self._write_lock:
            if self._open_table() is not None:
                self._database.drop_table(self._table)
                self._sync()

    def _open_table(self) -> Any:
        """Open the table's newest version, and check its shape. Return ``None`` if it is missing."""
        try:
            with self._explaining_power_cuts():
                table = self._database.open_table(self._table)
        except ValueError:
            return None
        if (schema := table.schema) != self._schema:
            raise self._other_shape("the columns " + ", ".join(f"{field.name} {field.type}" for field in schema))
        return table

    def _create_table(self) -> Any:
        if directory := self._directory():
            create_private_directory(os.path.join(directory, f"{self._table}.lance"))
        table = self._database.create_table(self._table, schema=self._schema, exist_ok=True)
        _create_index(table)
        return table

    @contextmanager
    def _explaining_power_cuts(self) -> Iterator[None]:
        """Name the remedy if the table cannot be opened because LanceDB has published a version before it was on the disk."""
        try:
            yield
        except Exception as error:
            empty = []
            if directory := self._directory():
                with suppress(OSError):
                    manifests = Path(directory, f"{self._table}.lance", "_versions").glob("*.manifest")
                    empty = sorted(str(path) for path in manifests if not path.stat().st_size)
            if not empty:
                raise
            raise RepairError(
                f"a power cut has interrupted a commit to {self._title}; remove the empty files {empty}, and the feed then "
                "repeats that commit"
            ) from error

    def _directory(self) -> str | None:
        """Return the database's directory, if it is local."""
        directory: str = self._database.uri.removeprefix("file://")
        return None if "://" in directory else directory

    def _sync(self) -> None:
        if directory := self._directory():
            sync_file_system(directory)


def _create_index(table: Any) -> None:
    if not any(index.columns == ["key"] for index in table.list_indices()):
        table.create_index("key", config=BTree())


def _select(table: Any, condition: str, columns: list[str], limit: int | None = None) -> list[dict[str, Any]]:
    items: list[dict[str, Any]] = table.search().where(condition).select(columns).limit(limit).to_list(timeout=_TIMEOUT)
    return items


def _to_rows(found: Any) -> list[tuple[str, Row]]:
    """Return each row in an Arrow table with its collection, except those that a commit has emptied."""
    found = found.filter(found["collection"].is_valid())
    column = found["embedding"].combine_chunks()
    vectors = iter(column.flatten().to_numpy().reshape(-1, column.type.list_size))
    rows = []
    for item, has_vector in zip(found.drop_columns("embedding").to_pylist(), column.is_valid().to_pylist(), strict=True):
        item |= {"embedding": next(vectors) if has_vector else None, "metadata": json.loads(item["metadata"])}
        rows.append((item.pop("collection"), Row(**item)))
    return rows


def _among(column: str, keys: Iterable[str]) -> str:
    """Return a condition. The keys are UUIDs, which need no escaping."""
    return f"""{column} in ('{"', '".join(keys)}')"""
