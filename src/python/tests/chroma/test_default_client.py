"""Directories of Chroma's default client are refused unchanged, and remain usable by that client."""

import shutil
from pathlib import Path

import chromadb
import pytest
import stratalog.chroma
from chromadb import PersistentClient

from .conftest import by_settings, by_system, close_all, contents
from .test_directory import Stock, add, has_all


def with_service(path: Path) -> chromadb.ClientAPI:
    return stratalog.chroma.client(path, service="127.0.0.1:1")


def assert_refused(path: Path, message: str = "default client") -> None:
    close_all()
    before = contents(path)
    for open_client in (stratalog.chroma.client, with_service, by_system, by_settings, by_settings):
        with pytest.raises(RuntimeError, match=message):
            open_client(path)
        assert contents(path) == before


def old_directory(parent: Path) -> Path:
    shutil.unpack_archive(Path(__file__).parent / "data" / "chroma-0.5.23.tar.xz", parent)
    return parent / "d05"


@pytest.mark.parametrize("count", [0, 10, 1100])
def test_a_directory_of_the_default_client_is_refused(tmp_path: Path, count: int) -> None:
    client = PersistentClient(tmp_path)
    if count:
        add(client.create_collection("notes", configuration={"hnsw": {"space": "cosine"}}), range(count))
    assert_refused(tmp_path)
    client = PersistentClient(tmp_path)
    add(client.get_or_create_collection("notes"), range(count, count + 5))
    has_all(client, "notes", range(count + 5))


def test_an_old_directory_that_the_default_client_opened_is_refused(tmp_path: Path) -> None:
    path = old_directory(tmp_path)
    has_all(PersistentClient(path), "stored", range(95))
    assert_refused(path)


def test_an_old_directory_is_not_migrated_before_a_service_refuses_it(tmp_path: Path) -> None:
    path = old_directory(tmp_path)
    before = contents(path)
    with pytest.raises(RuntimeError, match="records of another log"):
        with_service(path)
    assert contents(path) == before


@pytest.mark.parametrize("count", [10, 1100])
def test_a_directory_handed_back_keeps_its_distance_function(tmp_path: Path, count: int) -> None:
    ours = stratalog.chroma.client(tmp_path).create_collection("notes", configuration={"hnsw": {"space": "cosine"}})
    add(ours, range(count))
    distances = ours.query([[9.0] * 8], n_results=1)["distances"][0]
    close_all()
    stratalog.chroma.leave(tmp_path)
    client = PersistentClient(tmp_path)
    theirs = client.get_collection("notes")
    assert theirs.query([[9.0] * 8], n_results=1)["distances"][0] == pytest.approx(distances, abs=1e-5)
    assert distances[0] < 1
    add(theirs, range(count, count + 1000))
    assert_refused(tmp_path)
    has_all(PersistentClient(tmp_path), "notes", range(count + 1000))


@pytest.mark.parametrize("written", ["everything", "settings", "index", "lists"])
def test_a_directory_locked_by_an_earlier_version_is_recovered(
    tmp_path: Path, stock: Stock, monkeypatch: pytest.MonkeyPatch, written: str
) -> None:
    if written in ("index", "lists"):
        stock(tmp_path).create_collection("notes")
        close_all()
    count = 1100 if written in ("everything", "index") else 10
    tags = ["x", "y"] if written in ("everything", "lists") else "x"
    collection = PersistentClient(tmp_path).get_or_create_collection("notes")
    add(collection, range(count))
    collection.update("0", metadatas={"tags": tags})
    close_all()
    with monkeypatch.context() as earlier:
        earlier.setattr(stratalog.chroma.strata_log, "check_directory", lambda *_: None, raising=False)
        stratalog.chroma.client(tmp_path)
    assert_refused(tmp_path, "notes.*stratalog.chroma.leave")
    stratalog.chroma.leave(tmp_path)
    client = PersistentClient(tmp_path)
    add(client.get_collection("notes"), range(count, count + 5))
    has_all(client, "notes", range(count + 5))
    assert client.get_collection("notes").get("0")["metadatas"] == [{"k": 0, "tags": tags}]


@pytest.mark.parametrize("count", [10, 1100])
def test_our_directory_stays_usable_after_the_default_client_read_it(tmp_path: Path, count: int) -> None:
    add(stratalog.chroma.client(tmp_path).create_collection("notes"), range(count))
    close_all()
    collection = PersistentClient(tmp_path).get_or_create_collection("notes")
    assert collection.count() == count
    with pytest.raises(chromadb.errors.ChromaError, match="kept by stratalog"):
        add(collection, range(count, count + 1))
    close_all()
    has_all(stratalog.chroma.client(tmp_path), "notes", range(count))


def test_a_producer_without_the_consumer_is_refused(tmp_path: Path) -> None:
    settings = stratalog.chroma.settings()
    settings.chroma_consumer_impl = "chromadb.db.impl.sqlite.SqliteDB"
    with pytest.raises(ValueError, match="must be the same"):
        PersistentClient(tmp_path, settings)
    assert contents(tmp_path) == {}
