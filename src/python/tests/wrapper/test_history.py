"""Reducing a history to its surviving records, for a rebuild or to keep it within a window."""

import signal
import time
import tracemalloc
from datetime import datetime, timedelta
from itertools import count, islice
from random import Random
from types import SimpleNamespace

import numpy as np
import pytest
import stratalog
from stratalog.chroma import IncompleteHistoryError
from stratalog.chroma.wrapper import survivors, window
from stratalog.chroma.wrapper.catalog import Catalog
from stratalog.chroma.wrapper.replay import Replay
from stratalog.chroma.wrapper.streams import Stream, Streams
from stratalog.errors import ConflictError, InvalidArgumentError

from ..conftest import files_containing
from .conftest import TIMEOUT, persistent, rebuild, unapplied, wait_until, wrap
from .test_crashes import die
from .test_failures import fail
from .workload import FULL_SIZE, contents, execute, operations, predict

WEEK = timedelta(days=7)


def expire(moment):
    """Return a replacement for the module ``time`` at which a week has passed since ``moment``."""
    return SimpleNamespace(time=lambda: moment + WEEK.total_seconds(), monotonic=time.monotonic)


@pytest.fixture
def fold(monkeypatch):
    """Return a function that folds a client's writes up to a Unix time, by default all of them."""

    def run(client, moment=None):
        client.flush()
        with monkeypatch.context() as patch:
            patch.setattr(window, "FOLDS_PER_WINDOW", float("inf"))
            patch.setattr(window, "time", expire(moment or time.time()))
            client._session()._folder.run_once()

    return run


@pytest.fixture
def rebuilt(tmp_path):
    """Return a function that rebuilds into a new directory and returns the contents."""
    numbers = count()

    def run(log, **options):
        with persistent(tmp_path / f"rebuilt-{next(numbers)}") as target:
            rebuild(target, log, **options)
            return ordered(target)

    return run


def ordered(client):
    return {name: list(records.items()) for name, records in contents(client).items()}


def size(directory, pattern="*"):
    return sum(path.stat().st_blocks * 512 for path in directory.glob(pattern))


def test_only_surviving_records_are_written(stock, fresh, log, tmp_path):
    ids, vectors = list(map(str, range(400))), np.random.default_rng(0).random((400, 64))
    configuration = {"hnsw": {"sync_threshold": 10}}
    with wrap(stock, log, history=True) as client:
        collection = client.create_collection("main", configuration=configuration)
        collection.add(ids, vectors)
        collection.delete(ids[20:])
    rebuild(fresh, log)
    with persistent(tmp_path / "new") as new:
        new.create_collection("main", configuration=configuration).add(ids[:20], vectors[:20])
    original, found, expected = (size(tmp_path / name, "*/*.bin") for name in ("chroma", "fresh", "new"))
    assert found == expected < original / 2


def test_memory_does_not_grow_with_the_records(stock, fresh, log, monkeypatch):
    monkeypatch.setattr(survivors, "PAGE_BYTES", 1 << 18)
    monkeypatch.setattr("stratalog.chroma.wrapper.database.PAGE_RECORDS", 4)
    with unapplied(stock, log, history=True) as client:
        collection = client.create_collection("main")
        for number in range(200):
            collection.add(str(number), [number], {"text": "x" * 50_000})
    tracemalloc.start()
    try:
        assert rebuild(fresh, log).collections == {"main": 200}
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
def test_every_point_matches_stock_chroma(seed, stock, fresh, log, fold, rebuilt):
    random, points = Random(seed), []
    configuration = {"hnsw": {"space": ["l2", "cosine"][seed % 2]}}
    for client in (stock, fresh):
        client.create_collection("main", configuration=configuration).add("a", [1, 2], {"k": 1}, "red")
    reference = fresh.get_collection("main")
    for _ in range(4):
        with unapplied(stock, log, history=WEEK) as client:  # The filters are logged, not their matches.
            collection = client.get_collection("main")
            for method, arguments in (random_call(random) for _ in range(25)):
                getattr(collection, method)(**arguments)
                getattr(reference, method)(**arguments)
                reference.count()  # See `test_differential`.
        assert rebuilt(log) == ordered(fresh)
        with wrap(stock, log) as client:
            points.append((client.flush(), time.time(), ordered(fresh)))
            if len(points) > 1:
                fold(client, points[-2][1])
    for seq_id, _, expected in points[-2:]:
        assert rebuilt(log, until=seq_id) == expected
    with pytest.raises(IncompleteHistoryError, match=f"outside the history window.*SeqId {points[-2][0]}"):
        rebuilt(log, until=points[-2][0] - 1)


def test_metadata_that_has_outgrown_one_write(stock, log, fold, rebuilt):
    with wrap(stock, log, history=WEEK) as client:
        collection = client.create_collection("main")
        collection.add(["a", "b"], [[1], [2]], [{"first": [1] * 4000}, None], ["text", None])
        collection.update("a", metadatas={"second": [2] * 4000})
        fold(client)
    assert rebuilt(log) == ordered(stock)


