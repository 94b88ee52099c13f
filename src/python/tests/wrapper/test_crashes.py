"""Kills and pauses clients and servers. Chroma must end up with exactly the acknowledged operations."""

import os
import signal
import threading
import time
from itertools import count, islice
from random import Random
from unittest.mock import Mock

import chromadb
import pytest
import stratalog
from stratalog.chroma.wrapper import progress
from stratalog.chroma.wrapper.database import Database
from stratalog.chroma.wrapper.streams import Stream
from stratalog.errors import InvalidArgumentError, LockedError, RetryError

from ..conftest import service
from .conftest import PROCESSES, TIMEOUT, kill, persistent, rebuild, wait_until, wrap
from .test_client import WRITES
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
    with persistent(tmp_path / "chroma") as stock, wrap(stock, log, apply=False) as client:
        collection = client.create_collection("main")
        collection.update("a", metadatas={"stale": 1})
        getattr(collection, insert)("a", [1, 2], {"k": 1})
        collection.delete(where={"k": 2})
        collection.update("a", metadatas={"k": 2})
    for _ in range(3):
        spawn(recover_until_killed, tmp_path, 2).join(TIMEOUT)
    with persistent(tmp_path / "chroma") as stock, wrap(stock, log) as client:
        assert client.get_collection("main").get()["metadatas"] == [{"k": 2}]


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


def work(port, url, seed, apply):
    with wrap(chromadb.HttpClient("127.0.0.1", port), url, linger=0.01, apply=apply) as client:
        name, shared = client.create_collection(f"worker-{seed}").name, client.get_collection("shared")
        for number, operation in enumerate(islice(operations(seed, name), 20)):
            execute(client, operation)
            shared.upsert("a", [seed, number], {name: number})
        assert shared.get()["metadatas"][0][name] == 19


@pytest.mark.parametrize("apply", [False, True])
def test_workers_share_a_log(apply, server, log, spawn, fresh):
    with service(log) as url, wrap(server.client, url, history=True, linger=0.01) as client:
        client.create_collection("shared")
        for worker in [spawn(work, server.port, url, seed, apply) for seed in range(3)]:
            worker.join(TIMEOUT)
            assert worker.exitcode == 0
        rebuild(fresh, url)
        found = contents(client)
        assert found == contents(fresh)
        assert found.pop("shared")["a"][2] == {f"worker-{seed}": 19 for seed in range(3)}
        history = [
            operation for seed in range(3) for operation in islice(operations(seed, f"worker-{seed}"), 20)
        ]
        assert found == predict({}, history)


def pause_before_request(port, url, elsewhere):
    if elsewhere:
        progress._pid_namespace = lambda: "another host"
    on_request(1, before=lambda: signal.raise_signal(signal.SIGSTOP))
    with wrap(chromadb.HttpClient("127.0.0.1", port), url) as client:
        client.create_collection("main").upsert("a", [1, 2], {"version": 1, "first": True})


def is_stopped(process):
    with open(f"/proc/{process.pid}/status") as status:
        return "(stopped)" in status.read()


@pytest.mark.parametrize("ending", ["resumed", "killed", "killed elsewhere"])
def test_paused_applier_is_not_overtaken(ending, server, log, spawn):
    elsewhere = ending == "killed elsewhere"
    with service(log) as url:
        first = spawn(pause_before_request, server.port, url, elsewhere)
        wait_until(lambda: is_stopped(first))
        with wrap(server.client, url, takeover_after=None if elsewhere else 0) as second:
            second.get_collection("main").upsert("a", [1, 2], {"version": 2})
            with pytest.raises(RetryError, match=f"process {first.pid} "):
                second.flush(0.5)
            assert server.client.get_collection("main").count() == 0
            os.kill(first.pid, signal.SIGCONT if ending == "resumed" else signal.SIGKILL)
            first.join(TIMEOUT)
            if elsewhere:
                wrap(server.client, url, takeover_after=0.1).close()
        assert server.client.get_collection("main").get()["metadatas"] == [{"version": 2, "first": True}]


def test_restart_in_another_container_resumes_with_default_options(server, log, spawn):
    with service(log) as url:
        first = spawn(pause_before_request, server.port, url, True)
        wait_until(lambda: is_stopped(first))
        kill(first)
        with wrap(server.client, url) as client:
            client._session()._progress._changed_at -= 20  # Saves waiting for the heartbeats.
            assert client.get_collection("main").count() == 1


@pytest.mark.parametrize("purged", [False, True])
def test_late_request_is_repaired_or_reported(purged, server, log, spawn):
    with service(log) as url, stratalog.connect(url) as ingest:
        first = spawn(pause_before_request, server.port, url, True)
        wait_until(lambda: is_stopped(first))
        with wrap(server.client, ingest, takeover_after=0) as second:
            second.get_collection("main").upsert("a", [1, 2], {"version": 2})
            applied = second.flush()
        if purged:
            Stream(ingest, WRITES).purge(applied)
        os.kill(first.pid, signal.SIGCONT)
        first.join(TIMEOUT)
        with wrap(server.client, ingest) as client:
            reported = [letter.record["id"] for letter in client.dead_letters()]
            version = client.get_collection("main").get()["metadatas"][0]["version"]
        assert (first.exitcode, reported, version) == ((1, ["a"], 1) if purged else (0, [], 2))


def test_lock_owner_sends_heartbeats(monkeypatch):
    monkeypatch.setattr(progress, "HEARTBEAT_SECONDS", 0.01)
    with stratalog.Ingest.ephemeral() as log:
        stream = Stream(log, "progress")
        with progress.Progress(stream).lock(TIMEOUT):
            wait_until(lambda: stream.positions().next_offset > 5)
        assert progress.Progress(stream).state.owner is None


def test_lock_left_by_closed_client_of_this_process_is_taken_over():
    with stratalog.Ingest.ephemeral() as log:
        first, second = (progress.Progress(Stream(log, "progress")) for _ in range(2))
        with pytest.raises(RetryError, match="outage"), first.lock(TIMEOUT):
            with pytest.raises(RetryError, match="has not finished"), second.lock(0):
                pass
            first._stream.append_json = Mock(side_effect=RetryError("outage"))
        with second.lock(0):
            second.check_owner()


def write_to_embedded_database(path, url):
    with pytest.raises(LockedError, match="apply=False"):
        wrap(persistent(path), url)
    with wrap(persistent(path), url, apply=False) as client:
        collection = client.create_collection("main")
        collection.add("a", [1, 2])
        with pytest.raises(InvalidArgumentError, match="cannot read"):
            collection.count()


def test_embedded_database_has_one_applier(stock, tmp_path, log, spawn):
    with service(log) as url, wrap(stock, url) as client:
        worker = spawn(write_to_embedded_database, tmp_path / "chroma", url)
        worker.join(TIMEOUT)
        assert worker.exitcode == 0
        assert client.get_collection("main").query([1, 2])["ids"] == [["a"]]
