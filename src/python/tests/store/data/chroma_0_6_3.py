"""Creates ``chroma-0.6.3.tar.xz`` in the current directory. Run it with chromadb 0.6.3."""

import tarfile
from tempfile import TemporaryDirectory

import chromadb

COSINE = {"hnsw:space": "cosine"}
SAVED = {"hnsw:sync_threshold": 3, "hnsw:batch_size": 3}
TUNED = {"hnsw:M": 20, "hnsw:construction_ef": 50, "hnsw:search_ef": 30, "hnsw:resize_factor": 1.5}
COLLECTIONS = {
    "plain": None,
    "cosine": COSINE,
    "saved": COSINE | SAVED,
    "inner": {"hnsw:space": "ip", "owner": "me"} | SAVED | TUNED,
    "modified": COSINE,
    "empty": COSINE,
    "empty-modified": COSINE,
}

assert chromadb.__version__ == "0.6.3"
with TemporaryDirectory() as directory, tarfile.open("chroma-0.6.3.tar.xz", "w:xz") as archive:
    client = chromadb.PersistentClient(directory, chromadb.Settings(anonymized_telemetry=False))
    for name, metadata in COLLECTIONS.items():
        collection = client.create_collection(name, metadata=metadata, embedding_function=None)
        if "empty" not in name:
            collection.add(list("abc"), [[10.0, 0.0], [0.0, 1.0], [0.6, 0.8]], documents=list("xyz"))
        if "modified" in name:
            collection.modify(metadata={"owner": "me"})  # The index keeps its distance function.
    archive.add(directory, ".")
