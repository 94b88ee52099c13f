"""Fixtures and helpers for the Chroma plug-in tests."""

from collections.abc import Callable, Iterator
from hashlib import sha256
from pathlib import Path

import chromadb
import pytest
import stratalog.chroma
from chromadb.api.client import Client
from chromadb.api.shared_system_client import SharedSystemClient
from chromadb.config import Settings, System
from chromadb.ingest import Producer


@pytest.fixture(params=["memory", "disk"])
def log(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[stratalog.chroma.StrataLog]:
    """Yield the log of a running Chroma system."""
    options = {} if request.param == "memory" else {"is_persistent": True, "persist_directory": str(tmp_path)}
    system = System(stratalog.chroma.settings(allow_reset=True, **options))
    system.start()
    producer = system.instance(Producer)
    assert isinstance(producer, stratalog.chroma.StrataLog)
    producer.reset_state()  # In-memory databases are shared within a process.
    yield producer
    system.stop()


@pytest.fixture
def open_stock() -> Callable[[Path], chromadb.ClientAPI]:
    """Return a factory for ``SegmentAPI`` clients that use SQLite's queue."""
    settings = Settings(chroma_api_impl="chromadb.api.segment.SegmentAPI")
    return lambda path: chromadb.PersistentClient(str(path), settings)


@pytest.fixture(autouse=True)
def close_clients_after_test() -> Iterator[None]:
    yield
    close_all()


def close_all() -> None:
    """Stop and evict the systems that Chroma caches. It does not save its indexes, as after a crash."""
    for system in SharedSystemClient._identifier_to_system.values():
        system.stop()
    SharedSystemClient.clear_system_cache()


def file_digests(directory: Path) -> dict[Path, bytes | None]:
    """Return a digest of every file under ``directory``, and ``None`` for every subdirectory."""
    return {
        path: sha256(path.read_bytes()).digest() if path.is_file() else None for path in directory.rglob("*")
    }


def open_client(path: Path, **overrides: object) -> chromadb.ClientAPI:
    return chromadb.PersistentClient(path, stratalog.chroma.settings(**overrides))


def open_with_settings(path: Path) -> chromadb.ClientAPI:
    """Open a client with the three documented settings."""
    log = "stratalog.chroma.StrataLog"
    api = "chromadb.api.segment.SegmentAPI"
    settings = Settings(chroma_api_impl=api, chroma_producer_impl=log, chroma_consumer_impl=log)
    return chromadb.PersistentClient(path, settings)


def open_with_system(path: Path) -> chromadb.ClientAPI:
    """Open a client on a running system, which creates its components in a different order."""
    system = System(stratalog.chroma.settings(is_persistent=True, persist_directory=str(path)))
    system.start()
    return Client.from_system(system)
