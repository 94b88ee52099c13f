"""Loads a sample into Chroma, kills the process, and checks that searches return the same results.

python docs/examples/semantic_search.py tests/data/debian-packages-minilm-1000.jsonl.gz
"""

import gzip
import json
import os
import signal
import subprocess
import sys
import tempfile

import numpy as np
import stratalog.chroma
from chromadb.api import ClientAPI


def search(client: ClientAPI, queries: list[list[float]]) -> list[list[str]]:
    """Return the IDs of the three nearest neighbors of each query vector."""
    collection = client.get_collection("packages", embedding_function=None)
    return collection.query(query_embeddings=np.array(queries, dtype=np.float32), n_results=3)["ids"]


def load_and_crash(directory: str, sample: str) -> None:
    """Load the sample, print search results, and kill this process without closing the database."""
    client = stratalog.chroma.client(directory)
    collection = client.create_collection("packages", embedding_function=None)
    with gzip.open(sample, "rt") as lines:
        records = [json.loads(line) for line in lines]
    for start in range(0, len(records), 100):
        batch = records[start : start + 100]
        collection.add(
            ids=[record["id"] for record in batch],
            embeddings=np.array([record["embedding"] for record in batch], dtype=np.float32),
            documents=[record["document"] for record in batch],
            metadatas=[record["metadata"] for record in batch],
        )
    queries = [record["embedding"] for record in records[::250]]
    print(json.dumps([queries, search(client, queries)]), flush=True)
    os.kill(os.getpid(), signal.SIGKILL)


def main() -> None:
    if len(sys.argv) == 3:
        return load_and_crash(sys.argv[1], sys.argv[2])
    with tempfile.TemporaryDirectory() as directory:
        child = subprocess.run(
            [sys.executable, __file__, directory, sys.argv[1]], stdout=subprocess.PIPE, check=False
        )
        assert child.returncode == -signal.SIGKILL
        queries, before = json.loads(child.stdout)
        client = stratalog.chroma.client(directory)
        after = search(client, queries)
        client.close()
        for ids in after:
            print(", ".join(ids))
        assert after == before, "search results changed after the crash"
        print("Search results are identical after the crash.")


if __name__ == "__main__":
    main()
