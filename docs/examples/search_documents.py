"""Embeds chunks of documents with MiniLM, and searches those of one team. It writes to the current directory.

pip install stratalog huggingface-hub onnxruntime 'tokenizers>=1'
python search_documents.py tests/data/debian-packages-minilm-1000.jsonl.gz sound "write a symphony" [URL]
"""

import gzip
import json
import sqlite3
import sys

import numpy as np
import onnxruntime
import stratalog
from huggingface_hub import hf_hub_download
from stratalog.stores.sqlite import SQLite
from tokenizers import Tokenizer

sample, team, question, *url = sys.argv[1:]
tokenizer = Tokenizer.from_pretrained("Xenova/all-MiniLM-L6-v2").compile()
session = onnxruntime.InferenceSession(hf_hub_download("Xenova/all-MiniLM-L6-v2", "onnx/model.onnx"))


def embed(text: str) -> np.ndarray:
    ids = np.array([[id for id in tokenizer.encode(text).ids if id]])  # The ID 0 is padding.
    vector = session.run(None, {"input_ids": ids, "attention_mask": ids * 0 + 1, "token_type_ids": ids * 0})[
        0
    ].sum((0, 1))
    return vector / np.linalg.norm(vector)


store = SQLite("store.db", dimensions=384, embed=lambda texts: list(map(embed, texts)), split=str.splitlines)
ingest = stratalog.connect(*url) if url else stratalog.Ingest.open("log")
with ingest, ingest.feed(store, "sqlite") as feed, gzip.open(sample) as lines:
    feed.wait_for("acme", ingest.collection("acme").append(map(json.loads, lines))[-1])
database, query = sqlite3.connect("store.db"), embed(question)
database.create_function("score", 1, lambda blob: float(np.frombuffer(blob, "<f4") @ query))
select = """select id, chunk, document from items_searchable
    where collection = ? and json_extract(metadata, '$.section') = ? order by score(embedding) desc limit 3"""
print(*database.execute(select, [str(ingest.collection("acme").id), team]), sep="\n")
