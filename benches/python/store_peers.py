"""What an application would do with each database's own client, for ``stores.py`` to compare with.

Each peer writes to a table that a store has created, so both have the same indexes. Its writes are as durable as the store's.
"""

from __future__ import annotations

import json
import os
import socket
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any
from uuid import UUID

import numpy as np
from stratalog.stores import VectorStore
from stratalog.stores._local_files import sync_file_system
from stratalog.stores._vector_store import row_key

Record = dict[str, Any]


class SQLitePeer:
    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.path = directory / "store.db"
        self.stack = stack
        self.lock = threading.Lock()  # SQLite's own waiting is slower, because it polls.
        self.connection: sqlite3.Connection | None = None

    def store(self, **options: Any) -> VectorStore:
        from stratalog.stores.sqlite import SQLite

        return SQLite(self.path, **options)

    def connect(self, has_wal: bool = False) -> sqlite3.Connection:
        if self.connection is None:
            connection = sqlite3.connect(self.path, check_same_thread=False)
            self.connection = self.stack.enter_context(closing(connection))
            connection.execute("pragma synchronous = extra")
            if has_wal:  # A commit then takes one sync.
                connection.execute("pragma journal_mode = wal")
        return self.connection

    def load(self, tenant: str, records: list[Record], has_wal: bool = False) -> None:
        values = [
            (tenant, item["id"], item["embedding"].tobytes(), item["document"], json.dumps(item["metadata"]))
            for item in records
        ]
        with self.lock, self.connect(has_wal) as connection:
            connection.executemany("replace into items values (?, ?, 1, ?, ?, null, ?, null)", values)

    def write(self, tenant: str, records: list[Record]) -> None:
        self.load(tenant, records, has_wal=True)

    def search(self, tenant: str, query: Any) -> list[str]:
        select = "select id, embedding from items where collection = ? and embedding is not null"
        ids, blobs = zip(*self.connect().execute(select, [tenant]), strict=True)
        vectors = np.frombuffer(b"".join(blobs), np.float32).reshape(len(ids), -1)
        return [ids[index] for index in np.argsort(-(vectors @ query) / np.linalg.norm(vectors, axis=1))[:10]]

    def get(self, tenant: str, ids: list[str]) -> list[Any]:
        select = f"""select id, embedding, document, metadata from items
            where collection = ? and id in ({", ".join("?" * len(ids))})"""
        return [
            (id, np.frombuffer(blob, np.float32), document, json.loads(metadata))
            for id, blob, document, metadata in self.connect().execute(select, [tenant, *ids])
        ]


class PgVectorPeer:
    def __init__(self, directory: Path, stack: ExitStack) -> None:
        import psycopg
        from pgvector.psycopg import register_vector
        from psycopg_pool import ConnectionPool

        self.url, self.stack = os.environ["TEST_POSTGRES"], stack
        with psycopg.connect(self.url, autocommit=True) as connection:
            connection.execute("drop table if exists items; create extension if not exists vector")
            connection.execute("checkpoint")
        pool = ConnectionPool(
            self.url, min_size=16, kwargs={"autocommit": True}, configure=register_vector, open=True
        )
        self.pool = stack.enter_context(pool)
        self.pool.wait()

    def store(self, **options: Any) -> VectorStore:
        from stratalog.stores.pgvector import PgVector

        return self.stack.enter_context(PgVector(self.url, **options))

    def write(self, tenant: str, records: list[Record]) -> None:
        upsert = """insert into items values (%s, %s, 1, %s, %s, null, %s) on conflict (collection, id) do update
            set embedding = excluded.embedding, document = excluded.document, metadata = excluded.metadata"""
        with self.pool.connection() as connection:
            for item in records:
                fields = [item["id"], item["embedding"], item["document"], json.dumps(item["metadata"])]
                connection.execute(upsert, [tenant, *fields])

    def load(self, tenant: str, records: list[Record]) -> None:
        statement = "copy items (collection, id, embedding, document, metadata) from stdin (format binary)"
        with self.pool.connection() as connection, connection.cursor().copy(statement) as copy:
            copy.set_types(["uuid", "text", "vector", "text", "jsonb"])
            for item in records:
                copy.write_row(
                    [UUID(tenant), item["id"], item["embedding"], item["document"], item["metadata"]]
                )

    def search(self, tenant: str, query: Any) -> list[str]:
        # This is the width at which the index has the recall that the store aims for.
        settings = "set hnsw.iterative_scan = strict_order; set hnsw.ef_search = 200; set enable_sort = off"
        select = """select id, document, uri, metadata from items where collection = %s and embedding is not null
            order by embedding <=> %s limit 10"""
        with self.pool.connection() as connection:
            connection.execute(settings, prepare=False)
            return [id for id, *_ in connection.execute(select, [tenant, query])]

    def get(self, tenant: str, ids: list[str]) -> list[Any]:
        select = "select id, embedding, document, metadata from items where collection = %s and id = any(%s)"
        with self.pool.connection() as connection:
            rows: list[Any] = connection.execute(select, [tenant, ids], binary=True).fetchall()
            return rows


