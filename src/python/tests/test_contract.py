"""What producers and consumers of a collection are promised."""

import threading
import time
from collections.abc import Callable
from uuid import UUID, uuid4

import pytest
import stratalog
from stratalog import PermanentError, Ingest, Records, errors


def wait_until(holds: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 30
    while not holds():
        assert time.monotonic() < deadline, "expected it within 30 s"
        time.sleep(0.002)


def ids(*names: str) -> list[stratalog.OperationRecord]:
    return [{"id": name} for name in names]


def test_a_batch_gets_its_seq_ids_position_by_position_also_with_an_id_twice(ingest: Ingest) -> None:
    seq_ids = ingest.submit("notes", ids("a", "a", "b"))
    found = {record.seq_id: record.id for record in ingest.read("notes")}
    assert [found[seq_id] for seq_id in seq_ids] == ["a", "a", "b"]


def test_an_empty_batch_writes_nothing(ingest: Ingest) -> None:
    assert list(ingest.submit("notes", [])) == []
    assert ingest.newest_seq_id == 0


def test_a_record_that_is_refused_refuses_its_batch(ingest: Ingest) -> None:
    with pytest.raises(errors.RecordError) as refused:
        ingest.submit("notes", ids("a", "x" * 70_000))
    assert refused.value.index == 1
    assert ingest.newest_seq_id == 0


def test_one_record_more_than_allowed_is_refused_with_the_text_that_callers_look_for() -> None:
    with Ingest.ephemeral(max_batch_records=3) as ingest:
        ingest.submit("notes", ids("a", "b", "c"))
        with pytest.raises(errors.BatchSizeError, match="Cannot submit more than 3 embeddings at once") as refused:
            ingest.submit("notes", ids("a", "b", "c", "d"))
        assert (refused.value.size, refused.value.limit) == (4, 3)
        assert ingest.newest_seq_id == 3


def test_a_subscriber_gets_what_is_there_and_then_what_comes_without_a_gap(ingest: Ingest) -> None:
    seen: list[int] = []
    stop = threading.Event()

    def produce() -> None:
        while not stop.is_set():
            ingest.submit("notes", ids("x"))

    producer = threading.Thread(target=produce)
    producer.start()
    try:
        wait_until(lambda: ingest.newest_seq_id > 20)
        ingest.subscribe("notes", lambda records: seen.extend(records.log_offsets.tolist()))
        wait_until(lambda: len(seen) > 200)
    finally:
        stop.set()
        producer.join()
    wait_until(lambda: len(seen) == ingest.newest_seq_id)
    assert seen == list(range(1, len(seen) + 1))


def test_collections_do_not_mix_and_names_and_uuids_are_collections(ingest: Ingest) -> None:
    other = uuid4()
    ingest.submit("notes", ids("a"))
    ingest.submit(other, ids("b"))
    assert [record.id for record in ingest.read("notes")] == ["a"]
    assert [record.id for record in ingest.read(str(other))] == ["b"]


def test_start_is_exclusive_and_end_inclusive(ingest: Ingest) -> None:
    ingest.submit("notes", ids("a", "b", "c", "d"))
    assert [record.id for record in ingest.read("notes", 1, 3)] == ["b", "c"]
    seen: list[str] = []
    subscription = ingest.subscribe("notes", lambda records: seen.extend(records.ids), 1, 3)
    wait_until(lambda: subscription.status["state"] == "ended")
    assert seen == ["b", "c"]


def test_a_start_beyond_the_newest_record_is_an_error(ingest: Ingest) -> None:
    with pytest.raises(errors.NotCommittedError):
        ingest.subscribe("notes", print, 7)


def test_an_id_in_use_is_refused(ingest: Ingest) -> None:
    with ingest.subscribe("notes", print, id="indexer"):
        with pytest.raises(errors.SubscriptionConflictError):
            ingest.subscribe("notes", print, id="indexer")


def test_a_callback_that_raises_gets_the_same_records_again(
    ingest: Ingest, caplog: pytest.LogCaptureFixture
) -> None:
    calls: list[list[str]] = []

    def fails_twice(records: Records) -> None:
        calls.append(records.ids)
        if len(calls) < 3:
            raise OSError("the index is away")

    ingest.submit("notes", ids("a", "b"))
    subscription = ingest.subscribe("notes", fails_twice, initial_backoff=0.001)
    wait_until(lambda: subscription.status["delivered"] == 2)
    assert calls == [["a", "b"]] * 3
    assert subscription.status["failures"] == 2
    logged = [entry.exc_info[1] for entry in caplog.records if entry.name == "stratalog" and entry.exc_info]
    assert [str(error) for error in logged] == ["the index is away"] * 2


def test_give_up_stops_a_subscription_at_once_and_keeps_the_reason(ingest: Ingest) -> None:
    def gives_up(records: Records) -> None:
        raise PermanentError("a record that nobody can apply")

    ingest.submit("notes", ids("a"))
    subscription = ingest.subscribe("notes", gives_up)
    wait_until(lambda: subscription.status["state"] == "stopped")
    assert "nobody can apply" in subscription.status["last_error"]


def test_unsubscribe_waits_for_the_call_that_runs(ingest: Ingest) -> None:
    running, release, done = threading.Event(), threading.Event(), threading.Event()

    def slow(records: Records) -> None:
        running.set()
        release.wait(30)
        done.set()

    ingest.submit("notes", ids("a"))
    subscription = ingest.subscribe("notes", slow)
    assert running.wait(30)
    threading.Timer(0.05, release.set).start()
    subscription.unsubscribe()
    assert done.is_set()


def test_inline_a_submit_returns_after_the_callback(ingest: Ingest) -> None:
    seen: list[str] = []
    ingest.subscribe("notes", lambda records: seen.extend(records.ids), None, inline=True)
    ingest.submit("notes", ids("a"))
    assert seen == ["a"]


def test_a_callback_may_submit(ingest: Ingest) -> None:
    ingest.subscribe("notes", lambda records: ingest.submit("copies", ids(*records.ids)), inline=True)
    ingest.submit("notes", ids("a"))
    assert [record.id for record in ingest.read("copies")] == ["a"]


def test_a_retry_with_the_same_number_writes_nothing_twice(ingest: Ingest) -> None:
    mine = UUID(int=7)
    first = ingest.submit("notes", ids("a"), producer=(mine, 1))
    assert ingest.submit("notes", ids("a"), producer=(mine, 1)) == first
    assert len(list(ingest.read("notes"))) == 1
    ingest.submit("notes", ids("b"), producer=(mine, 2))
    with pytest.raises(errors.StaleSequenceError):
        ingest.submit("notes", ids("a"), producer=(mine, 1))


def test_a_condition_is_decided_when_it_is_written(ingest: Ingest) -> None:
    ingest.submit("notes", ids("a"), next_offset=1)
    with pytest.raises(errors.OffsetConflictError) as conflict:
        ingest.submit("notes", ids("b"), next_offset=1)
    assert conflict.value.next == 2


def test_a_purge_waits_for_every_cursor(ingest: Ingest) -> None:
    ingest.submit("notes", ids("a", "b", "c"))
    assert ingest.purge("notes") is None
    ingest.advance_cursor("notes", "slow", 1)
    ingest.advance_cursor("notes", "fast", 3)
    assert ingest.purge("notes") == 1
    assert [record.id for record in ingest.read("notes")] == ["b", "c"]
    with pytest.raises(errors.BlockedByCursorError) as held:
        ingest.purge("notes", 3)
    assert held.value.cursor == "slow"
    assert ingest.backlog("notes", "slow") == 2
    with pytest.raises(errors.PurgedError):
        ingest.subscribe("notes", print, 0)


def test_a_cursor_can_be_set_back_and_dropped(ingest: Ingest) -> None:
    first, *_, last = ingest.submit("notes", ids("a", "b", "c"))
    assert ingest.advance_cursor("notes", "indexer", last) == ("indexer", last, 3)
    assert ingest.rollback_cursor("notes", "indexer", first) == ("indexer", first, 1)
    assert ingest.backlog("notes", "indexer") == 2
    assert ingest.drop_cursor("notes", "indexer") is True
    assert ingest.drop_cursor("notes", "indexer") is False


def test_a_subscription_goes_on_from_its_cursor(ingest: Ingest) -> None:
    seen: list[str] = []
    for name in "ab":
        ingest.submit("notes", ids(name))
        with ingest.subscribe(
            "notes", lambda records: seen.extend(records.ids), "indexer", advance_cursor=True, inline=True
        ) as subscription:
            wait_until(lambda: subscription.status["delivered"] == 1)
    assert seen == ["a", "b"]


def test_numbers_are_not_used_again_after_a_delete_or_a_reset(ingest: Ingest) -> None:
    last = ingest.submit("notes", ids("a", "b"))[-1]
    ingest.delete("notes")
    assert list(ingest.read("notes")) == []
    after_delete = ingest.submit("notes", ids("c"))[0]
    assert after_delete > last
    ingest.reset()
    assert ingest.submit("notes", ids("d"))[0] > after_delete


def test_a_fork_begins_with_the_records_of_its_source(ingest: Ingest) -> None:
    ingest.submit("notes", ids("a", "b"))
    ingest.fork("notes", "branch")
    ingest.submit("branch", ids("c"))
    assert [record.id for record in ingest.read("branch")] == ["a", "b", "c"]
    assert [record.id for record in ingest.read("notes")] == ["a", "b"]


def test_after_close_every_call_says_so(ingest: Ingest) -> None:
    ingest.close()
    ingest.close()
    for call in (lambda: ingest.submit("notes", ids("a")), lambda: ingest.subscribe("notes", print)):
        with pytest.raises(errors.ClosedError):
            call()
