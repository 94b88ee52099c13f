"""Whatever happens to the cache, reads return what the log has."""

import json
import os
import resource
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from itertools import islice, product
from shutil import copy2, copyfile, copytree, rmtree
from unittest.mock import patch

import chromadb
import numpy as np
import pytest
from stratalog.chroma.store import files, filler, survivors, tasks
from stratalog.chroma.store.cache import Read
from stratalog.chroma.store.engine import Engine
from stratalog.chroma.store.replica import Replica
from stratalog.errors import ClosedError, RepairError, RetryError

from ..conftest import wait_until
from .conftest import TIMEOUT, connect, persistent, size, state_of, store_of
from .workload import FULL_SIZE, contents, execute, operations, predict

pytestmark = pytest.mark.long

IDS = list(map(str, range(300)))
VECTORS = np.random.default_rng(0).random((len(IDS), 8)) + np.array([[[0]], [[0.002]]])
"""Two versions that are close, because moving a vector far can make it unreachable in Chroma's index."""
CONFIGURATION = {"hnsw": {"sync_threshold": 100}}
FILES = [*files.INDEX_FILES, "chroma.sqlite3", "stratalog.marker"]
DAMAGE = {
    "zeroed": lambda path, _: path.write_bytes(bytes(path.stat().st_size)),
    "half zeroed": lambda path, _: path.write_bytes(path.read_bytes()[: half(path)] + bytes(half(path))),
    "truncated": lambda path, _: os.truncate(path, half(path)),
    "removed": lambda path, _: path.unlink(),
    "stale": lambda path, old: copyfile(old, path),
    "stale with its time": lambda path, old: copy2(old, path),
}


def half(path):
    return path.stat().st_size // 2


def populate(client, data):
    """Write two versions of a collection, and keep a copy of the cache that has the first."""
    main = client.create_collection("main", configuration=CONFIGURATION)
    client.create_collection("good").add("a", [1, 2])
    main.add(IDS, VECTORS[0], documents=IDS)
    assert main.count() == len(IDS)
    client.get_collection("good").count()
    copytree(data / "cache", data.with_name("old"))
    main.upsert(IDS, VECTORS[1], [{"k": [1]}] * len(IDS))
    main.delete(IDS[:5])
    return contents(client)


def damage(data, file, how):
    """Return whether the contents have changed. Some files are the same in both versions, or end in zeros."""
    (index,) = (path.parent.name for path in data.glob(f"cache/*/{files.LABELS}"))
    name = f"{index}/{file}" if file in files.INDEX_FILES else file
    before = (path := data / "cache" / name).read_bytes()
    DAMAGE[how](path, data.with_name("old") / name)
    return not path.exists() or path.read_bytes() != before


def check(client, expected):
    assert contents(client) == expected
    found = client.get_collection("main").query(VECTORS[1][5::10], n_results=1)
    assert sum(found["ids"], []) == IDS[5::10] and np.max(found["distances"]) < 1e-9


def repairs(client):
    return store_of(client).filler.totals["repairs"]


@pytest.fixture
def paused(monkeypatch):
    """Return a function that makes the next fill call another one after its first page, without the lock."""
    monkeypatch.setattr(survivors, "PAGE_RECORDS", 10)

    def install(action):
        def step(self, key, job):
            original(self, key, job)
            if job.replica and job.replica.written and not done.is_set():
                try:
                    action()
                finally:
                    done.set()

        original, done = filler.Filler._step, threading.Event()
        monkeypatch.setattr(filler.Filler, "_step", step)

    return install


CASES = list(product(FILES, DAMAGE))


@pytest.mark.parametrize(("file", "how"), CASES if FULL_SIZE else [*CASES[::7], ("data_level0.bin", "stale")])
def test_damage_while_stopped(file, how, data):
    with connect(data) as client:
        expected = populate(client, data)
    is_changed = damage(data, file, how)
    with connect(data) as client:
        check(client, expected)
        assert repairs(client) == (0 if not is_changed else 1 if file in files.INDEX_FILES else 2)
    assert len(list(data.glob("cache/*/"))) == 2


@pytest.mark.parametrize(("file", "how"), CASES if FULL_SIZE else [CASES[12], *CASES[30:36]])
def test_damage_while_running(file, how, data, no_delays):
    with connect(data) as client:
        expected = populate(client, data)
        damage(data, file, how)
        check(client, expected)
        client.get_collection("main").upsert(IDS[5:], VECTORS[1][5:])
        check(client, expected)
    with connect(data) as client:
        check(client, expected)


