"""Tests that directories of Chroma's stock clients are rejected and remain usable by them."""

import shutil
from pathlib import Path

import chromadb
import pytest
import stratalog.chroma
from chromadb import PersistentClient

from .conftest import close_all, file_digests, open_client, open_with_settings, open_with_system
from .test_directory import ClientFactory, add, assert_records


def assert_rejected(path: Path, message: str = "default client") -> None:
    close_all()
    before = file_digests(path)
    for open_plugin in (open_client, open_with_system, open_with_settings, open_with_settings):
        with pytest.raises(RuntimeError, match=message):
            open_plugin(path)
        assert file_digests(path) == before


def unpack_legacy_directory(parent: Path) -> Path:
    shutil.unpack_archive(Path(__file__).parent / "data" / "chroma-0.5.23.tar.xz", parent)
    return parent / "d05"


@pytest.mark.parametrize("count", [0, 10, 1100])
def test_default_client_directory_is_rejected(tmp_path: Path, count: int) -> None:
    client = PersistentClient(tmp_path)
    if count:
        add(client.create_collection("notes", configuration={"hnsw": {"space": "cosine"}}), range(count))
    assert_rejected(tmp_path)
    client = PersistentClient(tmp_path)
    add(client.get_or_create_collection("notes"), range(count, count + 5))
    assert_records(client, "notes", range(count + 5))


def test_legacy_directory_opened_by_default_client_is_rejected(tmp_path: Path) -> None:
    path = unpack_legacy_directory(tmp_path)
    assert_records(PersistentClient(path), "stored", range(95))
    assert_rejected(path)


def test_legacy_directory_is_rejected(tmp_path: Path, open_stock: ClientFactory) -> None:
    path = unpack_legacy_directory(tmp_path)
    assert_rejected(path, "SQLite queue.*stratalog-chroma import")
    assert_records(open_stock(path), "stored", range(95))


def test_collection_created_by_default_client_is_rejected(tmp_path: Path) -> None:
    add(open_client(tmp_path).create_collection("notes"), range(10))
    close_all()
    PersistentClient(tmp_path).create_collection("theirs")
    assert_rejected(tmp_path, "theirs.*Delete those collections")
    PersistentClient(tmp_path).delete_collection("theirs")
    close_all()
    assert_records(open_client(tmp_path), "notes", range(10))


@pytest.mark.parametrize("count", [10, 1100])
def test_directory_stays_usable_after_default_client_reads_it(tmp_path: Path, count: int) -> None:
    add(open_client(tmp_path).create_collection("notes"), range(count))
    close_all()
    collection = PersistentClient(tmp_path).get_or_create_collection("notes")
    assert collection.count() == count
    with pytest.raises(chromadb.errors.ChromaError, match="kept by stratalog"):
        add(collection, range(count, count + 1))
    close_all()
    assert_records(open_client(tmp_path), "notes", range(count))


def test_mismatched_producer_and_consumer_are_rejected(tmp_path: Path) -> None:
    settings = stratalog.chroma.settings()
    settings.chroma_consumer_impl = "chromadb.db.impl.sqlite.SqliteDB"
    with pytest.raises(ValueError, match="must be the same"):
        PersistentClient(tmp_path, settings)
    assert file_digests(tmp_path) == {}


def test_unknown_setting_points_to_the_server() -> None:
    with pytest.raises(ValueError, match="unknown Chroma setting 'service'.*stratalog-chroma serve"):
        stratalog.chroma.settings(service="127.0.0.1:50051")
