"""Tests that no records are lost in crashes or when the log is moved back to SQLite's queue."""

import multiprocessing
import os
import shutil
import sqlite3
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import chromadb
import numpy as np
import pytest
import stratalog.chroma
from chromadb.api.models.Collection import Collection
from chromadb.api.shared_system_client import SharedSystemClient
from chromadb.base_types import SparseVector
from chromadb.types import Operation, ScalarEncoding

from ..conftest import files_containing
from .conftest import close_all

ClientFactory = Callable[[Path], chromadb.ClientAPI]
VECTORS = np.random.default_rng(7).random((3000, 8), dtype=np.float32)
FREQUENT_SAVES = {"hnsw:batch_size": 100, "hnsw:sync_threshold": 200}


def spawn(script: str, **variables: object) -> Any:
    """Run ``script`` in a process that is forked from a server, because importing Chroma takes seconds."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["pytest", "stratalog.chroma.plugin.api"])
    process = context.Process(target=exec, args=(script, variables), daemon=True)
    process.start()
    return process


def add(collection: Collection, indices: range) -> None:
    for start in range(indices.start, indices.stop, 100):
        chunk = range(start, min(start + 100, indices.stop))
        collection.add(
            ids=[str(k) for k in chunk],
            embeddings=VECTORS[chunk.start : chunk.stop],
            metadatas=[{"k": k} for k in chunk],
            documents=[f"document {k}" for k in chunk],
        )


def assert_records(client: chromadb.ClientAPI, name: str, indices: range) -> None:
    collection = client.get_collection(name, embedding_function=None)
    assert collection.count() == len(indices)
    samples = [indices[0], indices[len(indices) // 2], indices[-1]]
    result = collection.query(query_embeddings=VECTORS[samples], n_results=1)
    assert result["ids"] == [[str(k)] for k in samples]
    assert result["documents"] == [[f"document {k}"] for k in samples]


def test_leave_moves_records_to_sqlite_queue(tmp_path: Path, open_stock: ClientFactory) -> None:
    client = stratalog.chroma.client(tmp_path)
    for name, count in {"small": 20, "large": 560, "late": 100, "deleted": 200}.items():
        add(client.create_collection(name, metadata=FREQUENT_SAVES, embedding_function=None), range(count))
    client.delete_collection("deleted")
    close_all()
    assert stratalog.chroma.leave(tmp_path) > 0
    assert not (tmp_path / "stratalog").exists()
    client = open_stock(tmp_path)
    assert_records(client, "small", range(20))
    assert_records(client, "large", range(560))
    add(client.get_collection("late", embedding_function=None), range(100, 200))
    assert_records(client, "late", range(200))


def test_failed_leave_keeps_records(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    client = stratalog.chroma.client(tmp_path)
    add(client.create_collection("notes", embedding_function=None), range(10))
    with pytest.raises(stratalog.errors.LockedError, match="client.close"):
        stratalog.chroma.leave(tmp_path)
    close_all()
    with monkeypatch.context() as patch, pytest.raises(ZeroDivisionError):
        patch.setattr(stratalog.chroma.plugin.directory, "_to_row", lambda *_: 1 // 0)
        stratalog.chroma.leave(tmp_path)
    assert_records(stratalog.chroma.client(tmp_path), "notes", range(10))


def test_leave_rejects_inactive_log(tmp_path: Path, open_stock: ClientFactory) -> None:
    add(stratalog.chroma.client(tmp_path).create_collection("notes", embedding_function=None), range(10))
    close_all()
    shutil.copytree(tmp_path / "stratalog", tmp_path / "copy")
    stratalog.chroma.leave(tmp_path)
    os.rename(tmp_path / "copy", tmp_path / "stratalog")  # Simulates a crash before leave() removes the log.
    add(open_stock(tmp_path).get_collection("notes", embedding_function=None), range(10, 20))
    close_all()
    with pytest.raises(RuntimeError, match="uses its SQLite queue"):
        stratalog.chroma.leave(tmp_path)
    assert_records(open_stock(tmp_path), "notes", range(20))


def test_rejected_client_does_not_affect_existing_client(tmp_path: Path) -> None:
    collection = stratalog.chroma.client(tmp_path).create_collection("notes", embedding_function=None)
    with pytest.raises(ValueError, match="different settings"):
        stratalog.chroma.client(tmp_path, allow_reset=True)
    add(collection, range(10))
    assert_records(stratalog.chroma.client(tmp_path), "notes", range(10))


def test_sparse_vector_is_rejected(tmp_path: Path) -> None:
    collection = stratalog.chroma.client(tmp_path).create_collection("notes", embedding_function=None)
    sparse: Any = {"s": SparseVector(indices=[1], values=[0.5])}
    with pytest.raises(stratalog.errors.RecordError, match="a sparse vector"):
        collection.add(ids=["a"], embeddings=VECTORS[:1], metadatas=[sparse])
    assert collection.count() == 0


def test_guard_trigger_blocks_sqlite_queue(tmp_path: Path, open_stock: ClientFactory) -> None:
    collection = stratalog.chroma.client(tmp_path).create_collection("notes", embedding_function=None)
    add(collection, range(10))
    close_all()
    with pytest.raises(sqlite3.IntegrityError, match="kept by stratalog"):
        add(open_stock(tmp_path).get_collection("notes", embedding_function=None), range(10, 20))
    close_all()
    assert_records(stratalog.chroma.client(tmp_path), "notes", range(10))


def test_log_behind_segments_is_rejected(tmp_path: Path) -> None:
    data = tmp_path / "data"
    add(stratalog.chroma.client(data).create_collection("notes"), range(10))
    close_all()
    shutil.copytree(data / "stratalog", tmp_path / "backup")
    add(stratalog.chroma.client(data).get_collection("notes"), range(10, 20))
    close_all()
    shutil.rmtree(data / "stratalog")
    os.rename(tmp_path / "backup", data / "stratalog")
    with pytest.raises(RuntimeError, match="applied SeqId 20, but the log ends at 10"):
        stratalog.chroma.client(data)

    with pytest.raises(RuntimeError, match="would ignore later writes"):
        stratalog.chroma.leave(data)

    # The documented way to accept the loss.
    close_all()
    with sqlite3.connect(data / "chroma.sqlite3") as db:
        db.execute("DROP TRIGGER stratalog_has_the_log")
    collection = stratalog.chroma.client(data).get_collection("notes")
    collection.upsert([str(k) for k in range(20)], VECTORS[:20])
    add(collection, range(20, 30))
    assert_records(stratalog.chroma.client(data), "notes", range(30))


def test_missing_log_is_reported(tmp_path: Path) -> None:
    add(stratalog.chroma.client(tmp_path).create_collection("notes", embedding_function=None), range(10))
    close_all()
    os.rename(tmp_path / "stratalog", tmp_path / "elsewhere")
    with pytest.raises(RuntimeError, match="is missing; restore it"):
        stratalog.chroma.client(tmp_path)
    os.rename(tmp_path / "elsewhere", tmp_path / "stratalog")
    assert_records(stratalog.chroma.client(tmp_path), "notes", range(10))


def test_orphaned_stream_is_deleted_at_startup(tmp_path: Path) -> None:
    client = stratalog.chroma.client(tmp_path)
    add(client.create_collection("notes", embedding_function=None), range(10))
    add(client.create_collection("orphan", embedding_function=None), range(10))
    close_all()
    with sqlite3.connect(tmp_path / "chroma.sqlite3") as db:
        db.execute("DELETE FROM collections WHERE name = 'orphan'")
    log: Any = stratalog.chroma.client(tmp_path)._server._producer  # type: ignore[attr-defined]
    assert len(log.counts()) == 1


def test_log_is_usable_after_reset(tmp_path: Path) -> None:
    client = stratalog.chroma.client(tmp_path, allow_reset=True)
    add(client.create_collection("notes", embedding_function=None), range(10))
    client.reset()
    add(client.create_collection("notes", embedding_function=None), range(20))
    close_all()
    assert_records(stratalog.chroma.client(tmp_path), "notes", range(20))


def test_leave_after_reset(tmp_path: Path, open_stock: ClientFactory) -> None:
    client = stratalog.chroma.client(tmp_path, allow_reset=True)
    add(client.create_collection("notes", embedding_function=None), range(10))
    client.reset()
    close_all()
    assert stratalog.chroma.leave(tmp_path) == 0
    client = open_stock(tmp_path)
    add(client.create_collection("notes", embedding_function=None), range(20))
    assert_records(client, "notes", range(20))


def test_persisted_records_are_purged(tmp_path: Path) -> None:
    client = stratalog.chroma.client(tmp_path)
    add(client.create_collection("notes", metadata=FREQUENT_SAVES), range(500))
    log: Any = client._server._producer  # type: ignore[attr-defined]
    (count,) = log.counts().values()
    assert 100 <= count <= 220


WRITER_SCRIPT = """if True:
    import stratalog.chroma
    collection = stratalog.chroma.client(path).get_or_create_collection(
        "notes", embedding_function=None
    )
    for k in range(first, first + 100_000, 7):
        ids = [str(n) for n in range(k, k + 7)]
        collection.add(ids=ids, embeddings=[[float(n), 1.0] for n in range(k, k + 7)])
        sender.send(k + 7)
