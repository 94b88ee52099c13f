"""Compares a feed into each store with direct writes to its database, with its bulk load, and with its own search.

    TEST_SERVER=pgvector src/postgres/cluster --one python benches/python/stores.py

Each measurement starts with an empty log and an empty table, and all options have their defaults. A ratio is the peer's time
over ours. This needs the stores' extras, and the package ``pgvector``.
"""

from __future__ import annotations

import argparse
import gzip
import json
import random
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple
from uuid import UUID

import numpy as np
import samples
import stratalog
from store_peers import PEERS, Record

ROOT = Path(__file__).parents[2]
THREADS = 16
MODEL_SECONDS = 0.05
QUERIES = 15
TENANTS = {"sqlite": 400, "pgvector": 200, "lancedb": 20, "chroma": 30}
BACKLOG = {"sqlite": 20_000, "pgvector": 2_000, "lancedb": 20_000, "chroma": 2_000}
"""With these sizes, each measurement takes about a second. ``--scale`` multiplies them."""


class Case(NamedTuple):
    kind: str
    dimensions: int
    scale: float
    directory: str | None

    def records(self, count: int, seed: int = 1) -> list[Record]:
        """Repeat the sample with noise, because an HNSW index stores equal vectors only once."""
        with gzip.open(ROOT / "tests/data/debian-packages-minilm-1000.jsonl.gz") as lines:
            sample = [json.loads(line) for line in lines]
        vectors = np.random.default_rng(seed).normal(0, 0.02, (count, self.dimensions)).astype(np.float32)
        for n, vector in enumerate(vectors):
            vector += np.resize(np.float32(sample[n % len(sample)]["embedding"]), self.dimensions)
        return [
            sample[n % len(sample)] | {"id": str(n), "operation": "upsert", "embedding": vectors[n]}
            for n in range(count)
        ]

    def size(self, sizes: dict[str, int]) -> int:
        return max(1, round(sizes[self.kind] * self.scale))

    @contextmanager
    def start(self, **options: Any) -> Iterator[tuple[Any, Any, stratalog.Ingest]]:
        """Yield a peer, a store whose table exists, and a log."""
        with ExitStack() as stack:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=self.directory)))
            peer = PEERS[self.kind](directory, stack)
            store = peer.store(dimensions=self.dimensions, **options)
            ingest = stack.enter_context(stratalog.Ingest.open(directory / "log"))
            with ingest.feed(store, "feed") as feed:
                feed.wait_for(
                    "first", ingest.collection("first").append([{"id": "first", "document": "first"}])[-1]
                )
            yield peer, store, ingest


def tenant(number: int) -> UUID:
    return UUID(int=number + 1)


def single_writes(case: Case, is_peer: bool, each: int, has_model: bool = False) -> float:
    """Return the time in which 16 threads make ``each`` single records of every tenant searchable."""
    tenants = case.size(TENANTS) * (1 if each > 1 else 3)
    records = case.records(tenants * each)
    last: dict[int, int] = {}

    def embed(texts: list[str]) -> Any:
        time.sleep(MODEL_SECONDS)
        return [records[hash(text) % len(records)]["embedding"] for text in texts]

    def produce(thread: int) -> None:
        for n, record in enumerate(records):
            if (number := n % tenants) % THREADS != thread:
                continue
            if not is_peer:
                last[number] = ingest.collection(tenant(number)).append([record])[-1]
                continue
            if has_model:
                embed([record["document"]])
            peer.write(str(tenant(number)), [record])

    if has_model:  # Each document needs a vector of its own.
        records = [record | {"document": f"{record['document']} {n}"} for n, record in enumerate(records)]
    with (
        case.start(embed=embed if has_model else None) as (peer, store, ingest),
        ingest.feed(store, "feed") as feed,
        ThreadPoolExecutor(THREADS) as threads,
    ):
        feed.wait_for("first", 0)
        start = time.perf_counter()
        list(threads.map(produce, range(THREADS)))
        for number, seq_id in last.items():
            feed.wait_for(tenant(number), seq_id)
        return time.perf_counter() - start


