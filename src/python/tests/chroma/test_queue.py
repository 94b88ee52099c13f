"""Where SQLite's queue breaks its documented promises, this log keeps them."""

import sqlite3
import threading
import time
from pathlib import Path
from typing import Any
from uuid import uuid4

import numpy as np
import pytest
import stratalog.chroma
from chromadb.errors import BatchSizeExceededError
from chromadb.types import LogRecord, Operation, OperationRecord, ScalarEncoding
from stratalog.chroma import StrataLog
from stratalog.errors import InvalidArgumentError, RecordError, RetryError

from ..test_callbacks import DECLARED, RETURNED


def record(id: str, operation: Operation = Operation.ADD, **parts: Any) -> OperationRecord:
    default = {"embedding": np.array([1, 2], dtype=np.float32), "encoding": ScalarEncoding.FLOAT32, "metadata": None}
    return OperationRecord(id=id, operation=operation, **(default | parts))  # type: ignore[typeddict-item]


class Seen:
    def __init__(self) -> None:
        self.records: list[LogRecord] = []

    def __call__(self, records: Any) -> None:
        self.records += records

    @property
    def ids(self) -> list[str]:
        return [one["record"]["id"] for one in self.records]


def test_the_first_record_after_a_subscription_from_now_on_is_delivered(log: StrataLog) -> None:
    collection, seen = uuid4(), Seen()
    log.subscribe(collection, seen)  # on an empty log, SQLite's queue raises here
    log.submit_embedding(collection, record("a"))
    assert seen.ids == ["a"]


def test_ids_that_occur_twice_in_a_batch_keep_their_numbers_and_vectors(log: StrataLog) -> None:
    collection, seen = uuid4(), Seen()
    log.subscribe(collection, seen, start=0)
    vectors = [np.full(2, k, dtype=np.float32) for k in range(3)]
    seq_ids = log.submit_embeddings(collection, [record(id, embedding=v) for id, v in zip("aab", vectors)])
    assert [one["log_offset"] for one in seen.records] == list(seq_ids)
    assert [one["record"]["embedding"].tolist() for one in seen.records] == [v.tolist() for v in vectors]


def test_a_batch_of_large_vectors_is_taken(log: StrataLog) -> None:
    large = np.zeros(1 << 20, dtype=np.float32)
    assert len(log.submit_embeddings(uuid4(), [record(str(k), embedding=large) for k in range(20)])) == 20


