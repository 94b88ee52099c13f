"""Loads a sample into Chroma through a log, kills the process, and searches the recovered database.

It needs the ``chroma`` extra. In a clone of the repository, run:

python docs/examples/semantic_search.py tests/data/debian-packages-minilm-1000.jsonl.gz
"""

import argparse
import gzip
import json
import multiprocessing
import os
import signal
import tempfile
from pathlib import Path
from typing import Any

from stratalog.chroma import PersistentClient


def load_and_crash(directory: Path, records: list[dict[str, Any]]) -> None:
    """Add the records, and kill this process before Chroma has applied the last of them."""
    client = PersistentClient(directory)
    collection = client.create_collection("packages", embedding_function=None)
    for record in records:
        collection.add(record["id"], record["embedding"], record["metadata"], record["document"])
    print(f"Killing the writer with {client.backlog} of {len(records)} records only in the log.", flush=True)
    os.kill(os.getpid(), signal.SIGKILL)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("sample", help="a gzipped JSON Lines file")
    with gzip.open(parser.parse_args().sample, "rt") as lines:
        records = [json.loads(line) for line in lines]

    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        writer = multiprocessing.get_context("spawn").Process(target=load_and_crash, args=(directory, records))
        writer.start()
        writer.join()
        assert writer.exitcode == -signal.SIGKILL

        with PersistentClient(directory) as client:
            collection = client.get_collection("packages", embedding_function=None)
            assert collection.count() == len(records), "records were lost in the crash"
            print(f"Chroma has all {len(records)} records. Some packages and their nearest neighbors:")
            queries = [record["embedding"] for record in records[::-250]]
            for ids in collection.query(queries, n_results=3)["ids"]:
                print(" ", ", ".join(ids))


if __name__ == "__main__":
    main()
