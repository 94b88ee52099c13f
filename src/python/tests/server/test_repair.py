"""Damaged collections are quarantined and repaired, under load and across kills."""

import os
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from itertools import product
from random import Random

import httpx
import numpy as np
import psutil
import pytest
from chromadb.errors import ChromaError, InternalError
from stratalog.chroma.cli import main
from stratalog.chroma.wrapper.catalog import Catalog
from stratalog.chroma.wrapper.database import Database
from stratalog.chroma.wrapper.repair import Repairer
from stratalog.chroma.wrapper.replica import FilterIndex, Replica
from stratalog.chroma.wrapper.session import Session

from ..wrapper.conftest import PROCESSES, TIMEOUT, kill, persistent, rebuild, wait_until
from ..wrapper.workload import FULL_SIZE, contents, predict
from .conftest import COLLECTIONS
from .test_failures import CLIENTS, workload

DEFAULTS = {"linger": 0.5, "max_lag": 0.3}
FILES = ["data_level0.bin", "header.bin", "index_metadata.pickle", "length.bin", "link_lists.bin"]
DAMAGE = {
    "zeroed": lambda path: path.write_bytes(bytes(path.stat().st_size)),
    "half zeroed": lambda path: path.write_bytes(bytes(half(path)) + path.read_bytes()[half(path) :]),
    "truncated": lambda path: os.truncate(path, half(path)),
    "emptied": lambda path: os.truncate(path, 0),
    "removed": os.unlink,
}
CRASH = "link_lists.bin", "half zeroed"
SURVIVABLE = {
    *product(["length.bin"], DAMAGE.keys() - {"removed"}),
    *product(["link_lists.bin"], ["truncated", "emptied"]),
}
"""Chroma may not notice these. All other damage must be found without a read."""
STEPS = [
    (Replica, "_create"),
    (Replica, "_add"),
    (Repairer, "_fill"),
    (Database, "modify"),
    (Catalog, "replace"),
    (Repairer, "rename"),
    (Database, "discard"),
]
VECTORS = np.random.default_rng(0).permutation(3000).reshape(1500, 2) - 4000.0


def half(path):
    return path.stat().st_size // 2


def count_indexes(directory):
    return sum(path.is_dir() for path in directory.iterdir())


def populate(directory):
    """Create a database without the log, and return its contents."""
    with persistent(directory) as stock:
        bad = stock.create_collection("bad")
        for start in range(0, len(VECTORS), 500):
            bad.add([str(start + number) for number in range(500)], VECTORS[start : start + 500])
        stock.create_collection("good").add("a", [1, 2])
        return contents(stock)


def damage(directory, file, how):
    """Damage the largest index."""
    index = max(directory.glob("*/index_metadata.pickle"), key=half).parent
    DAMAGE[how](index / file)


def damage_running(front, directory, file, how):
    (chroma := front.chroma()).suspend()
    damage(directory, file, how)
    chroma.kill()


def poll(condition):
    """Like ``wait_until``, but leave the server time for its work."""
    wait_until(lambda: condition() or time.sleep(0.2))


def persist(call):
    """Repeat a call while the server or Chroma restarts. Any other failure is an error."""
    deadline = time.monotonic() + TIMEOUT
    while True:
        try:
            return call()
        except (ChromaError, httpx.TransportError) as error:
            if isinstance(error, ChromaError) and "did not respond" not in str(error):
                raise
            assert time.monotonic() < deadline
            time.sleep(0.05)


@contextmanager
def load(front, pause=0.25):
    """Write to both collections through handles that are never renewed, and yield the acknowledged writes."""
    client, history, done = front.client(), [], threading.Event()
    handles = {name: client.get_collection(name) for name in ("bad", "good")}

    def write(seed, name):
        for _, method, arguments in workload(seed + 2):
            persist(partial(getattr(handles[name], method), **arguments))
            history.append((name, method, arguments))
            if done.wait(pause):
                return

    def watch():
        longest, ids = 0, {(name, handle.id) for name, handle in handles.items()}
        while not done.wait(pause / 4):
            started = time.monotonic()
            assert persist(partial(handles["good"].get, "a"))["ids"] == ["a"]
            longest = max(longest, time.monotonic() - started)
            assert sorted((found.name, found.id) for found in persist(client.list_collections)) == sorted(ids)
            assert persist(client.count_collections) == 2
            assert len(persist(partial(client.list_collections, limit=2, offset=1))) == 1
            assert persist(partial(client.get_or_create_collection, "bad")).id == handles["bad"].id
        print(f"The slowest read of the healthy collection took {longest:.1f} s")

    with ThreadPoolExecutor(CLIENTS + 1) as pool:
        tasks = [pool.submit(write, seed, "bad" if seed else "good") for seed in range(CLIENTS)]
        tasks.append(pool.submit(watch))
        try:
            wait_until(lambda: len(history) >= CLIENTS or any(task.done() for task in tasks))
            yield history
        finally:
            done.set()
    for task in tasks:
        task.result()


