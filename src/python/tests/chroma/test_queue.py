"""Tests of Chroma's ``Producer`` and ``Consumer`` contract, including cases that SQLite's queue fails."""

import sqlite3
import threading
import time
from pathlib import Path
from typing import Any
from uuid import uuid4

import numpy as np
import pytest
from chromadb.errors import BatchSizeExceededError
from chromadb.types import LogRecord, Operation, OperationRecord, ScalarEncoding
from stratalog import _native
from stratalog.chroma import StrataLog
from stratalog.errors import InvalidArgumentError, RecordError

from ..conftest import wait_until
from ..test_callbacks import ASYNC_CALLBACKS, DEFERRING_CALLBACKS
from .conftest import open_client


def record(id: str, operation: Operation = Operation.ADD, **fields: Any) -> OperationRecord:
    defaults = {
        "embedding": np.array([1, 2], dtype=np.float32),
        "encoding": ScalarEncoding.FLOAT32,
        "metadata": None,
    }
    return OperationRecord(id=id, operation=operation, **(defaults | fields))  # type: ignore[typeddict-item]


class Recorder:
    def __init__(self) -> None:
        self.records: list[LogRecord] = []

    def __call__(self, records: Any) -> None:
        self.records += records

    @property
    def ids(self) -> list[str]:
        return [entry["record"]["id"] for entry in self.records]


def test_subscription_without_start_receives_next_record(log: StrataLog) -> None:
    collection, seen = uuid4(), Recorder()
    log.subscribe(collection, seen)  # SQLite's queue raises here if it is empty.
    log.submit_embedding(collection, record("a"))
    assert seen.ids == ["a"]


def test_duplicate_ids_keep_their_seq_ids_and_vectors(log: StrataLog) -> None:
    collection, seen = uuid4(), Recorder()
    log.subscribe(collection, seen, start=0)
    vectors = [np.full(2, k, dtype=np.float32) for k in range(3)]
    seq_ids = log.submit_embeddings(collection, [record(id, embedding=v) for id, v in zip("aab", vectors)])
    assert [entry["log_offset"] for entry in seen.records] == list(seq_ids)
    assert [entry["record"]["embedding"].tolist() for entry in seen.records] == [v.tolist() for v in vectors]


def test_batch_of_large_vectors_is_accepted(log: StrataLog) -> None:
    vector = np.zeros(1 << 20, dtype=np.float32)
    assert len(log.submit_embeddings(uuid4(), [record(str(k), embedding=vector) for k in range(20)])) == 20


def test_purge_failure_does_not_fail_submit(log: StrataLog, monkeypatch: pytest.MonkeyPatch) -> None:
    def raise_locked(*_: object) -> None:
        raise sqlite3.OperationalError("database is locked")

    monkeypatch.setattr(log._watermarks, "poll", raise_locked)
    assert log.submit_embedding(uuid4(), record("a")) > 0


def test_replay_matches_live_delivery(log: StrataLog) -> None:
    collection, live, replayed = uuid4(), Recorder(), Recorder()
    log.subscribe(collection, live, start=0)
    metadata = {"chroma:document": "text", "chroma:uri": "file:x", "k": 1, "removed": None}
    log.submit_embeddings(
        collection,
        [
            record("a", metadata=metadata),
            record("a", Operation.DELETE, embedding=None),
            record(
                "b", embedding=np.array([1, 2], dtype=np.int32), encoding=ScalarEncoding.INT32, metadata={}
            ),
            record("c", embedding=[0.5, 1.5]),
        ],
    )
    log.subscribe(collection, replayed, start=0)
    assert len(replayed.records) == 4
    np.testing.assert_equal(live.records, replayed.records)
    assert replayed.records[0]["record"]["metadata"] == metadata
    assert replayed.records[1]["record"]["encoding"] == ScalarEncoding.FLOAT32
    assert replayed.records[2]["record"]["embedding"].tolist() == [1, 2]
    assert replayed.records[2]["record"]["metadata"] == {}


def test_list_metadata_is_rejected_only_with_segments(tmp_path: Path) -> None:
    client: Any = open_client(tmp_path)
    log, notes = client._server._producer, client.create_collection("notes")
    records = [record("a"), record("b", metadata={"tags": ["x", "y"]})]
    with pytest.raises(RecordError, match="record 'b': metadata 'tags' is a list"):
        log.submit_embeddings(notes.id, records)
    assert log.counts() == {}

    without_segments, seen = uuid4(), Recorder()
    log.subscribe(without_segments, seen, start=0)
    log.submit_embeddings(without_segments, records)
    assert seen.records[1]["record"]["metadata"] == {"tags": ["x", "y"]}


