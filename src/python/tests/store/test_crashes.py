"""Kills the embedding process. The database must end up with exactly the acknowledged operations."""

import os
import signal
import time
from itertools import count, islice
from random import Random
from unittest.mock import patch

import numpy as np
import pytest
from chromadb.errors import InternalError
from stratalog.chroma.commands.access import read_log
from stratalog.chroma.store import files, survivors
from stratalog.chroma.store.cache import Cache
from stratalog.chroma.store.directory import Directory
from stratalog.chroma.store.engine import Engine
from stratalog.chroma.store.files import stamp_index
from stratalog.chroma.store.state import Manifest

from ..conftest import allows, wait_until
from .conftest import PROCESSES, TIMEOUT, connect, die, persistent, refilled, store_of, unapplied
from .workload import FULL_SIZE, contents, execute, operations, predict

pytestmark = pytest.mark.long

SAVES_OFTEN = {"hnsw": {"sync_threshold": 7}}


def die_after(calls, *methods):
    """Kill this process when it has made a number of calls to any of the methods."""
    numbers = count(1)
    for owner, name in methods:

        def instrumented(*arguments, method=getattr(owner, name), **keywords):
            result = method(*arguments, **keywords)
            return die() if next(numbers) == calls else result

        setattr(owner, name, instrumented)


def write_until_killed(data, seed, acknowledged):
    if seed % 2:
        die_after(Random(seed).randint(1, 12), (Engine, "_send"))
    client = connect(data, linger=0.02, max_backlog=60)
    for operation in operations(seed, manage_collections=True):
        execute(client, operation)
        acknowledged.value += 1


def recover_until_killed(data, request):
    die_after(request, (Engine, "_send"))
    connect(data).flush()
    die()


def test_client_killed(data, spawn):
    with connect(data) as client:
        client.create_collection("main", configuration=SAVES_OFTEN)
    state, random = {"main": {}}, Random(0)
    for seed in range(200 if FULL_SIZE else 4):
        acknowledged, target = PROCESSES.RawValue("q"), random.randint(1, 40)
        child = spawn(write_until_killed, data, seed, acknowledged)
        if seed % 2 == 0:
            wait_until(lambda: acknowledged.value >= target or not child.is_alive())
            time.sleep(random.random() / 10)
            child.kill()
        child.join(TIMEOUT)
        assert child.exitcode == -signal.SIGKILL
        if seed % 5 == 0:
            spawn(recover_until_killed, data, random.randint(1, 4)).join(TIMEOUT)
        history = list(islice(operations(seed, manage_collections=True), acknowledged.value + 1))
        with connect(data) as client:
            found = contents(client)
            # The operation in flight is either complete or absent.
            assert found == predict(state, history) or found == predict(state, history[:-1]), seed
            for name in found.keys() - {"main"}:
                client.delete_collection(name)
        state = {"main": found["main"]}
    assert refilled(data) == state


@pytest.mark.parametrize("insert", ["add", "upsert"])
def test_replay_ignores_update_that_preceded_insert(insert, data, spawn):
    with unapplied(data) as client:
        collection = client.create_collection("main")
        collection.update("a", metadatas={"stale": 1})
        getattr(collection, insert)("a", [1, 2], {"k": 1})
        collection.update("a", metadatas={"k": 2})
    spawn(recover_until_killed, data, 2).join(TIMEOUT)
    with connect(data) as client:
        assert client.get_collection("main").get()["metadatas"] == [{"k": 2}]


@pytest.mark.parametrize(("records", "repairs"), [(6, 0), (7, 1)])
def test_power_cut_distrusts_only_an_index_that_was_due(records, repairs, data, spawn, monkeypatch):
    with connect(data) as client:
        for name in ("main", "other"):
            client.create_collection(name, configuration=SAVES_OFTEN).add(list("abcdefg"), np.eye(7))
    with unapplied(data) as client:
        client.get_collection("main").upsert(list("abcdefg")[:records], -np.eye(7)[:records])
    # After a power cut, the files of an index can have changed although their times have not.
    spawn(recover_until_killed, data, 1).join(TIMEOUT)
    with read_log(Directory(data)) as log:
        stamps = {state.directory: state.files for state in Manifest(log).states.values()}
    monkeypatch.setattr(
        files, "stamp_index", lambda index: stamps.pop(index.name, None) or stamp_index(index)
    )
    monkeypatch.setattr(files, "mount", lambda _: "after a reboot")
    with connect(data) as client:
        assert contents(client)["main"]["a"][0][0] == -1
        assert store_of(client).filler.totals["repairs"] == repairs


def die_before_the_save(data):
    Engine._send = lambda *_: die()
    connect(data).flush()


