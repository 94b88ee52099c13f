"""Several processes use one directory, and its owner changes."""

import ctypes
import os
import select
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from enum import StrEnum
from functools import partial
from itertools import islice, product
from random import Random
from unittest.mock import Mock

import chromadb
import numpy as np
import psutil
import pytest
from chromadb.errors import InternalError
from stratalog.chroma import sharing
from stratalog.chroma.store import ownership, store
from stratalog.chroma.store.directory import Directory
from stratalog.chroma.store.ownership import OwnerInfo, current_owner
from stratalog.chroma.store.streams import PRODUCER_SECONDS, Stream, claim
from stratalog.errors import ClosedError, ConflictError, LockedError, ReopenError, TakenOverError

from ..conftest import store_other_token, wait_until
from .conftest import PROCESSES, TIMEOUT, connect, die, kill, refilled, store_of
from .test_differential import Lengths
from .workload import FULL_SIZE, contents, execute, operations, predict

pytestmark = pytest.mark.long


def own(data, prepare, ready, stop):
    with connect(data) as client:
        prepare(client)
        ready.value = 1
        wait_until(lambda: stop.value)


def nothing(client):
    pass


@pytest.fixture
def owner(spawn, data):
    """Return a function that starts an owner, which calls ``prepare`` with its client."""

    def start(prepare=nothing, path=data):
        ready, stop = PROCESSES.RawValue("q"), PROCESSES.RawValue("q")
        (process := spawn(own, path, prepare, ready, stop)).stop = stop
        wait_until(lambda: ready.value or not process.is_alive())
        return process

    return start


def test_guest_can_do_everything(owner, run, tmp_path, caplog):
    class Local(Lengths):
        """The owner cannot import this, or ``Color``."""

    Color, path = StrEnum("Color", "red"), tmp_path / ("long" * 50)
    owner(path=path)
    with connect(path, linger=7) as client:
        assert "linger stays 3600" in caplog.text and not client._link.owner
        main = client.create_collection("main", embedding_function=Local())
        main.add(["a", "b"], documents=["x", "yy"], metadatas=[{"k": Color.red}, None])
        main.modify("renamed", {"k": 1}, {"hnsw": {"ef_search": 7}})
        assert main.query(query_texts="y", where={"k": Color.red})["ids"] == [["a"]]
        with pytest.raises(InternalError, match="already exists"):
            client.create_collection("renamed")
        assert run("repair", "renamed", path=path) and client.flush() and not client.backlog
        assert client.heartbeat() and not list(client.dead_letters())
        expected = contents(client)
        with connect(shutil.copytree(path, tmp_path / "copy")) as copy:
            assert contents(copy) == expected and copy.reset()
        assert contents(client) == expected


def test_guest_can_pass_a_subclass_of_ndarray(owner, data):
    class Local(np.ndarray):
        """The owner cannot import this."""

    owner()
    vectors = np.asfortranarray(np.float32([[1, 2], [3, 4]])).view(Local)
    with connect(data) as client:
        (main := client.create_collection("main")).add(["a", "b"], vectors)
        assert main.query(list(vectors), n_results=1)["ids"] == [["a"], ["b"]]
        assert contents(client)["main"]["b"][0] == [3, 4]


@pytest.mark.parametrize("is_guest", [False, True])
def test_oversized_filter_is_refused(is_guest, owner, data):
    if is_guest:
        owner()
    nested = term = {"k": 1}
    for operator in ["$and", "$or"] * 12:
        nested = {operator: [nested] + [term] * 900}
    filters = [
        {"where": {"$or": [term] * 20_000}},
        {"where": nested},
        {"where_document": {"$and": [{"$contains": "text"}] * 20_000}},
    ]
    with connect(data) as client:
        populate(client)
        main = client.get_collection("main")
        for call, arguments in product([main.get, main.delete, partial(main.query, [1])], filters):
            with pytest.raises(InternalError, match="is too large.*split the call"):
                call(**arguments)
        assert main.get(where={"$or": [{"$and": [term] * 40}] * 40})["ids"] == list("abc")
        assert (client._link.owner is None) == is_guest


