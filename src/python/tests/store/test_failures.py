"""A failing write or collection must not block the others, and an outage must not discard writes."""

import json
import os
from unittest.mock import Mock

import numpy as np
import pytest
from chromadb.errors import ChromaError, InternalError, InvalidArgumentError, RateLimitError
from stratalog.chroma import RejectedError
from stratalog.chroma.store import files, tasks, validation
from stratalog.chroma.store.directory import Directory
from stratalog.chroma.store.engine import Engine
from stratalog.errors import ConflictError, RetryError

from ..conftest import wait_until
from .conftest import connect, fail, refilled, state_of, store_of, unapplied
from .workload import contents

pytestmark = pytest.mark.usefixtures("no_delays")


def has_bad(id, records):
    return any(record.id == "bad" for record in records)


def test_calls_that_chroma_cannot_execute_raise(data):
    with connect(data) as client:
        collection = client.create_collection("main")
        largest = dict.fromkeys(map(str, range(5460)), 1) | {"list": [1] * 5461}
        collection.add("a", [1], largest, "text")
        with pytest.raises(ChromaError, match="too large"):
            collection.delete(where={"$or": [{"k": number} for number in range(1000)]})
        with pytest.raises(InternalError, match="Error finding id"):
            collection.query([1], ids=["a", "missing"])
        with pytest.raises(InternalError, match="Error finding id"):
            collection.query([1], ids=["a", *map(str, range(40_000))])  # More than one SQL statement can have.
        for extra in ({"one more": 1}, {"one more": [1]}):
            with pytest.raises(ChromaError, match="5461"):
                collection.add("b", [1], largest | extra, "text")
        assert collection.get()["ids"] == ["a"] and not store_of(client).filler.totals["repairs"]


@pytest.mark.parametrize(
    "error", [InvalidArgumentError("no"), InternalError("no"), RateLimitError("no")], ids=repr
)
def test_write_that_always_fails(error, data, run, monkeypatch):
    fail(monkeypatch, Engine, "_send", error, has_bad)
    with connect(data) as client:
        collection = client.create_collection("main")
        for id in ("a", "bad", "b", "c"):
            collection.add(id, [1], {"k": [1]})
        assert collection.get()["ids"] == ["a", "b", "c"]
        with pytest.raises(RejectedError, match=f"1 acknowledged.*'bad'.*{type(error).__name__}"):
            client.flush()
        client.flush()
        assert [(letter.collection, letter.record["id"]) for letter in client.dead_letters()] == [
            ("main", "bad")
        ]
    monkeypatch.undo()
    assert list(refilled(data)["main"]) == ["a", "b", "c"]
    record = json.loads(run("dead-letters"))["record"]
    assert record.items() >= {"id": "bad", "embedding": [1], "metadata": {"k": [1]}}.items()
    assert "Dead letters: 1" in run("status")


def test_rejected_write_does_not_take_its_record_along(data, monkeypatch):
    with connect(data) as client:
        client.create_collection("main").add("a", [1], {"first": 1})
    with unapplied(data) as client:
        for key in ("bad", "last"):
            client.get_collection("main").upsert(["a", "b"], [[2], [3]], [{key: 1}] * 2)
    fail(
        monkeypatch,
        Engine,
        "_send",
        ValueError("no"),
        lambda _, writes: "bad" in str([w.metadata for w in writes]),
    )
    with pytest.raises(RejectedError, match="2 acknowledged"):
        refilled(data)
    assert [record[2] for record in refilled(data)["main"].values()] == [{"first": 1, "last": 1}, {"last": 1}]


@pytest.mark.parametrize("outage", ["total", "full disk", "failing sync"])
def test_outage_rejects_nothing(outage, data, monkeypatch):
    with connect(data, linger=0) as client:
        pair = client.create_collection("one"), client.create_collection("two")
        with monkeypatch.context() as patch:
            if outage == "total":
                failed = fail(patch, Engine, "_send", InternalError("error in compaction"))
            elif outage == "full disk":
                failed = fail(
                    patch, Engine, "_send", InternalError("disk is full"), lambda _, w: w[0].id < "4"
                )
            else:
                failed = fail(patch, files, "sync_path", OSError("input/output error"))
            for number in range(4):
                pair[number % 2].add(str(number), [1])
            wait_until(lambda: len(failed) > (2 if outage == "failing sync" else 30))
            with pytest.raises(RetryError):
                client.flush(0)
        assert [collection.count() for collection in pair] == [2, 2]
        assert not store_of(client).filler.totals["repairs"]


