"""Times ``rows``, ``replace`` and ``squash``, in Python and on the command line, against what their users could do instead.

    python benches/python/rows.py target/release

The directory has ``stratalog``. Each workload runs on a small and a large collection, whose rows have each been written twice. A
ratio is the alternative's time over ours. This needs the packages in ``.ci/requirements/benchmarks.txt``.
"""

from __future__ import annotations

import argparse
import gzip
import json
import shutil
import sqlite3
import subprocess
import tempfile
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager
from functools import cache, partial
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
import samples
import stratalog
from stratalog.stores._local_files import sync_file_system

SAMPLE = Path(__file__).parents[2] / "tests/data/debian-packages-minilm-1000.jsonl.gz"
SIZES = {"small": 1000, "large": 20_000}

Pair = tuple[Callable[[], float], Callable[[], float]]
"""Our way to do something, and the alternative. Each returns the seconds that it has taken."""


@cache
def sample() -> list[dict[str, Any]]:
    with gzip.open(SAMPLE) as lines:
        return [item | {"embedding": np.float32(item["embedding"])} for item in map(json.loads, lines)]


def make_rows(count: int) -> Iterator[Any]:
    for n in range(count):
        item = sample()[n % len(sample())]
        row = {field: item[field] for field in ("embedding", "metadata")}
        yield row | {"id": str(n), "document": f"{n}: {item['document']}"}


def append(collection: stratalog.Collection, rows: Iterator[Any]) -> None:
    while batch := list(islice(rows, 1000)):
        collection.append(batch)


def seconds(call: Callable[[], object]) -> float:
    start = time.perf_counter()
    call()
    return time.perf_counter() - start


class Case:
    """A log with one collection, and the next version of its rows, in which a tenth have changed."""

    def __init__(self, programs: Path, count: int, directory: Path) -> None:
        self.program, self.directory = programs / "stratalog", directory
        self.original, self.log = directory / "original", directory / "log"
        self.rows = list(make_rows(count))
        self.new_rows = [row if n % 10 else row | {"document": "changed"} for n, row in enumerate(self.rows)]
        with stratalog.Ingest.open(self.original) as ingest:
            append(ingest.collection("acme"), iter(self.rows * 2))

    def copy_log(self) -> None:
        shutil.rmtree(self.log, ignore_errors=True)
        shutil.copytree(self.original, self.log)
        sync_file_system(str(self.directory))  # Otherwise the first append would pay for the copy.

    def in_python(self, call: Callable[[stratalog.Ingest], object]) -> float:
        """Time a call on a new copy of the log."""
        self.copy_log()
        with stratalog.Ingest.open(self.log) as ingest:
            return seconds(partial(call, ingest))

    def in_commands(self, *commands: list[object]) -> float:
        """Time commands on the collection, in a new copy of the log. The output of each goes to a file with its name."""
        self.copy_log()
        start = time.perf_counter()
        for arguments in commands:
            command = [self.program, *arguments, "--log", self.log, "--collection", "acme"]
            with (self.directory / str(arguments[0])).open("w") as file:
                subprocess.run(list(map(str, command)), check=True, stdout=file, stderr=subprocess.DEVNULL)
        return time.perf_counter() - start


@contextmanager
def rows(case: Case) -> Iterator[Pair]:
    """``rows``, against reading a table in SQLite that has only the current rows."""

    def select() -> Iterable[stratalog.Row]:
        for id, vector, document, metadata in database.execute("select * from items"):
            yield stratalog.Row(
                id, 1, np.frombuffer(vector, np.float32), document, None, json.loads(metadata)
            )

    with closing(sqlite3.connect(case.directory / "rows.db")) as database:
        with database:
            database.execute("create table items (id primary key, embedding, document, metadata)")
            database.executemany(
                "insert into items values (?, ?, ?, ?)",
                (
                    (row["id"], row["embedding"].tobytes(), row["document"], json.dumps(row["metadata"]))
                    for row in case.rows
                ),
            )
        yield (
            partial(case.in_python, lambda ingest: deque(ingest.collection("acme").rows(), maxlen=0)),
            partial(seconds, lambda: deque(select(), maxlen=0)),
        )


@contextmanager
def rows_cli(case: Case) -> Iterator[Pair]:
    """``cat --rows``, against ``cat``, which prints twice as many lines."""
    yield partial(case.in_commands, ["cat", "--rows"]), partial(case.in_commands, ["cat"])


