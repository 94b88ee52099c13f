"""Visibility, ownership and memory use of the embedded client."""

import gc
import os
import re
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from datetime import timedelta
from itertools import islice
from pathlib import Path
from shutil import copytree, rmtree

import chromadb
import numpy as np
import psutil
import pytest
import stratalog
from chromadb.errors import ChromaError, NotFoundError
from stratalog.chroma.store.directory import Directory
from stratalog.chroma.store.engine import Engine
from stratalog.chroma.store.locks import FairLock
from stratalog.chroma.store.ownership import locked
from stratalog.errors import ClosedError, ConflictError, InvalidArgumentError, LockedError, RetryError

from ..conftest import allows, wait_until
from ..test_secrets import POSTGRES
from .conftest import TIMEOUT, connect, persistent, refilled, store_of, unapplied
from .workload import FULL_SIZE, contents, execute, operations, predict


def test_concurrent_threads(data):
    histories = {f"thread-{seed}": list(islice(operations(seed, f"thread-{seed}"), 12)) for seed in range(3)}

    def work(name):
        client.create_collection(name)
        for operation in histories[name]:
            execute(client, operation)

    with connect(data, max_backlog=10) as client, ThreadPoolExecutor(3) as pool:
        list(pool.map(work, histories))
        found = contents(client)
    assert found == refilled(data) == predict({}, sum(histories.values(), []))


def test_writes_are_batched_until_flushed(data, monkeypatch):
    sizes, send = [], Engine._send
    monkeypatch.setattr(Engine, "_send", lambda *call: (sizes.append(len(call[2])), send(*call)))
    with connect(data, read_your_writes=False) as client:
        pair = client.create_collection("even"), client.create_collection("odd")
        for number in range(20):
            pair[number % 2].add(str(number), [1, 2])
        assert pair[0].count() == 0
        client.flush()
        assert (pair[0].count(), client.backlog, sizes) == (10, 0, [10, 10])
    with pytest.raises(ClosedError):
        pair[0].add("late", [1, 2])


def test_ignored_update_does_not_affect_later_add(data):
    with connect(data) as client:
        collection = client.create_collection("main")
        collection.update("a", [1, 1])
        for id in "ab":
            collection.add(id, [2, 2])
            assert collection.peek(1)["embeddings"].tolist() == [[2, 2]]


def test_no_write_comes_between_a_filter_and_its_deletes(data, monkeypatch):
    def get_then_upsert(*arguments, **selection):
        monkeypatch.undo()
        found = get(*arguments, **selection)
        upserts.append(pool.submit(collection.upsert, "a", [4], {"stale": False}))
        with suppress(TimeoutError):
            upserts[0].result(0.3)  # This ends early only if the write is not held back.
        return found

    get, upserts = Engine.get, []
    with connect(data) as client, ThreadPoolExecutor(1) as pool:
        collection = client.create_collection("main")
        collection.add(list("abc"), [[1], [2], [3]], [{"stale": True}] * 3)
        assert collection.count() == 3
        monkeypatch.setattr(Engine, "get", get_then_upsert)
        assert collection.delete(where={"stale": True}) == {"deleted": 3}
        upserts[0].result()
        assert collection.get()["ids"] == ["a"]


def test_databases_and_tenants_are_separate(data):
    with unapplied(data) as client:
        first = client.create_collection("main")
        client.admin.create_tenant("acme")
        client.admin.create_database("other", "acme")
        client.set_tenant("acme", "other")
        client.create_collection("main").add("b", [1])
        first.add("a", [1, 2])
    with connect(data) as client, connect(data, tenant="acme", database="other") as other:
        assert [list(contents(each)["main"]) for each in (client, other)] == [["a"], ["b"]]
        collection = other.get_collection("main")
        client.admin.delete_database("other", "acme")
        with pytest.raises(NotFoundError):
            collection.add("c", [1])
        with pytest.raises(NotFoundError):
            connect(data, tenant="acme", database="other")
        client.reset()
        with pytest.raises(NotFoundError):
            client.admin.get_tenant("acme")
    assert refilled(data) == {}
    with connect(data, settings=None) as client, pytest.raises(ChromaError, match="disabled"):
        client.reset()


