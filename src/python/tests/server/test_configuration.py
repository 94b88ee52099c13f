"""Each setting of Chroma's that the server overrides is either honored or refused."""

import json
import os
import subprocess
import sys

import pytest
from stratalog.chroma.server.config import ChromaConfig
from stratalog.errors import InvalidArgumentError

from .conftest import COLLECTIONS


@pytest.fixture
def config(tmp_path):
    def write(text):
        (path := tmp_path / "config.yaml").write_text(text)
        return path

    return write


def test_max_payload_size_bytes(serve, config, data):
    limit = 45 << 20
    front = serve(chroma_config=config(f"max_payload_size_bytes: {limit}\npersist_path: {data}\n"))
    path = f"{COLLECTIONS}/{front.client().create_collection('notes').id}"
    for route, fields, status in [("add", {"embeddings": [[1]]}, 201), ("get", {}, 200)]:
        body = json.dumps({"ids": ["a"]} | fields)
        assert front.http.post(f"{path}/{route}", content=body.ljust(limit)).status_code == status
        assert front.http.post(f"{path}/{route}", content=body.ljust(limit + 1)).status_code == 413


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_file_is_read_in_any_locale(tmp_path, encoding):
    (path := tmp_path / "config.yaml").write_text("# café\nmax_payload_size_bytes: 5\n", encoding)
    script = f"import pathlib, {ChromaConfig.__module__} as c; print(c.ChromaConfig(pathlib.Path({str(path)!r}))._file)"
    ascii_locale = os.environ | {"LC_ALL": "C", "PYTHONCOERCECLOCALE": "0", "PYTHONUTF8": "0"}
    assert b"'max_payload_size_bytes': 5" in subprocess.check_output(
        [sys.executable, "-c", script], env=ascii_locale
    )


def test_sources_of_the_limit(config, monkeypatch):
    def limit(text, flag=None):
        return ChromaConfig(config(text)).policy(None, flag).max_body_bytes

    assert (limit(""), limit("", 5), limit("max_payload_size_bytes: 5", 5)) == (40 << 20, 5, 5)
    with pytest.raises(InvalidArgumentError, match="differs from --max-body-bytes"):
        limit("max_payload_size_bytes: 6", 5)
    for value in ("0", "true", "1.5", "40MB", "null", "{a: 1}"):
        with pytest.raises(InvalidArgumentError, match="positive integers"):
            limit(f"max_payload_size_bytes: {value}")
    monkeypatch.setenv("CHROMA_MAX_PAYLOAD_SIZE_BYTES", "7")
    assert limit("max_payload_size_bytes: 5") == 7


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("port: 9000", "--port"),
        ("listen_address: 0.0.0.0", "--host"),
        ("persist_path: /elsewhere", "--path"),
        ("sqlite_filename: other.db", "sqlite_filename"),
        ("sqlitedb: {url: /elsewhere/db}", "sqlitedb.url"),
        ("segment_manager: {persist_path: /elsewhere}", "segment_manager.persist_path"),
        ("segment_manager: {hnsw_index_pool_cache_config: {memory: {capacity: 1}}}", "segment_manager"),
        ("scorecard_enabled: true", "scorecard_enabled"),
        ("stdout_tracing: true", "stdout_tracing"),
    ],
)
def test_overridden_setting_is_refused(run, config, data, text, advice):
    assert advice in run("serve", "--chroma-config", config(text), status=1)
    assert not data.exists()


def test_settings_that_agree_are_accepted(config, data):
    text = f"port: 8000\nlisten_address: h\npersist_path: {data}\nsqlite_filename: chroma.sqlite3\n"
    ChromaConfig(config(text + "sqlitedb: {hash_type: md5}")).check_location(data, "h", 8000)


def test_variables(data, monkeypatch, caplog):
    monkeypatch.setenv("CHROMA_PORT", "tcp://10.0.0.1:8000")
    monkeypatch.setenv("CHROMA_API_KEY", "{")
    ChromaConfig(None).check_location(data, "h", 8000)
    assert "ignoring CHROMA_PORT" in caplog.text
    monkeypatch.setenv("CHROMA_SQLITEDB__URL", "/elsewhere/db")
    with pytest.raises(InvalidArgumentError, match="sqlitedb.url"):
        ChromaConfig(None)
