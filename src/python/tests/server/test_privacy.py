"""Other users of the machine cannot learn the names and IDs with which Chroma's own port accepts writes."""

import os
import shutil
import socket
import stat
import sys
from pathlib import Path
from unittest.mock import patch

import psutil
import pytest
from stratalog.chroma.cli import main
from stratalog.chroma.store import child
from stratalog.chroma.store.engine import Engine

from ..conftest import files_containing
from ..store.conftest import connect, store_of


@pytest.fixture(autouse=True)
def default_umask():
    previous = os.umask(0o022)
    yield
    os.umask(previous)


def exposed(root, secret):
    """Return the files with ``secret`` that are not below a private directory in ``root``."""

    def is_private(path):
        return any(
            not (root / parent).stat().st_mode & 0o077 for parent in path.relative_to(root).parents[:-1]
        )

    files = files_containing(root, secret.encode())
    assert files
    return [path for path in files if not is_private(path)]


def tenant_of(client):
    return store_of(client).engine.tenant


def open_up(data):
    for name in ("log", "cache"):
        (data / name).chmod(0o755)


def test_new_directories_are_private(data, run, tmp_path, caplog):
    with connect(data) as client:
        client.create_collection("notes").add("a", [1])
        assert not exposed(data, tenant_of(client))
        run("backup", backup := tmp_path / "backup")
        assert not exposed(backup, tenant_of(client))
        client.repair()
        assert not exposed(data, tenant_of(client))
    run("export", exported := tmp_path / "exported")
    assert stat.S_IMODE(exported.stat().st_mode) == 0o700
    run("import", data, path=(imported := tmp_path / "imported"))
    shutil.rmtree(data / "cache")
    run("repair", "--all")
    for path in (data, imported):
        assert [stat.S_IMODE((path / name).stat().st_mode) for name in ("log", "cache")] == [0o700] * 2
    assert "other users" not in caplog.text


@pytest.mark.parametrize("owner", ["client", "server", "fork", "repair"])
def test_existing_directory_becomes_private(owner, data, serve, run, caplog, monkeypatch):
    with connect(data) as client:
        client.create_collection("notes").add("a", [1])
        tenant = tenant_of(client)
    open_up(data)
    assert {path.relative_to(data).parts[0] for path in exposed(data, tenant)} == {"log", "cache"}
    if owner == "server":
        serve()
    elif owner == "repair":
        run("repair", "notes")
    else:
        if owner == "fork":
            monkeypatch.setattr(Engine, "host", -1)
        with connect(data) as client:
            assert tenant_of(client) == tenant and store_of(client).engine.remote == (owner == "fork")
    assert not exposed(data, tenant)
    assert owner == "server" or "repair --all" in caplog.text


def test_cache_that_is_replaced_while_in_use_becomes_private(data):
    with connect(data) as client:
        (data / "cache").chmod(0o755)
        client.repair()
        assert not exposed(data, tenant_of(client))


def test_directory_that_cannot_become_private(data, token, capsys, caplog, monkeypatch):
    connect(data).close()
    open_up(data)
    with patch.object(Path, "chmod", side_effect=PermissionError), patch("signal.signal"):
        assert main(["serve", f"--path={data}", "--port=0", f"--token-file={token}"]) == 1
        assert f"other users can read {data / 'log'}" in capsys.readouterr().err
        connect(data).close()
        assert "other users" not in caplog.text  # An embedded Chroma has no port.
        monkeypatch.setattr(Engine, "host", -1)
        connect(data).close()
        assert "through Chroma's port" in caplog.text


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_listener_of_another_user_is_not_chroma(monkeypatch):
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        port = listener.getsockname()[1]
        assert not child._is_our_listener(port)
        listener.listen()
        assert child._is_our_listener(port)
        monkeypatch.setattr(os, "geteuid", lambda: 12345)
        assert not child._is_our_listener(port)


def test_port_of_a_crashed_chroma_cannot_be_taken(tmp_path):
    with open(os.devnull) as lock:
        chroma = child.Child(tmp_path / "cache", lock.fileno(), 30)
        try:
            chroma.start_empty()
            psutil.Process(chroma._pid).kill()
            chroma._ending.result()
            with pytest.raises(OSError, match="in use"):
                socket.create_server(("127.0.0.1", int(chroma.url.rpartition(":")[2])))
        finally:
            chroma.stop()
