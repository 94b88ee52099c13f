"""Compares SQLite's ``embeddings_queue`` with stratalog on the same records and disk.

    pip install './src/python[chroma-plugin]'
    python benches/python/chroma_queue.py

Both engines sync every batch, and they run alternately. The output is a Markdown table of the medians and the
median per-round ratio. "Columnar" rows use ``append_columns`` and ``read_batches`` instead of Chroma's API.
"""

from __future__ import annotations

import argparse
import os
import platform
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import Any
from uuid import UUID, uuid4

import chromadb
import numpy as np
import samples
import stratalog
import stratalog.chroma
from chromadb.api.client import Client
from chromadb.api.shared_system_client import SharedSystemClient
from chromadb.config import Settings, System
from chromadb.db.impl.sqlite import SqliteDB
from chromadb.ingest import Consumer, Producer
from chromadb.types import Operation, OperationRecord, ScalarEncoding

BACKFILL_RECORDS = 40_000


def records(count: int, dimensions: int) -> list[OperationRecord]:
    vectors = np.random.default_rng(7).random((count, dimensions), dtype=np.float32)
    return [
        OperationRecord(
            id=f"id-{k}",
            embedding=vectors[k],
            encoding=ScalarEncoding.FLOAT32,
            metadata={"chroma:document": f"a short sample document, number {k}", "page": k},
            operation=Operation.ADD,
        )
        for k in range(count)
    ]


def settings(use_stratalog: bool, directory: Path) -> Settings:
    options: dict[str, Any] = {
        "is_persistent": True,
        "persist_directory": str(directory),
        "anonymized_telemetry": False,
    }
    if use_stratalog:
        return stratalog.chroma.settings(**options)
    return Settings(chroma_api_impl="chromadb.api.segment.SegmentAPI", **options)


@contextmanager
def running_system(use_stratalog: bool, directory: Path) -> Iterator[System]:
    system = System(settings(use_stratalog, directory))
    system.instance(Producer)
    system.start()
    yield system
    system.stop()


def disk_usage(directory: Path) -> int:
    return sum(file.stat().st_blocks * 512 for file in directory.rglob("*") if file.is_file())


def timed(work: Callable[[], object]) -> float:
    start = time.perf_counter()
    work()
    return time.perf_counter() - start