def test_unwritable_cache_is_reported_and_not_logged_for_each_attempt(data, monkeypatch, caplog):
    with connect(data, linger=0) as client:
        collection, store, attempts = client.create_collection("main"), store_of(client), []
        with monkeypatch.context() as patch:
            patch.setattr("os.access", lambda *call: attempts.append(call))
            patch.setattr(tasks, "time", Mock(monotonic=lambda: 0))
            patch.setattr("stratalog.chroma.store.applier.OUTAGE_SECONDS", 0.001)
            with store.cache.locked():
                store.engine.stop()
            collection.add("a", [1])
            wait_until(lambda: len(attempts) > 30 and store.totals()["failing"])
        assert 0 < caplog.text.count("check its permissions") == len(caplog.records) <= 4
        assert collection.count() == 1 and not store.totals()["failing"] + store.totals()["repairs"]


def test_index_is_synced_before_it_is_trusted(data, monkeypatch):
    with connect(data) as client:
        collection = client.create_collection("main", configuration={"hnsw": {"sync_threshold": 2}})
        synced, sync = set(), files.sync_path
        monkeypatch.setattr(files, "sync_path", lambda path: (synced.add(path), sync(path)))
        collection.add(list("abc"), np.eye(3))
        client.flush()
        assert len(found := set(data.glob("cache/*/*"))) == 5 and found <= synced
        with monkeypatch.context() as patch:
            failed = fail(patch, files, "sync_index", OSError("input/output error"), lambda: not failed)
            collection.upsert(list("abc"), -np.eye(3))
            client.flush()
        assert store_of(client).filler.totals["repairs"] == 1


@pytest.mark.parametrize(
    "poison", [{"k": [1] * 6000}, {"chroma:document": 1}], ids=["collection", "everything"]
)
def test_write_that_destroys(poison, data, monkeypatch):
    monkeypatch.setattr(validation, "MAX_VALUES", 10**6)
    monkeypatch.setattr(validation, "_check_document", lambda _: None)
    with connect(data) as client:
        bad, good = client.create_collection("bad"), client.create_collection("good")
        for id in ("a", "poison", "b"):
            client._add([id], bad.id, [np.ones(1)], [poison if id == "poison" else None])
        good.add("c", [1])
        assert good.count() == 1
        if "k" in poison:
            with pytest.raises(RejectedError, match="1 acknowledged.*'poison'"):
                client.flush()
        else:  # Chroma panics, and has to be restarted.
            with pytest.raises(InternalError, match="'bad' is unavailable"):
                client.flush()
            bad.delete("poison")
            client.repair("bad")
        assert bad.get()["ids"] == ["a", "b"] and good.count() == 1


def test_fill_does_not_omit_a_record_that_chroma_once_had(data, monkeypatch):
    with connect(data) as client:
        collection = client.create_collection("main")
        collection.add(["a", "bad", "b"], np.eye(3))
        expected, old = contents(client), state_of(client, collection)
        failed = fail(monkeypatch, Engine, "_send", InternalError("injected"), has_bad)
        with pytest.raises(RetryError, match="injected"):
            client.repair("main")
        assert state_of(client, collection) == old
        with pytest.raises(ConflictError, match="6 attempts.*injected"):
            client.repair()
        with pytest.raises(InternalError, match="'main' is unavailable"):
            collection.add("c", [1, 2, 3])
        collection.modify("renamed", {"k": 1})
        attempts = len(failed)
        client.create_collection("other").add("a", [1])
        client.flush()
        assert len(failed) == attempts
        monkeypatch.undo()
        client.repair("renamed")
        assert contents(client)["renamed"] == expected["main"] and not list(client.dead_letters())


def test_disk_usage_skips_an_index_that_is_removed_meanwhile(data, monkeypatch):
    connect(data).close()
    index = data / "cache" / "dropped"
    index.mkdir()
    scandir = os.scandir

    def remove_and_scan(path):
        if str(path) == str(index) and index.exists():
            index.rmdir()
        return scandir(path)

    monkeypatch.setattr(os, "scandir", remove_and_scan)
    assert Directory(data).disk_usage()["cache"] > 0
    assert not index.exists()


def test_fill_is_verified(data, monkeypatch):
    with connect(data) as client:
        client.create_collection("main", configuration={"hnsw": {"space": "ip"}}).add(
            "a", [1, 2], {"k": 1}, "text"
        )
        client.flush()
        send, create = Engine._send, Engine.create
        for change in (
            {"embedding": np.float32([1, 3])},
            {"metadata": {"k": 2}},
            {"document": ""},
            {"id": "b"},
        ):
            monkeypatch.setattr(
                Engine, "_send", lambda e, id, writes: send(e, id, [writes[0]._replace(**change)])
            )
            with pytest.raises(RetryError, match="did not store the record 'a'"):
                client.repair("main")
        monkeypatch.setattr(Engine, "_send", send)
        monkeypatch.setattr(
            Engine, "create", lambda e, name, entry: create(e, name, entry._replace(schema=None))
        )
        with pytest.raises(RetryError, match="changes its configuration"):
            client.repair("main")