"""


def test_acknowledged_records_survive_sigkill(tmp_path: Path) -> None:
    rng = np.random.default_rng(7)
    count = 0
    for _ in range(int(os.environ.get("KILLS", "4"))):
        receiver, sender = multiprocessing.Pipe(duplex=False)
        with sender:
            child = spawn(WRITER_SCRIPT, path=tmp_path, first=count, sender=sender)
        for _ in range(int(rng.integers(1, 60))):
            count = receiver.recv()
        child.kill()
        with receiver, suppress(EOFError):
            while True:
                count = receiver.recv()
        child.join()
        collection = stratalog.chroma.client(tmp_path).get_collection("notes", embedding_function=None)
        # The batch that was in flight must be atomic.
        assert collection.count() in (count, count + 7)
        count = collection.count()
        for index in (0, count // 2, count - 1):
            result = collection.query(query_embeddings=[[float(index), 1.0]], n_results=1)
            assert result["ids"] == [[str(index)]]
        close_all()


@pytest.mark.parametrize("clear_cache", [False, True])
def test_removed_directory_gets_a_new_log(tmp_path: Path, clear_cache: bool) -> None:
    old = stratalog.chroma.client(tmp_path).create_collection("notes")
    add(old, range(5))
    shutil.rmtree(tmp_path)
    with pytest.raises(stratalog.errors.ReopenError, match="removed or replaced"):
        add(old, range(5, 6))
    if clear_cache:
        SharedSystemClient.clear_system_cache()
    add(stratalog.chroma.client(tmp_path).create_collection("notes"), range(10, 20))
    close_all()
    assert_records(stratalog.chroma.client(tmp_path), "notes", range(10, 20))


def test_segment_does_not_skip_removed_records(tmp_path: Path) -> None:
    client: Any = stratalog.chroma.client(tmp_path)
    add(notes := client.create_collection("notes"), range(5))
    client._server._producer.delete_log(notes.id)
    close_all()
    with pytest.raises(stratalog.errors.PurgedError):
        assert_records(stratalog.chroma.client(tmp_path), "notes", range(5))


def test_leave_with_non_finite_metadata(tmp_path: Path, open_stock: ClientFactory) -> None:
    client: Any = stratalog.chroma.client(tmp_path)
    add(notes := client.create_collection("notes"), range(4))
    # The client rejects these values, but the producer accepts them.
    metadata = {"nan": np.nan, "high": np.inf, "low": -np.inf, "chroma:document": "document 4"}
    record = {"id": "4", "embedding": VECTORS[4], "encoding": ScalarEncoding.FLOAT32, "metadata": metadata}
    client._server._producer.submit_embedding(notes.id, record | {"operation": Operation.ADD})
    close_all()
    stratalog.chroma.leave(tmp_path)
    for open_client in (open_stock, chromadb.PersistentClient):
        assert_records(open_client(tmp_path), "notes", range(5))
        close_all()


@pytest.mark.parametrize("removal", ["delete", "update", "delete_collection", "reset"])
def test_removed_text_is_erased(tmp_path: Path, removal: str) -> None:
    client = stratalog.chroma.client(tmp_path, allow_reset=True)
    add(client.create_collection("other"), range(20))
    client.create_collection("notes").add("a", VECTORS[0], documents="confidential")
    assert files_containing(tmp_path / "stratalog", b"confidential")
    {
        "delete": lambda: (client.get_collection("notes").delete("a"), close_all(save=True)),
        "update": lambda: (
            client.get_collection("notes").update("a", VECTORS[0], documents="x"),
            close_all(save=True),
        ),
        "delete_collection": lambda: client.delete_collection("notes"),
        "reset": client.reset,
    }[removal]()
    assert not files_containing(tmp_path / "stratalog", b"confidential")
    close_all()
    # hnswlib never receives documents, but its index files include uninitialized heap memory.
    assert not [file for file in files_containing(tmp_path, b"confidential") if file.suffix != ".bin"]
    if removal != "reset":
        assert_records(stratalog.chroma.client(tmp_path), "other", range(20))


def test_stock_collections_report_their_distance(tmp_path: Path, open_stock: ClientFactory) -> None:
    stock = open_stock(tmp_path)
    stock.create_collection("default", embedding_function=None)
    stock.create_collection("cosine", metadata={"hnsw:space": "cosine"}, embedding_function=None)
    close_all()
    client: Any = stratalog.chroma.client(tmp_path)
    for listed in client.list_collections():
        name = listed.name
        for collection in (listed, client.get_collection(name), client.get_or_create_collection(name)):
            # LangChain selects its relevance function with this value.
            assert collection.configuration["hnsw"]["space"] == {"default": "l2", "cosine": "cosine"}[name]
