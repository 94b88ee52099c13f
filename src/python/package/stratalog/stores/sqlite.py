"""A store in SQLite, which needs no other package."""

from __future__ import annotations

import heapq
import json
import os
import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import numpy.typing as npt

from ..errors import InvalidArgumentError
from ..rows import Changes, Row
from ._arguments import to_vector
from ._embeddings import Embed
from ._sqlite_file import connect
from ._vector_store import Distance, Match, VectorStore, to_json

__all__ = ["SQLite"]

_FLOAT = np.dtype("<f4")

# The constraints create the indexes. An index with a name of its own would keep that name when the table is renamed.
_DEFINITION = """(
    collection text not null, id text, seq_id integer, embedding blob check (length(embedding) = 4 * {dimensions}),
    document text, uri text, metadata text, position text, unique (collection, id), unique (position, collection))"""


class SQLite(VectorStore):
    """Keeps all collections in one table of a SQLite database. Its transactions reject late writes.

    There is no vector index, so ``search`` is exact, and reads every embedding of the collection. Each embedding is a blob
    of little-endian 32-bit floats, and the metadata is JSON. A collection's position is in its row without an ``id``.
    With the extension sqlite-vec, the same search is::

        select id from items where collection = :collection and embedding is not null
        order by vec_distance_cosine(embedding, :vector) limit 10

    Here ``:collection`` is ``str(ingest.collection(name).id)``.

    Args:
        path: The database's file, which is created if it is missing. A new one is private to its owner.

    ``VectorStore`` describes the other arguments.
    """

    def __init__(
        self,
        path: str | os.PathLike[str],
        *,
        table: str = "items",
        dimensions: int,
        distance: Distance = "cosine",
        embed: Embed | None = None,
    ) -> None:
        super().__init__(table, dimensions, distance, embed)
        if os.fspath(path) in ("", ":memory:"):
            raise InvalidArgumentError("path: each transaction has its own connection, so the database must be a file")
        self._path = os.path.abspath(path)
        with self._connect():
            pass

    def _check_process(self) -> None:
        """Each transaction has its own connection."""

    def _positions(self) -> dict[str, str]:
        # Unlike `is not null`, this condition lets SQLite skip the other rows in the index.
        select = f"""select collection, position from "{self._table}" where position >= ''"""
        with self._connect() as connection:
            return dict(connection.execute(select))

    @contextmanager
    def _open(self, collection: str) -> Iterator[_Collection]:
        with self._connect(writes=True) as connection:
            connection.execute("begin immediate")
            yield _Collection(connection, self._table, self._dimensions, collection)
            connection.execute("commit")

    def _search(self, collection: str, vector: list[float], limit: int) -> list[Match]:
        query = np.array(vector)
        select = f"""select id, embedding, document, uri, metadata from "{self._table}"
            where collection = ? and embedding is not null"""
        with self._connect() as connection:
            matches = (
                Match(id, _distance(self._distance, query, blob), document, uri, json.loads(metadata))
                for id, blob, document, uri, metadata in connection.execute(select, [collection])
            )
            return heapq.nsmallest(limit, matches, key=lambda match: match.distance)

    @contextmanager
    def _connect(self, *, writes: bool = False) -> Iterator[sqlite3.Connection]:
        definition = _DEFINITION.format(dimensions=self._dimensions)
        with connect(self._path, writes=writes) as connection:
            connection.execute(f'create table if not exists "{self._table}" {definition}')
            # SQLite ignores the case of a name, so two stores could otherwise share a table.
            select = "select name, sql from sqlite_master where name = ? collate nocase"
            name, statement = connection.execute(select, [self._table]).fetchone()
            if name != self._table or not statement.endswith(definition):
                raise self._other_shape(f"the definition {' '.join(statement.split())!r}")
            yield connection


class _Collection:
    def __init__(self, connection: sqlite3.Connection, table: str, dimensions: int, collection: str) -> None:
        self._connection = connection
        self._table = f'"{table}"'
        self._dimensions = dimensions
        self._collection = collection

    def position(self) -> str | None:
        select = f"select position from {self._table} where collection = ? and id is null"
        found = self._connection.execute(select, [self._collection]).fetchone()
        return None if found is None else str(found[0])

    def read(self, ids: list[str], /) -> Iterator[Row]:
        select = f"select seq_id, embedding, document, uri, metadata from {self._table} where collection = ? and id = ?"
        for id in ids:
            for seq_id, blob, document, uri, metadata in self._connection.execute(select, [self._collection, id]):
                embedding = None if blob is None else np.frombuffer(blob, _FLOAT)
                yield Row(id, seq_id, embedding, document, uri, json.loads(metadata))

    def write(self, changes: Changes, position: str, /) -> None:
        delete = f"delete from {self._table} where collection = ? and id = ?"
        self._connection.executemany(delete, [(self._collection, id) for id in changes.deletes])
        replace = f"replace into {self._table} values (?, ?, ?, ?, ?, ?, ?, null)"
        self._connection.executemany(replace, map(self._to_values, changes.upserts))
        self._connection.execute(f"delete from {self._table} where collection = ? and id is null", [self._collection])
        insert = f"insert into {self._table} (collection, position) values (?, ?)"
        self._connection.execute(insert, [self._collection, position])

    def erase(self) -> None:
        self._connection.execute(f"delete from {self._table} where collection = ?", [self._collection])

    def _to_values(self, row: Row) -> tuple[object, ...]:
        blob = None if row.embedding is None else np.array(to_vector(row.embedding, self._dimensions), _FLOAT).tobytes()
        return self._collection, row.id, row.seq_id, blob, row.document, row.uri, to_json(row.metadata)


def _distance(distance: Distance, query: npt.NDArray[np.float64], blob: bytes) -> float:
    embedding = np.frombuffer(blob, _FLOAT).astype(float)
    match distance:
        case "l2":
            return float(np.linalg.norm(query - embedding))
        case "inner_product":
            return -float(query @ embedding)
        case "cosine":
            lengths = float(np.linalg.norm(query) * np.linalg.norm(embedding))
            return 1 - float(query @ embedding) / lengths if lengths else 1.0
