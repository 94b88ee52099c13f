"""The ``rebuild``, ``status`` and ``dead-letters`` subcommands."""

import importlib
import json
import os
import sys
from datetime import datetime
from unittest.mock import patch

import chromadb
import pytest
import stratalog.chroma
from stratalog.chroma import RejectedError
from stratalog.chroma.wrapper.replica import Replica

from ..test_secrets import POSTGRES
from ..wrapper.conftest import kill, persistent, unapplied, wait_until, wrap
from ..wrapper.workload import contents

DATABASES = "/api/v2/tenants/acme/databases"


def test_recovery_beside_a_server_and_after_its_crash(serve, run, tmp_path):
    front = serve(history_window="7d", max_lag="inf")
    front.http.post("/api/v2/tenants", json={"name": "acme"}).raise_for_status()
    for name in ("full", "empty", "gone"):
        front.http.post(DATABASES, json={"name": name}).raise_for_status()
    for name in ("full", "gone"):
        front.client(tenant="acme", database=name).create_collection("main").add(["a", "b"], [[1], [2]])
    front.http.delete(f"{DATABASES}/gone").raise_for_status()
    collection = front.client(tenant="acme", database="full").get_collection("main")
    assert collection.count() == 2
    collection.delete("a")

    status = json.loads(run("status", "--json", "--tenant", "acme"))
    assert status["owner"] == f"process {front.process.pid}"
    empty, full, gone = status["databases"]
    assert (full["collections"], full["backlog"], full["window_seconds"]) == (["main"], 1, 7 * 24 * 3600)
    assert gone["deleted"] and not empty["deleted"]
    assert "not empty" in run("rebuild", "--path", tmp_path / "chroma", status=1)
    assert "main: 1 record(s)" in run("rebuild", "--path", tmp_path / "live")

    collection.add("c", [3])
    kill(front.process)
    wait_until(lambda: "Owner: none" in run("status"))
    assert "Backlog:      2 record(s)" in run("status", "--database", "full")
    assert "main: 2 record(s)" in run("rebuild", "--path", tmp_path / "offline")
    front = serve(path=tmp_path / "live")  # It receives the write that followed its rebuild.
    assert sorted(database["name"] for database in front.http.get(DATABASES).json()) == ["empty", "full"]
    assert front.client(tenant="acme", database="full").get_collection("main").get()["ids"] == ["b", "c"]
    front.client(tenant="acme", database="empty").create_collection("new").add("a", [1])
    front.http.post(DATABASES, json={"name": "later"}).raise_for_status()
    (later,) = json.loads(run("status", "--json", "--database", "later"))["databases"]
    assert (later["history"], later["window_seconds"]) == (True, 7 * 24 * 3600)
    assert front.stop() == 0 and not list(tmp_path.glob("log/rebuild-*"))

    with persistent(tmp_path / "live") as stock:
        stock.set_tenant("acme", "full")
        stock.get_collection("main").add("bypass", [4])
    error = run("rebuild", "--path", tmp_path / "refused", "--database", "full", status=1)
    assert "3 records instead of 2" in error and "--resync" in error


def test_rebuild_is_all_or_nothing(server, run, tmp_path):
    target = ("--upstream", f"http://127.0.0.1:{server.port}")
    with persistent(tmp_path / "chroma") as stock:
        stock._server.create_database("other")
        with wrap(stock, tmp_path / "log", history=True) as client:
            client.create_collection("main").add("a", [1])
            until = datetime.now().isoformat()
            client.set_database("other")
            client.create_collection("main")
            stock._server._add(["bypass"], client.get_collection("main").id, [[1]], database="other")
        for arguments in (target, ("--path", tmp_path / "new")):
            assert "--allow-incomplete" in run("rebuild", *arguments, status=1)
        assert not server.client.list_collections()
        assert "other" not in run("rebuild", "--path", tmp_path / "new", "--until", until)
        run("rebuild", *target, "--allow-incomplete")
        assert contents(server.client) == contents(stock)
        assert chromadb.HttpClient("127.0.0.1", server.port, database="other").count_collections() == 1
        kill(server.process)
        assert "cannot reach Chroma" in run("rebuild", *target, status=1)


@pytest.mark.parametrize("address", ["http://127.0.0.1:1", *POSTGRES])
def test_address_is_refused_as_a_directory(address, run, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for command in (["serve", "--path", "new"], ["rebuild", "--path", "new"], ["status"], ["dead-letters"]):
        error = run(*command, log=address, status=1)
        assert "expected a local directory" in error and "hunter2" not in error
    for command in ("serve", "rebuild"):
        error = run(command, "--path", address, status=1)
        assert "connection string" in error and "hunter2" not in error
    assert not os.listdir(tmp_path)


def test_unknown_flag_is_refused(run, tmp_path, capsys):
    with pytest.raises(SystemExit):
        run("serve", "--path", tmp_path / "chroma", "--takeover=hunter2")
    assert "--takeover; the log is a local directory" in capsys.readouterr().err
    assert not os.listdir(tmp_path)


def test_advice_names_options(run, tmp_path):
    with persistent(tmp_path / "chroma") as stock, wrap(stock, tmp_path / "log") as client:
        client.create_collection("main")
    with patch("signal.signal"), patch.dict(os.environ):
        error = run("serve", "--path", tmp_path / "other", "--port", 0, status=1)
    assert "`stratalog-chroma rebuild`" in error and "serve with --resync" in error


def test_dead_letters_and_refusals(run, tmp_path):
    assert "no log" in run("status", status=1) and not (tmp_path / "log").exists()
    with persistent(tmp_path / "chroma") as stock:
        with unapplied(stock, tmp_path / "log") as client:
            client.create_collection("kept")
            client.create_collection("lost").add("a", [1, 2], {"k": [1]}, "text")
        assert run("dead-letters") == ""
        stock.delete_collection("lost")
        with pytest.raises(RejectedError):
            wrap(stock, tmp_path / "log").close()
    letter = json.loads(run("dead-letters"))
    assert (letter["database"], letter["collection"]) == ("default_database", "lost")
    assert letter["record"].items() >= {"id": "a", "embedding": [1, 2], "metadata": {"k": [1]}}.items()
    assert "Dead letters: 1" in run("status")
    assert "no such database" in run("dead-letters", "--database", "missing", status=1)
    assert "no history" in run("rebuild", "--path", tmp_path / "new", status=1)


def test_interrupted_rebuild_leaves_an_empty_directory(run, tmp_path):
    with persistent(tmp_path / "chroma") as stock, wrap(stock, tmp_path / "log", history=True) as client:
        client.create_collection("main").add("a", [1])
    with patch.object(Replica, "_add", side_effect=KeyboardInterrupt):
        assert "interrupted" in run("rebuild", "--path", tmp_path / "new", status=130)
    assert not os.listdir(tmp_path / "new")


def test_missing_extra_is_named(run, tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "uvicorn", None)
    assert "[chroma] extra" in run("serve", "--path", tmp_path / "chroma", status=1)
    monkeypatch.setitem(sys.modules, "hnswlib", None)
    with pytest.raises(ModuleNotFoundError, match=r"\[chroma-plugin\] extra"):
        stratalog.chroma.settings()
    monkeypatch.setitem(sys.modules, "chromadb", None)
    with pytest.raises(ModuleNotFoundError, match=r"\[chroma\] extra"):
        importlib.reload(stratalog.chroma)
