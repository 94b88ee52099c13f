"""Feeds one of the package's stores until it is stopped. ``crashing.py`` runs this, and injects faults into it."""

import argparse
import json
import os
import signal
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import stratalog
from stratalog.stores import WithEmbeddings

DIMENSIONS = 384


def split(document: str) -> list[str]:
    """Cut a document into up to six chunks, of which most also occur in other documents."""
    return [f"chunk {letter}" for letter in document[::-1][: sum(document.encode()) % 7]]


def embed(texts: list[str]) -> list[list[float]]:
    """Return unit vectors, which a store that normalizes its vectors leaves unchanged."""
    return [[float(k == sum(text.encode()) % DIMENSIONS) for k in range(DIMENSIONS)] for text in texts]


def connect_to_qdrant() -> Any:
    """Connect to the server at ``TEST_QDRANT``, through gRPC if ``TEST_QDRANT_GRPC_PORT`` is set."""
    from qdrant_client import QdrantClient

    port = os.environ.get("TEST_QDRANT_GRPC_PORT")
    options = {"prefer_grpc": True, "grpc_port": int(port)} if port else {}
    return QdrantClient(os.environ["TEST_QDRANT"], timeout=60, check_compatibility=False, **options)


@contextmanager
def connect(kind: str, location: str) -> Iterator[Callable[..., Any]]:
    """Connect to a database, and yield a function that creates a store in it from keyword arguments."""
    with ExitStack() as stack:
        match kind:
            case "sqlite":
                from stratalog.stores.sqlite import SQLite

                Path(location).mkdir(exist_ok=True)
                create = partial(SQLite, Path(location, "store.db"))
            case "pgvector":
                from stratalog.stores.pgvector import PgVector

                def create(**options: Any) -> PgVector:
                    return stack.enter_context(closing(PgVector(location, **options)))
            case "qdrant":
                from qdrant_client import QdrantClient
                from stratalog.stores.qdrant import Qdrant

                create = partial(Qdrant, stack.enter_context(closing(QdrantClient(path=location))))
            case "qdrant-server":
                from stratalog.stores.qdrant import Qdrant

                client = stack.enter_context(closing(connect_to_qdrant()))

                def create(table: str = "items", **options: Any) -> Qdrant:
                    return Qdrant(client, table=f"{location}-{table}", **options)
            case "plain":
                Path(location).mkdir(exist_ok=True)

                def create(dimensions: int, **options: Any) -> Any:
                    store = WithoutTransactions(Path(location, "store.db"), dimensions)
                    return WithEmbeddings(store, dimensions=dimensions, **options) if options else store
            case "lancedb":
                import lancedb
                from stratalog.stores.lancedb import LanceDB

                create = partial(LanceDB, lancedb.connect(location))
            case "chroma":
                import chromadb
                from stratalog.stores.chroma import Chroma

                create = partial(Chroma, chromadb.HttpClient(location))
        yield partial(create, dimensions=DIMENSIONS)


class WithoutTransactions:
    """A user's store, each of whose statements takes effect at once. It serves as its own open collection."""

    def __init__(self, path: Path, dimensions: int, collection: str = "") -> None:
        self.path, self.dimensions, self.collection = path, dimensions, collection

    def execute(self, statement: str, *values: object) -> list[Any]:
        with closing(sqlite3.connect(self.path, timeout=300, isolation_level=None)) as database:
            database.execute("pragma synchronous = off")
            database.execute(
                "create table if not exists items "
                "(collection, id, seq_id, embedding, document, uri, metadata, primary key (collection, id))"
            )
            database.execute("create table if not exists positions (collection primary key, position)")
            return database.execute(statement, values).fetchall()

    def check(self, record: stratalog.LogRecord) -> None:
        pass

    def positions(self) -> dict[str, str]:
        return dict(self.execute("select * from positions"))

    @contextmanager
    def open(self, collection: str) -> Iterator["WithoutTransactions"]:
        yield WithoutTransactions(self.path, self.dimensions, collection)

    def position(self) -> str | None:
        return self.positions().get(self.collection)

    def read(self, ids: list[str]) -> Iterator[stratalog.Row]:
        select = "select * from items where collection = ? and id in (select value from json_each(?))"
        for _, id, seq_id, blob, document, uri, metadata in self.execute(select, self.collection, json.dumps(ids)):
            yield stratalog.Row(id, seq_id, blob and np.frombuffer(blob, "<f4"), document, uri, json.loads(metadata))

    def write(self, changes: stratalog.Changes, position: str) -> None:
        for id in changes.deletes:
            self.execute("delete from items where collection = ? and id = ?", self.collection, id)
        self.upsert(changes.upserts)
        self.execute("replace into positions values (?, ?)", self.collection, position)

    def upsert(self, rows: list[stratalog.Row]) -> None:
        for id, seq_id, vector, document, uri, metadata in rows:
            values = [id, seq_id, None if vector is None else vector.tobytes(), document, uri, json.dumps(metadata)]
            self.execute("replace into items values (?, ?, ?, ?, ?, ?, ?)", self.collection, *values)

    def erase(self) -> None:
        for table in ("items", "positions"):
            self.execute(f"delete from {table} where collection = ?", self.collection)


class SeparatePositions:
    """A faulty store. Its positions are in a file of their own, which a restore of the rows leaves alone."""

    def __init__(self, store: Any, path: str) -> None:
        self.store = store
        self.path = path
        self.check = store.check
        self.execute("create table if not exists positions (collection primary key, position)")

    def execute(self, statement: str, *values: str) -> list[Any]:
        with closing(sqlite3.connect(self.path, timeout=300, isolation_level=None)) as database:
            return database.execute(statement, values).fetchall()

    def positions(self) -> dict[str, str]:
        return dict(self.execute("select * from positions"))

    @contextmanager
    def open(self, collection: str) -> Iterator[Any]:
        def write(changes: stratalog.Changes, position: str) -> None:
            stored.write(changes, position)
            self.execute("replace into positions values (?, ?)", collection, position)

        def erase() -> None:
            stored.erase()
            self.execute("delete from positions where collection = ?", collection)

        def position() -> str | None:
            return self.positions().get(collection)

        with self.store.open(collection) as stored:
            yield SimpleNamespace(position=position, read=stored.read, write=write, erase=erase)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kind", help="the store's module, which is also the name of the cursor")
    parser.add_argument("log", help="a directory, or the URL of the log service")
    parser.add_argument("store", help="the directory or the URL of the database")
    parser.add_argument("--positions", help="keep the positions in this file instead of the store")
    parser.add_argument("--split", action="store_true", help="store embedded chunks")
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    ingest = stratalog.connect(args.log, deadline=None) if "://" in args.log else stratalog.Ingest.open(args.log)
    with suppress(KeyboardInterrupt), connect(args.kind, args.store) as create, ingest:
        store = create(embed=embed, split=split) if args.split else create()
        store = store if args.positions is None else SeparatePositions(store, args.positions)
        with ingest.feed(store, args.kind, dead_letters="dead-letters") as feed:
            feed.join()


if __name__ == "__main__":
    main()