def test_reaching_end_does_not_affect_other_subscriptions(log: StrataLog) -> None:
    collection, first, second = uuid4(), Recorder(), Recorder()
    log.subscribe(collection, first, start=0, end=log.submit_embedding(collection, record("a")) + 1)
    log.subscribe(collection, second, start=0)
    for id in "bc":
        log.submit_embedding(collection, record(id))
    assert (first.ids, second.ids) == (["a", "b"], ["a", "b", "c"])


def test_failed_callback_loses_no_records(log: StrataLog) -> None:
    collection, seen = uuid4(), Recorder()
    failures = iter([OSError("unavailable")])

    def fail_once(records: Any) -> None:
        for failure in failures:
            raise failure
        seen(records)

    log.subscribe(collection, fail_once, start=0)
    log.submit_embedding(collection, record("a"))
    log.submit_embedding(collection, record("b"))
    wait_until(lambda: seen.ids == ["a", "b"])


def test_records_submitted_during_backfill_are_delivered(log: StrataLog) -> None:
    collection, seen = uuid4(), Recorder()
    log.submit_embeddings(collection, [record("a"), record("b")])
    writer = threading.Thread(target=lambda: log.submit_embedding(collection, record("during")))

    def submit_during_backfill(records: Any) -> None:
        if not seen.records:
            writer.start()
            time.sleep(0.05)
        seen(records)

    log.subscribe(collection, submit_during_backfill, start=0)
    writer.join()
    log.submit_embedding(collection, record("after"))
    assert seen.ids == ["a", "b", "during", "after"]


def test_seq_ids_are_not_reused_after_delete(log: StrataLog) -> None:
    collection = uuid4()
    before = log.submit_embeddings(collection, [record("a"), record("b")])
    log.delete_log(str(collection))  # Chroma's database passes a string.
    assert log.submit_embedding(collection, record("c")) > before[-1]


def test_subscribers_are_called_after_commit(log: StrataLog) -> None:
    collection = uuid4()
    counts: list[int] = []
    log.subscribe(collection, lambda _: counts.append(log.counts()[collection]), start=0)
    log.submit_embedding(collection, record("a"))
    assert counts == [1]


def test_oversized_batch_raises_chroma_error(log: StrataLog) -> None:
    entry = record("a", embedding=None)
    assert log.max_batch_size >= 100_000
    with pytest.raises(BatchSizeExceededError, match="Cannot submit more than 100,000 embeddings at once"):
        log.submit_embeddings(uuid4(), [entry] * (log.max_batch_size + 1))


def test_submit_after_stop_fails(log: StrataLog) -> None:
    log.stop()
    with pytest.raises(RuntimeError, match="Component not running"):
        log.submit_embedding(uuid4(), record("a"))


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_asynchronous_consumer_acknowledges_nothing(log: StrataLog) -> None:
    collection = uuid4()
    log.submit_embedding(collection, record("a"))
    for callback in ASYNC_CALLBACKS:
        with pytest.raises(InvalidArgumentError, match="before it returns"):
            log.subscribe(collection, callback, start=0)
    for callback in DEFERRING_CALLBACKS:
        subscription = log.subscribe(collection, callback, start=0)
        status = _native.subscription(log._log(), str(subscription))
        assert status and status["delivered"] == 0 and "before it returns" in status["last_error"]


@pytest.mark.parametrize("reset", [False, True])
def test_min_seqid_starts_after_removed_records(log: StrataLog, reset: bool) -> None:
    collection, early, late, ended = uuid4(), Recorder(), Recorder(), Recorder()
    removed = log.submit_embedding(collection, record("removed"))
    log.reset_state() if reset else log.delete_log(collection)
    log.subscribe(collection, early, start=log.min_seqid())
    log.subscribe(collection, ended, start=log.min_seqid(), end=removed)
    log.submit_embedding(collection, record("a"))
    log.subscribe(collection, late, start=log.min_seqid())
    assert (early.ids, late.ids, ended.ids) == (["a"], ["a"], [])