def check(front, directory, expected):
    assert persist(lambda: contents(front.client())) == expected
    found = persist(lambda: front.client().get_collection("bad").query(VECTORS[::15], n_results=1))
    assert sum(ids == [str(15 * number)] for number, ids in enumerate(found["ids"])) >= 95
    wait_until(lambda: count_indexes(directory) == 2)
    assert front.stop() == 0
    with persistent(directory) as stock:
        assert contents(stock) == expected


def repair(front, name):
    return main(["repair", name, "--url", f"http://127.0.0.1:{front.port}"])


@pytest.mark.parametrize(("file", "how"), list(product(FILES, DAMAGE)) if FULL_SIZE else [CRASH])
def test_damage_under_load(file, how, serve, tmp_path):
    before = populate(directory := tmp_path / "chroma")
    front = serve(history=True, **DEFAULTS)
    with load(front) as history:
        damage_running(front, directory, file, how)
        if (file, how) in SURVIVABLE:
            persist(lambda: front.client().get_collection("bad").count())
        else:
            poll(lambda: front.status()["repairs"])
            assert "stratalog_chroma_repairs_total 1" in front.http.get("/metrics").text.splitlines()
    check(front, directory, predict(before, history))


def with_kills(countdown, victims, delay, command, arguments):
    """Run a server that kills Chroma (1), itself (2) or both, ``delay`` after a number of steps of repairs."""

    def strike():
        for child in psutil.Process().children() if victims.value & 1 else ():
            with suppress(psutil.NoSuchProcess):
                child.kill()
        is_victim, victims.value = victims.value & 2, 0
        if is_victim:
            os.kill(os.getpid(), signal.SIGKILL)

    def counting(method):
        def step(*arguments, **keywords):
            if isinstance(arguments[0], FilterIndex):
                return method(*arguments, **keywords)
            countdown.value -= 1
            if countdown.value == 0:
                threading.Timer(delay.value, strike).start() if delay.value else strike()
            return method(*arguments, **keywords)

        return step

    for owner, name in STEPS:
        setattr(owner, name, counting(getattr(owner, name)))
    command(arguments)


@pytest.mark.parametrize("series", range(5 if FULL_SIZE else 1))
def test_kills_during_repairs(series, serve, spawn, tmp_path):
    def is_done():
        return front.http.get(f"{COLLECTIONS}/bad/repair").json()["done"]

    before = populate(directory := tmp_path / "chroma")
    front = serve(wait=False, history=True, **DEFAULTS)
    countdown, victims, delay = shared = [PROCESSES.RawValue(kind, 0) for kind in "qqd"]
    kill(front.process)
    front._spawn = partial(spawn, with_kills, *shared)
    front.start()
    with load(front, pause=2) as history:
        # A repair has ten steps. Before the ninth, no collection has the name.
        for step in range(1, 11) if FULL_SIZE else [9]:
            number = 10 * series + step
            victim = (number + 1) % 3 + 1
            delay.value = Random(number).random() / 20 if series >= 3 else 0
            victims.value, countdown.value = victim, step
            if number % 4 == 3:
                damage_running(front, directory, "header.bin", "removed")
            else:
                with suppress(httpx.TransportError):
                    # A request can join an automatic repair that is past its last step.
                    while countdown.value == step:
                        front.http.post(f"{COLLECTIONS}/bad/repair").raise_for_status()
                        poll(lambda: countdown.value < step or is_done())
            wait_until(lambda: not victims.value)
            if victim & 2:
                front.process.join(TIMEOUT)
                front.start()
            elif number % 4 != 3:
                poll(is_done)
            poll(lambda: count_indexes(directory) == 2 and not front.status()["quarantined"])
    check(front, directory, expected := predict(before, history))
    with persistent(tmp_path / "rebuilt") as target:
        assert not rebuild(target, tmp_path / "log").warnings
        assert contents(target) == expected