def test_vectors_that_a_cosine_index_cannot_store(stock, fresh, log):
    vectors = [[3 * 10.0**power, 4 * 10.0**power] for power in (-44, -25, -22, -18, 0, 18, 19, 37)]
    with wrap(stock, log, history=True) as client:
        client.create_collection("main", metadata={"hnsw:space": "cosine"}).add(list("abcdefgh"), vectors)
    assert rebuild(fresh, log)[1:] == ({"main": 8}, [])


def test_rejected_write_does_not_take_its_record_along(stock, fresh, log, monkeypatch):
    with wrap(stock, log, history=True) as client:
        client.create_collection("main").add("a", [1], {"first": 1})
    with unapplied(stock, log) as client:
        collection = client.get_collection("main")
        for key in ("bad", "last"):
            collection.upsert(["a", "b"], [[2], [3]], [{key: 1}] * 2)
    for method in ("_add", "_upsert"):
        fail(monkeypatch, fresh, method, ValueError("no"), lambda call: "bad" in str(call["metadatas"]))
    assert len(rebuild(fresh, log).warnings) == 2
    assert fresh.get_collection("main").get()["metadatas"] == [{"first": 1, "last": 1}, {"last": 1}]


def test_window_on_an_open_log(stock, ingest, fold, rebuilt):
    with wrap(stock, ingest, history=WEEK) as client:
        for name in ("idle", "busy", "gone", "late"):
            client.create_collection(name).add(["a", "b"], [[1], [2]], documents=[name, name])
        outside = datetime.now()
        client.get_collection("busy").delete("a")
        fold(client)
        client.delete_collection("gone")
        client.get_collection("busy").add("c", [3])
        moment, inside, expected = time.time(), datetime.now(), ordered(client)
        client.get_collection("busy").modify("renamed")
        client.delete_collection("late")
        fold(client, moment)
    streams = Streams.of(ingest, stock.tenant, stock.database)
    copies = [stream.log_offsets for stream in ingest.streams() if "/copies/" in (stream.name or "")]
    assert copies == [range(1, 3)] * 3
    assert len({attempt for _, attempt in streams.list_folded()}) == 2  # Only "busy" was copied again.
    assert {record.id for record in streams.writes.collection.read()} == {"#"}
    assert rebuilt(ingest, until=inside) == expected
    assert rebuilt(ingest) == ordered(stock)
    with pytest.raises(IncompleteHistoryError, match="outside the history window"):
        rebuilt(ingest, until=outside)
    wrap(stock, ingest, history=False).close()
    assert not any(stream.log_offsets for stream in ingest.streams() if "/copies" in (stream.name or ""))


def test_space_is_given_back(stock, log, fold):
    stock.create_collection("main").add("old", [0], {"text": "copied secret"})
    with wrap(stock, log, history=WEEK) as client:
        collection = client.get_collection("main")
        for _ in range(40):
            collection.upsert("a", [1], {"text": "written secret" * 10_000})
        collection.delete(["old", "a"])
        collection.add("b", [1], {"text": "kept"})
    before = size(log, "*.segment")
    with wrap(stock, log) as client:
        fold(client)
        assert not files_containing(log, b"secret") and files_containing(log, b"kept")
    assert size(log, "*.segment") < before / 20


def test_folds_in_the_background_and_on_close(stock, log, rebuilt, monkeypatch):
    with stratalog.Ingest(log) as ingest:
        streams = Streams.of(ingest, stock.tenant, stock.database)
        with wrap(stock, ingest, history=timedelta(milliseconds=50)) as client:
            client.create_collection("main").add("a", [1])
            seq_id = client.flush()
            wait_until(lambda: streams.writes.positions().purged == seq_id)
        with wrap(stock, ingest, history=WEEK) as client:
            client.get_collection("main").add("b", [1])
        monkeypatch.setattr(window, "time", expire(time.time() + WEEK.total_seconds()))
        wrap(stock, ingest).close()  # The log remembers its window.
        assert not streams.writes.collection.stats().log_offsets
        wrap(stock, ingest, history=True).close()
        assert Catalog(streams).window is None
    assert rebuilt(log) == ordered(stock)
    for invalid in (timedelta(0), -WEEK, 7, "7d"):
        with pytest.raises(InvalidArgumentError, match="history"):
            wrap(stock, log, history=invalid)


def test_fold_of_a_record_that_has_outgrown_the_logs_limit(stock, log, fold, rebuilt):
    with (
        stratalog.Ingest(log, max_record_bytes=10_000, max_batch_bytes=20_000) as ingest,
        wrap(stock, ingest, history=WEEK) as client,
    ):
        collection = client.create_collection("main")
        for id in "abcd":
            collection.add(id, [1], documents=id * 6000, uris=id)
        for key in "kl":
            collection.update("c", metadatas={key: "x" * 6000})
        fold(client)
        assert not client._session()._streams.writes.collection.stats().log_offsets
    assert rebuilt(log) == ordered(stock)


