"""A directory moves from SQLite's queue to the log and back, and neither loses a record."""

import os
import shutil
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import chromadb
import numpy as np
import pytest
import stratalog.chroma
from chromadb.api.models.Collection import Collection
from chromadb.base_types import SparseVector

from .conftest import close_all

Stock = Callable[[Path], chromadb.ClientAPI]
VECTORS = np.random.default_rng(7).random((3000, 8), dtype=np.float32)


def add(collection: Collection, numbers: range) -> None:
    for start in range(numbers.start, numbers.stop, 100):
        some = range(start, min(start + 100, numbers.stop))
        collection.add(
            ids=[str(k) for k in some],
            embeddings=VECTORS[some.start : some.stop],
            metadatas=[{"k": k} for k in some],
            documents=[f"document {k}" for k in some],
        )


def has_all(client: chromadb.ClientAPI, name: str, numbers: range) -> None:
    collection = client.get_collection(name, embedding_function=None)
    assert collection.count() == len(numbers)
    looked_at = [numbers[0], numbers[len(numbers) // 2], numbers[-1]]
    found = collection.query(query_embeddings=VECTORS[looked_at], n_results=1)
    assert found["ids"] == [[str(k)] for k in looked_at]
    assert found["documents"] == [[f"document {k}"] for k in looked_at]


def make_stock(path: Path, stock: Stock) -> None:
    """Three collections, with records that the vector index has not stored yet, and one that was deleted."""
    client = stock(path)
    for name, numbers in {"small": range(10), "large": range(2500), "gone": range(50), "late": range(100)}.items():
        add(client.create_collection(name, embedding_function=None), numbers)
    client.delete_collection("gone")
    close_all()


def test_a_stock_directory_is_taken_over_and_given_back(tmp_path: Path, stock: Stock) -> None:
    make_stock(tmp_path, stock)
    client = stratalog.chroma.client(tmp_path)
    for name, numbers in {"small": range(10), "large": range(2500), "late": range(100)}.items():
        has_all(client, name, numbers)
    add(client.get_collection("large", embedding_function=None), range(2500, 2600))
    add(client.get_collection("small", embedding_function=None), range(10, 20))
    close_all()
    assert stratalog.chroma.leave(tmp_path) > 0
    assert not (tmp_path / "stratalog").exists()
    client = stock(tmp_path)
    has_all(client, "small", range(20))
    has_all(client, "large", range(2600))
    add(client.get_collection("late", embedding_function=None), range(100, 200))
    close_all()
    client = stratalog.chroma.client(tmp_path)
    has_all(client, "late", range(200))
    has_all(client, "large", range(2600))


def test_a_directory_of_chroma_0_5_is_taken_over(tmp_path: Path, stock: Stock) -> None:
    """Made by Chroma 0.5.23: SeqIds as bytes, records that the vector index had not stored, a deleted collection."""
    shutil.unpack_archive(Path(__file__).parent / "data" / "chroma-0.5.23.tar.xz", tmp_path)
    path = tmp_path / "d05"
    client = stratalog.chroma.client(path)
    assert {collection.name for collection in client.list_collections()} == {"small", "stored"}
    has_all(client, "small", range(10))
    has_all(client, "stored", range(95))
    add(client.get_collection("stored", embedding_function=None), range(95, 200))
    close_all()
    has_all(stratalog.chroma.client(path), "stored", range(200))
    close_all()
    stratalog.chroma.leave(path)
    client = stock(path)
    has_all(client, "small", range(10))
    has_all(client, "stored", range(200))


def test_new_records_come_after_every_number_that_a_segment_has(tmp_path: Path, stock: Stock) -> None:
    make_stock(tmp_path, stock)
    with sqlite3.connect(tmp_path / "chroma.sqlite3") as db:
        db.execute("DELETE FROM embeddings_queue")
        db.execute("UPDATE max_seq_id SET seq_id = 5000000")
    client = stratalog.chroma.client(tmp_path)
    collection = client.get_collection("small", embedding_function=None)
    collection.add(ids=["new"], embeddings=VECTORS[2999:])
    assert "new" in collection.get()["ids"]


def test_a_take_over_that_is_killed_can_be_run_again(tmp_path: Path, stock: Stock) -> None:
    make_stock(tmp_path / "made", stock)
    program = "import sys, stratalog.chroma; stratalog.chroma.client(sys.argv[1]); print('done', flush=True)"
    for k in range(int(os.environ.get("KILLS", "4"))):
        path = tmp_path / str(k)
        shutil.copytree(tmp_path / "made", path)
        child = subprocess.Popen([sys.executable, "-c", program, str(path)], stderr=subprocess.DEVNULL)
        appeared = path / ("stratalog.unfinished" if k % 2 else "stratalog")
        while child.poll() is None and not appeared.exists():
            pass
        child.send_signal(signal.SIGKILL)
        child.wait()
        client = stratalog.chroma.client(path)
        has_all(client, "large", range(2500))
        has_all(client, "small", range(10))
        close_all()


def test_a_directory_that_is_not_given_back_is_as_it_was(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    client = stratalog.chroma.client(tmp_path)
    add(client.create_collection("notes", embedding_function=None), range(10))
    with pytest.raises(stratalog.errors.LockedError, match="client.close"):
        stratalog.chroma.leave(tmp_path)
    close_all()
    with monkeypatch.context() as failing, pytest.raises(ZeroDivisionError):
        failing.setattr(stratalog.chroma.directory, "_row", lambda *_: 1 // 0)
        stratalog.chroma.leave(tmp_path)
    has_all(stratalog.chroma.client(tmp_path), "notes", range(10))


def test_a_log_that_is_not_in_use_takes_nothing_from_the_queue(tmp_path: Path, stock: Stock) -> None:
    add(stratalog.chroma.client(tmp_path).create_collection("notes", embedding_function=None), range(10))
    close_all()
    shutil.copytree(tmp_path / "stratalog", tmp_path / "copy")
    stratalog.chroma.leave(tmp_path)
    os.rename(tmp_path / "copy", tmp_path / "stratalog")  # as if the way back had been killed before its end
    add(stock(tmp_path).get_collection("notes", embedding_function=None), range(10, 20))
    close_all()
    with pytest.raises(RuntimeError, match="found Chroma's own queue"):
        stratalog.chroma.leave(tmp_path)
    has_all(stock(tmp_path), "notes", range(20))


def test_a_client_that_is_refused_leaves_the_one_before_alone(tmp_path: Path) -> None:
    collection = stratalog.chroma.client(tmp_path).create_collection("notes", embedding_function=None)
    with pytest.raises(ValueError, match="different settings"):
        stratalog.chroma.client(tmp_path, allow_reset=True)
    add(collection, range(10))
    has_all(stratalog.chroma.client(tmp_path), "notes", range(10))


def test_a_queue_of_large_vectors_is_taken_over(tmp_path: Path, stock: Stock) -> None:
    add(stock(tmp_path).create_collection("notes", embedding_function=None), range(1))
    close_all()
    with sqlite3.connect(tmp_path / "chroma.sqlite3") as db:  # 1,000 of them are more than a log takes at once
        for k in range(1000):
            db.execute(
                "INSERT INTO embeddings_queue (operation, topic, id, vector, encoding) "
                "SELECT operation, topic, ?, zeroblob(300000), encoding FROM embeddings_queue WHERE id = '0'",
                [str(k + 1)],
            )
    log: Any = stratalog.chroma.client(tmp_path)._server._producer  # type: ignore[attr-defined]
    assert list(log.counts().values()) == [1001]


def test_a_sparse_vector_is_refused_as_by_chromas_own_queue(tmp_path: Path) -> None:
    collection = stratalog.chroma.client(tmp_path).create_collection("notes", embedding_function=None)
    sparse: Any = {"s": SparseVector(indices=[1], values=[0.5])}
    with pytest.raises(stratalog.errors.RecordError, match="a sparse vector"):
        collection.add(ids=["a"], embeddings=VECTORS[:1], metadatas=[sparse])
    assert collection.count() == 0


def test_chroma_on_its_own_queue_is_refused_while_the_log_is_in_use(tmp_path: Path, stock: Stock) -> None:
    collection = stratalog.chroma.client(tmp_path).create_collection("notes", embedding_function=None)
    add(collection, range(10))
    close_all()
    with pytest.raises(sqlite3.IntegrityError, match="kept by stratalog"):
        add(stock(tmp_path).get_collection("notes", embedding_function=None), range(10, 20))
    close_all()
    has_all(stratalog.chroma.client(tmp_path), "notes", range(10))


def test_a_log_that_is_older_than_the_segments_is_refused(tmp_path: Path) -> None:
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

    # The documented way to accept the loss.
    stratalog.chroma.leave(data)
    collection = stratalog.chroma.client(data).get_collection("notes")
    collection.upsert([str(k) for k in range(10, 20)], VECTORS[10:20])
    add(collection, range(20, 30))
    has_all(stratalog.chroma.client(data), "notes", range(30))


def test_a_log_that_is_missing_is_an_error(tmp_path: Path) -> None:
    add(stratalog.chroma.client(tmp_path).create_collection("notes", embedding_function=None), range(10))
    close_all()
    os.rename(tmp_path / "stratalog", tmp_path / "elsewhere")
    with pytest.raises(RuntimeError, match="found none: restore it"):
        stratalog.chroma.client(tmp_path)
    os.rename(tmp_path / "elsewhere", tmp_path / "stratalog")
    has_all(stratalog.chroma.client(tmp_path), "notes", range(10))


def test_the_log_of_a_deleted_collection_is_collected_at_the_next_start(tmp_path: Path) -> None:
    client = stratalog.chroma.client(tmp_path)
    add(client.create_collection("notes", embedding_function=None), range(10))
    add(client.create_collection("orphan", embedding_function=None), range(10))
    close_all()
    with sqlite3.connect(tmp_path / "chroma.sqlite3") as db:
        db.execute("DELETE FROM collections WHERE name = 'orphan'")
    log: Any = stratalog.chroma.client(tmp_path)._server._producer  # type: ignore[attr-defined]
    assert len(log.counts()) == 1


def test_a_reset_empties_the_log_and_it_goes_on(tmp_path: Path) -> None:
    client = stratalog.chroma.client(tmp_path, allow_reset=True)
    add(client.create_collection("notes", embedding_function=None), range(10))
    client.reset()
    add(client.create_collection("notes", embedding_function=None), range(20))
    close_all()
    has_all(stratalog.chroma.client(tmp_path), "notes", range(20))


def test_a_directory_that_was_reset_is_given_back(tmp_path: Path, stock: Stock) -> None:
    client = stratalog.chroma.client(tmp_path, allow_reset=True)
    add(client.create_collection("notes", embedding_function=None), range(10))
    client.reset()
    close_all()
    assert stratalog.chroma.leave(tmp_path) == 0
    client = stock(tmp_path)
    add(client.create_collection("notes", embedding_function=None), range(20))
    has_all(client, "notes", range(20))


def test_what_every_segment_has_stored_is_purged(tmp_path: Path) -> None:
    client = stratalog.chroma.client(tmp_path)
    add(client.create_collection("notes", embedding_function=None), range(2500))
    log: Any = client._server._producer  # type: ignore[attr-defined]
    (count,) = log.counts().values()
    assert 500 <= count <= 1100
