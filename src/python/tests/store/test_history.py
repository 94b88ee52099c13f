"""Reducing a history to its surviving records, for a fill or to keep it within its window."""

import signal
import time
import tracemalloc
from datetime import datetime, timedelta
from itertools import count, islice
from random import Random
from shutil import rmtree

import numpy as np
import pytest
import stratalog
from stratalog.base import BaseLog, BaseStream
from stratalog.chroma.store import folder, history, survivors
from stratalog.chroma.store.streams import Stream

from ..conftest import files_containing, wait_until
from .conftest import TIMEOUT, connect, fail, refilled, size, store_of, unapplied
from .test_crashes import die_after
from .workload import FULL_SIZE, contents, execute, operations, predict

pytestmark = pytest.mark.long

WEEK = 7 * 24 * 3600


def fold(client, moment=None):
    """Fold a client's writes up to a Unix time, by default all of them."""
    client.flush()
    store_of(client).folder.idle.wait(TIMEOUT)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(folder, "FOLDS_PER_WINDOW", float("inf"))
        store_of(client).folder.fold((moment or time.time()) + WEEK)


def stored(log, prefix):
    """Return the number of records in each stream of a kind."""
    return sorted(
        len(stream.log_offsets) for stream in log.collections() if (stream.name or "").startswith(prefix)
    )


def ordered(client):
    return {name: list(records.items()) for name, records in contents(client).items()}


def test_only_surviving_records_are_written(data):
    ids, vectors = list(map(str, range(400))), np.random.default_rng(0).random((400, 64))
    with connect(data) as client:
        collection = client.create_collection("main", configuration={"hnsw": {"sync_threshold": 10}})
        collection.add(ids, vectors)
        collection.delete(ids[20:])
    before = size(data, "cache/*/*.bin")
    refilled(data)
    assert size(data, "cache/*/*.bin") < before / 2


def test_memory_does_not_grow_with_the_records(data, monkeypatch):
    monkeypatch.setattr(survivors, "PAGE_BYTES", 1 << 18)
    with unapplied(data) as client:
        collection = client.create_collection("main")
        for number in range(200):
            collection.add(str(number), [number], {"text": "x" * 50_000})
    rmtree(data / "cache")
    tracemalloc.start()
    try:
        with connect(data) as client:
            assert client.get_collection("main").count() == 200
        assert tracemalloc.get_traced_memory()[1] < 200 * 50_000 / 3
    finally:
        tracemalloc.stop()


def random_call(random):
    """Return any kind of write to a few IDs, with every type of metadata."""
    ids = random.sample("abcdefgh", random.randint(1, 4))
    (method,) = random.choices(["add", "update", "upsert", "delete", "filter"], [4, 4, 4, 1, 1])
    if method == "delete":
        return method, {"ids": ids}
    if method == "filter":
        where = [
            {"k": 1},
            {"k": {"$ne": 1}},
            {"l": {"$contains": 1}},
            {"k": {"$gt": 1}},
            {"l": {"$nin": ["x"]}},
        ]
        text = [{"$contains": "red"}, {"$not_contains": "red"}, {"$regex": "^b"}]
        selection = random.choice([{"where": item} for item in where] + [{"where_document": t} for t in text])
        return "delete", selection | random.choice([{}, {"ids": ids}])
    values = [1, 1.0, 1.5, True, "x", "", [1, 2], [1.5], ["x"], [False]] + [None] * (method != "add") * 3

    def metadata():
        keys = random.sample(["k", "l", "chroma:hidden"], random.randint(0, 2))
        found = {key: random.choice(values) for key in keys}
        return found | random.choice([{}] * 9 + [{"chroma:uri": random.choice(["u", *values[10:]])}]) or None

    columns = {"ids": ids, "metadatas": [metadata() for _ in ids]}
    if method != "update" or random.random() < 0.5:
        columns["embeddings"] = [[random.randint(-9, 9), random.randint(1, 9)] for _ in ids]
        columns["documents"] = [random.choice(["red", "blue", "", None]) for _ in ids]
        columns["uris"] = [random.choice(["file:a", "", None, None]) for _ in ids]
    return method, columns


@pytest.mark.parametrize("seed", range(30 if FULL_SIZE else 2))
def test_every_point_matches_stock_chroma(seed, stock, data, exported, run, tmp_path):
    random, points = Random(seed), []
    configuration = {"hnsw": {"space": ["l2", "cosine"][seed % 2]}}
    with connect(data) as client:
        pair = [each.create_collection("main", configuration=configuration) for each in (client, stock)]
        for _ in range(4):
            for method, arguments in (random_call(random) for _ in range(25)):
                for collection in pair:
                    getattr(collection, method)(**arguments)
                pair[1].count()  # See `test_differential`.
            points.append((client.flush(), time.time(), ordered(stock)))
            assert ordered(client) == ordered(stock)
            if len(points) > 1:
                fold(client, points[-2][1])
            client.repair("main")
            assert ordered(client) == ordered(stock)
    for seq_id, _, expected in points[-2:]:
        assert exported("--until", seq_id, observe=ordered) == expected
    assert "outside the history" in run("export", tmp_path / "early", "--until", points[0][0], status=1)


def test_record_that_has_outgrown_one_write(data, monkeypatch):
    limits = {"max_record_bytes": 60_000, "max_batch_bytes": 100_000}
    monkeypatch.setattr("stratalog.chroma.store.directory.LIMITS", limits)
    with connect(data) as client:
        collection = client.create_collection("main")
        for id in "abcd":
            collection.add(id, [1], {"first": [1] * 4000}, id * 6000, uris=id)
        collection.update("c", metadatas={"second": [2] * 4000})
        expected = contents(client)
        fold(client)
        assert stored(store_of(client).log, history.WRITES) in ([], [0])
    assert refilled(data) == expected


