"""Feeds one of the package's stores until it is stopped. ``crashing.py`` runs this, and injects faults into it."""

import argparse
import signal
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import stratalog

DIMENSIONS = 384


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
            case "lancedb":
                import lancedb
                from stratalog.stores.lancedb import LanceDB

                create = partial(LanceDB, lancedb.connect(location))
            case "chroma":
                import chromadb
                from stratalog.stores.chroma import Chroma

                create = partial(Chroma, chromadb.HttpClient(location))
        yield partial(create, dimensions=DIMENSIONS)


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
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    ingest = stratalog.connect(args.log, deadline=None) if "://" in args.log else stratalog.Ingest.open(args.log)
    with suppress(KeyboardInterrupt), connect(args.kind, args.store) as create, ingest:
        store = create() if args.positions is None else SeparatePositions(create(), args.positions)
        with ingest.feed(store, args.kind, dead_letters="dead-letters") as feed:
            feed.join()


if __name__ == "__main__":
    main()
