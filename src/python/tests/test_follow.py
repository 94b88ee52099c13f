"""How ``follow`` advances its cursor, and what each way of stopping repeats."""

import asyncio
import logging
import os
import signal
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, aclosing, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from stratalog import BatchIterator, Collection, Ingest, Log, Records, connect, errors

from .conftest import TIMEOUT, service_process


def filled(ingest: Ingest, count: int = 200, name: str = "notes") -> Collection:
    notes = ingest.collection(name)
    notes.append_columns(map(str, range(1, count + 1)))
    return notes


def saved(notes: Collection) -> int:
    return notes.cursors()[0].log_offset


async def take(batches: BatchIterator) -> Records:
    """Return the next batch, and acknowledge it."""
    records = await anext(batches)
    batches.acknowledge(records)
    return records


async def until_unsaved(notes: Collection, batches: BatchIterator) -> int:
    """Read until the cursor is behind, and return the log offset of the last acknowledged record."""
    while (acknowledged := (records := await anext(batches))[0].log_offset - 1) == saved(notes):
        batches.acknowledge(records)
    return acknowledged


@contextmanager
def frozen(server: Any) -> Iterator[None]:
    server.send_signal(signal.SIGSTOP)
    try:
        os.waitpid(server.pid, os.WUNTRACED)
        yield
    finally:
        server.send_signal(signal.SIGCONT)


