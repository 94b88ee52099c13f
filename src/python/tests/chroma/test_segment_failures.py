"""Reads raise while a segment cannot apply acknowledged records, and succeed as soon as it can."""

import os
import resource
import sqlite3
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import stratalog.chroma
from stratalog.errors import RetryError

from ..conftest import service
from .conftest import close_all
from .test_directory import VECTORS, add, assert_records


@pytest.fixture(params=["local", "service"])
def reopen(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Any]:
    def open_client(address: str | None = None) -> Any:
        close_all()
        return stratalog.chroma.client(tmp_path, service=address)

    if request.param == "local":
        yield open_client
    else:
        with service(tmp_path / "log") as url:
            yield lambda: open_client(url.removeprefix("http://"))
            close_all()


@contextmanager
def inject_failure(path: Path, step: str) -> Iterator[None]:
    """Fail the rename of the index's ID map, or the position update of the METADATA or VECTOR segment."""
    if step == "rename":

        def replace(*_: object) -> None:
            raise OSError("disk is full")

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(os, "replace", replace)
            yield
        return
    with closing(sqlite3.connect(path / "chroma.sqlite3", timeout=60)) as db:
        db.execute(
            "CREATE TRIGGER fault BEFORE INSERT ON max_seq_id "
            f"WHEN NEW.segment_id IN (SELECT id FROM segments WHERE scope = '{step}') "
            "BEGIN SELECT RAISE(ABORT, 'disk is full'); END"
        )
        yield
        db.execute("DROP TRIGGER fault")


def assert_unreadable(collection: Any) -> None:
    reads = [collection.count, collection.get, collection.peek, lambda: collection.query(VECTORS[:1])]
    for read in [*reads, lambda: collection.delete(where={"k": 9})]:
        with pytest.raises(RetryError, match="disk is full"):
            read()


@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("step", ["METADATA", "VECTOR", "rename"])
def test_reads_raise_until_the_segment_recovers(
    tmp_path: Path, reopen: Any, step: str, restart: bool
) -> None:
    client = reopen()
    add(client.create_collection("other"), range(5))
    collection = client.create_collection(
        "notes", metadata={"hnsw:batch_size": 10, "hnsw:sync_threshold": 10}
    )
    add(collection, range(15))
    collection.update("15", VECTORS[99])  # This has no effect, and must have none when it is replayed.
    add(collection, range(15, 16))
    with inject_failure(tmp_path, step):
        collection.delete([str(k) for k in range(5)])
        assert_unreadable(collection)
        add(collection, range(16, 40))
        if restart:
            client = reopen()
        assert_unreadable(client.get_collection("notes"))
        assert_records(client, "other", range(5))
    for _ in range(2):
        assert_records(client, "notes", range(5, 40))
        collection = client.get_collection("notes")
        assert sorted(map(int, collection.query(VECTORS[:1], n_results=99)["ids"][0])) == list(range(5, 40))
        np.testing.assert_array_equal(collection.get(include=["embeddings"])["embeddings"], VECTORS[5:40])
        client = reopen()


def test_no_vectors_are_lost_when_the_index_files_cannot_grow(tmp_path: Path) -> None:
    vectors = np.random.default_rng(7).random((20, 50_000), dtype=np.float32)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    with service(tmp_path / "log") as url:  # The limit does not apply to the service's process.
        address = url.removeprefix("http://")
        client = stratalog.chroma.client(tmp_path, service=address)
        collection = client.create_collection(
            "notes", metadata={"hnsw:batch_size": 20, "hnsw:sync_threshold": 20}
        )
        resource.setrlimit(resource.RLIMIT_FSIZE, (2 << 20, limits[1]))
        try:
            collection.add([str(k) for k in range(20)], vectors)
            with pytest.raises(RetryError, match="File too large"):
                collection.count()
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        assert collection.count() == 20
        close_all()
        collection = stratalog.chroma.client(tmp_path, service=address).get_collection("notes")
        np.testing.assert_array_equal(collection.get(include=["embeddings"])["embeddings"], vectors)
        close_all()


def test_reads_of_current_segments_do_not_need_the_service(tmp_path: Path) -> None:
    with service(tmp_path / "log") as url:
        client = stratalog.chroma.client(tmp_path, service=url.removeprefix("http://"))
        add(client.create_collection("notes"), range(5))
    assert_records(client, "notes", range(5))


def test_concurrent_writes_do_not_fail_reads(reopen: Any) -> None:
    collection = reopen().create_collection("notes", configuration={"hnsw": {"sync_threshold": 10}})

    def write_and_read(k: int) -> None:
        add(collection, range(k, k + 1))
        result = collection.get(include=["embeddings"])
        assert str(k) in result["ids"]
        np.testing.assert_array_equal(result["embeddings"], VECTORS[list(map(int, result["ids"]))])

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(write_and_read, range(60)))
