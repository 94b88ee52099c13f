"""The two ways to bound a log: refusing appends, and dropping the oldest records."""

import asyncio
from pathlib import Path

import pytest
from stratalog import Ingest
from stratalog.errors import DiskLimitError, InvalidArgumentError, OutOfRangeError, PurgedError, RetryError

from .conftest import TIMEOUT, wait_until

LIMIT = 16 << 20


def test_appends_are_refused_until_records_are_purged(tmp_path: Path) -> None:
    with pytest.raises(OutOfRangeError, match="max_disk_bytes"):
        Ingest.open(tmp_path, max_disk_bytes=1 << 20)
    batch = [{"id": "a", "document": "x" * 500_000}]
    with Ingest.open(tmp_path, max_disk_bytes=LIMIT) as ingest:
        notes = ingest.collection("notes")
        with pytest.raises(DiskLimitError) as refusal:
            for _ in range(40):
                [last] = notes.append(batch)
        assert isinstance(refusal.value, RetryError) and refusal.value.limit == LIMIT
        notes.purge(last)
        notes.append(batch)


def test_consumers_skip_and_count_purged_records(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def follow() -> tuple[list[str], int]:
        async with notes.follow("follow", skip_purged=True) as batches:
            records = await anext(batches)
        return records.ids, batches.skipped_records

    with Ingest.open(tmp_path, retention_past_cursors={"max_log_bytes": 1}) as ingest:
        notes = ingest.collection("notes")
        for cursor in ["one", "all", "follow"]:
            notes.cursor(cursor).open()
        for id in "abcd":
            [last] = notes.append([{"id": id}])
        wait_until(lambda: len(ingest.collections()[0].log_offsets) == 1)

        with pytest.raises(PurgedError):
            notes.subscribe(len, "one")
        with notes.subscribe(len, "one", skip_purged=True) as one:
            one.wait_for(last, TIMEOUT)
            assert (one.status.delivered, one.status.skipped_records) == (1, 3)
        with ingest.subscribe_all(lambda *_: None, "all", skip_purged=True) as every:
            every.wait_for("notes", last, TIMEOUT)
            assert every.skipped_records == 3
        assert asyncio.run(follow()) == (["d"], 3)
    assert caplog.text.count('skipped 3 purged records of stream "notes"') == 3


def test_follow_makes_room_in_a_full_log(tmp_path: Path) -> None:
    async def drain() -> None:
        async with notes.follow("sink", notes.stats().last_seq_id, purge=True) as batches:
            async for records in batches:
                batches.acknowledge(records)

    batch = [{"id": "a", "document": "x" * 500_000}]
    with Ingest.open(tmp_path, max_disk_bytes=LIMIT) as ingest:
        notes = ingest.collection("notes")
        with pytest.raises(InvalidArgumentError, match="purge"):
            notes.follow("sink", advance_cursor=False, purge=True)
        with pytest.raises(DiskLimitError):
            for _ in range(40):
                notes.append(batch)
        asyncio.run(drain())
        assert not notes.stats().log_offsets