class LanceDBPeer:
    def __init__(self, directory: Path, stack: ExitStack) -> None:
        import lancedb

        self.directory = str(directory / "lance")
        self.database = lancedb.connect(self.directory)
        self.lock = threading.Lock()  # Concurrent merges conflict with each other.
        self.table: Any = None

    def store(self, **options: Any) -> VectorStore:
        from stratalog.stores.lancedb import LanceDB

        return LanceDB(self.database, **options)

    def to_arrow(self, tenant: str, records: list[Record]) -> Any:
        import pyarrow as pa

        self.table = self.database.open_table("items") if self.table is None else self.table
        vectors = np.stack([item["embedding"] for item in records])
        columns = dict.fromkeys(self.table.schema.names, [None] * len(records)) | {
            "key": [tenant + item["id"] for item in records],
            "collection": [tenant] * len(records),
            "id": [item["id"] for item in records],
            "document": [item["document"] for item in records],
            "metadata": [json.dumps(item["metadata"]) for item in records],
            "embedding": pa.FixedSizeListArray.from_arrays(vectors.ravel(), vectors.shape[1]),
        }
        return pa.table(columns, schema=self.table.schema)

    def write(self, tenant: str, records: list[Record]) -> None:
        with self.lock:
            rows = self.to_arrow(tenant, records)
            self.table.merge_insert("key").when_matched_update_all().when_not_matched_insert_all().execute(
                rows
            )
            if self.table.version % 32 == 0:
                self.table.optimize()
            sync_file_system(self.directory)

    def load(self, tenant: str, records: list[Record]) -> None:
        rows = self.to_arrow(tenant, records)
        self.table.add(rows)
        self.table.optimize()  # This indexes the keys.
        sync_file_system(self.directory)

    def search(self, tenant: str, query: Any) -> list[str]:
        self.table = self.database.open_table("items") if self.table is None else self.table
        search = self.table.search(query).distance_type("cosine").where(f"collection = '{tenant}'")
        return [
            item["id"]
            for item in search.select(["id", "document", "metadata", "_distance"]).limit(10).to_list()
        ]

    def get(self, tenant: str, ids: list[str]) -> list[Any]:
        self.table = self.database.open_table("items") if self.table is None else self.table
        # Only the keys have an index.
        keys = ", ".join(f"'{row_key(tenant, id)}'" for id in ids)
        found = (
            self.table.search().where(f"key in ({keys})").select(["id", "embedding", "document", "metadata"])
        )
        return [item | {"metadata": json.loads(item["metadata"])} for item in found.limit(None).to_list()]


class ChromaPeer:
    def __init__(self, directory: Path, stack: ExitStack) -> None:
        import chromadb

        self.client = chromadb.HttpClient(stack.enter_context(chroma_server(directory / "chroma")))
        self.collections: dict[str, Any] = {}

    def store(self, **options: Any) -> VectorStore:
        from stratalog.stores.chroma import Chroma

        return Chroma(self.client, **options)

    def collection(self, tenant: str) -> Any:
        if tenant not in self.collections:
            self.collections[tenant] = self.client.get_or_create_collection(
                f"items-{tenant}", configuration={"hnsw": {"space": "cosine"}}, embedding_function=None
            )
        return self.collections[tenant]

    def load(self, tenant: str, records: list[Record]) -> None:
        for start in range(0, len(records), 1000):
            page = records[start : start + 1000]
            fields = ["id", "embedding", "metadata", "document"]
            self.collection(tenant).upsert(*([item[field] for item in page] for field in fields))

    write = load

    def search(self, tenant: str, query: Any) -> list[str]:
        ids: list[str] = self.collection(tenant).query([query], n_results=10)["ids"][0]
        return ids

    def get(self, tenant: str, ids: list[str]) -> list[Any]:
        fields = ["embeddings", "documents", "metadatas"]
        found = self.collection(tenant).get(ids, include=fields)
        return list(zip(*(found[field] for field in ["ids", *fields]), strict=True))


@contextmanager
def chroma_server(directory: Path) -> Iterator[str]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    program = Path(sys.executable).with_name("chroma")
    command = [program, "run", f"--path={directory}", "--host=127.0.0.1", f"--port={port}"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as server:
        try:
            while server.poll() is None:
                with socket.socket() as probe:
                    if probe.connect_ex(("127.0.0.1", port)) == 0:
                        break
                time.sleep(0.02)
            yield f"http://127.0.0.1:{port}"
        finally:
            server.terminate()


PEERS = {"sqlite": SQLitePeer, "pgvector": PgVectorPeer, "lancedb": LanceDBPeer, "chroma": ChromaPeer}