def test_failed_fold_leaves_nothing_behind(stock, log, fold, rebuilt, monkeypatch, caplog):
    store = window._store

    def store_and_fail(*arguments):
        store(*arguments)
        raise OSError("the disk is full")

    with wrap(stock, log, history=WEEK) as client:
        collection = client.create_collection("main")
        collection.add(["a", "b"], [[1], [2]])
        fold(client)
        copies = client._session()._streams.list_folded()
        collection.delete("a")
        monkeypatch.setattr(window, "_store", store_and_fail)
        fold(client)
        assert "could not shorten" in caplog.text and client._session()._streams.list_folded() == copies
    assert rebuilt(log) == ordered(stock)


def test_fold_that_missed_a_change_is_not_committed(stock, log, fold, rebuilt, monkeypatch, caplog):
    with wrap(stock, log, history=WEEK) as client:
        collection, add_fold = client.create_collection("main"), Catalog.add_fold
        collection.add("a", [1])

        def record_change_late(catalog, fold, revision):
            entry = catalog.entries[key := str(collection.id)]
            catalog._commit(lambda: {"key": key, "entry": entry._asdict(), "position": fold["position"]})
            add_fold(catalog, fold, revision)

        monkeypatch.setattr(Catalog, "add_fold", record_change_late)
        fold(client)
        assert "changed during the fold" in caplog.text
    assert rebuilt(log) == ordered(stock)


def fold_until_killed(path, steps):
    """Fold, and die before one of the changes that this makes to the log."""
    client, remaining = wrap(persistent(path / "chroma"), path / "log"), count(steps, -1)
    for name in ("append", "advance", "purge", "protect", "delete"):

        def step(*arguments, method=getattr(Stream, name)):
            return method(*arguments) if next(remaining) else die()

        setattr(Stream, name, step)
    survivors.PAGE_RECORDS, window.time, window.FOLDS_PER_WINDOW = 8, expire(time.time()), float("inf")
    client._session()._folder.run_once()


def test_killed_at_every_step_of_a_fold(tmp_path, log, spawn, rebuilt):
    source, history = operations(0), [("main", "create_collection", {})]
    with persistent(tmp_path / "chroma") as stock:
        execute(stock, history[0])
    for steps in count(0, 1 if FULL_SIZE else 2):
        with persistent(tmp_path / "chroma") as stock, wrap(stock, log, history=WEEK) as client:
            for operation in islice(source, 3 if steps else 30):
                execute(client, operation)
                history.append(operation)
        child = spawn(fold_until_killed, tmp_path, steps)
        child.join(TIMEOUT)
        assert {name: dict(records) for name, records in rebuilt(log).items()} == predict({}, history)
        if child.exitcode != -signal.SIGKILL:
            break
    assert child.exitcode == 0 and steps > 8
    with stratalog.Ingest(log) as ingest:
        kept = sum(len(s.log_offsets) for s in ingest.streams() if "/copies" in s.name or "/writes" in s.name)
    assert kept == len(predict({}, history)["main"])


def test_bypass_is_still_found_after_a_fold(stock, log, fold, rebuilt, tmp_path, monkeypatch):
    with wrap(stock, log, history=WEEK) as client:
        client.create_collection("main").add("a", [1])
        stock.get_collection("main").add("bypass", [2])
    monkeypatch.setattr("stratalog.chroma.wrapper.survey.Surveyor.record", lambda *_: None)
    monkeypatch.setattr("stratalog.chroma.wrapper.survey.inspect", lambda *_: None)
    for id in "bc":
        with wrap(stock, log) as client:
            client.get_collection("main").add(id, [3])
            fold(client)
        with pytest.raises(IncompleteHistoryError, match="2 records instead of 1"):
            rebuilt(log)
    with wrap(stock, log, resync=True) as client:
        assert rebuilt(log) == ordered(stock)
        fold(client)
    assert rebuilt(log) == ordered(stock)


def test_fold_keeps_the_writes_that_a_later_copy_needs(stock, log, fold, rebuilt):
    with wrap(stock, log, history=WEEK) as client:
        client.create_collection("main").add("a", [1])
        client.flush()
        stock.create_collection("outside").add("a", [1])
        client.get_collection("main").add("b", [2])
        moment = time.time()
        client.get_collection("outside")  # It is copied at the applied position, which precedes "b".
        fold(client, moment)
    assert rebuilt(log) == ordered(stock)


def test_rebuild_beside_an_owner_that_folds(stock, fresh, log, fold, monkeypatch):
    with stratalog.Ingest(log) as ingest, wrap(stock, ingest, history=WEEK) as client:
        collection, run = client.create_collection("main"), Replay.run

        def fold_first(*arguments):
            monkeypatch.setattr(Replay, "run", run)
            collection.add("b", [2])
            fold(client)
            run(*arguments)

        collection.add("a", [1])
        monkeypatch.setattr(Replay, "run", fold_first)
        assert rebuild(fresh, ingest).collections == {"main": 2}
        collection.add("c", [3])
        fold(client)
    # The copy lacks a write that the log no longer has, so the log must stay with the original.
    with pytest.raises(ConflictError):
        wrap(fresh, log)
    wrap(stock, log).close()
