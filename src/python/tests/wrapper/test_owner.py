"""A log has one owning process. Its clients share the log, and a takeover fences the previous owner off."""

import gc
import os
import re
import shutil
import signal
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from datetime import timedelta
from itertools import count
from random import Random
from unittest.mock import Mock
from uuid import uuid4

import chromadb
import pytest
import stratalog
from stratalog.chroma.wrapper import owner, progress, window
from stratalog.chroma.wrapper.database import lock_directory
from stratalog.chroma.wrapper.dead_letters import DeadLetters
from stratalog.chroma.wrapper.streams import Stream
from stratalog.errors import ClosedError, ConflictError, InvalidArgumentError, LockedError, RetryError

from ..conftest import service
from .conftest import PROCESSES, TIMEOUT, kill, persistent, rebuild, wait_until, wrap
from .test_crashes import is_stopped, on_request
from .test_history import expire
from .workload import FULL_SIZE, contents


@pytest.fixture
def remote(log):
    with service(log) as url:
        yield url, {}


@pytest.fixture(autouse=True)
def short_grace(monkeypatch):
    monkeypatch.setattr(progress, "ABANDON_SECONDS", 0)


def connect(remote):
    return stratalog.connect(remote[0], **remote[1])


def stop():
    signal.raise_signal(signal.SIGSTOP)


def resume(process):
    os.kill(process.pid, signal.SIGCONT)
    process.join(TIMEOUT)
    assert process.exitcode == 0


def versions(client):
    return {id: row[2]["version"] for id, row in contents(client)["main"].items()}


@pytest.mark.parametrize("source", ["directory", "url"])
def test_clients_of_one_process_share_the_log(source, server, log, tmp_path, monkeypatch):
    def rerun(**options):
        return wrap(chromadb.HttpClient("127.0.0.1", server.port), target, **options)

    with service(tmp_path / "service") as url:
        target = url if source == "url" else log
        with ThreadPoolExecutor(3) as pool:
            first, second, third = pool.map(lambda _: rerun(history=True, takeover=True), range(3))
        first.create_collection("main").add("a", [1])
        first.close()
        first.close()
        assert server.client.get_collection("main").count() == 1
        second.get_collection("main").add("b", [2])
        assert (collection := third.get_collection("main")).count() == 2
        with pytest.raises(InvalidArgumentError, match="history"):
            rerun(history=False)
        with persistent(tmp_path / "other") as other, pytest.raises(LockedError, match="another Chroma"):
            wrap(other, target)
        second.close()
        collection.add("c", [3])
        third.close()
        with pytest.raises(ClosedError):
            collection.add("d", [4])
        with rerun(history=False) as client:
            assert client.get_collection("main").count() == 3


def test_embedded_clients_share_the_log_but_not_their_database(stock, tmp_path, log, monkeypatch):
    stock._admin_client.create_database("other")
    monkeypatch.chdir(tmp_path)
    with wrap(stock, log) as first, persistent("chroma") as again:
        again.set_database("other")
        with wrap(again, "log") as second:
            second.create_collection("main").add("a", [1])
            assert not first.list_collections()
        assert again.get_collection("main").count() == 1


def test_resync_is_refused_rather_than_skipped_while_the_log_is_shared(stock, log):
    with wrap(stock, log, resync=True), wrap(stock, log), pytest.raises(InvalidArgumentError, match="resync"):
        wrap(stock, log, resync=True)


def test_clients_close_at_the_same_time(stock, log, monkeypatch):
    first, second, report = wrap(stock, log), wrap(stock, log), DeadLetters.report

    def close_second(letters):
        monkeypatch.setattr(DeadLetters, "report", report)
        second.close()
        report(letters)

    first.create_collection("main").add("a", [1])
    monkeypatch.setattr(DeadLetters, "report", close_second)
    first.close()
    assert stock.get_collection("main").count() == 1
    stratalog.Ingest(log).close()


def expect_refusal(directory, log):
    with pytest.raises(LockedError, match="stratalog-chroma serve"):
        wrap(persistent(directory), log)