def hide(path, change):
    """Change a file as a failing disk would, without a trace in its size or time."""
    status = path.stat()
    path.write_bytes(change(path.read_bytes()))
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))


@pytest.mark.parametrize("file", ["header.bin", files.LABELS, "data_level0.bin", "chroma.sqlite3"])
def test_hidden_damage_that_chroma_notices(file, data, no_delays):
    with connect(data) as client:
        expected = populate(client, data)
    path = max(data.glob(f"cache/**/{file}"), key=lambda path: path.with_name(files.LABELS).exists())
    hide(path, lambda old: old[: len(old) // 4].ljust(len(old), b"\0") if len(old) > 100 else bytes(100))
    with connect(data) as client:
        check(client, expected)


@pytest.mark.parametrize("file", ["chroma.sqlite3", "data_level0.bin"])
def test_hidden_damage_gets_no_new_checksum(file, data, no_delays):
    with connect(data) as client:
        main = client.create_collection("main", configuration={"hnsw": {"sync_threshold": 2}})
        main.add(["a", "b"], [[7, 1], [2, 3]], documents=["<intact>", "b"])
        expected = contents(client)["main"]["a"]
    value = b"<intact>" if file == files.SQLITE else np.float32([7, 1]).tobytes()
    hide(next(data.glob(f"cache/**/{file}")), lambda old: old.replace(value, b"<rotten>"))
    with connect(data) as client:
        client.get_collection("main").add(["c", "d"], [[4, 5], [6, 7]])
    with connect(data) as client:
        assert contents(client)["main"]["a"] == expected


def test_hidden_damage_is_remembered_if_the_log_cannot_replace_the_cache(data, monkeypatch):
    with connect(data) as client:
        client.create_collection("main").add("a", [1], documents="<intact>")
    hide(data / "cache" / files.SQLITE, lambda old: old.replace(b"<intact>", b"<rotten>"))
    monkeypatch.setattr("stratalog.chroma.store.history.History.is_readable", lambda _: False)
    for _ in range(2):
        with pytest.raises(Exception, match="cannot replace the cache"), connect(data) as client:
            client.create_collection("other")


def test_repair_cures_a_zeroed_vector(data):
    with connect(data) as client:
        expected = populate(client, data)
    vector = np.float32(VECTORS[1][7]).tobytes()
    hide(
        max(data.glob("cache/*/data_level0.bin"), key=half),
        lambda old: old.replace(vector, bytes(len(vector))),
    )
    with connect(data) as client:
        assert contents(client) != expected
        client.repair("main")
        check(client, expected)


@pytest.mark.parametrize("part", ["cache", "log", "killed log", "version"])
def test_cache_from_another_time_is_not_used(part, data, monkeypatch):
    with connect(data) as client:
        (main := client.create_collection("main")).add("a", [1])
        older, send = contents(client), Engine._send
        if part == "killed log":  # The state says that a write is in flight, so SQLite may have changed.
            main.upsert("a", [1])
            with monkeypatch.context() as patch:
                snapshot = store_of(client).log.snapshot
                patch.setattr(Engine, "_send", lambda *call: (snapshot(data / "../old"), send(*call)))
                client.flush()
    if part in ("cache", "log"):
        copytree(data / part, data / "../old")
    with connect(data) as client:
        client.get_collection("main").add("b", [2])
        newer = contents(client)
    if part == "version":
        monkeypatch.setattr(chromadb, "__version__", "1.99.0")
    else:
        rmtree(target := data / part.split()[-1])
        copytree(data / "../old", target)
    if "log" in part:  # The cache has the only copy of the later write.
        with pytest.raises(RepairError, match="newer than the log.*stratalog-chroma import"):
            connect(data)
        rmtree(data / "cache")
    with connect(data) as client:
        assert contents(client) == (older if "log" in part else newer) and repairs(client) == 1


COPIES = {
    "cp": "cp -r data copy",
    "tar": "mkdir copy && tar -c data | tar -x -C copy --strip-components 1",
    "zip": f"{sys.executable} -m zipfile -c zip data/* && {sys.executable} -m zipfile -e zip copy",
}


@pytest.mark.parametrize("command", COPIES.values(), ids=COPIES)
def test_copy_of_a_closed_database_keeps_its_cache(command, data):
    with connect(data) as client:
        expected = populate(client, data)
    subprocess.run(command, shell=True, cwd=data.parent, check=True)
    for path in (copy := data.with_name("copy"), data.with_name("copy of the copy")):
        with connect(path if path == copy else copytree(copy, path)) as client:
            check(client, expected)
            assert not repairs(client)


@pytest.mark.parametrize("is_closed", [False, True])
@pytest.mark.parametrize("file", ["data_level0.bin", "chroma.sqlite3"])
def test_copy_that_mixes_two_saves_is_not_used(file, is_closed, data):
    """The sizes and times are right, as when `cp -a` reads a file while Chroma overwrites it."""
    with connect(data) as client:
        expected = populate(client, data)
        client.close() if is_closed else None
        copytree(data, copy := data.with_name("copy"))
    path = max(copy.glob(f"cache/**/{file}"), key=lambda path: path.with_name(files.LABELS).exists())
    old = (data.with_name("old") / path.relative_to(copy / "cache")).read_bytes()
    hide(path, lambda new: new[:4096] + old[4096 : len(new)] + new[len(old) :])
    with connect(copy) as client:
        check(client, expected)
        assert repairs(client)


def test_damaged_text_index_is_not_an_outage(data, no_delays):
    with connect(data) as client:
        expected = populate(client, data)
        with store_of(client).cache.locked(), files.connect(data / "cache") as database, database:
            database.execute("update embedding_fulltext_search_data set block = x'ffffffffffffffffffff'")
            database.execute("create table changes_the_schema (a)")
        (main := client.get_collection("main")).upsert(IDS[5:], VECTORS[1][5:], documents=IDS[5:])
        assert main.get(where_document={"$contains": "299"})["ids"] == ["299"]
        check(client, expected)


def test_saves_are_predicted_and_restarts_fill_nothing(data, monkeypatch):
    """If Chroma saved an index unannounced, a power cut could damage it unnoticed."""

    def write(engine, state, records):
        new = original(engine, state, records)
        saves.append((state.unsaved + len(records) >= state.threshold, new.files != state.files))
        return new

    original, saves, source = Engine.write, [], operations(3)
    monkeypatch.setattr(Engine, "write", write)
    monkeypatch.setattr("stratalog.chroma.store.state.MIN_REWRITE_INTERVAL", 5)
    for start in range(4):
        with connect(data) as client:
            client.get_or_create_collection("main", configuration={"hnsw": {"sync_threshold": 11}})
            for operation in islice(source, 15):
                execute(client, operation)
                client.flush() if start % 2 else contents(client)
            assert not repairs(client)
            if start == 1:
                client.repair("main")
    assert set(saves) == {(False, False), (True, True)}


@pytest.mark.parametrize("is_damaged", [False, True])
def test_work_continues_during_a_fill(is_damaged, data, paused):
    def work():
        for operation in islice(source, 60):
            if "where" not in operation[2] or not is_damaged:
                execute(client, operation)
                history.append(operation)
        client.get_collection("main").modify("renamed")
        client.get_collection("renamed").modify("main")
        assert client.get_collection("good").count() == 1 and client.count_collections() == 2

    source, history = operations(0), []
    with connect(data) as client:
        client.create_collection("good").add("a", [1])
        main = client.create_collection("main", configuration={"hnsw": {"sync_threshold": 5}})
        work()
        client.flush()
        paused(work)
        if is_damaged:
            with store_of(client).cache.locked():
                store_of(client).cache.save({str(main.id): state_of(client, main).invalidated()})
            wait_until(lambda: repairs(client))
        else:
            client.repair("main")
        assert len(history) > 110 and contents(client)["main"] == predict({}, history)["main"]


@pytest.mark.parametrize("event", ["repair", "too many indexes", "close"])
@pytest.mark.parametrize("method", ["_query", "get_collection"])
def test_chroma_stops_only_after_its_reads(method, event, data, monkeypatch):
    def slow_read(*arguments, **keywords):
        is_reading.set()
        assert may_finish.wait(TIMEOUT)
        order.append("read")
        return read(*arguments, **keywords)

    def recorded_stop():
        order.append("stop")
        may_finish.set()
        stop()

    def recorded_wait(*arguments):
        may_finish.set()
        return threading.Condition.wait(engine._read_ended, *arguments)

    def restart():
        with patch.object(engine, "is_full", return_value=True), store_of(client).cache.locked():
            pass

    is_reading, may_finish, order = threading.Event(), threading.Event(), []
    with connect(data) as client, ThreadPoolExecutor(1) as pool:
        main = client.create_collection("main")
        main.add("a", [1, 2])
        assert main.count() == 1
        engine = store_of(client).engine
        read, stop = getattr(engine.server, method), engine.server.stop
        monkeypatch.setattr(engine.server, method, slow_read)
        monkeypatch.setattr(engine.server, "stop", recorded_stop)
        monkeypatch.setattr(engine._read_ended, "wait", recorded_wait)
        if method == "_query":
            result = pool.submit(lambda: main.query([1, 2])["ids"] == [["a"]])
        else:
            result = pool.submit(lambda: client.get_collection("main").id == main.id)
        assert is_reading.wait(TIMEOUT)

        {"repair": client.repair, "too many indexes": restart, "close": client.close}[event]()
        assert order == ["read", "stop"]
        assert (event == "close" and isinstance(result.exception(), ClosedError)) or result.result()


def test_stop_does_not_wait_for_a_read_that_it_has_interrupted(data):
    """A signal handler can close the client on a thread that is in the middle of a read."""
    with connect(data) as client:
        engine = store_of(client).engine
        with store_of(client).cache.locked(), engine.reading() as is_running:
            assert is_running
            engine.stop()
            assert not engine.is_running()


@pytest.mark.parametrize("event", ["delete", "reconfigure", "close"])
def test_repair_revives_and_undoes_nothing(event, data, paused):
    with connect(data) as client, ThreadPoolExecutor(1) as pool:
        expected, main, store = populate(client, data), client.get_collection("main"), store_of(client)
        if event == "delete":
            paused(lambda: client.delete_collection("main"))
            del expected["main"]
        elif event == "reconfigure":
            paused(lambda: main.modify(metadata={"k": 1}, configuration={"hnsw": {"ef_search": 7}}))
        else:
            paused(lambda: (pool.submit(client.close), store.cache.stopping.wait(TIMEOUT)))
        assert bool(store.repair(str(main.id)).exception(TIMEOUT)) == (event != "reconfigure")
    with connect(data) as client:
        assert contents(client) == expected and not repairs(client)
        if event == "reconfigure":
            model = store_of(client).engine.describe(state_of(client, main).name)
            assert (model.metadata, model.configuration_json["hnsw"]["ef_search"]) == ({"k": 1}, 7)
    assert len(list(data.glob("cache/*/"))) == len(expected)


def test_wanted_and_short_fills_go_first(data, paused, run, monkeypatch):
    def request():
        results.append(store.repair(str(client.get_collection("small").id)))
        wait_until(lambda: len(store.filler._jobs) == 2)
        assert (
            "Indexing collection 'large': 3% (10 of 300 records)"
            in json.loads(run("status", "--json"))["tasks"][0]
        )

    monkeypatch.setattr(tasks, "PUBLISH_SECONDS", 0)
    order, results, verify = [], [], Replica._verify
    monkeypatch.setattr(
        Replica, "_verify", lambda replica: order.append(replica.entry.name) or verify(replica)
    )
    with connect(data) as client:
        store = store_of(client)
        for name, count in {"large": 300, "medium": 40, "small": 30}.items():
            client.create_collection(name).add(IDS[:count], VECTORS[0][:count])
        client.flush()
        paused(request)
        client.repair("large")
        assert order == ["small", "large"] and results[0].result() is None
        order.clear()
        paused(lambda: store.read_obstacle(str(client.get_collection("large").id), 0))
        client.repair()
        assert order == ["large", "small", "medium"]
    assert not os.listdir(data / "tasks")


def test_fill_checks_for_room_first(data, no_delays, monkeypatch):
    with connect(data) as client:
        expected = populate(client, data)
    with monkeypatch.context() as patch, connect(data, timeout=0.5) as client:
        patch.setattr(files, "free_bytes", lambda _: files.RESERVE_BYTES + 10_000)
        before = size(data / "cache")
        with pytest.raises(RetryError, match="needs about 3. MiB"):
            client.repair("main")
        with monkeypatch.context() as full, pytest.raises(RetryError, match="needs about"):
            full.setattr(files, "free_bytes", lambda _: files.RESERVE_BYTES // 2)
            client.repair()
        assert size(data / "cache") == before
        damage(data, "header.bin", "removed")
        client.get_collection("main").delete("missing")
        store_of(client).applier.hurry()
        wait_until(lambda: store_of(client).filler.totals["repair_failures"] == 2)
        with pytest.raises(RetryError, match="being filled.*free some space"):
            client.get_collection("main").count()
        assert store_of(client).filler.totals["repair_failures"] == 2
        patch.undo()
        wait_until(lambda: repairs(client))
        check(client, expected)


def use_many_collections(data):
    resource.setrlimit(resource.RLIMIT_NOFILE, (160, 160))
    with connect(data) as client:
        collections = [client.create_collection(f"name-{n}", configuration=CONFIGURATION) for n in range(45)]
        for collection in collections:
            collection.add(IDS[:100], VECTORS[0][:100])
            assert collection.count() == 100
            collection.upsert(IDS[0], VECTORS[1][0])
            assert collection.count() == 100
        for collection in collections:
            assert np.allclose(collection.get(IDS[0], include=["embeddings"])["embeddings"], VECTORS[1][0])
        assert not repairs(client)


def test_more_collections_than_descriptors(data, spawn):
    """Chroma would evict indexes, and reload them without the writes since their last save."""
    (child := spawn(use_many_collections, data)).join(TIMEOUT)
    assert child.exitcode == 0


def test_sqlite_is_watched_without_writes(data):
    with connect(data) as client:
        (main := client.create_collection("main")).add("a", [1], documents=(text := "x" * 20_000))
        assert main.get()["documents"] == [text]
        copy = f"import pathlib; p = pathlib.Path({str(data / 'cache/chroma.sqlite3')!r}); "
        subprocess.run([sys.executable, "-c", copy + "p.write_bytes(p.read_bytes().replace(b'xx', b'yy'))"])
        assert main.get()["documents"] == [text] and repairs(client) == 1


def test_every_accepted_description_can_be_filled(data, run, tmp_path):
    with connect(data) as client:
        (main := client.create_collection("main", metadata={"k": float("inf"), "l": 1})).add("a", [1])
        for name in ("sync_threshold", "batch_size"):
            with pytest.raises(chromadb.errors.InvalidArgumentError):
                main.modify(configuration={"hnsw": {name: 1}})
        assert main.count() == 1 and not repairs(client)
    run("repair", "--all")
    with persistent(tmp_path / "chroma") as stock:
        stock.create_collection("main").modify(configuration={"hnsw": {"sync_threshold": 1, "batch_size": 1}})
    run("import", copytree(tmp_path / "chroma", tmp_path / "source"), path=tmp_path / "imported")


def test_repair_by_another_user_is_refused(data, run, monkeypatch):
    connect(data).close()
    monkeypatch.setattr(os, "geteuid", lambda: 12345)
    assert "as the user who owns" in run("repair", "--all", status=1)


def test_repairs_give_their_space_back(data, run, tmp_path):
    with persistent(tmp_path / "chroma") as stock:
        main = stock.create_collection("main", configuration=CONFIGURATION)
        main.add(IDS, np.random.default_rng(0).random((len(IDS), 256)), documents=[id * 200 for id in IDS])
    run("import", tmp_path / "chroma")
    fresh = size(data / "cache")
    for _ in range(3):
        run("repair", "main")
    assert size(data / "cache") < 1.2 * fresh
    run("repair", "--all")
    assert size(data / "cache") == pytest.approx(fresh, rel=0.03)


def test_repair_shrinks_the_text_index(data):
    def text_bytes():
        with files.connect(data / "cache", "ro") as database:
            return database.execute(
                "select sum(length(block)) from embedding_fulltext_search_data"
            ).fetchone()[0]

    random = np.random.default_rng(0)
    documents = [random.bytes(200).hex() for _ in IDS]
    with connect(data) as client:
        (main := client.create_collection("main")).add(IDS, VECTORS[0], documents=documents)
        client.flush()
        before = text_bytes()
        client.repair("main")
        assert text_bytes() < 1.05 * before
        assert main.get(where_document={"$contains": documents[7][:20]})["ids"] == ["7"]


def test_session_without_writes_keeps_the_checksums(data, monkeypatch):
    with connect(data) as client:
        expected = populate(client, data)
    with monkeypatch.context() as patch:
        patch.setattr(files, "checksum", lambda *_: pytest.fail("a file was read for its checksum"))
        for _ in range(2):
            with connect(data) as client:
                check(client, expected)
    with connect(copytree(data, data.with_name("copy"))) as client:
        check(client, expected)
        assert not repairs(client)


def test_repairs_that_do_not_last_are_stopped(data, no_delays, monkeypatch):
    monkeypatch.setattr(filler, "MAX_FILLS", 2)
    with connect(data) as client:
        (main := client.create_collection("main")).add("a", [1])
        client.flush()

        def count(id):
            raise chromadb.errors.InternalError("Error finding id")

        with pytest.raises(chromadb.errors.InternalError, match="damaged 2 times within an hour"):
            store_of(client).read(str(main.id), Read(count))
