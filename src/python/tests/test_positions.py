"""Saved positions after the log has gone back to an earlier state."""

import asyncio
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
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
    previous: int
    lost: int

    @contextmanager
    def diverges(self) -> Iterator[None]:
        with pytest.raises(DivergedError) as caught:
            yield
        assert (caught.value.seq_id, caught.value.previous) == (self.lost, self.previous)


@pytest.fixture(params=["restore", "copy", "empty"])
def history(request: pytest.FixtureRequest, tmp_path: Path) -> History:
    """Save the position of record 100, go back to 50 records or none, and append 80."""
    original, directory = tmp_path / "original", tmp_path / "log"
    with Ingest.open(original) as ingest:
        previous = ingest.collection("notes").append([{"id": "kept"}] * 50)[-1]
        ingest.snapshot(tmp_path / "snapshot")
    if request.param == "restore":
        stratalog.restore(tmp_path / "snapshot", directory)
    elif request.param == "copy":
        shutil.copytree(original, directory)
    else:
        previous = 0
    with Ingest.open(original) as ingest:
        lost = ingest.collection("notes").append([{"id": "lost"}] * 50)[-1]
    with Ingest.open(directory) as ingest:
        ingest.collection("notes").append_columns(NEW)
    return History(directory, previous, lost)


def check_readers(notes: Collection, history: History) -> None:
    end = notes.stats().last_seq_id

    async def follow(start: int) -> list[str]:
        return [id async for batch in notes.follow(start, end) for id in batch.ids]

    def subscribe(start: int) -> list[str]:
        ids: list[str] = []
        with notes.subscribe(lambda batch: ids.extend(batch.ids), start) as subscription:
            subscription.wait_for(end, 60)
        return ids

    readers: list[Callable[[int], Any]] = [
        lambda start: [record.id for record in notes.read(start)],
        lambda start: asyncio.run(follow(start)),
        subscribe,
    ]
    for read in readers:
        with history.diverges():
            read(history.lost)
        assert read(history.previous) == NEW
    assert list(notes.read(history.previous, history.lost)) == []


def check_writers(notes: Collection, history: History) -> None:
    cursor = notes.cursor("indexer")
    for change in (notes.purge, cursor.advance):
        with history.diverges():
            change(history.lost)
    cursor.advance(notes.stats().last_seq_id)
    with history.diverges():
        cursor.rollback(history.lost)
    cursor.rollback(history.previous)
    notes.purge(history.previous)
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
            assert len(list(read(history.previous))) == len(NEW)


@pytest.mark.parametrize("remote", [False, True])
def test_consumer_undoes_only_lost_records(tmp_path: Path, remote: bool) -> None:
    """The conformance suite's case of the same name."""
    applied: list[int] = []

    @contextmanager
    def session(name: str) -> Iterator[Collection]:
        with ExitStack() as stack:
            directory = tmp_path / name
            ingest = stratalog.connect(stack.enter_context(service(directory))) if remote else Ingest.open(directory)
            yield stack.enter_context(ingest).collection("notes")

    def catch_up(notes: Collection, count: int) -> int:
        """Append `count` records, apply them, and return how many had to be undone first."""
        notes.append_columns(["a"] * count)
        before = len(applied)
        while True:
            try:
                new = [record.seq_id for record in notes.read(applied[-1] if applied else 0)]
            except DivergedError as error:
                applied[:] = [seq_id for seq_id in applied if seq_id <= error.previous]
            else:
                applied.extend(new)
                assert len(new) == count
                return before + count - len(applied)

    with session("first") as notes:
        assert catch_up(notes, 50) == 0
    shutil.copytree(tmp_path / "first", tmp_path / "second")
    with session("first") as notes:
        assert catch_up(notes, 5) == 0
    with session("second") as notes:
        assert catch_up(notes, 1000) == 5
        notes.purge(applied[-1])
    shutil.copytree(tmp_path / "second", tmp_path / "third")
    with session("second") as notes:
        assert catch_up(notes, 10) == 0
    with session("third") as notes:
        assert catch_up(notes, 3) == 10