@pytest.mark.parametrize("shared", ["directory", "url", "database"])
def test_second_process_is_refused(shared, stock, tmp_path, log, spawn):
    with service(tmp_path / "service") as url:
        own = url if shared == "url" else log
        other = (tmp_path / "chroma", url) if shared == "database" else (tmp_path / "other", own)
        with wrap(stock, own) as client:
            second = spawn(expect_refusal, *other)
            second.join(TIMEOUT)
            assert second.exitcode == 0
            client.create_collection("main").add("a", [1])


def stop_before_append(port, remote):
    client = wrap(chromadb.HttpClient("127.0.0.1", port), connect(remote), history=True)
    collection, append = client.create_collection("main"), Stream.append
    collection.upsert(["a", "b"], [[1], [1]], [{"version": 1}] * 2)

    def stop_once(*arguments):
        Stream.append = append
        stop()
        return append(*arguments)

    Stream.append = stop_once
    for call in (
        lambda: collection.upsert("a", [1], {"version": 0}),
        lambda: collection.delete(where={"version": 2}),
        lambda: collection.modify("renamed"),
        lambda: client.delete_collection("main"),
        lambda: client.create_collection("late"),
        collection.count,
        client.close,
    ):
        with pytest.raises(ConflictError, match="taken over"):
            call()


@pytest.mark.parametrize("idle", [False, True])
def test_deposed_owner_changes_nothing(idle, server, remote, spawn, fresh):
    first = spawn(stop_before_append, server.port, remote)
    wait_until(lambda: is_stopped(first))
    with connect(remote) as log:
        with pytest.raises(LockedError, match=f"process {first.pid} .*takeover=True"):
            wrap(server.client, log)
        with wrap(server.client, log, takeover=True) as second:
            if not idle:
                second.get_collection("main").upsert("a", [2], {"version": 2})
            second.flush()
            resume(first)
            second.get_collection("main").upsert("c", [2], {"version": 2})
        rebuild(fresh, log)
    assert server.client.count_collections() == 1
    assert versions(server.client) == versions(fresh) == {"a": 1 if idle else 2, "b": 1, "c": 2}


def stop_before_request(port, remote):
    on_request(1, before=stop)
    client = wrap(chromadb.HttpClient("127.0.0.1", port), connect(remote))
    client.create_collection("main").upsert(["a", "b"], [[1], [1]], [{"version": 1}] * 2)
    with suppress(ConflictError):
        client.close()


@pytest.mark.parametrize("ending", ["resumed", "killed", "killed elsewhere"])
def test_takeover_waits_for_a_request_that_could_still_arrive(ending, server, remote, spawn, monkeypatch):
    first = spawn(stop_before_request, server.port, remote)
    wait_until(lambda: is_stopped(first))
    with connect(remote) as log:
        takeover = True
        with pytest.raises(RetryError, match=f"process {first.pid} .*unfinished request"):
            wrap(server.client, log, takeover=True, timeout=0.1)
        resume(first) if ending == "resumed" else kill(first)
        if ending == "killed elsewhere":
            monkeypatch.setattr("tempfile.tempdir", "/nonexistent")
            for wrong in (False, True, uuid4().hex):
                with pytest.raises(RetryError, match="unfinished request") as raised:
                    wrap(server.client, log, takeover=wrong, timeout=0)
            takeover = re.search(r"takeover='(\w+)'", str(raised.value))[1]
        with wrap(server.client, log, takeover=takeover) as second:
            second.get_collection("main").upsert("a", [2], {"version": 2})
    assert versions(server.client) == {"a": 2, "b": 1}