def test_records_that_are_durable_are_no_error_while_the_database_is_locked(
    log: StrataLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    def locked(*_: object) -> None:
        raise sqlite3.OperationalError("database is locked")

    monkeypatch.setattr(log._watermarks, "passed", locked)
    assert log.submit_embedding(uuid4(), record("a")) > 0


def test_what_is_replayed_equals_what_was_live(log: StrataLog) -> None:
    collection, live, replayed = uuid4(), Seen(), Seen()
    log.subscribe(collection, live, start=0)
    metadata = {"chroma:document": "text", "chroma:uri": "file:x", "k": 1, "gone": None}
    log.submit_embeddings(
        collection,
        [
            record("a", metadata=metadata),
            record("a", Operation.DELETE, embedding=None),
            record("b", embedding=np.array([1, 2], dtype=np.int32), encoding=ScalarEncoding.INT32, metadata={}),
            record("c", embedding=[0.5, 1.5]),
        ],
    )
    log.subscribe(collection, replayed, start=0)
    assert len(replayed.records) == 4
    for one, other in zip(live.records, replayed.records):
        np.testing.assert_equal(one, other)
    assert replayed.records[0]["record"]["metadata"] == metadata
    assert replayed.records[1]["record"]["encoding"] == ScalarEncoding.FLOAT32
    assert replayed.records[2]["record"]["embedding"].tolist() == [1, 2]
    assert replayed.records[2]["record"]["metadata"] == {}


def test_the_producer_rejects_metadata_that_a_segment_would_drop(tmp_path: Path) -> None:
    client: Any = stratalog.chroma.client(tmp_path)
    log, notes = client._server._producer, client.create_collection("notes")
    records = [record("a"), record("b", metadata={"tags": ["x", "y"]})]
    with pytest.raises(RecordError, match="record 'b': metadata 'tags' is a list"):
        log.submit_embeddings(notes.id, records)
    assert log.counts() == {}

    without_segments, seen = uuid4(), Seen()
    log.subscribe(without_segments, seen, start=0)
    log.submit_embeddings(without_segments, records)
    assert seen.records[1]["record"]["metadata"] == {"tags": ["x", "y"]}


def test_an_end_that_is_reached_ends_the_subscription_and_loses_no_batch(log: StrataLog) -> None:
    collection, first, second = uuid4(), Seen(), Seen()
    log.subscribe(collection, first, start=0, end=2)
    log.subscribe(collection, second, start=0)
    for id in "abc":
        log.submit_embedding(collection, record(id))
    assert (first.ids, second.ids) == (["a", "b"], ["a", "b", "c"])


def test_a_callback_that_raises_has_no_hole_afterwards(log: StrataLog) -> None:
    collection, seen = uuid4(), Seen()
    failures = iter([OSError("away")])

    def fails_once(records: Any) -> None:
        for failure in failures:
            raise failure
        seen(records)

    log.subscribe(collection, fails_once, start=0)
    log.submit_embedding(collection, record("a"))
    log.submit_embedding(collection, record("b"))
    deadline = time.monotonic() + 30
    while seen.ids != ["a", "b"]:
        assert time.monotonic() < deadline, seen.ids
        time.sleep(0.01)


def test_what_is_submitted_during_a_backfill_is_not_lost(log: StrataLog) -> None:
    collection, seen = uuid4(), Seen()
    log.submit_embeddings(collection, [record("a"), record("b")])
    other = threading.Thread(target=lambda: log.submit_embedding(collection, record("during")))

    def submits_meanwhile(records: Any) -> None:
        if not seen.records:
            other.start()
            time.sleep(0.05)
        seen(records)

    log.subscribe(collection, submits_meanwhile, start=0)
    other.join()
    log.submit_embedding(collection, record("after"))
    assert seen.ids == ["a", "b", "during", "after"]


def test_numbers_are_not_used_again_after_a_delete(log: StrataLog) -> None:
    collection = uuid4()
    before = log.submit_embeddings(collection, [record("a"), record("b")])
    log.delete_log(str(collection))  # as Chroma's own database calls it
    assert log.submit_embedding(collection, record("c")) > before[-1]


def test_subscribers_are_called_after_the_commit(log: StrataLog) -> None:
    collection = uuid4()
    counts: list[int] = []
    log.subscribe(collection, lambda _: counts.append(log.counts()[collection]), start=0)
    log.submit_embedding(collection, record("a"))
    assert counts == [1]


def test_a_batch_that_is_too_large_is_refused_as_chroma_does(log: StrataLog) -> None:
    one = record("a", embedding=None)
    assert log.max_batch_size >= 100_000
    with pytest.raises(BatchSizeExceededError, match="Cannot submit more than 100,000 embeddings at once"):
        log.submit_embeddings(uuid4(), [one] * (log.max_batch_size + 1))


def test_what_does_not_run_says_so(log: StrataLog) -> None:
    log.stop()
    with pytest.raises(RuntimeError, match="Component not running"):
        log.submit_embedding(uuid4(), record("a"))


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_a_consumer_that_defers_its_work_acknowledges_nothing(log: StrataLog) -> None:
    collection = uuid4()
    log.submit_embedding(collection, record("a"))
    for callback in DECLARED:
        with pytest.raises(InvalidArgumentError, match="before it returns"):
            log.subscribe(collection, callback, start=0)
    for callback in RETURNED:
        subscription = log.subscribe(collection, callback, start=0)
        with pytest.raises(RetryError, match="before it returns"):
            log.catch_up(subscription)