def crash_on_flush(client):
    store.Store.flush = lambda *_: die()


def close_on_flush(client):
    def flush(*_):
        client.close()
        raise ClosedError("the client was closed")

    store.Store.flush = flush


@pytest.mark.parametrize("prepare", [crash_on_flush, close_on_flush])
def test_call_is_given_up_after_two_crashes_but_outlasts_orderly_exits(prepare, owner, data, monkeypatch):
    def start_next_owner(link, claims):
        wait_until(lambda: not current_owner(Directory(data)))
        owners.append(owner(prepare if len(owners) < 2 else nothing))

    owners = [owner(prepare)]
    with connect(data) as client:
        monkeypatch.setattr(sharing.Link, "_find_stored", start_next_owner)
        if prepare is crash_on_flush:
            with pytest.raises(ConflictError, match="2 owners .* have crashed"):
                client.flush()
        assert client.flush() and len(owners) == 3


def return_during_a_flush(data, ready):
    called = threading.Event()
    store.Store.flush = lambda *_: (called.set(), time.sleep(TIMEOUT))
    connect(data)
    ready.set()
    called.wait(TIMEOUT)


def test_worker_that_ends_without_closing_has_not_crashed(spawn, data, monkeypatch):
    monkeypatch.setattr(sharing, "MAX_CRASHES", 1)
    spawn(return_during_a_flush, data, ready := PROCESSES.Event())
    assert ready.wait(TIMEOUT)
    with connect(data) as client:
        assert client.flush() and client._link.owner


def die_at_commit(is_after):
    """Make this process die just before or after the append that commits a guest's call."""

    def append(stream, records, producer=None):
        if producer and not is_after:
            die()
        seq_id = original(stream, records, producer)
        return die() if producer else seq_id

    original, Stream.append = Stream.append, append


def populate(client):
    client.create_collection("main").add(list("abc"), [[1], [2], [3]], [{"k": 1}] * 3)


def die_before(client):
    populate(client)
    die_at_commit(False)


def die_after(client):
    populate(client)
    die_at_commit(True)


CALLS = {
    "create": (lambda client, _: client.create_collection("new").name, "new", {"main": 3, "new": 0}),
    "drop": (lambda client, _: client.delete_collection("main"), None, {}),
    "limit": (lambda _, main: main.delete(where={"k": 1}, limit=2), {"deleted": 2}, {"main": 1}),
}


@pytest.mark.parametrize("prepare", [die_before, die_after])
@pytest.mark.parametrize(("call", "result", "counts"), CALLS.values(), ids=CALLS)
def test_interrupted_call_takes_effect_once(call, result, counts, prepare, owner, data):
    process = owner(prepare)
    with connect(data) as client:
        assert call(client, client.get_collection("main")) == result
        assert {name: len(records) for name, records in contents(client).items()} == counts
    process.join(TIMEOUT)
    assert process.exitcode == -signal.SIGKILL


def overwrite(client):
    client.get_collection("main").upsert("a", [9])


def test_interrupted_write_does_not_undo_a_later_one(owner, data, monkeypatch):
    def find_stored(link, claims):
        owner(overwrite)
        return original(link, claims)

    original = sharing.Link._find_stored
    owner(die_after)
    with connect(data) as client:
        monkeypatch.setattr(sharing.Link, "_find_stored", find_stored)
        client.get_collection("main").upsert("a", [8])
        assert contents(client)["main"]["a"][0] == [9]


def die_within_a_delete(client):
    store.MAX_DELETE_BATCH = 2
    die_after(client)


def test_delete_that_was_stored_in_part_says_so(owner, data):
    owner(die_within_a_delete)
    with connect(data) as client, pytest.raises(ConflictError, match="after 2 of 3 records"):
        client.get_collection("main").delete(where={"k": 1})


