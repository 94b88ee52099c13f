"""Compares a stock Chroma server with ``stratalog-chroma serve``, on real records and the same disk.

    pip install './src/python[chroma]'
    python benches/python/chroma_serve.py

Both use default settings and Chroma's ``HttpClient``, and take turns at each workload. Rates include the time
until Chroma has applied every write. The output is a Markdown table of the medians and the median per-round
speedup. The default sizes take under three minutes.
"""

from __future__ import annotations

import argparse
import multiprocessing
import socket
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import cache, partial
from statistics import median
from typing import Any

import chromadb
import numpy as np
import samples
from chroma_embedded import load, milliseconds

CLIENTS = 8
STOCK = "import chromadb_rust_bindings, sys; chromadb_rust_bindings.cli(['chroma', 'run', *sys.argv[1:]])"
SAMPLE = load(1000)


@contextmanager
def start(logged: bool, directory: str) -> Iterator[int]:
    with socket.create_server(("127.0.0.1", 0)) as unused:
        port = unused.getsockname()[1]
    with tempfile.TemporaryDirectory(dir=directory) as path:
        program = ["-m", "stratalog.chroma", "serve"] if logged else ["-c", STOCK]
        options = ["--path", f"{path}/chroma", "--host", "127.0.0.1", "--port", str(port)]
        with subprocess.Popen([sys.executable, *program, *options], stdout=subprocess.DEVNULL) as server:
            try:
                while server.poll() is None:
                    with suppress(ConnectionError), socket.create_connection(("127.0.0.1", port)):
                        break
                    time.sleep(0.1)
                yield port
            finally:
                server.terminate()


@cache
def connect(port: int) -> Any:
    return chromadb.HttpClient("127.0.0.1", port)


def add(port: int, name: str, size: int, ids: range) -> list[float]:
    """Add records in batches of ``size``, and return the time of each call."""
    collection = connect(port).get_collection(name)

    def call(first: int) -> None:
        numbers = range(first, min(first + size, ids.stop))
        columns = {key: [column[number % 1000] for number in numbers] for key, column in SAMPLE.items()}
        collection.add(**columns | {"ids": list(map(str, numbers))})

    return milliseconds(call, ids[::size])


def load_records(label: str, size: int, parts: list[range], pool: Any, port: int) -> dict[str, float]:
    collection = connect(port).create_collection("bench")
    started = time.perf_counter()
    times = sum(pool.map(partial(add, port, "bench", size), parts), [])
    assert collection.count() == sum(map(len, parts))
    results = {f"{label}, until applied (records/s)": collection.count() / (time.perf_counter() - started)}
    if size == 1:
        results[f"{label}, acknowledgement p50 (ms)"] = median(times)
    else:
        times = milliseconds(lambda index: collection.query(SAMPLE["embeddings"][index]), range(100))
        results |= {f"Query, p{p} (ms)": float(np.percentile(times, p)) for p in (50, 99)}
    return results


def query_during_import(count: int, pool: Any, port: int) -> dict[str, float]:
    collection, times = connect(port).create_collection("bench"), []
    # Chroma 1.5.9 can fail a query that overlaps with a collection's first write.
    collection.add("first", SAMPLE["embeddings"][0])
    started = time.perf_counter()
    writer = pool.submit(add, port, "bench", 100, range(count))
    while not writer.done():
        time.sleep(0.25)
        times += milliseconds(lambda index: collection.query(SAMPLE["embeddings"][index]), [0])
    writer.result()
    assert collection.count() == count + 1
    return {
        "Import with queries, until applied (records/s)": count / (time.perf_counter() - started),
        "Worst query during the import (ms)": max(times),
    }


def prepare(ports: list[int], barrier: Any) -> None:
    for port in ports:
        connect(port).get_max_batch_size()
    barrier.wait()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--records", type=int, default=160, help="single adds; batches load 8 times as many")
    parser.add_argument("--import-records", type=int, default=15_000, help="imported once, at the end")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--directory", default=".", help="a directory on the disk to measure")
    samples.add_option(parser)
    options = parser.parse_args()
    file = samples.Samples(options.csv)
    count, share = options.records, options.records // 4
    shares = [range(client * share, (client + 1) * share) for client in range(CLIENTS)]
    workloads = [
        partial(load_records, "Single adds", 1, [range(count)]),
        partial(load_records, "Single adds from eight processes", 1, shares),
        partial(load_records, "Batches of 100", 100, [range(8 * count)]),
    ]
    schedule = [*workloads * options.rounds, partial(query_during_import, options.import_records)]
    results: dict[str, tuple[list[float], list[float]]] = defaultdict(lambda: ([], []))
    with ExitStack() as stack:
        ports = [stack.enter_context(start(logged, options.directory)) for logged in (False, True)]
        context = multiprocessing.get_context("fork")
        barrier = context.Barrier(CLIENTS + 1)
        pool = stack.enter_context(ProcessPoolExecutor(CLIENTS, context, prepare, (ports, barrier)))
        pool.submit(int)  # This starts the processes.
        prepare(ports, barrier)
        for number, workload in enumerate(schedule):
            for side in (number % 2, 1 - number % 2):
                for label, value in workload(pool, ports[side]).items():
                    results[label][side].append(value)
                connect(ports[side]).delete_collection("bench")
    print("| | Chroma | `stratalog-chroma serve` | Speedup |\n|---|--:|--:|--:|")
    for label, (stock, logged) in results.items():
        file.add(label, logged, stock)
        speedup = median(a / b if label.endswith("(ms)") else b / a for a, b in zip(stock, logged))
        print(f"| {label} | {median(stock):,.1f} | {median(logged):,.1f} | {speedup:.2f}x |")


if __name__ == "__main__":
    main()
