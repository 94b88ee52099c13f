"""Chroma's local database with its log at a service."""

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
from .test_directory import add, has_all


def address(url: str) -> str:
    return url.removeprefix("http://")


def add_some(client: ClientAPI) -> UUID:
    collection = client.create_collection("notes", embedding_function=None)
    add(collection, range(10))
    return collection.id


def test_a_query_sees_what_was_added_also_after_a_restart(tmp_path: Path) -> None:
    with service(tmp_path / "log") as url:
        client = stratalog.chroma.client(tmp_path / "data", service=address(url))
        add(client.create_collection("notes", embedding_function=None), range(2500))
        has_all(client, "notes", range(2500))
        id = client.get_collection("notes", embedding_function=None).id
        close_all()
        client = stratalog.chroma.client(tmp_path / "data", service=address(url))
        add(client.get_collection("notes", embedding_function=None), range(2500, 2510))
        has_all(client, "notes", range(2510))
        with stratalog.connect(url) as others:
            assert [record.id for record in others.read(id)][-1] == "2509"
        client.delete_collection("notes")
        with stratalog.connect(url) as others:
            assert list(others.read(id)) == []


def test_a_reset_empties_its_collections_and_no_other(tmp_path: Path) -> None:
    with service(tmp_path / "log") as url, stratalog.connect(url) as others:
        others.submit("others", [{"id": "a"}])
        client = stratalog.chroma.client(tmp_path / "data", service=address(url))
        id = add_some(client)
        close_all()
        client = stratalog.chroma.client(tmp_path / "data", service=address(url), allow_reset=True)
        client.reset()
        assert list(others.read(id)) == []
        assert len(list(others.read("others"))) == 1
        add_some(client)
        has_all(client, "notes", range(10))


def test_a_directory_stays_with_its_log(tmp_path: Path) -> None:
    with service(tmp_path / "log") as url, service(tmp_path / "other") as other:
        client = stratalog.chroma.client(tmp_path / "data", service=address(url))
        add(client.create_collection("notes", embedding_function=None), range(2500))
        close_all()
        with stratalog.connect(other) as others:  # its SeqIds go further
            others.submit("others", [{"id": str(k)} for k in range(9000)])
        with pytest.raises(RuntimeError, match="expected the log that this directory was on"):
            stratalog.chroma.client(tmp_path / "data", service=address(other))
        with pytest.raises(RuntimeError, match="is kept by the log service at"):
            stratalog.chroma.client(tmp_path / "data")
        local = stratalog.chroma.client(tmp_path / "local")
        add(local.create_collection("notes", embedding_function=None), range(10))
        close_all()
        with pytest.raises(RuntimeError, match="is kept by stratalog"):
            stratalog.chroma.client(tmp_path / "local", service=address(url))
        assert not SharedSystemClient._identifier_to_system


def test_a_service_that_was_rolled_back_is_refused(tmp_path: Path) -> None:
    with service(tmp_path / "log") as url, stratalog.connect(url) as others:
        others.submit("others", [{"id": "a"}])
    shutil.copytree(tmp_path / "log", tmp_path / "backup")  # Unlike a snapshot, a file copy keeps the log's id.
    with service(tmp_path / "log") as url:
        add_some(stratalog.chroma.client(tmp_path / "data", service=address(url)))
        close_all()
    with service(tmp_path / "backup") as url, pytest.raises(RuntimeError, match="but the log ends at"):
        stratalog.chroma.client(tmp_path / "data", service=address(url))


def test_the_service_may_restart_before_the_first_write(tmp_path: Path) -> None:
    with service(tmp_path / "log") as url:
        client = stratalog.chroma.client(tmp_path / "data", service=address(url))
    with service(tmp_path / "log", address(url)):
        add_some(client)
        close_all()
        has_all(stratalog.chroma.client(tmp_path / "data", service=address(url)), "notes", range(10))


def test_an_address_that_is_none_is_refused() -> None:
    with pytest.raises(ValueError, match=r"must be a host and port, such as 127.0.0.1:50051$"):
        stratalog.chroma.client(service="http://here")


def test_a_setting_that_is_none_is_refused() -> None:
    with pytest.raises(ValueError, match="expected settings of Chroma's, found token"):
        stratalog.chroma.client(service="127.0.0.1:50051", token="secret")


def test_the_token_comes_from_a_variable_that_the_service_does_not_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "token").write_text("secret")
    monkeypatch.setenv("STRATALOG_TOKEN_FILE", str(tmp_path / "token"))
    monkeypatch.setenv("STRATALOGD_TOKEN", "secret")
    with service(tmp_path / "log") as url:
        client = stratalog.chroma.client(tmp_path / "data", service=address(url))
        add_some(client)
        has_all(client, "notes", range(10))
        close_all()
        monkeypatch.delenv("STRATALOGD_TOKEN")
        with pytest.raises(stratalog.errors.InvalidArgumentError, match="missing bearer token"):
            stratalog.chroma.client(tmp_path / "other", service=address(url))
