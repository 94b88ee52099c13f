"""The command line and the checks that ``feed_pgvector.py``, ``feed_qdrant.py`` and ``feed_lancedb.py`` share.

With a sample, such as tests/data/debian-packages-minilm-1000.jsonl.gz, each of them loads that and searches it.
Otherwise it runs until it is stopped. docs/guide/vector-database.md explains the programs.
"""

import argparse
import gzip
import json
import math
import signal
import uuid
from contextlib import closing, suppress

import numpy as np
import stratalog


def to_list(embedding):
    return None if embedding is None else np.asarray(embedding, float).tolist()


def to_json(value):
    return json.dumps(value, allow_nan=False, default=vars)  # `vars` converts a SparseVector.


def row_key(collection, id):
    """Return a UUID for a row, which any store accepts as a key, and which needs no escaping in a filter."""
    return str(uuid.uuid5(uuid.UUID(collection), id))


def check_record(record, dimensions, allow_nan_metadata=False):
    if record.operation == "delete":  # Only its ID counts.
        return
    vector = record.embedding
    if vector is not None and (len(vector) != dimensions or not np.isfinite(vector).all()):
        raise stratalog.PermanentError(f"the embedding must have {dimensions} finite numbers")
    try:
        json.dumps(record.metadata, allow_nan=allow_nan_metadata, default=vars)
    except ValueError as error:
        raise stratalog.PermanentError("the metadata must not contain NaN or infinity") from error


def main(open_store, cursor, writers, **options):
    """Feed the store that the command line names, with up to `writers` collections at once."""
    parser = argparse.ArgumentParser(description="Feeds every collection of a log into a vector database.")
    parser.add_argument("log", help="a directory, or the URL of the log service")
    parser.add_argument("store", help="the directory or the URL of the vector database")
    parser.add_argument("sample", nargs="?", help="a gzipped JSON Lines file to load and search")
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if "://" in args.log:
        ingest = stratalog.connect(args.log, deadline=None, max_callback_threads=writers)
    else:
        ingest = stratalog.Ingest.open(args.log, max_callback_threads=writers)

    with suppress(KeyboardInterrupt), closing(open_store(args.store)) as store, ingest:
        with ingest.feed(store, cursor, dead_letters="dead-letters", **options) as feed:
            if args.sample:
                search_sample(ingest, feed, store, args.sample)
            else:
                feed.join()


def search_sample(ingest, feed, store, path):
    with gzip.open(path) as lines:
        records = [json.loads(line) for line in lines]
    packages = ingest.collection("packages")
    seq_ids = packages.append(records)
    feed.wait_for("packages", seq_ids[-1], timeout=math.inf)
    print(records[0]["id"], "is similar to", store.search(str(packages.id), records[0]["embedding"]))
