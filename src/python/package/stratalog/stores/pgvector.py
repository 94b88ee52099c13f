"""A store in PostgreSQL with pgvector. It needs the extra ``pgvector``."""

# The client is optional.
# mypy: disable-error-code="import-not-found"

from __future__ import annotations

import json
import math
import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Self

from .._native import LogRecord
from ..errors import InvalidArgumentError, PermanentError
from ..rows import Changes, Row
from ._arguments import to_vector
from ._embeddings import Embed
from ._postgres_pool import Pool
from ._vector_store import Distance, Match, VectorStore, check_standard_json, needs_extra, to_json

with needs_extra("pgvector"):
    import psycopg
    from psycopg.types.json import set_json_loads
    from psycopg_pool import ConnectionPool

__all__ = ["PgVector"]

_MAX_EXACT_ROWS = 20_000
"""The size up to which a collection is searched exactly. The shared index misses many rows of a small one."""
_MIN_CANDIDATES = 200
"""The width of a search in the index. pgvector's default is 40, and its maximum is 1,000."""
_MAX_ID_BYTES = 2000
"""An entry of a B-tree index has at most 2,704 bytes."""
_MAX_INDEXED_DIMENSIONS = 2000
"""The limit of an HNSW index, according to pgvector's README."""

_OPERATORS = {"cosine": "<=>", "l2": "<->", "inner_product": "<#>"}
_OPERATOR_CLASSES = {"cosine": "vector_cosine_ops", "l2": "vector_l2_ops", "inner_product": "vector_ip_ops"}

_COLUMNS = """select attname::text, format_type(atttypid, atttypmod) from pg_attribute
    where attrelid = to_regclass(%s) and attnum > 0 and not attisdropped"""
_UNIQUE_KEYS = """select string_agg(attname, ',' order by attname) from pg_index
    join pg_attribute on attrelid = indrelid and attnum = any(indkey)
    where indrelid = to_regclass(%s) and indisunique group by indexrelid"""
_INDEXED_DISTANCES = """select opcname::text from pg_index join pg_opclass on pg_opclass.oid = indclass[0]
    where indrelid = to_regclass(%s) and opcname = any(%s)"""


