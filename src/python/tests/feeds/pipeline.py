"""A log, one of the example programs that feed a store, and a model of what that store must contain."""

import json
import os
import random
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import stratalog

from ..conftest import TIMEOUT, wait_until

ROOT = Path(__file__).parents[4]
EXAMPLES = ROOT / "docs/examples"
DIMENSIONS = 384
TENANTS = ["acme", "o'neil", "zenith"]

Rows = dict[tuple[str, str], dict[str, Any]]
"""The fields of each row, by collection and ID."""


def embedding(n: int) -> list[float]:
    """Return a unit vector, which a store that normalizes its vectors leaves unchanged."""
    return [float(k == n % DIMENSIONS) for k in range(DIMENSIONS)]


def read_pgvector(url: str) -> list[dict[str, Any]]:
    import psycopg

    with psycopg.connect(url, row_factory=psycopg.rows.dict_row) as connection:
        query = "select collection, id, embedding::real[], document, uri, metadata from items"
        return connection.execute(query).fetchall()


def read_qdrant(directory: str) -> list[dict[str, Any]]:
    from qdrant_client import QdrantClient

    with closing(QdrantClient(path=directory)) as client:
        points, _ = client.scroll("items", limit=100_000, with_vectors=True)
    return [point.payload | {"embedding": point.vector.get("embedding")} for point in points]


def read_lancedb(directory: str) -> list[dict[str, Any]]:
    import lancedb

    items = lancedb.connect(directory).open_table("items").to_arrow().to_pylist()
    return [item | {"metadata": json.loads(item["metadata"])} for item in items]


READERS = {"pgvector": read_pgvector, "qdrant": read_qdrant, "lancedb": read_lancedb}


class Pipeline:
    def __init__(self, kind: str, log: str, store: str) -> None:
        self.kind = kind
        self.log = log
        self.store = store
        self.model: Rows = {}

    def open_log(self, read_only: bool = False) -> stratalog.Ingest:
        if "://" in self.log:
            return stratalog.connect(self.log)
        return stratalog.Ingest.open(self.log, read_only=read_only)

    def expect(self, tenant: str, records: list[Any]) -> None:
        """Apply records to the model, which shares no code with ``materialize``."""
        for record in records:
            key = (tenant, record["id"])
            operation = record.get("operation", "upsert")
            if operation == "delete":
                self.model.pop(key, None)
            elif operation != ("add" if key in self.model else "update"):
                row = self.model.setdefault(key, {"embedding": None, "document": None, "uri": None, "metadata": {}})
                merged = row["metadata"] | record.get("metadata", {})
                row.update((field, record[field]) for field in row.keys() & record.keys())
                row["metadata"] = {name: value for name, value in merged.items() if value is not None}

    def rows(self) -> Rows:
        items = READERS[self.kind](self.store)
        fields = ["embedding", "document", "uri", "metadata"]
        with stratalog.Ingest.ephemeral() as ingest:
            names = {str(ingest.collection(name).id): name for name in [*TENANTS, "packages"]}
        rows = {
            (names[str(item["collection"])], item["id"]): {field: item[field] for field in fields} for item in items
        }
        assert len(rows) == len(items), "the store has duplicate rows"
        return rows

    def dead_letters(self) -> list[str]:
        with self.open_log() as ingest:
            return [record.id for record in ingest.collection("dead-letters").read()]

    @contextmanager
    def consumer(self, *flags: str, stderr: Any = None) -> Iterator[subprocess.Popen[bytes]]:
        """Run the example with the flags of ``crashing.py``."""
        script = Path(__file__).with_name("crashing.py")
        command = [sys.executable, script, f"feed_{self.kind}", self.log, self.store, *flags]
        with subprocess.Popen(command, env=os.environ | {"PYTHONPATH": str(EXAMPLES)}, stderr=stderr) as process:
            try:
                yield process
            finally:
                process.kill()

    def wait_until_consumed(self, consumer: subprocess.Popen[bytes]) -> None:
        def is_consumed() -> bool:
            assert consumer.poll() is None
            return not any(ingest.collection(tenant).cursor(self.kind).backlog() for tenant in TENANTS)

        with self.open_log(read_only=True) as ingest:
            wait_until(is_consumed)

    def drain(self, *flags: str) -> None:
        with self.consumer(*flags) as consumer:
            self.wait_until_consumed(consumer)
            consumer.terminate()
            assert consumer.wait(TIMEOUT) == 0

    def produce(self, rng: random.Random, round: int) -> None:
        """Append random records. Most of their IDs are not used again, so that a wrong row stays wrong."""
        with self.open_log() as ingest:
            for tenant in TENANTS:
                records = [random_record(rng, f"it's {10 * round + rng.randrange(15)}") for _ in range(60)]
                ingest.collection(tenant).append(records)
                self.expect(tenant, records)

    def run_with_kills(self, kills: int, *flags: str) -> None:
        """Four kills in five fall between a write and the save of its cursor, and the others at a random time."""
        rng = random.Random(os.environ.get("SEED", "1"))
        for round in range(kills):
            self.produce(rng, round)
            delay = [f"--delay={rng.uniform(0, 0.03)}"] if round % 5 == 4 else []
            with self.consumer(f"--batch={rng.randint(1, len(TENANTS))}", *delay, *flags) as consumer:
                assert consumer.wait(TIMEOUT) == -signal.SIGKILL
        self.produce(rng, kills)
        self.drain(*flags)


def random_record(rng: random.Random, id: str) -> dict[str, Any]:
    n = rng.randrange(1_000_000)
    fields = {
        "embedding": embedding(n),
        "document": f"document {n}",
        "uri": f"uri {n}",
        "metadata": {rng.choice("xyz"): rng.choice([n, n + 0.5, [str(n)], None])},
    }
    present = {name: value for name, value in fields.items() if rng.random() < 0.6}
    return {"id": id, "operation": rng.choice(["add", "update", "upsert", "delete"]), **present}
