"""Compares single writes through the log and ``stratalog.stores.pgvector`` with the same writes to pgvector.

    TEST_SERVER=pgvector src/postgres/cluster --one python benches/python/pgvector_feed.py

Each measurement starts with an empty log and an empty table that has an HNSW index. It needs the extra ``pgvector``, and the package of that name.
"""

import argparse
import gzip
import json
import os
import random
import statistics
import sys
import tempfile
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import numpy as np
import psycopg
import stratalog
from pgvector.psycopg import register_vector
from stratalog.stores.pgvector import PgVector

ROOT = Path(__file__).parents[2]
# The direct writes use pgvector's binary format, which is faster than the store's arrays.
UPSERT = """insert into items values (%s, %s, %s, %s, %s, %s, %s) on conflict (collection, id) do update
    set seq_id = excluded.seq_id, embedding = excluded.embedding, document = excluded.document,
        uri = excluded.uri, metadata = excluded.metadata"""
DIMENSIONS = 384
PRODUCERS = 16
WRITERS = 4
COLUMNS = ["Rows/s", "Acknowledged p50, ms", "p99", "Searchable p50, ms", "p99"]


def make_records(count):
    """Repeat the sample with noise, because an HNSW index stores equal vectors only once."""
    with gzip.open(ROOT / "tests/data/debian-packages-minilm-1000.jsonl.gz") as lines:
        sample = [json.loads(line) for line in lines]
    noise = np.random.default_rng(1).normal(0, 0.02, (count, DIMENSIONS))
    records = [sample[n % len(sample)] | {"id": str(n), "operation": "upsert"} for n in range(count)]
    return [record | {"embedding": np.float32(record["embedding"] + noise[n])} for n, record in enumerate(records)]


@contextmanager
def direct(url, store, directory):
    """Yield a function that writes a record in a transaction of its own, on its producer's connection."""
    with ExitStack() as stack:
        connections = [stack.enter_context(psycopg.connect(url, autocommit=True)) for _ in range(PRODUCERS)]
        for connection in connections:
            register_vector(connection)

        def write(producer, record):
            fields = [record["embedding"], record["document"], None, json.dumps(record["metadata"])]
            connections[producer].execute(UPSERT, [uuid.UUID(int=producer), record["id"], 1, *fields])
            store.stored_at[record["id"]] = time.perf_counter()

        yield write


@contextmanager
def through_log(url, store, directory):
    """Yield a function that appends a record to its producer's collection, and wait for the consumer afterwards."""
    with (
        tempfile.TemporaryDirectory(dir=directory) as path,
        stratalog.Ingest.open(path, max_callback_threads=WRITERS) as ingest,
        ingest.feed(store, "pgvector") as feed,
    ):
        yield lambda producer, record: ingest.collection(f"tenant-{producer}").append([record])
        for info in ingest.collections():
            feed.wait_for(info.id, info.last_seq_id)


class TimedStore(PgVector):
    """Notes when each row is committed."""

    def __init__(self, url, stored_at):
        super().__init__(url, dimensions=DIMENSIONS)
        self.stored_at = stored_at

    @contextmanager
    def open(self, collection):
        ids = []
        with super().open(collection) as rows:
            write = rows.write

            def note_and_write(changes, position):
                ids.extend(row.id for row in changes.upserts)
                write(changes, position)

            rows.write = note_and_write
            yield rows
        self.stored_at.update(dict.fromkeys(ids, time.perf_counter()))


def measure(writer, url, directory, records, rate):
    """Return the values of ``COLUMNS``. With a rate, latencies count from each record's scheduled time."""
    sent_at, acknowledged_at, stored_at = {}, {}, {}

    def produce(producer):
        for n in range(producer, len(records), PRODUCERS):
            id = records[n]["id"]
            sent_at[id] = start + n / rate if rate else time.perf_counter()
            if (pause := sent_at[id] - time.perf_counter()) > 0:
                time.sleep(pause)
            write(producer, records[n])
            acknowledged_at[id] = time.perf_counter()

    with closing(TimedStore(url, stored_at)) as store, psycopg.connect(url, autocommit=True) as connection:
        connection.execute("checkpoint")
        with writer(url, store, directory) as write, ThreadPoolExecutor(PRODUCERS) as threads:
            start = time.perf_counter()
            list(threads.map(produce, range(PRODUCERS)))
        assert connection.execute("select count(id) from items").fetchone() == (len(records),)
        connection.execute("drop table items")

    values = [len(records) / (max(stored_at.values()) - start)]
    for times in (acknowledged_at, stored_at):
        values.extend(np.percentile([1000 * (times[id] - sent_at[id]) for id in sent_at], [50, 99]))
    return values


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--records", type=int, default=4000, help="at full speed; a quarter of it at the fixed rate")
    parser.add_argument("--rate", type=float, default=200, help="the fixed rate, in records a second")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--directory", help="where to put the log; defaults to the server's temporary directory")
    args = parser.parse_args()
    records = make_records(args.records)
    results = {(rate, writer): [] for rate in (None, args.rate) for writer in (through_log, direct)}
    for round in range(args.rounds):
        print(f"round {round + 1} of {args.rounds}", file=sys.stderr)
        for rate, writer in random.sample(list(results), len(results)):
            load = records[: len(records) // 4] if rate else records
            results[rate, writer].append(measure(writer, os.environ["TEST_POSTGRES"], args.directory, load, rate))

    print("| Load | Writes |", " | ".join(COLUMNS), "|\n|---|---|" + "--:|" * len(COLUMNS))
    for (rate, writer), rounds in results.items():
        medians = " | ".join(f"{statistics.median(column):,.2f}" for column in zip(*rounds))
        print(f"| {rate or 'full speed'} | {writer.__name__} | {medians} |")
    ratios = sorted(ours[0] / theirs[0] for ours, theirs in zip(results[None, through_log], results[None, direct]))
    print(f"\nRatio of the rates: {statistics.median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})")


if __name__ == "__main__":
    main()