class PgVector(VectorStore):
    """Keeps all collections in one table of PostgreSQL, with pgvector 0.8 or newer. Its transactions reject late writes.

    The table has an HNSW index, unless it has more than the 2,000 dimensions that pgvector can index. A collection's
    position is in its row without an ``id``. The same search as ``search`` is::

        begin;
        set local hnsw.iterative_scan = strict_order;
        select id from items where collection = %(collection)s and embedding is not null
        order by embedding <=> %(vector)s::vector limit 10;
        commit;

    Here ``collection`` is ``ingest.collection(name).id``. All collections share the index, whose scan misses rows if many
    of the others are nearer. ``search`` therefore widens it with ``hnsw.ef_search = 200``. If the collection has at most
    20,000 rows, or the scan finds too few, it searches exactly, as with ``order by (embedding <=> %(vector)s::vector) + 0``.

    Up to four collections are written at once. Opening the log with ``max_callback_threads=4`` can raise the rate, because
    the other collections' batches then keep growing while they wait.

    A record is rejected if it has a NUL character, an ID of over 2,000 bytes, or NaN or infinity in its metadata.

    Args:
        database: A connection string, or your own ``psycopg_pool.ConnectionPool``. Behind PgBouncer, create your pool with
            ``kwargs={"prepare_threshold": None}``. A string with a single host may name a standby, for searches.
        table: The table's name, which is case-sensitive, and may start with a schema and a dot.
        timeout: The number of seconds that one transaction may take. That includes the call of ``embed`` for its batch.

    ``VectorStore`` describes the other arguments.
    """

    def __init__(
        self,
        database: str | ConnectionPool[Any],
        *,
        table: str = "items",
        dimensions: int,
        distance: Distance = "cosine",
        embed: Embed | None = None,
        timeout: float = 30.0,
    ) -> None:
        super().__init__(table, dimensions, distance, embed)
        if not 0 < timeout < math.inf:
            raise InvalidArgumentError(f"timeout: expected a positive number of seconds, found {timeout!r}")
        self._name = ".".join(f'"{part}"' for part in table.split("."))
        self._pool = Pool(database, timeout)
        try:
            self._check_shape()
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Close the connections, unless they belong to your own pool. This also happens when the store is collected."""
        self._pool.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def _check_process(self) -> None:
        # If two threads of a child get here, one of the new pools is collected.
        if os.getpid() != self._process and (pool := self._pool.for_child()):
            self._pool = pool
            self._process = os.getpid()
        super()._check_process()

    def _positions(self) -> dict[str, str]:
        with self._transaction() as cursor:
            return dict(cursor.execute(f"select collection::text, position from {self._name} where id is null"))

    def _check_id(self, id: str) -> None:
        if len(id.encode()) > _MAX_ID_BYTES or "\0" in id:
            raise PermanentError(f"an ID must have at most {_MAX_ID_BYTES} bytes, and must not contain NUL")

    def _check_fields(self, record: LogRecord) -> None:
        check_standard_json(record.metadata)
        without_backslashes = to_json([record.document, record.uri, record.metadata]).replace(r"\\", "")
        if r"\u0000" in without_backslashes:
            raise PermanentError("a text must not contain NUL")

    @contextmanager
    def _open(self, collection: str) -> Iterator[_Collection]:
        with self._pool.writer(), self._transaction() as cursor:
            cursor.execute("select pg_advisory_xact_lock(hashtext(%s), hashtext(%s))", [self._name, collection])
            yield _Collection(cursor, self._name, self._dimensions, collection)

    def _search(self, collection: str, vector: list[float], limit: int) -> list[Match]:
        def select(distance: str) -> list[Match]:
            query = f"""select id, {distance} as distance, document, uri, metadata from {self._name}
                where collection = %s and embedding is not null order by distance limit %s"""
            return [Match(*values) for values in cursor.execute(query, [vector, collection, limit])]

        distance = f"(embedding {_OPERATORS[self._distance]} %s::vector)"
        prepare = f"""select count(*) > {_MAX_EXACT_ROWS}, set_config('hnsw.iterative_scan', 'strict_order', true),
            set_config('hnsw.ef_search', '{_MIN_CANDIDATES}', true)
            from (select from {self._name} where collection = %s and id is not null limit {_MAX_EXACT_ROWS + 1}) first_rows"""
        with self._transaction() as cursor:
            [(is_large, *_)] = cursor.execute(prepare, [collection])
            matches = select(distance) if is_large else []
            if len(matches) == limit and not math.isnan(matches[-1].distance):
                return matches
            # The server cannot use the vector index for this expression. The cosine of a zero vector is NaN.
            return select(f"coalesce(nullif({distance}, 'NaN'), 1)")

    @contextmanager
    def _transaction(self) -> Iterator[psycopg.Cursor[Any]]:
        with self._pool.transaction(self._name) as (cursor, has_table):
            set_json_loads(_parse_json, cursor)
            if not has_table:
                cursor.connection.execute(self._schema(), prepare=False)
            yield cursor

    def _columns(self) -> dict[str, str]:
        return {
            "collection": "uuid",
            "id": "text",
            "seq_id": "bigint",
            "embedding": f"vector({self._dimensions})",
            "document": "text",
            "uri": "text",
            "metadata": "jsonb",
            "position": "text",
        }

    def _schema(self) -> str:
        """Return the statements that create the table, unless another transaction has just done so."""
        columns = ", ".join(f"{name} {type}" for name, type in self._columns().items())
        vector_index = f"create index on {self._name} using hnsw (embedding {_OPERATOR_CLASSES[self._distance]});"
        # A publication refuses the changes of a table that has neither a primary key nor a replica identity.
        # The server names the indexes, because a table that was renamed keeps the names of its own.
        return f"""
            select pg_advisory_xact_lock(hashtext('stratalog'));
            create extension if not exists vector;
            do $$ begin
                create table {self._name} ({columns}, unique (collection, id));
                alter table {self._name} replica identity full;
                create unique index on {self._name} (collection) where id is null;
                {vector_index if self._dimensions <= _MAX_INDEXED_DIMENSIONS else ""}
            exception when duplicate_table then end $$"""

    def _check_shape(self) -> None:
        with self._transaction() as cursor:
            columns = dict(cursor.execute(_COLUMNS, [self._name]))
            cursor.execute(_INDEXED_DISTANCES, [self._name, list(_OPERATOR_CLASSES.values())])
            indexed = [name for (name,) in cursor]
            unique_keys = {key for (key,) in cursor.execute(_UNIQUE_KEYS, [self._name])}
            [(is_utf8,)] = cursor.execute("select getdatabaseencoding() = 'UTF8'")
        if not is_utf8:
            raise InvalidArgumentError("database: the encoding must be UTF8, because a document can have any character")
        if not self._columns().items() <= columns.items():
            raise self._other_shape("the columns " + ", ".join(f"{name} {type}" for name, type in columns.items()))
        if not {"collection", "collection,id"} <= unique_keys:
            raise self._other_shape("no unique indexes on its keys")
        if indexed and _OPERATOR_CLASSES[self._distance] not in indexed:
            raise self._other_shape(f"an index with {indexed[0]}")


class _Collection:
    def __init__(self, cursor: psycopg.Cursor[Any], table: str, dimensions: int, collection: str) -> None:
        self._cursor = cursor
        self._table = table
        self._dimensions = dimensions
        self._collection = collection

    def position(self) -> str | None:
        select = f"select position from {self._table} where collection = %s and id is null"
        found = self._cursor.execute(select, [self._collection]).fetchone()
        return None if found is None else str(found[0])

    def read(self, ids: list[str], /) -> list[Row]:
        select = f"""select id, seq_id, embedding::real[], document, uri, metadata from {self._table}
            where collection = %s and id = any(%s)"""
        return [Row(*values) for values in self._cursor.execute(select, [self._collection, ids])]

    def write(self, changes: Changes, position: str, /) -> None:
        if changes.deletes:
            delete = f"delete from {self._table} where collection = %s and id = any(%s)"
            self._cursor.execute(delete, [self._collection, changes.deletes])
        if changes.upserts:
            upsert = f"""insert into {self._table} (collection, id, seq_id, embedding, document, uri, metadata)
                values (%s, %s, %s, %b::float8[], %s, %s, %s) on conflict (collection, id) do update
                set seq_id = excluded.seq_id, embedding = excluded.embedding, document = excluded.document,
                    uri = excluded.uri, metadata = excluded.metadata"""
            self._cursor.executemany(upsert, [self._to_values(row) for row in changes.upserts])
        save = f"""insert into {self._table} (collection, position) values (%s, %s)
            on conflict (collection) where id is null do update set position = excluded.position"""
        self._cursor.execute(save, [self._collection, position])

    def erase(self) -> None:
        self._cursor.execute(f"delete from {self._table} where collection = %s", [self._collection])

    def _to_values(self, row: Row) -> tuple[object, ...]:
        vector = None if row.embedding is None else to_vector(row.embedding, self._dimensions)
        return self._collection, row.id, row.seq_id, vector, row.document, row.uri, to_json(row.metadata)


def _parse_json(text: str | bytes) -> Any:
    """Parse metadata. PostgreSQL writes a large float without an exponent, and no integer in a record has over 64 bits."""
    return json.loads(text, parse_int=lambda digits: int(digits) if abs(int(digits)) <= 2**63 else float(digits))