def test_producers_are_forgotten_and_never_guessed(data):
    with connect(data) as client, ThreadPoolExecutor(1) as pool:
        folder, link, now = store_of(client).folder, client._link, time.time()
        folder.idle.wait(TIMEOUT)
        pool.submit(claim.set, lambda _: (7, 1))
        pool.submit(client.create_collection, "main").result()
        old = sharing._Claim(7, 1, now - 2 * PRODUCER_SECONDS, None)
        for hours in (0, 1.9, 2.1):
            assert link._find_stored([old]) == old
            folder._forget_producers(now + hours * PRODUCER_SECONDS)
        with pytest.raises(ConflictError, match="too long ago"):
            link._find_stored([old])


def never_finish(client):
    store.Store._unfinished_work = lambda _: "never"
    populate(client)


def test_closing_owner_hands_over_at_once(owner, data):
    process = owner(never_finish)
    with connect(data) as client:
        process.stop.value = 1
        while (
            not client._link.owner
        ):  # The owner would wait for its backlog for longer than the test may take.
            client.count_collections()
        assert client.get_collection("main").count() == 3
    process.join(TIMEOUT)
    assert process.exitcode == 0


def test_suspended_owner_is_named(owner, data):
    process = psutil.Process(owner(populate).pid)
    with connect(data) as client:
        main, link = client.get_collection("main"), client._link
        process.suspend()
        wait_until(lambda: process.status() == psutil.STATUS_STOPPED)
        link._timeout = 0.2  # Opening the client has to work on a slow machine too.
        link._idle[0].socket.settimeout(0.1)
        for id in ("in flight", "new connection"):
            with pytest.raises(LockedError, match=f"process {process.pid} .* has not answered.*is suspended"):
                main.add(id, [4])
        link._timeout = TIMEOUT
        process.resume()
        main.add("d", [4])
        assert main.get()["ids"] == list("abcd")


def keep_the_gil_on_flush(client):
    store.Store.flush = lambda *_: ctypes.PyDLL(None).pause()


def test_owner_that_keeps_the_gil_is_named(owner, data):
    owner(keep_the_gil_on_flush)
    with connect(data) as client:
        client._link._timeout = 0.2
        client._link._idle[0].socket.settimeout(0.1)
        with pytest.raises(LockedError, match=f"keeps the GIL.*serve --path {data}.*HttpClient"):
            client.flush()


def test_unreachable_owner_is_explained(data, monkeypatch):
    data.mkdir(exist_ok=True)
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "gevent.monkey", Mock())
        info = OwnerInfo.of_this_process(Directory(data), None, "name")
    with ownership.locked(directory := Directory(data), 0):
        with info._replace(network="net:[1]").published(directory):
            with pytest.raises(LockedError, match=f"another container.*serve --path {data}"):
                connect(data, timeout=0)
        with pytest.raises(LockedError, match="locked by a command"):
            connect(data, timeout=0)
        with info.published(directory), socket.socket(socket.AF_UNIX) as listener:
            listener.bind(sharing._address(directory, info.socket))
            listener.listen()
            with pytest.raises(LockedError, match="uses gevent.*only in the workers"):
                connect(data, timeout=0)


def be_slow(client):
    flush = store.Store.flush
    store.Store.flush = lambda *call: (time.sleep(0.5), flush(*call))


def test_slow_call_is_not_a_suspended_owner(owner, data, monkeypatch):
    monkeypatch.setattr(sharing, "LOG_SECONDS", 0.05)
    owner(be_slow)
    with connect(data) as client:
        assert client.flush()


def as_another_user(client):
    os.geteuid = lambda: 12345


def test_other_users_are_refused(owner, data, monkeypatch):
    owner(as_another_user)
    with socket.socket(socket.AF_UNIX) as intruder:
        intruder.connect(sharing._address(directory := Directory(data), OwnerInfo.read(directory).socket))
        assert intruder.recv(1) == b""
    monkeypatch.setattr(os, "geteuid", lambda: 12345)
    with pytest.raises(LockedError, match="as another user"):
        connect(data)


