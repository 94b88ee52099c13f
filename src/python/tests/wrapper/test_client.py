"""Visibility, dead letters, purging and memory use of a wrapped client."""

import re
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from itertools import islice
from pathlib import Path
from shutil import copytree

import chromadb
import httpx
import numpy as np
import psutil
import pytest
import stratalog
from stratalog.chroma import RejectedError
from stratalog.chroma.wrapper import database
from stratalog.chroma.wrapper.background import Gate
from stratalog.chroma.wrapper.session import Session
from stratalog.chroma.wrapper.streams import Stream
from stratalog.errors import ClosedError, ConflictError, InvalidArgumentError, RetryError

from ..test_docs import CODE_BLOCK, ROOT
from .conftest import TIMEOUT, kill, persistent, rebuild, unapplied, wait_until, wrap
from .workload import FULL_SIZE, contents, execute, operations, predict

WRITES = "chroma/default_tenant/default_database/writes"


def test_concurrent_threads(stock, fresh, ingest):
    histories = {f"thread-{seed}": list(islice(operations(seed, f"thread-{seed}"), 12)) for seed in range(3)}

    def work(name):
        client.create_collection(name)
        for operation in histories[name]:
            execute(client, operation)

    with wrap(stock, ingest, history=True, max_backlog=10) as client, ThreadPoolExecutor(3) as pool:
        list(pool.map(work, histories))
    rebuild(fresh, ingest)
    assert contents(stock) == contents(fresh) == predict({}, sum(histories.values(), []))


def test_writes_are_batched_until_flushed(stock, log, monkeypatch):
    sizes, add = [], stock._server._add
    monkeypatch.setattr(stock._server, "_add", lambda **call: (sizes.append(len(call["ids"])), add(**call)))
    with wrap(stock, log, read_your_writes=False) as client:
        pair = client.create_collection("even"), client.create_collection("odd")
        for number in range(20):
            pair[number % 2].add(str(number), [1, 2])
        assert pair[0].count() == 0
        client.flush()
        assert (pair[0].count(), client.backlog, sizes) == (10, 0, [10, 10])
    with pytest.raises(ClosedError):
        pair[0].add("late", [1, 2])


def test_ignored_update_does_not_affect_later_add(stock, log):
    with wrap(stock, log) as client:
        collection = client.create_collection("main")
        collection.update("a", [1, 1])
        for id in "ab":
            collection.add(id, [2, 2])
            assert collection.peek(1)["embeddings"].tolist() == [[2, 2]]


@pytest.mark.parametrize("limit", [None, 2])
def test_filter_spares_record_that_a_concurrent_write_changed(limit, stock, fresh, log, monkeypatch):
    get = stock._server._get

    def get_then_upsert(**arguments):
        monkeypatch.undo()
        found = get(**arguments)
        collection.upsert("a", [4], {"stale": False})
        return found

    with wrap(stock, log, history=True) as client:
        collection = client.create_collection("main")
        collection.add(list("abc"), [[1], [2], [3]], [{"stale": True}] * 3)
        monkeypatch.setattr(stock._server, "_get", get_then_upsert)
        collection.delete(where={"stale": True}, limit=limit)
        assert collection.get()["ids"] == (["a", "c"] if limit else ["a"])
    rebuild(fresh, log)
    assert contents(fresh) == contents(stock)


@pytest.mark.parametrize("call", [(Session, "_wait_for_room"), (Stream, "append")])
def test_write_that_close_missed_is_not_acknowledged(call, stock, monkeypatch):
    original = getattr(*call)

    def close_first(*arguments):
        monkeypatch.undo()
        client.close()
        return original(*arguments)

    with stratalog.Ingest.ephemeral() as log:
        client = wrap(stock, log)
        collection = client.create_collection("main")
        collection.add("a", [1])
        client.flush()
        monkeypatch.setattr(*call, close_first)
        with pytest.raises(ClosedError) as raised:
            collection.add("b", [2])
        wrap(stock, log).close()
    assert stock.get_collection("main").count() == (1 if "not stored" in str(raised.value) else 2)


def test_original_client_can_share_settings_and_close_first(tmp_path, log):
    settings = chromadb.Settings()
    first, second = (chromadb.PersistentClient(tmp_path / name, settings) for name in "ab")
    with second, wrap(first, log) as client, wrap(second, tmp_path / "other"):
        first.close()
        client.create_collection("main").add("a", [1, 2])
        assert not second.list_collections()
    with chromadb.PersistentClient(tmp_path / "a") as reopened:
        assert reopened.get_collection("main").count() == 1


