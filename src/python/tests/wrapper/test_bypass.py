"""Writes through an unwrapped client must reach the history or cause an error."""

import os
import sys
from shutil import copytree, rmtree
from unittest.mock import Mock

import numpy as np
import pytest
import stratalog
from stratalog.chroma import IncompleteHistoryError
from stratalog.chroma.wrapper import original, survey
from stratalog.chroma.wrapper.applier import Applier
from stratalog.errors import ConflictError, RetryError

from .conftest import kill, persistent, rebuild, unapplied, wait_until, wrap
from .workload import contents

CHANGES = {
    "add": lambda c: c.add(list("defghij"), np.ones((7, 3))),
    "replace": lambda c: (c.delete("c"), c.add("d", [0, 0, 1], {"time": 1.7e9}, "z")),
    "document": lambda c: c.update("a", [1, 0, 0], documents="new"),
    "metadata": lambda c: c.update("a", metadatas={"new": True}),
    "list": lambda c: c.update("a", metadatas={"new": [1.5]}),
    "float": lambda c: c.update("a", metadatas={"time": 1.7e9 + 0.01}),
    "embedding": lambda c: c.update("a", [1, 0.01, 0]),
    "length": lambda c: c.update("a", [2, 0, 0]),
    "swap": lambda c: c.update(["a", "b"], [[0, 1, 0], [1, 0, 0]]),
    "drop": lambda c: c._client.delete_collection(c.name),
}


def fill(client, *names):
    for name in names:
        client.create_collection(name).add(list("abc"), np.eye(3), [{"time": 1.7e9}] * 3, list("xyz"))


def assert_all_changes_are_found(target, log):
    report = rebuild(target, log, allow_incomplete=True)
    assert report.collections == dict.fromkeys([*CHANGES, "untouched"], 3)
    assert sorted(warning.split("'")[1] for warning in report.warnings) == sorted(CHANGES)


def test_rebuild_refuses_history_with_missing_writes(stock, fresh, ingest):
    with wrap(stock, ingest, history=True) as client:
        fill(client, "main")
        CHANGES["add"](stock.get_collection("main"))
    with pytest.raises(IncompleteHistoryError, match="10 records instead of 3"):
        rebuild(fresh, ingest)
    assert not fresh.list_collections()
    wrap(stock, ingest, resync=True).close()
    assert rebuild(fresh, ingest).collections == {"main": 10}


def test_rebuild_says_when_it_cannot_check_the_history(stock, tmp_path, log, fresh, monkeypatch):
    monkeypatch.setattr(survey.Surveyor, "record", Mock())  # As after a crash, no survey is stored.
    with wrap(stock, log, history=True) as client:
        fill(client, "main")
        CHANGES["add"](stock.get_collection("main"))
    rmtree(tmp_path / "chroma")
    (warning,) = rebuild(fresh, log).warnings
    assert "['main'] could not be compared" in warning


@pytest.mark.parametrize("remote", [False, True])
def test_close_records_changes_although_the_original_is_lost(remote, request, tmp_path, log, fresh):
    server = request.getfixturevalue("server") if remote else None
    stock = server.client if remote else request.getfixturevalue("stock")
    with wrap(stock, log, history=True) as client:
        fill(client, *CHANGES, "untouched")
        client.flush()
        for name, change in CHANGES.items():
            change(stock.get_collection(name))
    kill(server.process) if remote else rmtree(tmp_path / "chroma")
    assert_all_changes_are_found(fresh, log)


@pytest.mark.parametrize("remote", [False, True])
def test_rebuild_finds_changes_after_close(remote, request, log, fresh):
    stock = request.getfixturevalue("server").client if remote else request.getfixturevalue("stock")
    with wrap(stock, log, history=True) as client:
        fill(client, *CHANGES, "untouched")
    for name, change in CHANGES.items():
        change(stock.get_collection(name))
    assert_all_changes_are_found(fresh, log)


def test_rebuild_finds_changes_beside_an_open_client(stock, fresh):
    with stratalog.Ingest.ephemeral() as ingest, wrap(stock, ingest, history=True) as client:
        fill(client, "main")
        client.flush()
        CHANGES["add"](stock.get_collection("main"))
        fill(stock, "created")
        client.get_collection("main").add("backlog", [1, 2, 3])
        assert rebuild(fresh, ingest, allow_incomplete=True).warnings == [
            "collection 'created' was created outside the log",
            "collection 'main' was changed outside the log: it has 10 records instead of 3",
        ]


def test_rebuild_surveys_again_if_the_backlog_was_applied_meanwhile(stock, fresh, monkeypatch):
    monkeypatch.setattr(survey, "inspect", lambda *where: (client.flush(), original.inspect(*where))[1])
    with stratalog.Ingest.ephemeral() as ingest, wrap(stock, ingest, history=True) as client:
        fill(client, "main")
        stock.get_collection("main").add("d", [1, 2, 3])
        with pytest.raises(IncompleteHistoryError, match="4 records instead of 3"):
            rebuild(fresh, ingest)


def test_interrupted_batch_explains_only_its_own_records(stock, fresh, log, monkeypatch):
    with unapplied(stock, log, history=True) as client:
        fill(client, "clean", "changed")
    monkeypatch.setattr(Applier, "_advance", Mock(side_effect=OSError))
    client = wrap(stock, log, linger=0)
    CHANGES["add"](stock.get_collection("changed"))
    wait_until(lambda: stock.get_collection("changed").count() == 10)
    with pytest.raises(RetryError):
        client.close(0)
    report = rebuild(fresh, log, allow_incomplete=True)
    assert report.warnings == [
        "collection 'changed' was changed outside the log: it has 10 records instead of 0"
    ]