def fill(ingest: stratalog.Ingest, store: Any, records: list[Record]) -> float:
    """Append records to one tenant, and return the time that a feed then takes."""
    for first in range(0, len(records), 500):
        last = ingest.collection(tenant(0)).append(records[first : first + 500])[-1]
    start = time.perf_counter()
    with ingest.feed(store, "feed") as feed:
        feed.wait_for(tenant(0), last)
        return time.perf_counter() - start


def backlog(case: Case, is_peer: bool) -> float:
    records = case.records(case.size(BACKLOG))
    with case.start() as (peer, store, ingest):
        if not is_peer:
            return fill(ingest, store, records)
        start = time.perf_counter()
        peer.load(str(tenant(0)), records)
        return time.perf_counter() - start


def median_time(call: Callable[[Any], object], arguments: list[Any]) -> float:
    times = []
    for argument in arguments:
        start = time.perf_counter()
        call(argument)
        times.append(time.perf_counter() - start)
    return statistics.median(times)


def searches(case: Case, rounds: int) -> Iterator[tuple[float, float]]:
    """Yield the median time of our search and of the peer's, for each round. They share one table."""
    queries = [record["embedding"] for record in case.records(QUERIES, seed=2)]
    with case.start() as (peer, store, ingest):
        fill(ingest, store, case.records(case.size(dict.fromkeys(PEERS, 24_000))))
        calls = [
            lambda query: store.search(tenant(0), query),
            lambda query: peer.search(str(tenant(0)), query),
        ]
        for _ in range(rounds):
            times = {index: median_time(calls[index], queries) for index in random.sample([0, 1], 2)}
            yield times[0], times[1]


def light_load(case: Case, is_peer: bool) -> float:
    """Return the median time from the start of a write until it is searchable, while nothing else is written."""
    with case.start() as (peer, store, ingest), ingest.feed(store, "feed") as feed:

        def write(record: Record) -> None:
            if is_peer:
                peer.write(str(tenant(0)), [record])
            else:
                feed.wait_for(tenant(0), ingest.collection(tenant(0)).append([record])[-1])

        return median_time(write, case.records(31))


def interleaved(
    measure: Callable[[Case, bool], float],
) -> Callable[[Case, int], Iterator[tuple[float, float]]]:
    def run(case: Case, rounds: int) -> Iterator[tuple[float, float]]:
        for _ in range(rounds):
            times = {is_peer: measure(case, is_peer) for is_peer in random.sample([False, True], 2)}
            yield times[False], times[True]

    return run


WORKLOADS = {
    "ten": interleaved(lambda case, is_peer: single_writes(case, is_peer, 10)),
    "one": interleaved(lambda case, is_peer: single_writes(case, is_peer, 1)),
    "embed": interleaved(lambda case, is_peer: single_writes(case, is_peer, 1, has_model=True)),
    "backlog": interleaved(backlog),
    "search": searches,
    "light": interleaved(light_load),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--stores", nargs="+", choices=PEERS, default=list(PEERS))
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=list(WORKLOADS))
    parser.add_argument("--dimensions", nargs="+", type=int, default=[384, 1536])
    parser.add_argument("--scale", type=float, default=1, help="multiplies the numbers of tenants and rows")
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--directory", help="where to put the files; defaults to the temporary directory")
    samples.add_option(parser)
    args = parser.parse_args()
    file = samples.Samples(args.csv)
    print(
        "| Workload | Store | Dimensions | Ours, ms | Peer, ms | Ratio | Range |\n|---|---|--:|--:|--:|--:|---|"
    )
    for workload in args.workloads:
        for case in (
            Case(kind, size, args.scale, args.directory) for kind in args.stores for size in args.dimensions
        ):
            ours, theirs = zip(*WORKLOADS[workload](case, args.rounds), strict=True)
            print(
                f"| {workload} | {case.kind} | {case.dimensions} | {samples.summarize(ours, theirs)} |",
                flush=True,
            )
            file.add(f"{workload}-{case.kind}-{case.dimensions}", ours, theirs)


if __name__ == "__main__":
    main()