def test_databases_are_separate(stock, log):
    stock._admin_client.create_database("other")
    with wrap(stock, log) as client:
        first = client.create_collection("main")
        client.set_database("other")
        client.create_collection("main").add("b", [1])
        first.add("a", [1, 2])
    assert stock.get_collection("main").get()["ids"] == ["a"]
    stock.set_database("other")
    assert stock.get_collection("main").get()["ids"] == ["b"]


def test_backlog_of_other_tenants_is_recovered(stock, ingest):
    stock._admin_client.create_tenant("acme")
    stock._admin_client.create_database("other", "acme")
    with unapplied(stock, ingest) as client:
        client.set_tenant("acme", "other")
        client.create_collection("main").add("a", [1])
    wrap(stock, ingest).close()
    stock.set_tenant("acme", "other")
    assert stock.get_collection("main").count() == 1


def test_rejected_writes_are_kept_and_reported_once(stock, ingest):
    with wrap(stock, ingest) as client:
        good, resized, removed = map(client.create_collection, ["good", "resized", "removed"])
        stock.get_collection("resized").add("x", [1, 2, 3])
        stock.delete_collection("removed")
        for id, collection in zip("abcde", [good, resized, good, removed, good]):
            collection.add(id, [1, 2], {"k": 1})
        with pytest.raises(RejectedError, match="dimension") as raised:
            client.flush()
        assert raised.value.count == 2
        assert raised.value.dead_letters[1].error.startswith("NotFoundError")
        assert good.get()["ids"] == ["a", "c", "e"]
    with wrap(stock, ingest) as client:
        found = [(d.collection, d.record["id"], d.record["metadata"]) for d in client.dead_letters()]
        assert found == [("resized", "b", {"k": 1}), ("removed", "d", {"k": 1})]


@pytest.mark.parametrize("discovery", ["lookup", "dead letter"])
def test_writes_to_a_deleted_database_are_refused_once_that_is_known(discovery, stock, log):
    stock._admin_client.create_database("other")
    stock.set_database("other")
    with wrap(stock, log) as client:
        collection = client.create_collection("main")
        stock._admin_client.delete_database("other")
        with pytest.raises(chromadb.errors.NotFoundError if discovery == "lookup" else RejectedError):
            client.get_collection("main") if discovery == "lookup" else collection.add("a", [1])
            client.flush()
        with pytest.raises(chromadb.errors.NotFoundError):
            collection.add("b", [1])


def test_clients_agree_on_dimension_and_deletion(server, ingest):
    with wrap(server.client, ingest) as first, wrap(server.client, ingest) as second:
        one, other = first.create_collection("main"), second.get_collection("main")
        one.add("a", [1, 2])
        with pytest.raises(chromadb.errors.InvalidArgumentError):
            other.add("b", [1])
        assert other.count() == 1
        one.add("b", [1, 2])
        first.delete_collection("main")
        assert first.create_collection("main").count() == 0
        with pytest.raises(chromadb.errors.NotFoundError):
            other.add("c", [1, 2])


def test_log_is_purged_only_after_index_is_synced(stock, tmp_path, monkeypatch):
    attempts, synced = [], set()

    def fail(path):
        attempts.append(path)
        raise OSError("injected")

    with stratalog.Ingest.ephemeral() as log:
        client = wrap(stock, log, linger=0)
        collection = client.create_collection("main", configuration={"hnsw": {"sync_threshold": 2}})
        client.flush()
        monkeypatch.setattr(database, "sync_path", fail)
        collection.add(list("abc"), np.eye(3))
        wait_until(lambda: len(attempts) > 1)
        with pytest.raises(RetryError, match="injected"):
            client.close(0)
        assert sum(record.operation == "add" for record in log.collection(WRITES).read()) == 3
        monkeypatch.setattr(database, "sync_path", synced.add)
        wrap(stock, log).close()
        assert not list(log.collection(WRITES).read())
    files = set(tmp_path.glob("chroma/*/*"))
    assert files and files <= synced


