"""Feeds a sample into a store that embeds its documents with a real model, and finds some of them by their meaning.

    pip install stratalog huggingface-hub onnxruntime 'tokenizers>=1'
    python docs/examples/feed_and_search.py tests/data/debian-packages-minilm-1000.jsonl.gz "write a symphony"

The first run downloads the ONNX export of all-MiniLM-L6-v2, which has 90 MB. docs/guide/vector-database.md lists the
stores that can take the place of SQLite.
"""

import argparse
import gzip
import json
import tempfile
from pathlib import Path

import numpy as np
import onnxruntime
import stratalog
from huggingface_hub import hf_hub_download
from stratalog.stores.sqlite import SQLite
from tokenizers import Tokenizer

MODEL = "Xenova/all-MiniLM-L6-v2"


def load_model():
    tokenizer = Tokenizer.from_pretrained(MODEL)
    tokenizer.padding = None
    encode = tokenizer.compile().encode
    session = onnxruntime.InferenceSession(hf_hub_download(MODEL, "onnx/model.onnx"))

    def embed_one(text):
        ids = np.array([encode(text).ids], np.int64)
        inputs = {"input_ids": ids, "attention_mask": np.ones_like(ids), "token_type_ids": np.zeros_like(ids)}
        [[token_vectors]] = session.run(None, inputs)
        return token_vectors.mean(axis=0)

    return lambda texts: [embed_one(text) for text in texts]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("sample", help="a gzipped JSON Lines file")
    parser.add_argument("query", help="the text to search for")
    args = parser.parse_args()
    with gzip.open(args.sample) as lines:
        documents = [{"id": record["id"], "document": record["document"]} for record in map(json.loads, lines)]

    with tempfile.TemporaryDirectory() as directory:
        store = SQLite(Path(directory, "store.db"), dimensions=384, embed=load_model())
        with stratalog.Ingest.open(Path(directory, "log")) as ingest, ingest.feed(store, "sqlite") as feed:
            seq_ids = ingest.collection("packages").append(documents)
            feed.wait_for("packages", seq_ids[-1])
        for match in store.search("packages", args.query, limit=3):
            print(f"{match.id} ({match.distance:.2f}): {match.document.splitlines()[0]}")


if __name__ == "__main__":
    main()
