"""Damaged collections are filled again and failing ones isolated, under load and across kills."""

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
import psutil
import pytest
from chromadb.errors import ChromaError, InternalError
from stratalog.chroma.cli import main
from stratalog.chroma.server.app import Api
from stratalog.chroma.store import cache, child, survivors
from stratalog.chroma.store.child import Child
from stratalog.chroma.store.engine import Engine
from stratalog.chroma.store.files import INDEX_FILES

from ..conftest import wait_until
from ..store.conftest import PROCESSES, TIMEOUT, connect, kill, refilled
from ..store.test_repair import CASES, IDS, VECTORS, check, damage, populate
from ..store.workload import FULL_SIZE, predict
from .test_failures import CLIENTS, workload

pytestmark = pytest.mark.long

DEFAULTS = {"linger": 0.5, "max_lag": 0.3}


@pytest.fixture
def before(data):
    with connect(data) as client:
        return populate(client, data)


def persist(call):
    """Repeat a call while the server restarts. Any other failure is an error."""
    deadline = time.monotonic() + TIMEOUT
    while True:
        try:
            return call()
        except httpx.TransportError:
            assert time.monotonic() < deadline
            time.sleep(0.05)


@contextmanager
def load(front, pause=0.25):
    """Write through handles that are never renewed, and yield the acknowledged writes."""
    client, history, done = front.client(), [], threading.Event()
    handles = {name: client.get_collection(name) for name in ("main", "good")}
    ids = sorted((name, handle.id) for name, handle in handles.items())

    def write(seed):
        for _, method, arguments in workload(seed + 2):
            name = "main" if seed else "good"
            if seed and "embeddings" in arguments:
                arguments["embeddings"] = [[x + 9, y, *range(6)] for x, y in arguments["embeddings"]]
            persist(partial(getattr(handles[name], method), **arguments))
            history.append((name, method, arguments))
            if done.wait(pause):
                return

    def watch():
        while not done.wait(pause / 4):
            assert persist(partial(handles["good"].get, "a"))["ids"] == ["a"]
            assert sorted((found.name, found.id) for found in persist(client.list_collections)) == ids

    with ThreadPoolExecutor(CLIENTS + 1) as pool:
        tasks = [*(pool.submit(write, seed) for seed in range(CLIENTS)), pool.submit(watch)]
        try:
            wait_until(lambda: len(history) >= CLIENTS or any(task.done() for task in tasks))
            yield history
        finally:
            done.set()
    for task in tasks:
        task.result()


@pytest.mark.parametrize(
    ("file", "how"), CASES if FULL_SIZE else [("data_level0.bin", "stale"), ("chroma.sqlite3", "stale")]
)
@pytest.mark.parametrize("victim", ["server", "Chroma"])
def test_damage_in_a_crash_under_load(victim, file, how, before, serve, data):
    front = serve(**DEFAULTS)
    with load(front) as history:
        if victim == "server":
            chroma = front.chroma()
            kill(front.process)
        else:
            (chroma := front.chroma()).suspend()
            psutil.Process(front.process.pid).suspend()
        with suppress(psutil.NoSuchProcess):
            chroma.kill()
        wait_until(lambda: not chroma.is_running() or chroma.status() == psutil.STATUS_ZOMBIE)
        is_changed = damage(data, file, how)
        front.start() if victim == "server" else psutil.Process(front.process.pid).resume()
        assert persist(lambda: front.client().get_collection("main").count()) >= len(before["main"])
    check(front.client(), predict(before, history))
    assert front.status()["repairs"] >= (is_changed and file in (*INDEX_FILES, "chroma.sqlite3"))


def with_kills(countdown, victims, delay, command, arguments):
    """Run a server that kills Chroma (1), itself (2) or both, ``delay`` after a number of steps of a fill."""

    def strike():
        for chroma in psutil.Process().children() if victims.value & 1 else ():
            with suppress(psutil.NoSuchProcess):
                chroma.kill()
        is_victim, victims.value = victims.value & 2, 0
        if is_victim:
            os.kill(os.getpid(), signal.SIGKILL)

    def counting(method):
        def step(*arguments, **keywords):
            if threading.current_thread().name == "stratalog-filler":
                countdown.value -= 1
                if countdown.value == 0:
                    threading.Timer(delay.value, strike).start() if delay.value else strike()
            return method(*arguments, **keywords)

        return step

    survivors.PAGE_RECORDS = 100
    for owner, name in [*product([Engine], ["create", "_send", "sample", "discard"]), (cache.Cache, "save")]:
        setattr(owner, name, counting(getattr(owner, name)))
    command(arguments)


@pytest.mark.parametrize("series", range(7 if FULL_SIZE else 1))
def test_kills_during_fills(series, before, serve, data):
    countdown, victims, delay = shared = [PROCESSES.RawValue(kind, 0) for kind in "qqd"]
    front = serve(through=[with_kills, *shared], **DEFAULTS)
    with load(front, pause=1) as history:
        for step in range(1, 9) if FULL_SIZE else [3, 7]:
            number = 8 * series + step
            victim = number % 3 + 1
            delay.value = Random(number).random() / 20 if series >= 3 else 0
            victims.value, countdown.value = victim, step
            main(["repair", "main" if number % 2 else "--all", "--url", str(front.http.base_url)])
            wait_until(lambda: not victims.value)
            if victim & 2:
                front.process.join(TIMEOUT)
                front.start()
            wait_until(lambda: not front.status()["filling"] and len(list(data.glob("cache/*/"))) == 2)
    check(front.client(), expected := predict(before, history))
    assert front.stop() == 0 and refilled(data) == expected