class Round:
    """Runs every workload once on one engine and collects the results in ``metrics``."""

    def __init__(self, use_stratalog: bool, directory: Path) -> None:
        self.use_stratalog = use_stratalog
        self.directory = directory
        self.metrics: dict[str, float] = {}
        for dimensions in (384, 1536):
            self.bench_submit(dimensions)
        self.bench_backfill()
        self.bench_add()

    def bench_submit(self, dimensions: int) -> None:
        batch = records(100, dimensions)
        with running_system(self.use_stratalog, self.directory / f"submits-{dimensions}") as system:
            log, collection = system.instance(Producer), uuid4()
            log.submit_embeddings(collection, batch)
            singles = [
                timed(lambda record=record: log.submit_embedding(collection, record)) for record in batch * 3
            ]
            batches = [timed(lambda: log.submit_embeddings(collection, batch)) for _ in range(50)]
        name = f"{dimensions} dimensions"
        self.metrics[f"single submits, {name} (records/s)"] = len(singles) / sum(singles)
        self.metrics[f"submit p99, {name} (ms)"] = sorted(singles)[-3] * 1e3
        self.metrics[f"batches of 100, {name} (records/s)"] = 100 * len(batches) / sum(batches)
        if self.use_stratalog:
            self.bench_submit_columns(dimensions)

    def bench_submit_columns(self, dimensions: int) -> None:
        """Submit the same records through the columnar API."""
        vectors = np.random.default_rng(7).random((100, dimensions), dtype=np.float32)
        ids = [f"id-{k}" for k in range(100)]
        documents = [f"a short sample document, number {k}" for k in range(100)]
        metadatas: list[Any] = [{"page": k} for k in range(100)]
        with stratalog.Ingest.open(self.directory / f"columns-{dimensions}") as ingest:

            def submit() -> None:
                ingest.collection("notes").append_columns(
                    ids, embeddings=vectors, documents=documents, metadatas=metadatas
                )

            submit()
            seconds = sum(timed(submit) for _ in range(50))
        self.metrics[f"batches of 100, {dimensions} dimensions (records/s), columnar"] = 5000 / seconds

    def bench_backfill(self) -> None:
        directory, collection = self.directory / "replay", uuid4()
        with running_system(self.use_stratalog, directory) as system:
            # Register the collection, because orphaned streams are deleted at startup.
            with system.instance(SqliteDB).tx() as cursor:
                insert = (
                    "INSERT INTO collections (id, name, database_id) SELECT ?, 'replay', id FROM databases"
                )
                cursor.execute(insert, (str(collection),))
            log = system.instance(Producer)
            batch = records(1000, 384)
            for _ in range(BACKFILL_RECORDS // len(batch)):
                log.submit_embeddings(collection, batch)
        self.metrics["disk space per record (bytes)"] = disk_usage(directory) / BACKFILL_RECORDS
        with running_system(self.use_stratalog, directory) as system:
            consumer = system.instance(Consumer)
            start = consumer.min_seqid()
            seconds = timed(lambda: consumer.subscribe(collection, lambda _: None, start=start))
            self.metrics["backfill of 40,000 (records/s)"] = BACKFILL_RECORDS / seconds
            seconds = timed(lambda: consumer.subscribe(uuid4(), lambda _: None, start=start))
            self.metrics["subscribe to an empty collection (ms)"] = seconds * 1e3
            system.instance(Producer).delete_log(collection)
        if self.use_stratalog:
            with stratalog.Log.open(directory / "stratalog") as raw_log:
                raw_log.compact()
        self.metrics["disk space after deleting all records (MB)"] = disk_usage(directory) / 1e6
        if self.use_stratalog:
            self.bench_read_batches()

    def bench_read_batches(self) -> None:
        with stratalog.Ingest.open(self.directory / "replay-columns") as ingest:
            vectors = np.random.default_rng(7).random((1000, 384), dtype=np.float32)
            ids = [f"id-{k}" for k in range(1000)]
            for _ in range(BACKFILL_RECORDS // 1000):
                ingest.collection("notes").append_columns(ids, embeddings=vectors)
        with stratalog.Ingest.open(self.directory / "replay-columns") as ingest:

            def read() -> None:
                count = sum(
                    len(batch.ids) and len(batch.embeddings)
                    for batch in ingest.collection("notes").read_batches()
                )
                assert count == BACKFILL_RECORDS

            self.metrics["backfill of 40,000 (records/s), columnar"] = BACKFILL_RECORDS / timed(read)

    def bench_add(self) -> None:
        """Measure ``collection.add`` end to end, including the vector index and metadata."""
        vectors = np.random.default_rng(7).random((2000, 384), dtype=np.float32)
        directory = self.directory / "adds"
        client = Client(settings=settings(self.use_stratalog, directory))
        log = LogTimer(SharedSystemClient._identifier_to_system[str(directory)].instance(Producer))
        collection = client.create_collection("notes", embedding_function=None)

        def add() -> None:
            for start in range(0, 2000, 100):
                ids = [str(k) for k in range(start, start + 100)]
                collection.add(ids=ids, embeddings=vectors[start : start + 100], documents=ids)

        seconds = timed(add)
        self.metrics["collection.add, batches of 100 (records/s)"] = 2000 / seconds
        self.metrics["share of collection.add spent in the log (%)"] = 100 * log.seconds / seconds
        for system in SharedSystemClient._identifier_to_system.values():
            system.stop()
        SharedSystemClient.clear_system_cache()


class LogTimer:
    """Measures the time spent in a log's submit calls, excluding its segment callbacks."""

    def __init__(self, log: Any) -> None:
        self.seconds = 0.0
        submit, subscribe = log.submit_embeddings, log.subscribe

        def timed_submit(*args: Any) -> Any:
            start = time.perf_counter()
            seq_ids = submit(*args)
            self.seconds += time.perf_counter() - start
            return seq_ids

        def timed_subscribe(collection_id: UUID, consume_fn: Callable[[Any], None], **kwargs: Any) -> UUID:
            def timed_consume(records: Any) -> None:
                self.seconds -= timed(lambda: consume_fn(records))

            return subscribe(collection_id=collection_id, consume_fn=timed_consume, **kwargs)

        log.submit_embeddings, log.subscribe = timed_submit, timed_subscribe


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5, help="number of rounds per engine")
    parser.add_argument("--dir", type=Path, default=Path.cwd(), help="a directory on the disk to measure")
    samples.add_option(parser)
    args = parser.parse_args()
    file = samples.Samples(args.csv)
    results: dict[bool, list[dict[str, float]]] = {False: [], True: []}
    for _ in range(args.rounds):
        for use_stratalog in (False, True):
            with tempfile.TemporaryDirectory(dir=args.dir, prefix="queue-") as directory:
                results[use_stratalog].append(Round(use_stratalog, Path(directory)).metrics)
    print(f"{args.rounds} rounds, {os.cpu_count()} cores, {platform.system()} {platform.release()}")
    print(f"Python {platform.python_version()}, Chroma {chromadb.__version__}\n")
    print("| | SQLite queue | stratalog | Ratio |\n|---|--:|--:|--:|")
    for name in results[True][0]:
        ours = [metrics[name] for metrics in results[True]]
        baseline = [metrics[name.removesuffix(", columnar")] for metrics in results[False]]
        ratio = median(a / b for a, b in zip(ours, baseline))
        file.add(name, ours, baseline)
        print(f"| {name} | {median(baseline):,.2f} | {median(ours):,.2f} | {ratio:.3g} |")


if __name__ == "__main__":
    main()
