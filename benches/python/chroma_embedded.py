"""Compares a stock ``chromadb.PersistentClient`` with stratalog's, on real records and the same disk.

    pip install './src/python[chroma]'
    python benches/python/chroma_embedded.py

The clients use default settings and run alternately. Rates include the time until Chroma has applied every
write. For queries, both clients are open at once and take turns every few calls, because the machine's speed
varies by more than they differ. The output is a Markdown table of the medians, and of the median and the range
of the per-round speedups.
"""

from __future__ import annotations

import argparse
import gzip
import json
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import cycle, islice
from pathlib import Path
from statistics import median
from typing import Any

import chromadb
import numpy as np
import samples
import stratalog.chroma

SAMPLE = Path(__file__).parents[2] / "tests/data/debian-packages-minilm-1000.jsonl.gz"
QUERIES_PER_TURN = 10


def load(count: int) -> dict[str, Any]:
    with gzip.open(SAMPLE) as lines:
        rows = list(islice(cycle(map(json.loads, lines)), count))
    return {
        "ids": [f"{row['id']}-{number}" for number, row in enumerate(rows)],
        "embeddings": np.array([row["embedding"] for row in rows], np.float32),
        "documents": [row["document"] for row in rows],
        "metadatas": [row["metadata"] for row in rows],
    }


def milliseconds(call: Callable[[int], object], arguments: Iterable[int]) -> list[float]:
    times = []
    for argument in arguments:
        started = time.perf_counter()
        call(argument)
        times.append((time.perf_counter() - started) * 1000)
    return times


def percentiles(label: str, times: list[float]) -> dict[str, float]:
    ranks = {"p50": 50, "p99": 99, "maximum": 100}
    return {f"{label}, {name} (ms)": float(np.percentile(times, rank)) for name, rank in ranks.items()}


@contextmanager
def new_client(logged: bool, directory: str) -> Iterator[Any]:
    with (
        tempfile.TemporaryDirectory(dir=directory) as path,
        (stratalog.chroma if logged else chromadb).PersistentClient(path) as client,
    ):
        yield client


def measure_queries(
    order: Sequence[bool], directory: str, columns: dict[str, Any], count: int
) -> dict[bool, dict[str, float]]:
    """Send the same ``count`` queries to each client, in turns."""
    vectors = columns["embeddings"]
    collections = {}
    times: dict[bool, list[float]] = {logged: [] for logged in order}
    with ExitStack() as stack:
        for logged in order:
            collection = stack.enter_context(new_client(logged, directory)).create_collection("queries")
            for start in range(0, len(vectors), 1000):
                collection.add(**{name: column[start : start + 1000] for name, column in columns.items()})
            collection.query(vectors[0])  # The first query waits for the writes, and loads the index.
            collections[logged] = collection
        for start in range(0, count, QUERIES_PER_TURN):
            turn = range(start, min(start + QUERIES_PER_TURN, count))
            for logged, collection in collections.items():
                times[logged] += milliseconds(lambda n: collection.query(vectors[n % len(vectors)]), turn)
    return {logged: percentiles("Query", times[logged]) for logged in order}


def measure(client: Any, flush: Callable[[], object], columns: dict[str, Any]) -> dict[str, float]:
    count, results = len(columns["ids"]), {}

    def add(start: int, size: int = 1) -> None:
        collection.add(**{name: column[start : start + size] for name, column in columns.items()})

    def query(index: int) -> None:
        collection.query(columns["embeddings"][index])

    for label, size in (("Batches of 100", 100), ("Single adds", 1)):
        collection = client.create_collection(f"size-{size}")
        started = time.perf_counter()
        times = milliseconds(lambda start: add(start, size), range(0, count, size))
        flush()
        results[f"{label}, until applied (records/s)"] = count / (time.perf_counter() - started)
        assert collection.count() == count
    results |= percentiles("Acknowledgement of a single add", times)
    collection = client.create_collection("alternating")
    times = milliseconds(lambda index: (add(index), query(index)), range(0, count, 10))
    return results | percentiles("Add, then query", times)


def measure_import(
    client: Any, flush: Callable[[], object], columns: dict[str, Any], size: int
) -> dict[str, float]:
    """Query every 50 ms while another thread adds batches. Latency includes any wait for the GIL."""
    collection, count, times = client.create_collection(f"import-{size}"), len(columns["ids"]), []

    def add_all() -> float:
        started = time.perf_counter()
        for start in range(0, count, size):
            collection.add(**{name: column[start : start + size] for name, column in columns.items()})
        flush()
        return count / (time.perf_counter() - started)

    with ThreadPoolExecutor(1) as pool:
        rate = pool.submit(add_all)
        while not (times and rate.done()):
            due = time.perf_counter() + 0.05
            time.sleep(0.05)
            collection.query(columns["embeddings"][0])
            times.append((time.perf_counter() - due) * 1000)
    return {
        f"Import in batches of {size}, until applied (records/s)": rate.result(),
        f"Query during the import in batches of {size}, maximum (ms)": max(times),
    }


def run(logged: bool, directory: str, columns: dict[str, Any], bulk: dict[str, Any]) -> dict[str, float]:
    with new_client(logged, directory) as client:
        flush = client.flush if logged else lambda: None
        results = measure(client, flush, columns)
        for size in (100, 1000):
            results |= measure_import(client, flush, bulk, size)
        return results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--records", type=int, default=1200)
    parser.add_argument("--import-records", type=int, default=15_000)
    parser.add_argument("--queries", type=int, default=2000, help="per client and round")
    parser.add_argument("--only-queries", action="store_true")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--directory", default=".", help="a directory on the disk to measure")
    samples.add_option(parser)
    options = parser.parse_args()
    file = samples.Samples(options.csv)
    columns = load(options.records)
    bulk = load(options.import_records)
    rounds = []
    for order in islice(cycle([(False, True), (True, False)]), options.rounds):
        results = measure_queries(order, options.directory, columns, options.queries)
        if not options.only_queries:
            for side in order:
                results[side] |= run(side, options.directory, columns, bulk)
        rounds.append(results)
    print("| | Stock | stratalog | Speedup |\n|---|--:|--:|--:|")
    for label in rounds[0][False]:
        stock, logged = ([results[side][label] for results in rounds] for side in (False, True))
        file.add(label, logged, stock)
        ratios = [a / b if label.endswith("(ms)") else b / a for a, b in zip(stock, logged)]
        speedup = f"{median(ratios):.2f}x ({min(ratios):.2f}–{max(ratios):.2f})"
        print(f"| {label} | {median(stock):,.2f} | {median(logged):,.2f} | {speedup} |")


if __name__ == "__main__":
    main()