@contextmanager
def closing_handler(ingest: Ingest) -> Iterator[list[str]]:
    """Install a logging handler that closes ``ingest``, and yield the messages that it has handled."""

    class Closer(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            ingest.close()
            messages.append(record.getMessage())

    messages: list[str] = []
    logger = logging.getLogger("stratalog")
    logger.addHandler(handler := Closer())
    try:
        yield messages
    finally:
        logger.removeHandler(handler)


def test_iterator_must_be_entered_once() -> None:
    async def main(notes: Collection) -> None:
        async with aclosing(notes.follow("c")) as batches:
            with pytest.raises(errors.InvalidArgumentError, match=r"async with collection.follow\('c'\)"):
                async for _ in batches:
                    pass
        assert notes.cursors() == []
        async with notes.follow("c") as batches:
            await anext(batches)
        for call in (anext(batches), batches.__aenter__()):
            with pytest.raises(errors.InvalidArgumentError):
                await call
        assert len(await anext(notes.follow("c", advance_cursor=False))) == 200

    asyncio.run(main(filled(Ingest.ephemeral())))


def test_cursor_is_saved_once_for_each_turn() -> None:
    async def positions() -> set[int]:
        async with notes.follow("c", notes.stats().last_seq_id, max_batch_records=1) as batches:
            return {saved(notes) for _ in range(300) if await take(batches)}

    notes = filled(Ingest.ephemeral(), 300)
    start = time.monotonic()
    assert len(asyncio.run(positions())) <= 1 + (time.monotonic() - start) / 0.1
    assert saved(notes) == 300


def test_stop_repeats_only_its_batch(ingest: Ingest) -> None:
    async def consume(stop_at: int, error: type[BaseException] | None) -> None:
        async with notes.follow("c", max_batch_records=1) as batches:
            async for records in batches:
                if records[0].log_offset == stop_at and error:
                    raise error
                if records[0].log_offset == stop_at:
                    break
                batches.acknowledge(records)

    notes = filled(ingest)
    for stop_at, error in [(4, None), (8, ValueError), (12, KeyboardInterrupt), (16, asyncio.CancelledError)]:
        with pytest.raises(error) if error else suppress():
            asyncio.run(consume(stop_at, error))
        assert saved(notes) == stop_at - 1


def test_new_loop_starts_with_the_unfinished_batch(ingest: Ingest) -> None:
    async def main() -> None:
        attempts = 0
        async with notes.follow("c", notes.stats().last_seq_id, max_batch_records=10) as batches:
            while saved_ids[-1:] != ["200"]:
                with suppress(ConnectionError):
                    async for records in batches:
                        if (attempts := attempts + 1) % 3 == 0:
                            raise ConnectionError
                        saved_ids.extend(records.ids)
                        batches.acknowledge(records)

    notes = filled(ingest)
    saved_ids: list[str] = []
    asyncio.run(main())
    assert (saved_ids, saved(notes)) == ([str(n) for n in range(1, 201)], 200)


async def relay(batches: AsyncIterator[Records]) -> AsyncIterator[Records]:
    async for records in batches:
        yield records


@pytest.mark.parametrize("wrap", [lambda batches: batches, aiter, relay])
def test_request_for_the_next_batch_does_not_skip_a_failed_one(wrap: Any) -> None:
    async def main(notes: Collection) -> None:
        async with notes.follow("c", max_batch_records=1) as batches:
            source = wrap(batches)
            await anext(source)
            with pytest.raises(errors.InvalidArgumentError, match=r"batches.acknowledge\(records\)"):
                await anext(source)
            assert (await anext(aiter(batches))).ids == ["1"]
        assert saved(notes) == 0

    asyncio.run(main(filled(Ingest.ephemeral())))


def test_acknowledged_batch_is_not_repeated(ingest: Ingest) -> None:
    async def main(notes: Collection) -> None:
        async with notes.follow("c", max_batch_records=1) as batches:
            assert [(await take(aiter(batches))).ids for _ in range(2)] == [["1"], ["2"]]
        async with notes.follow("c", max_batch_records=1) as batches:
            assert (await take(batches)).ids == ["3"]
        assert saved(notes) == 3

    asyncio.run(main(filled(ingest)))


def test_aclose_in_another_task_lets_the_loop_finish_its_batch(ingest: Ingest) -> None:
    async def main(notes: Collection) -> None:
        async with notes.follow("c", max_batch_records=1) as batches:
            async for records in batches:
                closing = asyncio.create_task(batches.aclose())
                await asyncio.sleep(0)
                batches.acknowledge(records)
        assert saved(notes) == 1
        await closing

    asyncio.run(main(filled(ingest)))


def test_only_the_current_batch_can_be_acknowledged() -> None:
    async def main(notes: Collection) -> None:
        plain = notes.follow()
        foreign = await anext(plain)
        with pytest.raises(errors.InvalidArgumentError, match="advances no cursor"):
            plain.acknowledge(foreign)
        async with notes.follow("c", max_batch_records=2) as batches:
            old, refusal = await asyncio.gather(anext(batches), anext(batches), return_exceptions=True)
            assert isinstance(refusal, errors.InvalidArgumentError)
            current = await anext(aiter(batches))
            for wrong in (old, foreign, current[0], None):
                with pytest.raises(errors.InvalidArgumentError, match="one loop at a time"):
                    batches.acknowledge(wrong)
        with pytest.raises(errors.InvalidArgumentError, match="only inside a block"):
            batches.acknowledge(current)
        assert saved(notes) == 0

    asyncio.run(main(filled(Ingest.ephemeral())))


@pytest.mark.parametrize("lead", [0, 1])
def test_second_consumer_of_a_cursor_is_reported(
    ingest: Ingest, caplog: pytest.LogCaptureFixture, lead: int
) -> None:
    async def main(notes: Collection) -> None:
        async with notes.follow("c", max_batch_records=1) as first:
            await take(first)
            async with notes.follow("c", max_batch_records=1 + lead) as second:
                await take(second)
            assert "two consumers" not in caplog.text
        assert "two consumers" in caplog.text and saved(notes) == 1 + lead

    asyncio.run(main(filled(ingest)))


def test_logging_handler_can_close_the_log_when_a_second_consumer_is_reported(ingest: Ingest) -> None:
    async def main(notes: Collection) -> None:
        async with notes.follow("c") as batches:
            notes.cursor("c").advance((await take(batches))[-1].seq_id)
            with pytest.raises(errors.ClosedError):
                await asyncio.wait_for(anext(batches), TIMEOUT)

    with closing_handler(ingest) as messages:
        asyncio.run(main(filled(ingest)))
    assert any("two consumers" in message for message in messages)


def test_cancellation_at_any_await_neither_skips_nor_repeats(ingest: Ingest) -> None:
    async def consume() -> None:
        async with notes.follow("c", max_batch_records=1) as batches:
            async for records in batches:
                started.set()
                await asyncio.sleep(0)
                seen.append(records[0].log_offset)
                batches.acknowledge(records)

    async def main() -> None:
        for steps in range(30):
            started.clear()
            task = asyncio.create_task(consume())
            await started.wait()
            for _ in range(steps):
                await asyncio.sleep(0.0001 * (steps % 2))
            # The later cancellations reach the last save.
            while task.cancel():
                await asyncio.sleep(0.0001)
            assert task.cancelled() and seen == list(range(1, saved(notes) + 1))

    notes = filled(ingest, 2_000)
    seen: list[int] = []
    started = asyncio.Event()
    asyncio.run(main())
    assert seen


def test_cursor_is_saved_before_the_iterator_waits(ingest: Ingest) -> None:
    async def main(notes: Collection) -> None:
        async with notes.follow("c") as batches:
            await take(batches)
            assert saved(notes) == 0
            while saved(notes) < 2:
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(anext(batches), 0.01)
            notes.append_columns(["c"])
            assert ((await take(batches)).ids, saved(notes)) == (["c"], 2)
            notes.delete()
            notes.append_columns(["d"])
            with pytest.raises(errors.DeletedError, match='"notes" was deleted'):
                await anext(batches)
        assert saved(notes) == 0

    asyncio.run(asyncio.wait_for(main(filled(ingest, 2)), TIMEOUT))


def test_end_of_the_block_ends_a_task_that_is_waiting(ingest: Ingest) -> None:
    async def main(notes: Collection) -> None:
        async with notes.follow("c") as batches:
            await take(batches)
            waiting = asyncio.ensure_future(anext(batches, None))
            await asyncio.sleep(0)
        assert (await waiting, saved(notes)) == (None, 200)

    asyncio.run(asyncio.wait_for(main(filled(ingest)), TIMEOUT))


@pytest.mark.parametrize("error", [errors.CorruptError, errors.DecodeError])
def test_cursor_passes_an_unreadable_record_with_the_next_batch(tmp_path: Path, error: type[Exception]) -> None:
    with Ingest(tmp_path) as ingest:
        filled(ingest, 1)
    with Log.open(tmp_path) as log:
        log.stream("notes").append(b"not a record")
    with Ingest(tmp_path) as ingest:
        filled(ingest, 1)
    if error is errors.CorruptError:
        for segment in tmp_path.glob("*.segment"):
            segment.write_bytes(segment.read_bytes().replace(b"not a record", b"NOT a record"))

    async def main(notes: Collection) -> None:
        async with notes.follow("c") as batches:
            await take(batches)
            with pytest.raises(error):
                await anext(batches)
            await anext(batches)
        assert saved(notes) == 1
        async with notes.follow("c") as batches:
            with pytest.raises(error):
                await anext(batches)
            await take(batches)
        assert saved(notes) == 3

    with Ingest(tmp_path) as ingest:
        asyncio.run(asyncio.wait_for(main(ingest.collection("notes")), TIMEOUT))


def test_last_save_does_not_undo_a_rollback(ingest: Ingest, caplog: pytest.LogCaptureFixture) -> None:
    async def main(notes: Collection) -> None:
        async with notes.follow("c", max_batch_records=1) as batches:
            await until_unsaved(notes, batches)
            notes.cursor("c").rollback(0)
        assert saved(notes) == 0 and "was not saved" in caplog.text
        async with notes.follow("c", notes.stats().last_seq_id) as batches:
            count = 0
            async for records in batches:
                count += len(records)
                batches.acknowledge(records)
            assert count == saved(notes) == 200

    asyncio.run(main(filled(ingest)))


def test_logging_handler_can_close_the_log_in_an_outage(tmp_path: Path) -> None:
    async def main(notes: Collection) -> None:
        with ExitStack() as outage:
            async with notes.follow("c") as batches:
                await take(batches)
                outage.enter_context(frozen(server))

    with (
        service_process(tmp_path) as (address, server),
        connect(address, deadline=None) as ingest,
        closing_handler(ingest) as messages,
    ):
        asyncio.run(main(filled(ingest)))
    assert any("was not saved" in message for message in messages)


def test_ctrl_c_saves_the_cursor(tmp_path: Path) -> None:
    program = """if True:
        import asyncio, signal, stratalog
        async def main(notes):
            async with notes.follow("c", max_batch_records=1) as batches:
                async for records in batches:
                    if records.ids == ["5"]:
                        signal.raise_signal(signal.SIGINT)
                        await asyncio.sleep(60)
                    batches.acknowledge(records)
        signal.signal(signal.SIGINT, signal.default_int_handler)
        with stratalog.Ingest(".") as ingest:
            asyncio.run(main(ingest.collection("notes")))
    """
    with Ingest(tmp_path) as ingest:
        filled(ingest)
    result = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, timeout=TIMEOUT)
    with Ingest(tmp_path) as ingest:
        assert b"KeyboardInterrupt" in result.stderr and saved(ingest.collection("notes")) == 4


def test_iterators_stop_together_in_an_outage(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    count = 140  # This is far more than the number of threads for reads.

    async def consume(notes: Collection) -> None:
        async with notes.follow("c") as batches:
            async for records in batches:
                batches.acknowledge(records)
                await barrier.wait()
                await barrier.wait()

    async def main() -> None:
        tasks = [asyncio.create_task(consume(filled(ingest, 1, f"tenant-{n}"))) for n in range(count)]
        await barrier.wait()
        notes = filled(ingest)
        async with notes.follow("c", max_batch_records=1) as later:
            acknowledged = await until_unsaved(notes, later)
            with frozen(server):
                await barrier.wait()
                await asyncio.sleep(0.1)
                for task in tasks:
                    task.cancel()
                await asyncio.wait(tasks)
        assert saved(notes) == acknowledged

    barrier = asyncio.Barrier(count + 1)
    with service_process(tmp_path) as (address, server), connect(address, deadline=None) as ingest:
        asyncio.run(asyncio.wait_for(main(), TIMEOUT))
    assert caplog.text.count("was not saved") == count