@pytest.mark.parametrize("fault", ["removed", "copied", "shared with another machine", "not locked"])
def test_living_owner_is_not_presumed_dead(fault, log, tmp_path, monkeypatch):
    (temporary := tmp_path / "tmp").mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(temporary))
    if fault == "not locked":
        monkeypatch.setattr(owner, "lock_directory", Mock(side_effect=OSError))
    with service(log) as url, stratalog.connect(url) as ingest, (first := owner.Owner(ingest)).claim(False):
        monkeypatch.setattr(owner, "lock_directory", lock_directory)
        if fault == "removed":
            shutil.rmtree(temporary)
        elif fault == "copied":
            monkeypatch.setattr("tempfile.tempdir", str(shutil.copytree(temporary, tmp_path / "copy")))
        elif fault == "shared with another machine":
            (tmp_path / "boot_id").write_text("other")
            monkeypatch.setattr(owner, "BOOT_ID", tmp_path / "boot_id")
            monkeypatch.setattr("fcntl.flock", Mock())
        assert not owner.Owner(ingest).has_outlived(first.identity)


def fork_and_collect(url, directory):
    tempfile.tempdir = str(directory)
    (claim := owner.Owner(stratalog.connect(url)).claim(False)).__enter__()
    before = set(directory.rglob("*"))
    (inherited := lock_directory(directory)).__enter__()
    if not (pid := os.fork()):
        with suppress(BaseException), ExitStack() as stack:
            for name in range(20):  # One of these reuses the descriptor of the inherited lock.
                (directory / str(name)).mkdir()
                stack.enter_context(lock_directory(directory / str(name)))
            del claim, inherited
            gc.collect()
            for name in range(20):
                with pytest.raises(LockedError), lock_directory(directory / str(name)):
                    pass
            os._exit(0)
        os._exit(1)
    assert os.waitpid(pid, 0)[1] == 0
    assert before and before <= set(directory.rglob("*"))


def test_forked_child_does_not_release_what_it_inherited(log, tmp_path, spawn):
    (tmp_path / "tmp").mkdir()
    with service(log) as url:
        process = spawn(fork_and_collect, url, tmp_path / "tmp")
        process.join(TIMEOUT)
        assert process.exitcode == 0


def test_deposed_owner_does_not_fold(stock, log, monkeypatch):
    with service(log) as url, stratalog.connect(url) as ingest:
        client = wrap(stock, ingest, history=timedelta(days=7))
        client.create_collection("main").add("a", [1])
        client.flush()
        monkeypatch.setattr(window, "time", expire(time.time()))
        with owner.Owner(ingest).claim(True):
            (session := client._session())._folder.run_once()
            with pytest.raises(ConflictError, match="taken over"):
                client.close()
        assert not session._streams.list_folded() and not session._streams.writes.positions().purged


def write_until_deposed(port, remote, acknowledged):
    client = wrap(chromadb.HttpClient("127.0.0.1", port), connect(remote), linger=0.05)
    collection = client.get_or_create_collection("main")
    with suppress(ConflictError), client:
        for number in count(acknowledged.value + 1):
            collection.upsert(["contested", str(number)], [[1], [1]], [{"version": number}] * 2)
            acknowledged.value = number


def test_owner_stopped_at_random(server, remote, spawn):
    random, acknowledged = Random(0), PROCESSES.RawValue("q")
    for _ in range(50 if FULL_SIZE else 2):
        target = acknowledged.value + random.randint(1, 20)
        first = spawn(write_until_deposed, server.port, remote, acknowledged)
        wait_until(lambda: acknowledged.value >= target or not first.is_alive())
        time.sleep(random.random() / 20)
        os.kill(first.pid, signal.SIGSTOP)
        wait_until(lambda: is_stopped(first))
        with connect(remote) as log:
            try:
                wrap(server.client, log, takeover=True, timeout=0.2).close(TIMEOUT)
            except RetryError:
                os.kill(first.pid, signal.SIGCONT)
            with wrap(server.client, log, takeover=True) as second:
                second.get_collection("main").upsert("contested", [2], {"version": 0})
                second.flush()
                with suppress(ProcessLookupError):
                    os.kill(first.pid, signal.SIGCONT)
                first.join(TIMEOUT)
                assert first.exitcode == 0
        expected = {str(number): number for number in range(1, acknowledged.value + 1)}
        assert versions(server.client) == expected | {"contested": 0}
