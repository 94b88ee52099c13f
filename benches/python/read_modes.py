"""Compares positioned reads, which are Python's default, with mapped ones.

    pip install ./src/python
    python benches/python/read_modes.py

The records have 384 floats and a document, about 2 KiB in all, and are in the page cache. The two modes alternate,
and the script prints the medians.
"""

import argparse
import random
import statistics
import tempfile
import time
from collections.abc import Callable
from typing import Literal

import numpy as np
from stratalog import Collection, Ingest

MODES: tuple[Literal["mapped"], Literal["positioned"]] = ("mapped", "positioned")
VECTORS = np.random.default_rng(7).random((100, 384), dtype=np.float32)
SINGLE_CALLS = 5_000


def read_batches(notes: Collection) -> int:
    return sum(len(batch.embeddings) for batch in notes.read_batches())


def read_records(notes: Collection) -> int:
    return sum(record.embedding is not None for record in notes.read())


def read_at_random(notes: Collection) -> int:
    offsets = random.Random(7).choices(notes.stats().log_offsets, k=SINGLE_CALLS)
    return sum(len(list(notes.read_offsets(offset, offset + 1))) for offset in offsets)


def append_singly(notes: Collection) -> int:
    return sum(len(notes.append([{"id": "a", "embedding": VECTORS[0]}])) for _ in range(SINGLE_CALLS))


WORKLOADS: dict[str, Callable[[Collection], int]] = {
    "`read_batches`, with the embeddings as an array": read_batches,
    "`read`, with each embedding": read_records,
    "One record at a random offset": read_at_random,
    "Buffered appends of one record": append_singly,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--records", type=int, default=100_000)
    parser.add_argument("--rounds", type=int, default=9)
    arguments = parser.parse_args()
    print("| Records per CPU second | Mapped | Positioned | Ratio |\n|---|--:|--:|--:|")
    with tempfile.TemporaryDirectory() as directory:
        with Ingest.open(directory, durability="buffered") as ingest:
            for _ in range(arguments.records // len(VECTORS)):
                ids = [str(n) for n in range(len(VECTORS))]
                ingest.collection("notes").append_columns(
                    ids, embeddings=VECTORS, documents=["x" * 500] * len(ids)
                )
        for name, workload in WORKLOADS.items():
            rates: dict[str, list[float]] = {mode: [] for mode in MODES}
            for mode in MODES * arguments.rounds:
                with Ingest.open(directory, durability="buffered", read_mode=mode) as ingest:
                    start = time.process_time()
                    count = workload(ingest.collection("notes"))
                    rates[mode].append(count / (time.process_time() - start))
            mapped, positioned = (statistics.median(rates[mode]) for mode in MODES)
            print(f"| {name} | {mapped:,.0f} | {positioned:,.0f} | {positioned / mapped:.2f} |")


if __name__ == "__main__":
    main()