def test_close_captures_new_and_modified_collections(stock, fresh, log):
    with wrap(stock, log, history=True) as client:
        fill(client, "main")
        fill(stock, "created")
        stock.get_collection("main").modify("renamed")
    assert rebuild(fresh, log).collections == {"created": 3, "renamed": 3}
    assert contents(fresh) == contents(stock)


@pytest.mark.parametrize("change", ["embedding", "drop"])
def test_wrap_refuses_changes_until_resync(change, stock, fresh, log, tmp_path):
    with wrap(stock, log, history=True) as client:
        fill(client, "main", "other")
    CHANGES[change](stock.get_collection("main"))
    for _ in range(2):
        with pytest.raises(ConflictError, match="'main' was changed outside the log"):
            wrap(stock, log)
    (tmp_path / "chroma").rename(tmp_path / "away")
    with pytest.raises(IncompleteHistoryError, match="'main'"):
        rebuild(fresh, log)
    (tmp_path / "away").rename(tmp_path / "chroma")
    wrap(stock, log, resync=True).close()
    rebuild(fresh, log)
    assert contents(fresh) == contents(stock)


def test_change_that_wrap_does_not_read_is_found_later(stock, fresh, log, monkeypatch):
    monkeypatch.setattr(survey, "MAX_OPEN_SCAN", 2)
    with wrap(stock, log, history=True) as client:
        fill(client, "main")
    CHANGES["metadata"](stock.get_collection("main"))
    with wrap(stock, log) as client:
        client.get_collection("main").add("d", [1, 2, 3])
    with pytest.raises(IncompleteHistoryError, match="metadata"):
        rebuild(fresh, log)


def test_rounding_is_not_a_change(stock, server, log, monkeypatch):
    monkeypatch.setattr("stratalog.chroma.wrapper.database.PAGE_RECORDS", 64)
    random = np.random.default_rng(0)
    numbers = (random.random(300) * 10.0 ** random.integers(-30, 30, 300)).tolist()
    vectors = random.standard_normal((300, 384)) * 10.0 ** random.integers(-5, 5, (300, 1))
    vectors[0] = 0
    collection = stock.create_collection("main", metadata={"hnsw:space": "cosine", "pi": numbers[0]})
    collection.add(list(map(str, range(300))), vectors, [{"one": x, "many": [x, -x]} for x in numbers])
    wrap(stock, log, history=True).close()
    assert rebuild(server.client, log)[1:] == ({"main": 300}, [])


def test_lists_of_a_deleted_collection_do_not_prevent_rebuild(stock, fresh, log):
    with wrap(stock, log, history=True) as client:
        client.create_collection("old").add("a", [1], {"tags": ["deleted"]})
        client.flush()
        client.delete_collection("old")
        client.create_collection("new").add("b", [1])
    assert rebuild(fresh, log).collections == {"new": 1}
    assert fresh.get_collection("new").get()["metadatas"] == [None]


def test_failed_rebuild_leaves_no_lists_behind(stock, fresh, log):
    with wrap(stock, log, history=True) as client:
        client.create_collection("main").add(["a", "b"], [[1], [2]], [{"tags": ["deleted"]}, None])
        client.flush()
        stock.get_collection("main").delete("a")
    with pytest.raises(IncompleteHistoryError):
        rebuild(fresh, log)
    wrap(stock, log, resync=True).close()
    rebuild(fresh, log)
    assert fresh.get_collection("main").get()["metadatas"] == [None]


def test_working_directory_does_not_disable_the_survey(stock, fresh, log, tmp_path, monkeypatch):
    with wrap(stock, log, history=True) as client:
        fill(client, "main")
    CHANGES["add"](stock.get_collection("main"))
    (tmp_path / "random.py").touch()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(filter(None, sys.path)))
    with pytest.raises(IncompleteHistoryError):
        rebuild(fresh, log)


def test_older_backup_does_not_prevent_rebuild(tmp_path, log, fresh):
    for name in ("first", "second"):
        with persistent(tmp_path / "chroma") as stock, wrap(stock, log, history=True) as client:
            client.get_or_create_collection("main").add(name, [1])
        copytree(tmp_path / "chroma", tmp_path / name)
    rmtree(tmp_path / "chroma")
    (tmp_path / "first").rename(tmp_path / "chroma")
    with persistent(tmp_path / "chroma") as stock, pytest.raises(ConflictError, match="older"):
        wrap(stock, log)
    assert rebuild(fresh, log).collections == {"main": 2}


@pytest.mark.parametrize("hangs", [False, True])
def test_damaged_original_does_not_prevent_rebuild(hangs, stock, fresh, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(original, "SILENCE_SECONDS", 2)
    with stratalog.Ingest.ephemeral() as log:
        with wrap(stock, log, history=True) as client:
            client.create_collection("main", configuration={"hnsw": {"sync_threshold": 2}}).add(
                list("abc"), np.eye(3)
            )
        (header,) = tmp_path.glob("chroma/*/header.bin")
        header.write_bytes(header.read_bytes()[:10])
        if hangs:  # Chroma does not hang on every truncated header, but opening a FIFO always blocks.
            header.unlink()
            os.mkfifo(header)
        (tmp_path / "chroma/chroma.sqlite3").touch()
        assert rebuild(fresh, log).collections == {"main": 3}
    assert not hangs or "could not check" in caplog.text