def test_handles_outlive_repairs_and_rebuilds(serve, tmp_path, capsys):
    def use(name):
        notes.upsert([name, "filtered"], [[1], [2]], [None, {"k": 1}])
        assert notes.delete(where={"k": 1}) == {"deleted": 1}
        notes.modify(name=name)
        assert notes.get(name)["ids"] == [name] and notes.query([1], n_results=1)["distances"] == [[0]]
        assert client.get_collection(name).id == client.get_collection_by_id(notes.id).id == notes.id
        return notes.count()

    front = serve(history=True)
    notes = (client := front.client()).create_collection("notes")
    assert repair(front, "missing") == 1 and "does not exist" in capsys.readouterr().err
    assert repair(front, "notes") == 0 and use("repaired") == 1
    assert front.stop() == 0
    assert main(["rebuild", f"--log={tmp_path / 'log'}", f"--path={tmp_path / 'rebuilt'}"]) == 0
    front._options["path"] = tmp_path / "rebuilt"
    front.start()
    assert use("rebuilt") == 2
    assert repair(front, "rebuilt") == 0 and use("again") == 3


@pytest.mark.parametrize("adopted", [False, True] if FULL_SIZE else [True])
def test_damage_without_history(adopted, serve, tmp_path, capsys):
    populate(directory := tmp_path / "chroma")
    damage(directory, *CRASH)
    front = serve(**{"history": True} if adopted else {})
    bad, good = map((client := front.client()).get_collection, ("bad", "good"))
    if not adopted:
        bad.add("acknowledged", [1, 2])
    good.add("b", [3, 4])
    assert good.count() == 2
    assert front.stop() == (0 if adopted else 1)
    front._options.pop("history", None)
    front.start()
    chroma = front.chroma()
    for call in (bad.count, partial(bad.add, "refused", [1, 2])):
        with pytest.raises(InternalError, match="'bad'.*is damaged.*Delete the collection"):
            call()
    assert front.status().items() >= {"quarantined": 1, "dead_letters": 0 if adopted else 1}.items()
    main(["status", f"--log={tmp_path / 'log'}"])
    assert "Quarantined:  bad (it crashes" in capsys.readouterr().out
    client.delete_collection("bad")
    assert client.create_collection("bad").count() == 0
    assert front.status()["quarantined"] == 0 and chroma.is_running()


def test_repair_of_an_upstream(serve, server, tmp_path):
    def is_repaired():
        if not server.process.is_alive():
            server.process = server._spawn()
        return front.status()["repairs"]

    kill(server.process)
    populate(tmp_path / "server")
    server.start()
    front = serve(upstream=f"http://127.0.0.1:{server.port}", history=True, linger=0)
    bad = front.client().get_collection("bad")
    kill(server.process)
    damage(tmp_path / "server", *CRASH)
    server.start()
    bad.add("before", [1, 2])
    wait_until(is_repaired)
    bad.upsert("after", [3, 4])
    assert bad.count() == len(VECTORS) + 2


def with_obstacle(waiting, command, arguments):
    Session.obstacle = lambda *_: setattr(waiting, "value", 1) or "being repaired"
    command(arguments)


def test_waiting_fork_does_not_block_other_changes(serve):
    front = serve(through=[with_obstacle, waiting := PROCESSES.RawValue("q")], timeout=2 * TIMEOUT)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(front.client().create_collection("bad").fork, "copy")
        wait_until(lambda: waiting.value)
        front.http.post(COLLECTIONS, json={"name": "good"}).raise_for_status()
        kill(front.process)


def test_hung_chroma_is_restarted(serve):
    front = serve(timeout=2)
    (chroma := front.chroma()).suspend()
    wait_until(lambda: not chroma.is_running() and front.status()["chroma_up"])


@pytest.mark.skipif(not FULL_SIZE, reason="it waits for several timeouts")
def test_collection_that_hangs_chroma(serve, tmp_path, monkeypatch):
    before = populate(directory := tmp_path / "chroma")
    monkeypatch.setitem(DAMAGE, "blocking", lambda path: (path.unlink(), os.mkfifo(path)))
    front = serve(history=True, **DEFAULTS)
    with load(front) as history:
        damage_running(front, directory, "header.bin", "blocking")
        poll(lambda: front.status()["repairs"])
    check(front, directory, predict(before, history))


@pytest.mark.skipif(not FULL_SIZE, reason="the wrapper's tests simulate shortages")
def test_lack_of_descriptors_is_not_damage(serve, tmp_path):
    populate(tmp_path / "chroma")
    front = serve()
    bad, chroma = front.client().get_collection("bad"), front.chroma()
    limits = chroma.rlimit(psutil.RLIMIT_NOFILE)
    chroma.rlimit(psutil.RLIMIT_NOFILE, (chroma.num_fds() + 2, limits[1]))
    with pytest.raises(InternalError, match="hnsw"):
        bad.count()
    chroma.rlimit(psutil.RLIMIT_NOFILE, limits)
    assert persist(bad.count) == len(VECTORS) and not front.status()["quarantined"]