def test_pickles_are_not_read_from_a_process_that_cannot_see_the_directory(owner, data):
    owner()
    with socket.socket(socket.AF_UNIX) as intruder:
        intruder.connect(sharing._address(directory := Directory(data), OwnerInfo.read(directory).socket))
        intruder.sendall(bytes(32))
        assert intruder.recv(1) == b""


def test_no_socket_is_trusted_without_a_secret(data):
    with ownership.locked(directory := Directory(data), 0), socket.socket(socket.AF_UNIX) as impostor:
        impostor.bind(sharing._address(directory, ""))
        impostor.listen()
        with pytest.raises(LockedError, match="locked by a command"):
            connect(data, timeout=0)
        impostor.setblocking(False)
        with pytest.raises(BlockingIOError):
            impostor.accept()


FORKS = """if True:
    import os, sys, time, stratalog.chroma
    client = stratalog.chroma.PersistentClient("data", timeout=300)
    main, parent = client.create_collection("main"), os.getpid()
    main.add("parent", [1])
    main.count(), client.flush()
    if os.fork():
        while main.count() < 2:
            time.sleep(0.01)
        os.kill(parent, 9) if sys.argv[1] == "kill" else sys.exit()
    sys.executable = "/usr/bin/uwsgi"
    main.add("guest", [2])
    while os.getppid() == parent:
        time.sleep(0.01)
    main.add("owner", [3])
    print(*main.get()["ids"])
"""


@pytest.mark.parametrize("ending", ["exit", "kill"])
def test_fork_is_a_guest_and_then_the_owner(ending, tmp_path):
    # Since version 3.12, Python warns when a process that has threads forks.
    command = [sys.executable, "-W", "ignore:This process:DeprecationWarning", "-c", FORKS, ending]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=TIMEOUT)
    assert (result.stdout, result.stderr) == ("parent guest owner\n", "")


def work(data, seed, done, stop):
    """Check every read against the model. Each process has its own collections, and shares one."""
    expected = {}
    with connect(data, linger=0.02, max_lag=0.3) as client:
        client.create_collection(f"main-{seed}", configuration={"hnsw": {"sync_threshold": 50}})
        shared = client.get_or_create_collection("shared")
        for number, operation in enumerate(operations(seed, f"main-{seed}", manage_collections=True)):
            execute(client, operation)
            done.value = number + 1
            expected = predict(expected, [operation])
            shared.upsert(str(seed), [number])
            assert shared.get(str(seed), include=["embeddings"])["embeddings"] == [[number]]
            for name, records in expected.items():
                assert set(client.get_collection(name).get(include=[])["ids"]) == records.keys()
            if stop.value:
                return


def test_owner_keeps_changing(spawn, data):
    def start():
        counters = PROCESSES.RawValue("q"), PROCESSES.RawValue("q")
        process = spawn(work, data, len(workers), *counters)
        workers[process.pid] = process, *counters

    def living():
        assert all(process.is_alive() for pid, (process, *_) in workers.items() if pid not in ended)
        return [done.value for pid, (_, done, _) in workers.items() if pid not in ended]

    workers, ended, random = {}, set(), Random(0)
    for _ in range(4):
        start()
    for number in range(100 if FULL_SIZE else 4):
        before = living()
        wait_until(lambda: all(now > then for now, then in zip(living(), before)))
        time.sleep(random.random() / 10)
        process, _, stop = workers[pid := OwnerInfo.read(Directory(data)).pid]
        stop.value = number % 2
        process.join(TIMEOUT) if stop.value else kill(process)
        assert process.exitcode == (0 if stop.value else -signal.SIGKILL)
        ended.add(pid)
        start()
    for _, _, stop in workers.values():
        stop.value = 1
    for pid in workers.keys() - ended:
        workers[pid][0].join(TIMEOUT)
        assert workers[pid][0].exitcode == 0
    with connect(data) as client:
        found = contents(client)
    for seed, (process, done, _) in enumerate(workers.values()):
        history = list(islice(operations(seed, f"main-{seed}", manage_collections=True), done.value + 1))
        own = {name: records for name, records in found.items() if name.split("-")[1:2] == [str(seed)]}
        possible = [history[:-1], history] if process.exitcode else [history[:-1]]
        assert own in [predict({f"main-{seed}": {}}, prefix) for prefix in possible]
    assert refilled(data) == found


