"""Times the command line, asyncio and Arrow against the alternative that their users have.

    python benches/python/interfaces.py target/release

The directory has ``stratalog`` with the features ``remote`` and ``parquet``, and ``stratalogd``. A ratio is the alternative's time over ours. This
needs pyarrow.
"""

from __future__ import annotations

import argparse
import asyncio
import gzip
import json
import random
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from itertools import count, groupby
from operator import itemgetter
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow.parquet
import samples
import stratalog

SAMPLE = Path(__file__).parents[2] / "tests/data/debian-packages-minilm-1000.jsonl.gz"
TENANTS = 64

Pair = tuple[Callable[[], object], Callable[[], object]]
"""Our way to do something, and the alternative."""


class Bench:
    def __init__(self, programs: Path, scale: float, directory: Path) -> None:
        self.programs, self.scale, self.directory = programs, scale, directory
        with gzip.open(SAMPLE) as lines:
            self.sample = [json.loads(line) for line in lines]

    def records(self, number: int) -> list[dict[str, Any]]:
        sample = [
            item | {"operation": "upsert", "embedding": np.float32(item["embedding"])} for item in self.sample
        ]
        return [sample[n % len(sample)] | {"id": str(n)} for n in range(round(number * self.scale))]

    def command(self, *arguments: object, program: str = "stratalog") -> None:
        command = [self.programs / program, *map(str, arguments)]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

    @contextmanager
    def service(self) -> Iterator[tuple[str, stratalog.Ingest]]:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            address = f"127.0.0.1:{listener.getsockname()[1]}"
        program, log = self.programs / "stratalogd", self.directory / "log"
        stratalog.Ingest.open(log).close()
        command = [program, "--dir", log, "--listen", address]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as server:
            try:
                with stratalog.connect(f"http://{address}") as ingest:
                    yield f"http://{address}", ingest
            finally:
                server.terminate()


def append_async(ingest: stratalog.Ingest, records: list[Any]) -> None:
    async def produce(task: int) -> None:
        for n in range(task, len(records), TENANTS):
            await ingest.collection(f"tenant {n % TENANTS}").append_async([records[n]])

    async def produce_all() -> None:
        await asyncio.gather(*map(produce, range(TENANTS)))

    asyncio.run(produce_all())


def append_batches(log: stratalog.Ingest, records: list[Any], tenants: list[int]) -> None:
    """Append the records to these tenants, in order. Neighbors of one tenant form a batch."""
    for tenant, batch in groupby(zip(tenants, records, strict=True), key=itemgetter(0)):
        log.collection(f"tenant {tenant}").append([record for _, record in batch])