def with_count(starts, is_short_of_memory, command, arguments):
    """Run a server that counts Chroma's starts. Optionally, loading a large index gets Chroma killed."""

    def start(self):
        starts.value += 1
        original_start(self)

    def track(self, state, *others):
        if is_short_of_memory.value and state.files:
            os.kill(self._pid, signal.SIGKILL)
        return original_track(self, state, *others)

    original_start, original_track = Child.start, Engine._track
    Child.start, Engine._track, cache.RETRY_SECONDS = start, track, 0.01
    command(arguments)


@pytest.mark.parametrize("cause", ["crash", "memory"])
def test_failing_collection_does_not_hurt_the_others(cause, before, serve, run):
    starts, is_short_of_memory = PROCESSES.RawValue("q"), PROCESSES.RawValue("q", cause == "memory")
    front = serve(through=[with_count, starts, is_short_of_memory], **DEFAULTS)
    good, bad = map((client := front.client()).get_collection, ["good", "main"])
    if cause == "crash":
        bad = client.create_collection("bad", configuration={"hnsw": {"max_neighbors": 0}})
    bad.add(["x", "y", "z"], VECTORS[0][:3])
    while not front.status()["failed"]:
        good.upsert("b", [3, 4])
        assert good.count() == 2
    reason = "Chroma crashed" if cause == "crash" else "probably for lack of memory"
    for call in (bad.count, partial(bad.add, "refused", VECTORS[0][0])):
        with pytest.raises(InternalError, match=f"unavailable: 6 attempts.*{reason}"):
            call()
    assert good.count() == 2 and starts.value == 1 + 6
    if cause == "crash":
        assert run("repair", "bad", status=1).startswith(
            "error: collection 'bad' could not be filled: 6 attempts"
        )
        client.delete_collection("bad")
        assert client.create_collection("bad").count() == 0 and starts.value == 1 + 7
    else:
        assert front.stop() == 0
        is_short_of_memory.value = 0
        front.start()
        assert bad.count() == len(before["main"]) + 3 and not front.status()["repairs"]


def with_fatal_reads(remaining, command, arguments):
    """Run a server whose Chroma dies during a number of the reads that are made under the lock."""

    def ask(self, *others, original=Api._ask):
        if remaining.value:
            remaining.value -= 1
            os.kill(self._chroma._pid, signal.SIGKILL)
            raise httpx.RemoteProtocolError("disconnected")
        return original(self, *others)

    Api._ask = ask
    command(arguments)


def test_read_is_blamed_only_for_a_crash_that_recurs(before, serve):
    remaining = PROCESSES.RawValue("q", 1)
    client = serve(through=[with_fatal_reads, remaining]).client()
    assert client.get_collection("good").count() == 1 and remaining.value == 0
    remaining.value = 100
    with pytest.raises(ChromaError, match="did not respond"):
        client.get_collection("main").count()
    assert remaining.value == 98


def test_handles_outlive_repairs(serve, run):
    def use(name):
        notes.upsert([name, "filtered"], [[1], [2]], [None, {"k": 1}])
        assert notes.delete(where={"k": 1}) == {"deleted": 1}
        notes.modify(name=name)
        assert notes.get(name)["ids"] == [name] and notes.query([1], n_results=1)["distances"] == [[0]]
        assert client.get_collection(name).id == client.get_collection_by_id(notes.id).id == notes.id
        return notes.count()

    front = serve()
    notes = (client := front.client()).create_collection("notes")
    assert run("repair", "missing", status=1) == "error: Collection [missing] does not exist\n"
    assert run("repair", "notes") and use("repaired") == 1
    assert run("repair", "--all") and use("replaced") == 2
    assert "stratalog_chroma_repairs_total 2" in front.http.get("/metrics").text.splitlines()


def with_blind_trust(command, arguments):
    Engine.is_intact, child.HANG_SECONDS = lambda *_: True, 5
    command(arguments)


@pytest.mark.skipif(not FULL_SIZE, reason="it waits for several timeouts")
def test_collection_that_hangs_chroma(before, serve, data):
    front = serve(through=[with_blind_trust], **DEFAULTS)
    (header := next(data.glob("cache/*/*.pickle")).with_name("header.bin")).unlink()
    os.mkfifo(header)
    check(front.client(), before)


def test_lack_of_descriptors_is_not_damage(before, serve):
    front = serve()
    main, chroma = front.client().get_collection("main"), front.chroma()
    chroma.rlimit(psutil.RLIMIT_NOFILE, (chroma.num_fds() + 2, chroma.rlimit(psutil.RLIMIT_NOFILE)[1]))
    assert main.count() == len(IDS) - 5 and not front.status()["repairs"]
