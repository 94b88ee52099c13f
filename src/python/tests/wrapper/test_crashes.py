"""Kills and pauses clients and servers. Chroma must end up with exactly the acknowledged operations."""

import os
import signal
import threading
import time
from itertools import count, islice
from random import Random
from shutil import rmtree

import pytest
import stratalog
from stratalog.chroma.wrapper.database import Database
from stratalog.errors import RetryError

from .conftest import PROCESSES, TIMEOUT, kill, persistent, rebuild, unapplied, wait_until, wrap
from .workload import FULL_SIZE, contents, execute, operations, predict


def die():
    os.kill(os.getpid(), signal.SIGKILL)


def on_request(number, before=lambda: None, after=lambda: None):
    """Run functions around one of this process's writes to Chroma."""
    write, numbers = Database.write, count(1)

    def instrumented(*arguments):
        if next(numbers) != number:
            return write(*arguments)
        before()
        try:
            write(*arguments)
        finally:
            after()

    Database.write = instrumented


def write_until_killed(path, seed, acknowledged):
    if seed % 2:
        on_request(Random(seed).randint(1, 12), after=die)
    client = wrap(persistent(path / "chroma"), path / "log", linger=0.02, max_backlog=60)
    for operation in operations(seed, manage_collections=True):
        execute(client, operation)
        acknowledged.value += 1


def recover_until_killed(path, request):
    on_request(request, after=die)
    wrap(persistent(path / "chroma"), path / "log").flush()
    die()


def test_client_killed(tmp_path, log, spawn, fresh):
    with persistent(tmp_path / "chroma") as stock, wrap(stock, log, history=True) as client:
        client.create_collection("main")
    state, random = {"main": {}}, Random(0)
    for seed in range(200 if FULL_SIZE else 4):
        acknowledged, target = PROCESSES.RawValue("q"), random.randint(1, 40)
        child = spawn(write_until_killed, tmp_path, seed, acknowledged)
        if seed % 2 == 0:
            wait_until(lambda: acknowledged.value >= target or not child.is_alive())
            time.sleep(random.random() / 10)
            child.kill()
        child.join(TIMEOUT)
        assert child.exitcode == -signal.SIGKILL
        if seed % 5 == 0:
            spawn(recover_until_killed, tmp_path, random.randint(1, 4)).join(TIMEOUT)
        history = list(islice(operations(seed, manage_collections=True), acknowledged.value + 1))
        with persistent(tmp_path / "chroma") as stock, wrap(stock, log) as client:
            found = contents(client)
            # The operation in flight is either complete or absent.
            assert found == predict(state, history) or found == predict(state, history[:-1]), seed
            for name in found.keys() - {"main"}:
                client.delete_collection(name)
        state = {"main": found["main"]}
    rebuild(fresh, log)
    assert contents(fresh) == state


@pytest.mark.parametrize("insert", ["add", "upsert"])
def test_replay_ignores_update_that_preceded_insert(insert, tmp_path, log, spawn):
    with persistent(tmp_path / "chroma") as stock, unapplied(stock, log) as client:
        collection = client.create_collection("main")
        collection.update("a", metadatas={"stale": 1})
        getattr(collection, insert)("a", [1, 2], {"k": 1})
        collection.delete(where={"k": 2})
        collection.update("a", metadatas={"k": 2})
    for _ in range(3):
        spawn(recover_until_killed, tmp_path, 2).join(TIMEOUT)
    with persistent(tmp_path / "chroma") as stock, wrap(stock, log) as client:
        assert client.get_collection("main").get()["metadatas"] == [{"k": 2}]


def reset_until_killed(path, done):
    reset = (stock := persistent(path / "chroma"))._server.reset
    stock._server.reset = lambda: (done and reset(), die())
    wrap(stock, path / "log").reset()


@pytest.mark.parametrize("done", [False, True])
def test_killed_reset_covers_databases_that_are_not_open(done, tmp_path, log, spawn, fresh):
    with persistent(tmp_path / "chroma") as stock, wrap(stock, log, history=True) as client:
        for target in (client, fresh):
            target._server.create_database("other")
            target.set_database("other")
        client.create_collection("main").add("a", [1])
    spawn(reset_until_killed, tmp_path, done).join(TIMEOUT)
    early = rebuild(fresh, log, allow_incomplete=True)
    fresh.delete_collection("main")
    with persistent(tmp_path / "chroma") as stock:
        wrap(stock, log).close()
    rmtree(tmp_path / "chroma")
    assert rebuild(fresh, log).collections == ({} if done else {"main": 1})
    assert "'main' was being deleted" in early.warnings[0]


def test_deletion_without_a_reply_is_recorded_after_the_outage(server, log, monkeypatch):
    def crash(*arguments):
        delete(*arguments)
        kill(server.process)
        raise ConnectionError

    delete = server.client._server.delete_collection
    monkeypatch.setattr(server.client._server, "delete_collection", crash)
    with wrap(server.client, log) as client:
        client.create_collection("main")
        with pytest.raises(ConnectionError):
            client.delete_collection("main")
        server.start()
        wait_until(lambda: not client._session().lookup("main"))


def test_server_killed_under_load(server, log):
    source, history, random = operations(1), [], Random(0)

    def write(number):
        for operation in islice(source, number):
            execute(client, operation)
            history.append(operation)

    with wrap(server.client, log, linger=0.01) as client:
        client.create_collection("main")
        for _ in range(20 if FULL_SIZE else 2):
            killer = threading.Timer(random.random() / 3, kill, [server.process])
            write(10)
            killer.start()
            write(30)
            killer.join()
            write(20)
            with pytest.raises(RetryError, match="still to be applied"):
                client.flush(0.05)
            server.start()
            assert contents(client) == predict({}, history)


def test_backlog_is_bounded_and_survives_close_during_outage(server, log):
    client = wrap(server.client, log, max_backlog=5, timeout=0.2)
    collection = client.create_collection("main")
    collection.add("first", [1, 2])
    client.flush(TIMEOUT)
    kill(server.process)
    for id in "abcde":
        collection.add(id, [1, 2])
    with pytest.raises(RetryError, match="not stored"):
        collection.add("f", [1, 2])
    assert client.backlog == 5
    for call in (collection.count, client.close):
        with pytest.raises(RetryError):
            call()
    server.start()
    wrap(server.client, log).close()
    assert server.client.get_collection("main").get()["ids"] == ["first", *"abcde"]


def test_close_returns_while_server_hangs(server, log, monkeypatch):
    monkeypatch.setattr("stratalog.chroma.wrapper.client.REQUEST_GRACE_SECONDS", 0.1)
    with stratalog.Ingest.open(log) as ingest:
        client = wrap(server.client, ingest)
        collection = client.create_collection("main")
        os.kill(server.process.pid, signal.SIGSTOP)
        wait_until(lambda: is_stopped(server.process))
        collection.add("a", [1, 2])
        with pytest.raises(RetryError):
            client.close(0.5)
        os.kill(server.process.pid, signal.SIGCONT)
        with wrap(server.client, ingest) as client:
            assert client.get_collection("main").count() == 1


def is_stopped(process):
    with open(f"/proc/{process.pid}/status") as status:
        return "(stopped)" in status.read()
