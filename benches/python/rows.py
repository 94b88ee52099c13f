"""Times ``rows``, ``replace`` and ``squash`` on a log in a directory.

    python benches/python/rows.py

The first table compares a sync in which nothing has changed with LangChain's ``index``, whose record manager is in SQLite. Its ratio
is LangChain's time over ours. The second shows how time and memory grow. This needs ``langchain-classic`` and ``sqlalchemy[asyncio]``.
"""

from __future__ import annotations

import argparse
import gzip
import json
import multiprocessing
import random
import resource
import shutil
import statistics
import tempfile
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import cache
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
import samples
import stratalog

SAMPLE = Path(__file__).parents[2] / "tests/data/debian-packages-minilm-1000.jsonl.gz"


@cache
def sample() -> list[dict[str, Any]]:
    with gzip.open(SAMPLE) as lines:
        return [item | {"embedding": np.float32(item["embedding"])} for item in map(json.loads, lines)]


def make_rows(count: int, fields: tuple[str, ...]) -> Iterator[dict[str, Any]]:
    for n in range(count):
        item = sample()[n % len(sample())]
        row = {field: item[field] for field in fields}
        yield row | {"id": str(n), "document": f"{n}: {item['document']}"}


def seconds(call: Callable[[], object]) -> float:
    start = time.perf_counter()
    call()
    return time.perf_counter() - start


def compare_unchanged(directory: Path, count: int, rounds: int) -> list[list[float]]:
    """Return the seconds of each round, for us and for LangChain."""
    # The processes that measure memory must not import these.
    from langchain_classic.indexes import SQLRecordManager, index
    from langchain_core.documents import Document
    from langchain_core.embeddings import FakeEmbeddings
    from langchain_core.vectorstores import InMemoryVectorStore

    rows = list(make_rows(count, ("metadata",)))
    documents = [Document(row["document"], metadata=row["metadata"]) for row in rows]
    manager = SQLRecordManager("acme", db_url=f"sqlite:///{directory}/records.db")
    manager.create_schema()
    store = InMemoryVectorStore(FakeEmbeddings(size=1))

    def peer() -> int:
        # Batches of 1,000 are faster than its default of 100.
        result = index(documents, manager, store, cleanup="full", batch_size=1000, key_encoder="blake2b")
        return result["num_skipped"]

    with stratalog.Ingest.open(directory / "log") as ingest:
        calls = [lambda: ingest.collection("acme").replace(rows).unchanged, peer]
        assert [call() for call in calls * 2] == [0, 0, count, count]
        times: list[list[float]] = [[], []]
        for _ in range(rounds):
            for side in random.sample([0, 1], 2):
                times[side].append(seconds(calls[side]))
        assert len(ingest.collection("acme").stats().log_offsets) == count
    return times


def measure(log: Path, operation: str, count: int) -> tuple[float, float]:
    """Return the seconds that an operation takes, and by how many MiB it raises this process's peak memory."""
    sample()
    # Mapped segments would count as memory.
    with stratalog.Ingest.open(log, read_mode="positioned") as ingest:
        acme = ingest.collection("acme")
        calls = {
            "rows": lambda: deque(acme.rows(), maxlen=0),
            "replace": lambda: acme.replace(make_rows(count, ("embedding", "metadata"))),
            "squash": acme.squash,
        }
        before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        elapsed = seconds(calls[operation])
        return elapsed, (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) / 1024


def print_growth(directory: Path, count: int, versions: int, rounds: int) -> None:
    original, log = directory / "original", directory / "copy"
    with stratalog.Ingest.open(original) as ingest:
        for _ in range(versions):
            rows = make_rows(count, ("embedding", "metadata"))
            while batch := list(islice(rows, 1000)):
                ingest.collection("acme").append(batch)
    cells = []
    for operation in ("rows", "replace", "squash"):
        results = []
        for _ in range(rounds):
            shutil.copytree(original, log)
            with ProcessPoolExecutor(1, multiprocessing.get_context("forkserver")) as process:
                results.append(process.submit(measure, log, operation, count).result())
            shutil.rmtree(log)
        elapsed, memory = map(statistics.median, zip(*results, strict=True))
        cells.append(f"{1000 * elapsed:,.0f} ms, {memory:,.0f} MiB")
    print(f"| {count:,} | {versions} | {' | '.join(cells)} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--scale", type=float, default=1, help="multiplies the numbers of rows")
    parser.add_argument("--rounds", type=int, default=5)
    samples.add_option(parser)
    args = parser.parse_args()
    count = round(100_000 * args.scale)

    with tempfile.TemporaryDirectory() as directory:
        ours, theirs = compare_unchanged(Path(directory), count, args.rounds)
    samples.Samples(args.csv).add("replace", ours, theirs)
    ratios = sorted(peer / own for own, peer in zip(ours, theirs, strict=True))
    print("| Unchanged documents | Ours, ms | LangChain, ms | Ratio | Range |\n|--:|--:|--:|--:|---|")
    medians = " | ".join(f"{1000 * statistics.median(times):,.0f}" for times in (ours, theirs))
    print(
        f"| {count:,} | {medians} | {statistics.median(ratios):.1f} | {ratios[0]:.1f} to {ratios[-1]:.1f} |\n"
    )

    print("| Rows | Records for each | `rows` | `replace` | `squash` |\n|--:|--:|--:|--:|--:|")
    for rows, versions in [(count // 10, 2), (count, 2), (count // 10, 20)]:
        with tempfile.TemporaryDirectory() as directory:
            print_growth(Path(directory), rows, versions, args.rounds)


if __name__ == "__main__":
    main()