@contextmanager
def cat(
    bench: Bench, arrange: Callable[[list[int]], None] | None = None, options: tuple[str, ...] = ()
) -> Iterator[Pair]:
    """``cat`` of 10,000 collections through the service, against the same on its directory.

    The tenants take turns with single records, unless ``arrange`` changes their order.
    """
    records, directory = bench.records(40_000), bench.directory / "log"
    tenants = [n % (len(records) // 4) for n in range(len(records))]
    if arrange:
        arrange(tenants)
    with stratalog.Ingest.open(directory, durability="buffered") as log:
        append_batches(log, records, tenants)
    with bench.service() as (url, _):
        command = partial(bench.command, "cat", *options, "--log")
        yield partial(command, url), partial(command, directory)


@contextmanager
def migrate(bench: Bench) -> Iterator[Pair]:
    """``migrate`` of 2,000 collections with a cursor each to a directory, against ``snapshot``."""

    def copy() -> None:
        bench.command("migrate", "--from", source, "--to", next(targets), program="stratalogd")
        (source / "MIGRATED").unlink()

    records, source = bench.records(8000), bench.directory / "log"
    targets = (bench.directory / f"copy-{n}" for n in count())
    with stratalog.Ingest.open(source) as log:
        for start in range(0, len(records), 4):
            tenant = log.collection(f"tenant {start}")
            tenant.cursor("index").advance(tenant.append(records[start : start + 4])[-1])
    yield copy, lambda: bench.command("snapshot", "--log", source, next(targets))


@contextmanager
def parquet(bench: Bench) -> Iterator[Pair]:
    """``ingest`` of a million narrow rows of Parquet, against ``append_columns``."""

    def append() -> None:
        with stratalog.Ingest.open(next(logs)) as log:
            for batch in pyarrow.parquet.ParquetFile(file).iter_batches(10_000):
                columns = batch.to_pydict()
                metadatas = [{"year": year} for year in columns["year"]]
                log.collection("a").append_columns(
                    columns["id"], documents=columns["document"], metadatas=metadatas
                )

    rows, file = range(round(1_000_000 * bench.scale)), bench.directory / "rows.parquet"
    logs = (bench.directory / f"log-{n}" for n in count())
    table = {
        "id": [str(n) for n in rows],
        "document": [f"Order {n}" for n in rows],
        "year": [2000 + n % 27 for n in rows],
    }
    pyarrow.parquet.write_table(pyarrow.table(table), file)
    yield lambda: bench.command("ingest", file, "--log", next(logs), "--collection", "a"), append


@contextmanager
def ingest(bench: Bench) -> Iterator[Pair]:
    """``ingest`` of 64 interleaved tenants through the service, against ``append_async``."""
    records, file = bench.records(6400), bench.directory / "input.jsonl"
    with file.open("w") as lines:
        for n, record in enumerate(records):
            fields = {"collection": f"tenant {n % TENANTS}", "operation": "UPSERT"}
            print(json.dumps(bench.sample[n % len(bench.sample)] | fields | {"id": record["id"]}), file=lines)
    with bench.service() as (url, remote):
        yield lambda: bench.command("ingest", "--log", url, file), lambda: append_async(remote, records)


@contextmanager
def tasks(bench: Bench) -> Iterator[Pair]:
    """``append_async`` from 64 tasks, against ``append`` from 64 threads."""

    def produce(thread: int) -> None:
        for record in records[thread::TENANTS]:
            log.collection(f"tenant {thread}").append([record])

    records = bench.records(6400)
    with stratalog.Ingest.open(bench.directory / "log") as log, ThreadPoolExecutor(TENANTS) as threads:
        yield lambda: append_async(log, records), lambda: list(threads.map(produce, range(TENANTS)))


def arrow_pair(bench: Bench, log: stratalog.Ingest) -> Pair:
    def read() -> Any:
        return pyarrow.concat_tables(batch.to_arrow() for batch in log.collection("a").read_batches())

    records, file = bench.records(20_000), bench.directory / "table.parquet"
    for start in range(0, len(records), 500):
        log.collection("a").append(records[start : start + 500])
    pyarrow.parquet.write_table(read(), file)
    return read, lambda: pyarrow.parquet.read_table(file)


@contextmanager
def arrow(bench: Bench) -> Iterator[Pair]:
    """``to_arrow`` of a collection, against reading the same table from Parquet."""
    with stratalog.Ingest.open(bench.directory / "log") as log:
        yield arrow_pair(bench, log)


@contextmanager
def remote_arrow(bench: Bench) -> Iterator[Pair]:
    """The same through the service."""
    with bench.service() as (_, remote):
        yield arrow_pair(bench, remote)


WORKLOADS = {
    "cat": cat,
    "cat_batches": partial(cat, arrange=list.sort),
    "cat_random": partial(cat, arrange=random.Random(0).shuffle),
    "cat_ids": partial(cat, options=("--fields", "id")),
    **{workload.__name__: workload for workload in [migrate, ingest, parquet, tasks, arrow, remote_arrow]},
}


def seconds(call: Callable[[], object]) -> float:
    start = time.perf_counter()
    call()
    return time.perf_counter() - start


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("programs", type=Path)
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=list(WORKLOADS))
    parser.add_argument("--scale", type=float, default=1, help="multiplies the numbers of records")
    parser.add_argument("--rounds", type=int, default=9)
    samples.add_option(parser)
    args = parser.parse_args()
    file = samples.Samples(args.csv)
    print("| Workload | Ours, ms | Alternative, ms | Ratio | Range |\n|---|--:|--:|--:|---|")
    for name in args.workloads:
        with (
            tempfile.TemporaryDirectory() as directory,
            WORKLOADS[name](Bench(args.programs, args.scale, Path(directory))) as pair,
        ):
            ours, theirs = samples.interleave(
                partial(seconds, pair[0]), partial(seconds, pair[1]), args.rounds
            )
        print(f"| {name} | {samples.summarize(ours, theirs)} |", flush=True)
        file.add(name, ours, theirs)


if __name__ == "__main__":
    main()
