"""Shows how the time and the memory of ``rows``, ``replace`` and ``squash`` grow with a collection and its history.

python benches/python/rows_growth.py
"""

from __future__ import annotations

import argparse
import multiprocessing
import resource
import shutil
import statistics
import tempfile
from collections import deque
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import stratalog
from rows import append, make_rows, sample, seconds


def measure(log: Path, operation: str, count: int) -> tuple[float, float]:
    """Return the seconds that an operation takes, and by how many MiB it raises this process's peak memory."""
    sample()
    # Mapped segments would count as memory.
    with stratalog.Ingest.open(log, read_mode="positioned") as ingest:
        acme = ingest.collection("acme")
        calls: dict[str, Callable[[], object]] = {
            "rows": lambda: deque(acme.rows(), maxlen=0),
            "replace": lambda: acme.replace(make_rows(count)),
            "squash": acme.squash,
        }
        before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        elapsed = seconds(calls[operation])
        return elapsed, (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) / 1024


def print_growth(directory: Path, count: int, versions: int, rounds: int) -> None:
    original, log = directory / "original", directory / "copy"
    with stratalog.Ingest.open(original) as ingest:
        for _ in range(versions):
            append(ingest.collection("acme"), make_rows(count))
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
    args = parser.parse_args()
    count = round(100_000 * args.scale)
    print("| Rows | Records for each | `rows` | `replace` | `squash` |\n|--:|--:|--:|--:|--:|")
    for rows, versions in [(count // 10, 2), (count, 2), (count // 10, 20)]:
        with tempfile.TemporaryDirectory() as directory:
            print_growth(Path(directory), rows, versions, args.rounds)


if __name__ == "__main__":
    main()
