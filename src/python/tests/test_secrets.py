"""Secrets stay out of ``repr`` and exceptions, and TLS options are never ignored."""

from pathlib import Path
from typing import Any

import pytest
import stratalog
from stratalog.errors import InvalidArgumentError

POSTGRES = [
    "postgres://log:x@hunter2@db/log",
    "postgresql://db/log?password=hunter2",
    "a=postgres://log:hunter2@north/log b=postgres://south/log",
    "port=x password=hunter2",
]


@pytest.mark.parametrize("options", [{"root_certificate": b"a"}, {"certificate": b"a", "key": b"b"}])
def test_tls_options_are_rejected_for_plaintext_address(options: dict[str, Any]) -> None:
    with pytest.raises(InvalidArgumentError, match="use https://"):
        stratalog.connect("http://127.0.0.1:1", deadline=0, **options)


@pytest.mark.parametrize("address", [*POSTGRES, "http://log:hunter2@127.0.0.1:1"])
def test_address_is_refused_without_its_password(
    address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for call in (
        lambda: stratalog.connect(address, deadline=0),
        lambda: stratalog.Ingest.open(Path(address)),
        lambda: stratalog.Log.open(address, read_only=True),
        lambda: stratalog.Log.ephemeral().snapshot(address),
        lambda: stratalog.restore("backup", address),
        lambda: stratalog.restore(address, "log"),
        lambda: stratalog.repair("damaged", address),
        lambda: stratalog.repair(address, "log"),
        lambda: stratalog.verify(address),
    ):
        with pytest.raises(InvalidArgumentError) as excinfo:
            call()
        assert ("stratalogd --backend" in str(excinfo.value)) == (address in POSTGRES)
        assert "hunter2" not in f"{excinfo.value} {excinfo.value!r} {vars(excinfo.value)}"
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("address", ["host=db password=hunter2", "postgres://log:hunter2@db/log"])
def test_plugin_rejects_connection_string_as_path(
    address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    chroma = pytest.importorskip("stratalog.chroma")
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ValueError, match="stratalogd --backend"):
        chroma.settings(is_persistent=True, persist_directory=address)
    assert list(tmp_path.iterdir()) == []
