"""Secrets stay out of ``repr`` and exceptions, and TLS options are never ignored."""

import os
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
import stratalog
from stratalog.errors import InvalidArgumentError


@pytest.mark.parametrize("options", [{"root_certificate": b"a"}, {"certificate": b"a", "key": b"b"}])
def test_tls_options_are_rejected_for_plaintext_address(options: dict[str, Any]) -> None:
    with pytest.raises(InvalidArgumentError, match="use https://"):
        stratalog.connect("http://127.0.0.1:1", deadline=0, **options)


@pytest.mark.parametrize(
    "address",
    ["port=x password=hunter2", "http://log:hunter2@127.0.0.1:1", "postgres://log:x@hunter2@db/log"],
)
def test_exceptions_hide_password(address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for call in (
        lambda: stratalog.connect(address, deadline=0),
        lambda: stratalog.Ingest.open(Path(address)),
    ):
        with pytest.raises(InvalidArgumentError) as excinfo:
            call()
        assert "hunter2" not in f"{excinfo.value} {excinfo.value!r} {vars(excinfo.value)}"
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("address", ["host=db password=hunter2", "postgres://log:hunter2@db/log"])
def test_chroma_rejects_connection_string_as_path(
    address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    chroma = pytest.importorskip("stratalog.chroma")
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ValueError, match="connection string"):
        chroma.client(address)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.skipif("TEST_POSTGRES" not in os.environ, reason="needs a server from src/postgres/cluster")
def test_repr_hides_password() -> None:
    server, schema = os.environ["TEST_POSTGRES"], f"test_{uuid4().hex}"
    for address in (f"{server}?password=hunter2", server.replace("@", ":x/hunter2@")):
        with stratalog.connect(address, schema=schema, allow_single_node=True) as ingest:
            assert repr(ingest) == f"<Ingest {server.replace('postgres@', '')}, open>"