@pytest.mark.parametrize("is_guest", [False, True])
@pytest.mark.parametrize("how", ["remove", "empty", "rename"])
def test_starting_over(how, is_guest, data, owner):
    if is_guest:
        owner()
    with connect(data) as old:
        (stale := old.create_collection("main")).add("old", [1])
        if how == "rename":
            data.rename(data.with_name("before"))
        else:
            old.flush()
            subprocess.run(["rm", "-r", *([data] if how == "remove" else data.iterdir())], check=True)
        chromadb.api.client.Client.clear_system_cache()
        with connect(data) as new:
            new.create_collection("main").add("new", [1, 2])
            with pytest.raises(ReopenError, match="moved or removed"):
                stale.add("late", [1])
            old.close()
            assert list(contents(new)["main"]) == ["new"]
    assert list(refilled(data)["main"]) == ["new"]
    if how == "rename":
        assert list(refilled(data.with_name("before"))["main"]) == ["old"]


@pytest.mark.parametrize("is_other_process", [False, True])
def test_directory_that_was_away_briefly_can_be_opened_again(is_other_process, data, spawn):
    with connect(data) as old:
        (stale := old.create_collection("main")).add("old", [1])
        cache, away = store_of(old).cache, data.rename(data.with_name("away"))
        with pytest.raises(ReopenError), cache.locked():  # The store notices before its owner does.
            pass
        away.rename(data)
        if is_other_process:
            wait_until(lambda: not current_owner(Directory(data)))
            spawn(add_new, data).join(TIMEOUT)
        else:
            add_new(data)
        with pytest.raises(ReopenError):
            stale.add("late", [1])
    assert list(refilled(data)["main"]) == ["old", "new"]


def add_new(data):
    with connect(data) as client:
        client.get_collection("main").add("new", [2])


@pytest.mark.parametrize("end", ["closed", "killed", "killed after a call"])
def test_guest_does_not_take_the_log_back(end, owner, data):
    process = owner()
    with connect(data) as client:
        main = client.create_collection("main")
        store_other_token(data / "log")
        lock = (data / "log/LOCK").read_bytes()
        if end == "killed after a call":
            with pytest.raises(TakenOverError):
                main.count()
        if end == "killed":
            assert select.select([client._link._idle[-1].socket], [], [], TIMEOUT)[0]
        if end != "closed":
            process.kill()
        process.stop.value = 1
        process.join(TIMEOUT)
        for _ in range(2):
            with pytest.raises(TakenOverError, match="two writers"):
                main.add(["a"], [[1.0]])
    assert (data / "log/LOCK").read_bytes() == lock


@pytest.mark.parametrize("other", [OwnerInfo(network="net:[1]"), OwnerInfo(mount="elsewhere 1")])
def test_guest_without_notice_does_not_take_the_log_back(other, owner, data):
    process = owner()
    with connect(data) as client:
        main = client.create_collection("main")
        process.kill()
        process.join(TIMEOUT)
        lock = (data / "log/LOCK").read_bytes()
        with other.published(Directory(data)), pytest.raises(TakenOverError, match="two writers"):
            main.add(["refused"], [[1.0]])
        assert (data / "log/LOCK").read_bytes() == lock
        main.add(["accepted"], [[1.0]])
    assert list(refilled(data)["main"]) == ["accepted"]