def test_other_database_is_refused(stock, fresh, log):
    with unapplied(stock, log) as client:
        client.create_collection("main").add("a", [1, 2])
    fresh.create_collection("main")
    with pytest.raises(ConflictError, match="another Chroma database"):
        wrap(fresh, log)
    wrap(stock, log).close()
    assert stock.get_collection("main").count() == 1


def test_invalid_arguments(stock, log, tmp_path):
    for options in [{"linger": -1}, {"max_backlog": 0}, {"timeout": float("nan")}, {"history": "no"}]:
        with pytest.raises(InvalidArgumentError, match=next(iter(options))):
            wrap(stock, log, **options)
    for arguments in [(None, log), (stock, None), (stock, tmp_path / "chroma")]:
        with pytest.raises(InvalidArgumentError):
            wrap(*arguments)
    with wrap(stock, log) as client, pytest.raises(InvalidArgumentError, match="unwrapped"):
        wrap(client, tmp_path / "other")


def test_call_larger_than_chromas_limit_is_split(stock):
    ids = list(map(str, range(stock.get_max_batch_size() + 2)))
    with stratalog.Ingest.ephemeral() as log, wrap(stock, log) as client:
        collection = client.create_collection("main")
        with pytest.raises(chromadb.errors.InvalidArgumentError):
            collection.add([*ids, ""], np.ones((len(ids) + 1, 1)))
        collection.add(ids, np.arange(len(ids), dtype="f")[:, None])
        assert collection.get(include=[])["ids"] == ids


@pytest.mark.parametrize("limit", [{}, {"max_batch_records": 4000}, {"max_batch_bytes": 300_000}])
def test_large_call_that_fails_stores_nothing(limit, stock):
    ids = list(map(str, range(stock.get_max_batch_size() + 1)))
    with stratalog.Ingest.ephemeral(max_record_bytes=10_000, **limit) as log, wrap(stock, log) as client:
        collection = client.create_collection("main")
        with pytest.raises((stratalog.errors.LimitError, stratalog.errors.BatchSizeError)):
            collection.add(ids, np.ones((len(ids), 1)), documents=[*ids[1:], "x" * 10_000])
    assert stock.get_collection("main").count() == 0


def test_large_delete_that_fails_deletes_nothing(stock, monkeypatch):
    monkeypatch.setattr("stratalog.chroma.wrapper.session.MAX_DELETE_BATCH", 1)
    with stratalog.Ingest.ephemeral(max_record_bytes=10_000) as log, wrap(stock, log) as client:
        collection = client.create_collection("main")
        collection.add("a", [1])
        with pytest.raises(stratalog.errors.LimitError):
            collection.delete(["a", "x" * 10_000])
        assert collection.count() == 1


def test_exit_drains_backlog_and_plugin_is_not_needed(stock, tmp_path):
    script = """if True:
        import sys
        sys.modules["hnswlib"] = sys.modules["stratalog.chroma.plugin"] = None
        import chromadb, stratalog.chroma
        client = stratalog.chroma.wrap(chromadb.PersistentClient("chroma"), "log", linger=3600, timeout=300)
        client.create_collection("main").add("a", [1, 2])
    """
    subprocess.run([sys.executable, "-c", script], cwd=tmp_path, check=True, timeout=TIMEOUT)
    assert stock.get_collection("main").count() == 1


def test_lifespan_example_applies_the_backlog_on_sigterm(stock, tmp_path):
    guide = (ROOT / "docs/guide/chroma.md").read_text()
    (example,) = (block for block in CODE_BLOCK.findall(guide) if "lifespan" in block)
    patient = "stratalog.chroma.wrap = functools.partial(stratalog.chroma.wrap, linger=3600, timeout=300)"
    (tmp_path / "app.py").write_text(f"import chromadb, functools, stratalog.chroma\n{patient}\n{example}")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = [sys.executable, "-m", "uvicorn", "app:app", "--fd", str(listener.fileno())]
        with subprocess.Popen(command, cwd=tmp_path, pass_fds=[listener.fileno()]) as server:
            try:
                url = f"http://127.0.0.1:{listener.getsockname()[1]}/notes/a"
                httpx.put(url, json=[1, 2], timeout=TIMEOUT).raise_for_status()
            finally:
                server.terminate()
    assert stock.get_collection("notes").count() == 1


