"""Saved positions after the log has gone back to an earlier state."""

import asyncio
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import stratalog
from stratalog import Collection, Ingest, Log
from stratalog.errors import DivergedError

from .conftest import service

NEW = [f"new {n}" for n in range(80)]


class History(NamedTuple):
    directory: Path
    shared: int
    lost: int

    @contextmanager
    def diverges(self) -> Iterator[None]:
        with pytest.raises(DivergedError) as caught:
            yield
        assert (caught.value.seq_id, caught.value.shared) == (self.lost, self.shared)


@pytest.fixture(params=["restore", "copy", "empty"])
def history(request: pytest.FixtureRequest, tmp_path: Path) -> History:
    """Save the position of record 100, go back to 50 records or none, and append 80."""
    original, directory = tmp_path / "original", tmp_path / "log"
    with Ingest.open(original) as ingest:
        shared = ingest.collection("notes").append([{"id": "shared"}] * 50)[-1]
        ingest.snapshot(tmp_path / "snapshot")
    if request.param == "restore":
        stratalog.restore(tmp_path / "snapshot", directory)
    elif request.param == "copy":
        shutil.copytree(original, directory)
    else:
        shared = 0
    with Ingest.open(original) as ingest:
        lost = ingest.collection("notes").append([{"id": "lost"}] * 50)[-1]
    with Ingest.open(directory) as ingest:
        ingest.collection("notes").append_columns(NEW)
    return History(directory, shared, lost)


def check_readers(notes: Collection, history: History) -> None:
    end = notes.stats().newest_seq_id

    async def follow(start: int) -> list[str]:
        return [id async for batch in notes.follow(start, end) for id in batch.ids]

    def subscribe(start: int) -> list[str]:
        ids: list[str] = []
        with notes.subscribe(lambda batch: ids.extend(batch.ids), start) as subscription:
            assert subscription.wait_for(end, 60)
        return ids

    readers: list[Callable[[int], Any]] = [
        lambda start: [record.id for record in notes.read(start)],
        lambda start: asyncio.run(follow(start)),
        subscribe,
    ]
    for read in readers:
        with history.diverges():
            read(history.lost)
        assert read(history.shared) == NEW
    with history.diverges():
        next(notes.read(end=history.lost))


def check_writers(notes: Collection, history: History) -> None:
    cursor = notes.cursor("indexer")
    for change in (notes.purge, cursor.advance):
        with history.diverges():
            change(history.lost)
    cursor.advance(notes.stats().newest_seq_id)
    with history.diverges():
        cursor.rollback(history.lost)
    cursor.rollback(history.shared)
    notes.purge(history.shared)
    assert [record.id for record in notes.read()] == NEW


def test_local_log(history: History) -> None:
    with Ingest.open(history.directory, read_only=True) as ingest:
        check_readers(ingest.collection("notes"), history)
    with Ingest.open(history.directory) as ingest:
        check_readers(ingest.collection("notes"), history)
        check_writers(ingest.collection("notes"), history)


def test_service(history: History) -> None:
    with service(history.directory) as address, stratalog.connect(address) as ingest:
        check_readers(ingest.collection("notes"), history)
        check_writers(ingest.collection("notes"), history)


@pytest.mark.parametrize("read_only", [False, True])
def test_raw_reads(history: History, read_only: bool) -> None:
    with Log.open(history.directory, read_only=read_only) as log:
        for read in (log.read, log.stream("notes").read):
            with history.diverges():
                next(read(history.lost))
            assert len(list(read(history.shared))) == len(NEW)
