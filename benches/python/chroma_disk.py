"""Compares the disk use of stock Chroma and stratalog, after a load and after a week of changes.

    pip install './src/python[chroma]'
    python benches/python/chroma_disk.py

On each simulated day, a fifth of the records get new embeddings and documents, and a twentieth are replaced
by new records. The whole week is within the default history window, so the log keeps every write.

The log's size includes its spare file, which is preallocated for the next segment and varies between runs.
"""

import argparse
import tempfile
from pathlib import Path
from typing import Any

import chromadb
import numpy as np
import samples
import stratalog.chroma
from chroma_embedded import load


def mebibytes(directory: Path, pattern: str = "*") -> float:
    return sum(path.stat().st_blocks * 512 for path in directory.rglob(pattern)) / 2**20


def upsert(collection: Any, columns: dict[str, Any], numbers: Any, day: int) -> None:
    for batch in np.array_split(numbers, len(numbers) // 100 + 1):
        rows = (batch + day) % len(columns["ids"])
        values = {name: [column[row] for row in rows] for name, column in columns.items()}
        collection.upsert(**values | {"ids": list(map(str, batch))})


def simulate(module: Any, path: Path, count: int, days: range) -> None:
    columns, turnover = load(count), count // 20
    with module.PersistentClient(path) as client:
        collection = client.get_or_create_collection("bench")
        for day in days:
            live = np.arange(count) + day * turnover
            if day:
                collection.delete(list(map(str, live[:turnover] - turnover)))
                changed = np.random.default_rng(day).permutation(live[:-turnover])[: count // 5]
                live = np.concatenate([changed, live[-turnover:]])
            upsert(collection, columns, live, day)
        assert collection.count() == count


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--records", type=int, default=10_000)
    parser.add_argument("--directory", default=".", help="a directory on the disk to measure")
    samples.add_option(parser)
    options = parser.parse_args()
    file = samples.Samples(options.csv)
    count = options.records
    print("| MiB | Stock | Cache | Log | Of which spare | Ratio |\n|---|--:|--:|--:|--:|--:|")
    with tempfile.TemporaryDirectory(dir=options.directory) as name:
        stock, data = Path(name, "stock"), Path(name, "data")
        for label, days in (("After the load", range(1)), ("After a week", range(1, 8))):
            simulate(chromadb, stock, count, days)
            simulate(stratalog.chroma, data, count, days)
            file.add(f"{label} (MiB)", [mebibytes(data)], [mebibytes(stock)])
            sizes = " | ".join(f"{mebibytes(path):.0f}" for path in (stock, data / "cache", data / "log"))
            spare = mebibytes(data / "log", "spare")
            print(f"| {label} | {sizes} | {spare:.0f} | {mebibytes(data) / mebibytes(stock):.2f}x |")


if __name__ == "__main__":
    main()