@pytest.mark.parametrize("history", [False, True])
def test_unused_collections_are_not_loaded(history, tmp_path, log):
    def open_indexes():
        return {Path(file.path).parent for file in psutil.Process().open_files() if file.path.endswith(".bin")}

    with persistent(tmp_path / "chroma") as stock, wrap(stock, log, history=history) as client:
        for name in ("one", "two", "three"):
            client.create_collection(name).add("a", [1])
    before = open_indexes()
    with persistent(copytree(tmp_path / "chroma", tmp_path / "copy")) as stock:
        with wrap(stock, log) as client:
            assert len(client.list_collections()) == 3
            assert open_indexes() <= before
            client.get_collection("one").add("b", [2])
        assert len(open_indexes() - before) == 1


def anonymous_mib():
    """Return the resident memory, excluding mapped files, which the kernel can reclaim."""
    return int(re.search(r"RssAnon:\s*(\d+)", Path("/proc/self/status").read_text())[1]) / 1024


def test_memory_does_not_grow_with_backlog(server, log, caplog):
    caplog.set_level("ERROR", "stratalog")  # pytest would keep the batch of each logged retry alive.
    batches, dimension = (1000, 128) if FULL_SIZE else (40, 1024)
    client = wrap(server.client, log, max_backlog=2_000_000)
    collection, vectors, samples = client.create_collection("main"), np.ones((1000, dimension), "f"), []
    kill(server.process)
    for batch in range(batches):
        collection.add([f"{batch}-{k}" for k in range(1000)], vectors)
        samples.append(anonymous_mib())
    assert client.backlog >= batches * 1000
    with pytest.raises(RetryError):
        client.close(0)
    print("MiB:", samples[batches // 10 - 1 :: batches // 10])
    assert min(samples[-5:]) - max(samples[: batches // 4]) < (15 if FULL_SIZE else 60)


def test_threads_create_and_delete_the_same_collection(stock, log):
    def churn(_):
        for _ in range(8):
            with suppress(chromadb.errors.ChromaError):  # Stock Chroma also fails these races.
                client.get_or_create_collection("main")
                client.delete_collection("main")

    with wrap(stock, log) as client, ThreadPoolExecutor(4) as pool:
        list(pool.map(churn, range(4)))
        assert set(client._session().catalog.existing()) == {str(c.id) for c in stock.list_collections()}
    wrap(stock, log).close()


def test_create_during_a_reset(stock, log, monkeypatch):
    def delayed_reset():
        creations.append(pool.submit(client.create_collection, "main"))
        wait(creations, 0.5)  # This ends early only if the reset fails to exclude the creation.
        return reset()

    reset, creations = stock._server.reset, []
    monkeypatch.setattr(stock._server, "reset", delayed_reset)
    with wrap(stock, log) as client, ThreadPoolExecutor(1) as pool:
        client.reset()
        creations[0].result().add("a", [1])
    with wrap(stock, log) as client:
        assert client.get_collection("main").count() == 1


def test_reset_and_repair_cannot_both_close_the_gate():
    with (gate := Gate()).closed(0):
        with pytest.raises(RetryError), gate.closed(0):
            pass
        assert not gate.enter(0)
    assert gate.enter(0)


def test_reset_covers_databases_that_are_not_open(stock, fresh, log):
    stock._server.create_database("other")
    with wrap(stock, log, history=True) as client:
        client.set_database("other")
        client.create_collection("main").add("a", [1])
    for _ in range(2):  # The second time, Chroma lacks the database.
        with wrap(stock, log) as client:
            client.reset()
    for target in (stock, fresh):
        target._server.create_database("other")
        target.set_database("other")
    assert not rebuild(fresh, log).collections
    wrap(stock, log).close()


def test_reset_covers_collections_that_chroma_has_lost(stock, fresh, log):
    with wrap(stock, log, history=True) as client:
        client.create_collection("main")
        stock.delete_collection("main")
        client.reset()
    assert not rebuild(fresh, log, allow_incomplete=True).collections


def test_schema_has_the_keys_of_acknowledged_writes(stock, log):
    with unapplied(stock, log) as client:
        client.create_collection("main").add("a", [1], {"old": 1})
    with wrap(stock, log) as client:
        assert "old" in (main := client.get_collection("main")).schema.keys
        main.add("b", [1], {"old": "text"})
        assert client.list_collections()[0].schema.keys["old"].string
        main.add("c", [1], {"old": "more"})
        client.get_collection("main")
        assert client.backlog == 1