def test_deleted_collection_leaves_nothing_behind(data):
    with connect(data) as client:
        old = client.create_collection("old", configuration={"hnsw": {"sync_threshold": 2}})
        old.add(list("abc"), np.eye(3), [{"list": [1]}] * 3)
        client.flush()
        client.delete_collection("old")
    assert not list(data.glob("cache/*/"))
    with connect(data) as client:
        client.create_collection("new").add(list("abc"), np.eye(3))
        assert client.get_collection("new").get()["metadatas"] == [None] * 3


def test_invalid_arguments(data, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    legacy = chromadb.Settings(chroma_api_impl="chromadb.api.segment.SegmentAPI")
    cases = {"linger": [-1], "max_backlog": [0], "timeout": [float("nan")], "settings": [legacy, {}]}
    for name, values in (cases | {"history": [True, 7, "7d", timedelta(0)]}).items():
        for value in values:
            with pytest.raises(InvalidArgumentError, match=name):
                connect(data, **{name: value})
    for path in (None, "http://127.0.0.1:1", *POSTGRES, *map(Path, POSTGRES)):
        with pytest.raises(InvalidArgumentError, match="expected a.* directory") as raised:
            connect(path)
        assert "hunter2" not in str(raised.value)
    assert not os.listdir(tmp_path)


def test_directories_of_others_are_refused(stock, data, tmp_path):
    with pytest.raises(InvalidArgumentError, match="stratalog-chroma import"):
        connect(tmp_path / "chroma")
    (tmp_path / "project/cache").mkdir(parents=True)
    (precious := tmp_path / "project/cache/precious").touch()
    with stratalog.Ingest(tmp_path / "queue/log") as log:
        log.collection("orders").append([{"id": "a"}])
    for name in ("project", "queue"):
        with pytest.raises(InvalidArgumentError, match="belongs to something else"):
            connect(tmp_path / name)
    assert precious.exists()
    connect(data).close()
    with pytest.raises(ChromaError):
        persistent(data)
    del chromadb.api.client.Client._identifier_to_system[str(data)]  # Chroma keeps the failed instance.


@pytest.mark.parametrize("lost", ["log", "log/*"])
def test_missing_log_is_not_a_new_database(lost, data):
    with connect(data) as client:
        client.create_collection("main").add("a", [1])
    for path in data.glob(lost):
        if path.name != "LOCK":
            rmtree(path) if path.is_dir() else path.unlink()
    before = (data / "cache/chroma.sqlite3").read_bytes()
    with pytest.raises(ConflictError, match="missing or empty"):
        connect(data)
    assert (data / "cache/chroma.sqlite3").read_bytes() == before


def test_call_larger_than_chromas_limit_is_split_or_stores_nothing(data):
    with connect(data) as client:
        ids = list(map(str, range(client.get_max_batch_size() + 2)))
        collection = client.create_collection("main")
        for last in ("", "x" * 70_000):
            with pytest.raises((ChromaError, InvalidArgumentError)):
                collection.add([*ids, last], np.ones((len(ids) + 1, 1)))
        assert collection.count() == 0
        collection.add(ids, np.arange(len(ids), dtype="f")[:, None])
        with pytest.raises(InvalidArgumentError):
            collection.delete([*ids, "x" * 70_000])
        assert collection.get(include=[])["ids"] == ids


def test_exit_applies_the_backlog_and_neither_plugin_nor_subprocess_is_needed(run, tmp_path):
    script = """if True:
        import sys
        sys.modules["hnswlib"] = sys.modules["stratalog.chroma.plugin"] = None
        import stratalog.chroma, subprocess
        subprocess.Popen = None  # Under uWSGI, `sys.executable` is not Python.
        client = stratalog.chroma.PersistentClient("data", linger=3600, timeout=300)
        client.create_collection("main").add("a", [1, 2])
    """
    subprocess.run([sys.executable, "-c", script], cwd=tmp_path, check=True, timeout=TIMEOUT)
    assert run("status").endswith("main: ready\n")


def test_unused_collections_are_not_loaded(data):
    def open_indexes():
        return {
            Path(file.path).parent for file in psutil.Process().open_files() if file.path.endswith(".bin")
        }

    with connect(data) as client:
        for name in ("one", "two", "three"):
            client.create_collection(name).add("a", [1])
    with connect(copytree(data, data.with_name("copy"))) as client:
        before = open_indexes()
        assert len(client.list_collections()) == 3
        client.get_collection("one").add("b", [2])
        client.flush()
        assert len(open_indexes() - before) == 1


def anonymous_mib():
    """Return the resident memory, excluding mapped files, which the kernel can reclaim."""
    return int(re.search(r"RssAnon:\s*(\d+)", Path("/proc/self/status").read_text())[1]) / 1024


def test_backlog_is_bounded_and_needs_no_memory(data):
    batches, dimension = (1000, 128) if FULL_SIZE else (40, 1024)
    is_measured = allows("RssAnon", "the memory of the backlog")
    with unapplied(data, max_backlog=1000 * batches, timeout=0.1) as client:
        collection, vectors, samples = client.create_collection("main"), np.ones((1000, dimension), "f"), []
        for batch in range(batches):
            collection.add([f"{batch}-{k}" for k in range(1000)], vectors)
            if is_measured:
                samples.append(anonymous_mib())
        with pytest.raises(RetryError, match="not stored"):
            collection.add("more", vectors[0])
        client.create_collection("other").add("a", [1])
        assert client.backlog == 1000 * batches + 1
        with pytest.raises(RetryError, match="still to be applied"):
            collection.count()
    if is_measured:
        assert min(samples[-5:]) - max(samples[: batches // 4]) < (15 if FULL_SIZE else 60)


def test_threads_create_delete_and_reset(data):
    def churn(number):
        for _ in range(8):
            collection = client.get_or_create_collection("main")
            with suppress(NotFoundError):
                collection.add("a", [1])
                client.delete_collection("main") if number else client.reset()

    with connect(data) as client, ThreadPoolExecutor(4) as pool:
        list(pool.map(churn, range(4)))
        assert client.get_or_create_collection("main").count() <= 1
        engine = store_of(client).engine
        wait_until(lambda: engine.server.count_collections(**engine.scope) == 1)


def test_schema_has_the_keys_of_acknowledged_writes(data):
    with unapplied(data) as client:
        client.create_collection("main").add("a", [1], {"old": 1})
    with connect(data) as client:
        assert "old" in (main := client.get_collection("main")).schema.keys
        main.add("b", [1], {"old": "text"})
        assert client.list_collections()[0].schema.keys["old"].string
        main.add("c", [1], {"old": "more"})
        client.get_collection("main")
        assert client.backlog == 1


def test_clients_of_one_process_share_the_directory(data, monkeypatch):
    monkeypatch.chdir(data.parent)
    with ThreadPoolExecutor(2) as pool:
        first, second = pool.map(connect, [data, data.name])
    first.create_collection("main").add("a", [1])
    first.close()
    first.close()
    assert (collection := second.get_collection("main")).count() == 1
    with pytest.raises(InvalidArgumentError, match="linger"):
        connect(data, linger=0)
    second.close()
    with pytest.raises(ClosedError):
        collection.add("b", [2])
    assert not any(thread.name.startswith("stratalog-") for thread in threading.enumerate())
    connect(data, linger=0).close()


def lock_directory(path):
    return locked(Directory(path), 0)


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


def test_lock_is_granted_in_order():
    def take(number, deadline=float("inf")):
        with lock.held(deadline):
            order.append(number)

    lock, order = FairLock(), []
    with ThreadPoolExecutor(4) as pool:
        with lock.held():
            for number in range(3):
                pool.submit(take, number)
                wait_until(lambda: len(lock._queue) == number + 2)
            assert isinstance(pool.submit(take, 9, deadline=0).exception(), RetryError)
        take(3)
    assert order == [0, 1, 2, 3]