@contextmanager
def unchanged(case: Case) -> Iterator[Pair]:
    """``replace`` of documents that have not changed, against LangChain's ``index`` with its record manager in SQLite."""
    # The processes in which `rows_growth.py` measures memory must not import these.
    from langchain_classic.indexes import SQLRecordManager, index
    from langchain_core.documents import Document
    from langchain_core.embeddings import FakeEmbeddings
    from langchain_core.vectorstores import InMemoryVectorStore

    rows = [row | {"embedding": None} for row in case.rows]
    documents = [Document(row["document"], metadata=row["metadata"]) for row in rows]
    manager = SQLRecordManager("acme", db_url=f"sqlite:///{case.directory}/records.db")
    manager.create_schema()
    store = InMemoryVectorStore(FakeEmbeddings(size=1))

    def ours() -> int:
        return ingest.collection("acme").replace(rows).unchanged

    def peer() -> int:
        # Batches of 1,000 are faster than its default of 100.
        result = index(documents, manager, store, cleanup="full", batch_size=1000, key_encoder="blake2b")
        return result["num_skipped"]

    with stratalog.Ingest.open(case.directory / "documents") as ingest:
        assert [ours(), peer(), ours(), peer()] == [0, 0, len(rows), len(rows)]
        yield partial(seconds, ours), partial(seconds, peer)


@contextmanager
def replace(case: Case) -> Iterator[Pair]:
    """``replace``, against deleting the collection and appending every row, which a consumer would have to embed again."""

    def reload(ingest: stratalog.Ingest) -> None:
        ingest.collection("acme").delete()
        append(ingest.collection("acme"), iter(case.new_rows))

    yield (
        partial(case.in_python, lambda ingest: ingest.collection("acme").replace(case.new_rows)),
        partial(case.in_python, reload),
    )


@contextmanager
def replace_cli(case: Case) -> Iterator[Pair]:
    """``ingest --replace``, against ``delete`` and ``ingest``."""
    file = case.directory / "new.jsonl"
    with file.open("w") as lines:
        for row in case.new_rows:
            print(
                json.dumps(row | {"operation": "UPSERT", "embedding": row["embedding"].tolist()}), file=lines
            )
    yield (
        partial(case.in_commands, ["ingest", "--replace", file]),
        partial(case.in_commands, ["delete", "--yes"], ["ingest", file]),
    )


@contextmanager
def squash(case: Case) -> Iterator[Pair]:
    """``squash``, against copying the rows to another collection and deleting this one."""

    def move(ingest: stratalog.Ingest) -> None:
        rows = ingest.collection("acme").rows()
        append(ingest.collection("copy"), (row._asdict() for row in rows))
        ingest.collection("acme").delete()

    yield (
        partial(case.in_python, lambda ingest: ingest.collection("acme").squash()),
        partial(case.in_python, move),
    )


@contextmanager
def squash_cli(case: Case) -> Iterator[Pair]:
    """``squash``, against ``cat --rows`` to a file, ``delete`` and ``ingest``."""
    yield (
        partial(case.in_commands, ["squash"]),
        partial(case.in_commands, ["cat", "--rows"], ["delete", "--yes"], ["ingest", case.directory / "cat"]),
    )


WORKLOADS = {
    workload.__name__: workload
    for workload in [rows, rows_cli, unchanged, replace, replace_cli, squash, squash_cli]
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("programs", type=Path)
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=list(WORKLOADS))
    parser.add_argument("--scale", type=float, default=1, help="multiplies the numbers of rows")
    parser.add_argument("--rounds", type=int, default=6)
    samples.add_option(parser)
    args = parser.parse_args()
    file = samples.Samples(args.csv)
    print("| Workload | Rows | Ours, ms | Alternative, ms | Ratio | Range |\n|---|--:|--:|--:|--:|---|")
    for size, count in SIZES.items():
        with tempfile.TemporaryDirectory() as directory:
            case = Case(args.programs, max(1, round(count * args.scale)), Path(directory))
            for name in args.workloads:
                with WORKLOADS[name](case) as pair:
                    ours, theirs = samples.interleave(*pair, args.rounds)
                print(f"| {name} | {len(case.rows):,} | {samples.summarize(ours, theirs)} |", flush=True)
                file.add(f"{name}-{size}", ours, theirs)


if __name__ == "__main__":
    main()
