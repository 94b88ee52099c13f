"""A log has one owning process, whose clients share it."""

import gc
import os
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from datetime import timedelta
from pathlib import Path
from unittest.mock import Mock

import chromadb
import pytest
import stratalog
from stratalog.chroma.wrapper import session
from stratalog.chroma.wrapper.database import lock_directory
from stratalog.chroma.wrapper.dead_letters import DeadLetters
from stratalog.errors import ClosedError, InvalidArgumentError, LockedError

from ..conftest import service
from ..test_secrets import POSTGRES
from .conftest import TIMEOUT, persistent, rebuild, wrap
from .test_crashes import die, on_request


def test_clients_of_one_process_share_the_log(server, log, tmp_path):
    def rerun(**options):
        return wrap(chromadb.HttpClient("127.0.0.1", server.port), log, **options)

    with ThreadPoolExecutor(3) as pool:
        first, second, third = pool.map(lambda _: rerun(history=True), range(3))
    first.create_collection("main").add("a", [1])
    first.close()
    first.close()
    assert server.client.get_collection("main").count() == 1
    second.get_collection("main").add("b", [2])
    assert (collection := third.get_collection("main")).count() == 2
    with pytest.raises(InvalidArgumentError, match="history"):
        rerun(history=False)
    with persistent(tmp_path / "other") as other, pytest.raises(LockedError, match="another Chroma"):
        wrap(other, log)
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


@pytest.mark.parametrize("other", [("other", "log"), ("chroma", "other")])
def test_second_process_is_refused(other, stock, tmp_path, log, spawn):
    with wrap(stock, log) as client:
        second = spawn(expect_refusal, *(tmp_path / name for name in other))
        second.join(TIMEOUT)
        assert second.exitcode == 0
        client.create_collection("main").add("a", [1])


def test_remote_log_is_refused(stock, log, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with service(log) as url, stratalog.connect(url) as ingest:
        before = set(tmp_path.iterdir())
        for remote in (url, ingest, *POSTGRES, *map(Path, POSTGRES)):
            for call in (wrap, rebuild):
                with pytest.raises(InvalidArgumentError, match="local directory.*chroma serve") as raised:
                    call(stock, remote)
                assert "hunter2" not in str(raised.value)
        with pytest.raises(InvalidArgumentError, match="'takeover'.*chroma serve"):
            wrap(stock, "other", takeover=True)
        assert ingest.newest_seq_id == 0 and set(tmp_path.iterdir()) == before


def die_during_request(port, log):
    on_request(1, before=die)
    with wrap(chromadb.HttpClient("127.0.0.1", port), log) as client:
        client.create_collection("main").upsert("a", [1], {"version": 1})


def test_next_owner_waits_for_the_request_of_a_dead_one(server, log, spawn, monkeypatch):
    def deliver_late(seconds):
        waits.append(server.client.get_collection("main").count())
        server.client.get_collection("main").upsert("a", [1], {"version": 1})

    waits = []
    spawn(die_during_request, server.port, log).join(TIMEOUT)
    monkeypatch.setattr(session, "time", Mock(wraps=time, sleep=deliver_late))
    for _ in range(2):
        with wrap(server.client, log) as client:
            client.get_collection("main").upsert("a", [2], {"version": 2})
    assert waits == [0]
    assert server.client.get_collection("main").get()["metadatas"] == [{"version": 2}]


def fork_and_collect(directory):
    (inherited := lock_directory(directory)).__enter__()
    if not (pid := os.fork()):
        with suppress(BaseException), ExitStack() as stack:
            for name in range(20):  # One of these reuses the descriptor of the inherited lock.
                (directory / str(name)).mkdir()
                stack.enter_context(lock_directory(directory / str(name)))
            del inherited
            gc.collect()
            for name in range(20):
                with pytest.raises(LockedError), lock_directory(directory / str(name)):
                    pass
            os._exit(0)
        os._exit(1)
    assert os.waitpid(pid, 0)[1] == 0
    with pytest.raises(LockedError), lock_directory(directory):
        pass


def test_forked_child_does_not_release_what_it_inherited(tmp_path, spawn):
    process = spawn(fork_and_collect, tmp_path)
    process.join(TIMEOUT)
    assert process.exitcode == 0


def test_idle_databases_need_no_threads_writes_or_processes(stock, ingest, monkeypatch):
    def use(*names):
        with wrap(stock, ingest, history=timedelta(days=7)) as client:
            for name in names:
                client.set_database(name)
                client.get_or_create_collection("main")
            return sum(thread.name.startswith("stratalog") for thread in threading.enumerate())

    for name in (names := ["one", "two", "three"]):
        stock._server.create_database(name)
    use(*names)
    monkeypatch.setattr(subprocess, "check_output", run := Mock(wraps=subprocess.check_output))
    threads, processes, newest = use("one"), run.call_count, ingest.newest_seq_id
    assert (use(*names), run.call_count, ingest.newest_seq_id) == (threads, 2 * processes, newest)
