"""Tests for a Chroma database whose log is stored by a service."""

import shutil
from pathlib import Path
from uuid import UUID

import pytest
import stratalog
import stratalog.chroma
from chromadb.api import ClientAPI
from chromadb.api.shared_system_client import SharedSystemClient

from ..conftest import service
from .conftest import close_all
from .test_directory import FREQUENT_SAVES, add, assert_records


def address(url: str) -> str:
    return url.removeprefix("http://")


def create_notes(client: ClientAPI) -> UUID:
    collection = client.create_collection("notes", embedding_function=None)
    add(collection, range(10))
    return collection.id


def test_records_survive_client_restart(tmp_path: Path) -> None:
    with service(tmp_path / "log") as url:
        client = stratalog.chroma.client(tmp_path / "data", service=address(url))
        add(client.create_collection("notes", metadata=FREQUENT_SAVES), range(500))
        assert_records(client, "notes", range(500))
        id = client.get_collection("notes", embedding_function=None).id
        close_all()
        client = stratalog.chroma.client(tmp_path / "data", service=address(url))
        add(client.get_collection("notes", embedding_function=None), range(500, 510))
        assert_records(client, "notes", range(510))
        with stratalog.connect(url) as ingest:
            assert [record.id for record in ingest.collection(id).read()][-1] == "509"
        client.delete_collection("notes")
        with stratalog.connect(url) as ingest:
            assert list(ingest.collection(id).read()) == []


def test_reset_deletes_only_own_collections(tmp_path: Path) -> None:
    with service(tmp_path / "log") as url, stratalog.connect(url) as ingest:
        ingest.collection("others").append([{"id": "a"}])
        client = stratalog.chroma.client(tmp_path / "data", service=address(url))
        id = create_notes(client)
        close_all()
        client = stratalog.chroma.client(tmp_path / "data", service=address(url), allow_reset=True)
        client.reset()
        assert list(ingest.collection(id).read()) == []
        assert len(list(ingest.collection("others").read())) == 1
        create_notes(client)
        assert_records(client, "notes", range(10))


def test_directory_rejects_different_log(tmp_path: Path) -> None:
    with service(tmp_path / "log") as url, service(tmp_path / "other") as other_url:
        client = stratalog.chroma.client(tmp_path / "data", service=address(url))
        add(client.create_collection("notes", metadata=FREQUENT_SAVES), range(500))
        close_all()
        with stratalog.connect(other_url) as ingest:  # Put this log ahead, so that only its ID is wrong.
            ingest.collection("others").append([{"id": str(k)} for k in range(9000)])
        with pytest.raises(RuntimeError, match="belongs to log"):
            stratalog.chroma.client(tmp_path / "data", service=address(other_url))
        with pytest.raises(RuntimeError, match="is kept by the log service at"):
            stratalog.chroma.client(tmp_path / "data")
        local = stratalog.chroma.client(tmp_path / "local")
        add(local.create_collection("notes", embedding_function=None), range(10))
        close_all()
        with pytest.raises(RuntimeError, match="is kept by stratalog"):
            stratalog.chroma.client(tmp_path / "local", service=address(url))
        assert not SharedSystemClient._identifier_to_system


def test_rolled_back_service_is_rejected(tmp_path: Path) -> None:
    with service(tmp_path / "log") as url, stratalog.connect(url) as ingest:
        ingest.collection("others").append([{"id": "a"}])
    shutil.copytree(tmp_path / "log", tmp_path / "backup")  # Unlike a snapshot, this keeps the log ID.
    with service(tmp_path / "log") as url:
        create_notes(stratalog.chroma.client(tmp_path / "data", service=address(url)))
        close_all()
    with service(tmp_path / "backup") as url, pytest.raises(RuntimeError, match="but the log ends at"):
        stratalog.chroma.client(tmp_path / "data", service=address(url))


def test_service_can_restart_before_first_write(tmp_path: Path) -> None:
    with service(tmp_path / "log") as url:
        client = stratalog.chroma.client(tmp_path / "data", service=address(url))
    with service(tmp_path / "log", address(url)):
        create_notes(client)
        close_all()
        assert_records(stratalog.chroma.client(tmp_path / "data", service=address(url)), "notes", range(10))


def test_invalid_address_is_rejected() -> None:
    with pytest.raises(ValueError, match=r"must be a host and port, such as 127.0.0.1:50051$"):
        stratalog.chroma.client(service="http://here")


def test_unknown_setting_is_rejected() -> None:
    with pytest.raises(ValueError, match="unknown Chroma setting 'token'"):
        stratalog.chroma.client(service="127.0.0.1:50051", token="secret")


def test_token_is_read_from_environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "token").write_text("secret")
    monkeypatch.setenv("STRATALOG_TOKEN_FILE", str(tmp_path / "token"))
    monkeypatch.setenv("STRATALOGD_TOKEN", "secret")
    with service(tmp_path / "log") as url:
        client = stratalog.chroma.client(tmp_path / "data", service=address(url))
        create_notes(client)
        assert_records(client, "notes", range(10))
        close_all()
        monkeypatch.delenv("STRATALOGD_TOKEN")
        with pytest.raises(stratalog.errors.InvalidArgumentError, match="missing bearer token"):
            stratalog.chroma.client(tmp_path / "other", service=address(url))