def test_kill_keeps_an_index_that_was_only_due(data, spawn):
    with connect(data) as client:
        client.create_collection("main", configuration=SAVES_OFTEN).add(list("abcdefg"), np.eye(7))
    with unapplied(data) as client:
        client.get_collection("main").upsert(list("abcdefg"), -np.eye(7))
    spawn(die_before_the_save, data).join(TIMEOUT)
    with connect(data) as client:
        assert contents(client)["main"]["a"][0][0] == -1
        if allows("unique mount IDs", "that a kill is told from a power cut"):
            assert not store_of(client).filler.totals["repairs"]


def stop_the_clock(monkeypatch, data, then=lambda: None):
    """Give every index file that Chroma writes the same time, like a file system with coarse timestamps."""

    def send(*arguments, original=Engine._send):
        before = {path: path.stat().st_mtime_ns for path in data.glob("cache/*/*")}
        original(*arguments)
        then()
        for path in data.glob("cache/*/*"):
            if path.stat().st_mtime_ns != before.get(path):
                os.utime(path, (10**9, 10**9))

    monkeypatch.setattr(Engine, "_send", send)


def die_during_the_save(data):
    def tear():
        (path,) = data.glob("cache/*/data_level0.bin")
        path.write_bytes(bytes(path.stat().st_size))

    stop_the_clock(pytest.MonkeyPatch(), data, tear)
    die_after(1, (Engine, "_send"))
    (client := connect(data)).get_collection("main").upsert(list("abcdefg"), -np.eye(7))
    client.flush()


def test_kill_during_a_save_is_noticed_although_the_clock_has_not_advanced(data, spawn):
    with pytest.MonkeyPatch.context() as monkeypatch, connect(data) as client:
        stop_the_clock(monkeypatch, data)
        client.create_collection("main", configuration=SAVES_OFTEN).add(list("abcdefg"), np.eye(7))
    (child := spawn(die_during_the_save, data)).join(TIMEOUT)
    with connect(data) as client:
        assert child.exitcode == -signal.SIGKILL
        vectors = [record[0] for record in contents(client)["main"].values()]
        assert vectors == (-np.eye(7)).tolist()
        assert store_of(client).filler.totals["repairs"] == 1


def test_every_save_is_synced_although_the_clock_has_not_advanced(data, monkeypatch):
    stop_the_clock(monkeypatch, data)
    with connect(data) as client, patch.object(files, "sync_index", wraps=files.sync_index) as sync:
        main = client.create_collection("main", configuration=SAVES_OFTEN)
        for saves in range(1, 4):
            main.upsert(list("abcdefg"), saves * np.eye(7))
            client.flush()
            assert sync.call_count == saves


def repair_until_killed(data, name, calls):
    survivors.PAGE_RECORDS = 8
    client = connect(data)
    steps = [(Engine, name) for name in ("create", "_send", "discard", "stop", "start")]
    die_after(calls, *steps, (Manifest, "save"), (Manifest, "save_provisional"), (Cache, "begin_attempts"))
    client.repair(name)
    client.close()


@pytest.mark.parametrize("name", ["main", None])
def test_killed_at_every_step_of_a_repair(name, data, spawn):
    source, history = operations(0), []
    with connect(data) as client:
        client.create_collection("main", configuration=SAVES_OFTEN)
    for calls in count(1, 1 if FULL_SIZE else 3):
        with connect(data) as client:
            for operation in islice(source, 2 if history else 20):
                execute(client, operation)
                history.append(operation)
            assert contents(client) == predict({}, history)
        (child := spawn(repair_until_killed, data, name, calls)).join(TIMEOUT)
        if child.exitcode != -signal.SIGKILL:
            break
    assert child.exitcode == 0 and calls > 5 and len(list(data.glob("cache/*/"))) == 1


def use_bad_collection(data):
    with connect(data) as client:
        client.flush()


def test_collection_that_crashes_the_program(data, spawn, run, tmp_path):
    with unapplied(data) as client:
        client.create_collection("bad", configuration={"hnsw": {"max_neighbors": 0}}).add(
            list("abc"), np.eye(3)
        )
        client.create_collection("good").add("a", [1])
    for _ in range(2):
        (child := spawn(use_bad_collection, data)).join(TIMEOUT)
        assert child.exitcode == -signal.SIGSEGV
    for _ in range(2):
        with connect(data) as client:
            assert client.get_collection("good").count() == 1
            with pytest.raises(InternalError, match="'bad' is unavailable: 6 attempts.*Segmentation fault"):
                client.get_collection("bad").count()
    assert "bad: failed; 6 attempts" in run("status")
    assert "'bad' has default index settings" in run("export", tmp_path / "plain", status=3)
    with persistent(tmp_path / "plain") as stock:
        assert stock.get_collection("bad").count() == 3
    with connect(data) as client:
        client.get_collection("bad").delete(["b", "c"])
    run("repair", "bad")
    assert refilled(data).keys() == {"bad", "good"}