def test_vectors_that_a_cosine_index_cannot_store(data):
    vectors = [[3 * 10.0**power, 4 * 10.0**power] for power in (-44, -25, -22, -18, 0, 18, 19, 37)]
    with connect(data) as client:
        client.create_collection("main", metadata={"hnsw:space": "cosine"}).add(list("abcdefgh"), vectors)
        client.flush()
        client.repair("main")


def test_window(data, exported, run, tmp_path):
    def copies():
        return {name for name in log.collection_names().values() if name.startswith(history.COPIES)}

    with connect(data) as client:
        for name in ("idle", "busy", "gone", "late"):
            client.create_collection(name).add(["a", "b"], [[1], [2]], documents=[name, name])
        outside, log = datetime.now(), store_of(client).log
        client.get_collection("busy").delete("a")
        fold(client)
        first = copies()
        client.delete_collection("gone")
        client.get_collection("busy").add("c", [3])
        moment, inside, expected = time.time(), datetime.now(), contents(client)
        client.get_collection("busy").modify("renamed")
        client.delete_collection("late")
        fold(client, moment)
        assert (
            stored(log, history.COPIES) == [2] * 3 and len(copies() - first) == 1
        )  # Only "busy" is copied again.
        assert exported("--until", inside.isoformat()) == expected
        assert "outside the history" in run(
            "export", tmp_path / "new", "--until", outside.isoformat(), status=1
        )
        expected = contents(client)
    assert refilled(data) == expected


def test_space_is_given_back(data):
    with connect(data) as client:
        client.create_collection("secret-name").add("old", [0], {"text": "deleted secret"})
        collection = client.create_collection("main")
        for _ in range(40):
            collection.upsert("a", [1], {"text": "written secret" * 10_000})
        collection.delete("a")
        collection.add("b", [1], {"text": "kept"})
        client.delete_collection("secret-name")
    before = size(data, "log/*.segment")
    with connect(data) as client:
        fold(client)
        assert not files_containing(data / "log", b"secret") and files_containing(data / "log", b"kept")
    assert size(data, "log/*.segment") < before / 20


def test_folds_in_the_background_and_in_short_programs(data, run, monkeypatch):
    connect(data).close()
    assert "History:      7 days" in run("status")
    with connect(data, history=timedelta(milliseconds=50)) as client:
        client.create_collection("main").add("a", [1])
        client.flush()
        wait_until(lambda: stored(store_of(client).log, history.COPIES) == [1])
    with connect(data, history=timedelta(days=1)) as client:
        client.get_collection("main").add("b", [1])
    fold_at, later = folder.Folder.fold, time.time() + 2 * 24 * 3600
    monkeypatch.setattr(folder.Folder, "fold", lambda self, _: fold_at(self, later))
    connect(data).close()  # The log remembers its window.
    with stratalog.Ingest(data / "log") as log:
        assert stored(log, history.COPIES) == [2]


def test_unapplied_writes_are_not_folded(data):
    with unapplied(data) as client:
        client.create_collection("main").add("a", [1])
        store_of(client).folder.fold(time.time() + 2 * WEEK)
        assert stored(store_of(client).log, history.WRITES) == [1]


def test_failed_fold_leaves_nothing_behind(data, monkeypatch, caplog):
    with connect(data) as client:
        collection = client.create_collection("main")
        collection.add(["a", "b"], [[1], [2]])
        fold(client)
        collection.delete("a")
        fail(
            monkeypatch,
            BaseStream,
            "set_attribute",
            OSError("the disk is full"),
            lambda key, _: key == "base",
        )
        fold(client)
        assert "could not shorten" in caplog.text and stored(store_of(client).log, history.COPIES) == [2]
    assert list(refilled(data)["main"]) == ["b"]


def fold_until_killed(data, calls):
    survivors.PAGE_RECORDS = 8
    store_of(client := connect(data)).folder.idle.wait()
    changes = [(Stream, "append"), (Stream, "purge"), (Stream, "protect"), (BaseLog, "compact")]
    die_after(calls, *changes, (BaseStream, "set_attribute"), (BaseStream, "delete"))
    fold(client)


def test_killed_at_every_step_of_a_fold(data, spawn):
    source, done = operations(0, manage_collections=True), [("main", "create_collection", {})]
    with connect(data) as client:
        execute(client, done[0])
    for calls in count(1, 1 if FULL_SIZE else 2):
        with connect(data) as client:
            for operation in islice(source, 3 if calls > 1 else 30):
                execute(client, operation)
                done.append(operation)
        (child := spawn(fold_until_killed, data, calls)).join(TIMEOUT)
        assert refilled(data) == (expected := predict({}, done))
        if child.exitcode != -signal.SIGKILL:
            break
    assert child.exitcode == 0 and calls > 8
    with stratalog.Ingest(data / "log") as log:
        assert sum(stored(log, (history.WRITES, history.COPIES))) == sum(map(len, expected.values()))


def test_export_beside_an_owner_that_folds(data, exported, monkeypatch):
    def fold_first(stream, *arguments, **options):
        if stream.name.startswith(history.COPIES):
            monkeypatch.undo()
            fold(client)
            wait_until(lambda: stream.name not in stream.log.collection_names().values())
        return batches(stream, *arguments, **options)

    with connect(data) as client:
        collection, batches = client.create_collection("main"), Stream.batches
        collection.add("a", [1])
        fold(client)
        collection.add("b", [2])
        monkeypatch.setattr(Stream, "batches", fold_first)
        assert list(exported()["main"]) == ["a", "b"] and Stream.batches is batches
