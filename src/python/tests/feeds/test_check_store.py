"""``check_store`` accepts a correct store, and names the mistake of each store that makes one."""

import json
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import numpy as np
import pytest
from stratalog import Changes, LogRecord, PermanentError, Row
from stratalog.testing import check_store

DIMENSIONS = 3


class Rows:
    """A correct collection of ``Memory``."""

    def __init__(self, store: "Memory", collection: str) -> None:
        self.store = store
        self.collection = collection
        self.rows = store.rows.setdefault(collection, {})

    def key(self, id: str) -> str:
        return id

    def position(self) -> str | None:
        return self.store.saved.get(self.collection)

    def read(self, ids: list[str]) -> list[Row]:
        return [self.rows[key] for key in map(self.key, ids) if key in self.rows]

    def write(self, changes: Changes, position: str) -> None:
        for id in changes.deletes:
            self.delete(id)
        for row in changes.upserts:
            self.put(row)
        self.store.saved[self.collection] = position

    def delete(self, id: str) -> None:
        self.rows.pop(self.key(id), None)

    def put(self, row: Row) -> None:
        if row.embedding is not None and len(row.embedding) != DIMENSIONS:
            raise ValueError("the database refuses this row")
        self.rows[self.key(row.id)] = row

    def erase(self) -> None:
        self.rows.clear()
        self.store.saved.pop(self.collection, None)


class Memory:
    def __init__(self, open_collection: type[Rows] = Rows) -> None:
        self.open_collection = open_collection
        self.rows: dict[str, dict[str, Row]] = {}
        self.saved: dict[str, str] = {}

    def check(self, record: LogRecord) -> None:
        if record.operation != "delete" and record.embedding is not None and len(record.embedding) != DIMENSIONS:
            raise PermanentError("wrong dimensions")

    def positions(self) -> dict[Any, str]:
        return self.saved.copy()

    @contextmanager
    def open(self, collection: str) -> Iterator[Rows]:
        yield self.open_collection(self, collection)


class MergesMetadata(Rows):
    def put(self, row: Row) -> None:
        super().put(row._replace(metadata=self.rows.get(row.id, row).metadata | row.metadata))


class KeepsNestedKeys(Rows):
    def put(self, row: Row) -> None:
        nested = {key: value for key, value in self.rows.get(row.id, row).metadata.items() if "." in key}
        super().put(row._replace(metadata=nested | row.metadata))


class KeepsOldDocument(Rows):
    def put(self, row: Row) -> None:
        super().put(row._replace(document=self.rows.get(row.id, row).document) if row.document is None else row)


class LosesSeqId(Rows):
    def put(self, row: Row) -> None:
        super().put(row._replace(seq_id=1))


class RoundsSeqId(Rows):
    def put(self, row: Row) -> None:
        super().put(row._replace(seq_id=int(float(row.seq_id))))


class DropsRowWithoutEmbedding(Rows):
    def put(self, row: Row) -> None:
        if row.embedding is not None:
            super().put(row)


class SkipsPositionWithoutChanges(Rows):
    def write(self, changes: Changes, position: str) -> None:
        if changes.upserts or changes.deletes:
            super().write(changes, position)


class TruncatesPosition(Rows):
    def write(self, changes: Changes, position: str) -> None:
        super().write(changes, position[:50])


class CachesPosition(Rows):
    def position(self) -> str | None:
        return vars(self).setdefault("cached", super().position())


class CreatesPositionOnOpen(Rows):
    def __init__(self, store: Memory, collection: str) -> None:
        super().__init__(store, collection)
        store.saved.setdefault(collection, "")


class ErasesAllButRecentRows(Rows):
    def erase(self) -> None:
        recent = list(self.rows.items())[-1:]
        super().erase()
        self.rows.update(recent)


class ErasesNoPosition(Rows):
    def erase(self) -> None:
        self.rows.clear()


class ErasesSimilarCollections(Rows):
    def erase(self) -> None:
        for collection in list(self.store.rows):
            if collection[:8] == self.collection[:8]:
                Rows(self.store, collection).erase()


class FailsToEraseMissingCollection(Rows):
    def erase(self) -> None:
        self.rows.clear()
        del self.store.saved[self.collection]


class SharesRows(Rows):
    def __init__(self, store: Memory, collection: str) -> None:
        super().__init__(store, collection)
        self.rows = store.rows.setdefault("shared", {})


class HidesRefusedRow(Rows):
    def put(self, row: Row) -> None:
        with suppress(ValueError):
            super().put(row)


class StoresPositionFirst(Rows):
    def write(self, changes: Changes, position: str) -> None:
        self.store.saved[self.collection] = position
        super().write(changes, position)


class IgnoresCase(Rows):
    def key(self, id: str) -> str:
        return id.lower()


class FailsToDeleteMissingRow(Rows):
    def delete(self, id: str) -> None:
        del self.rows[id]


class ReadsOnePage(Rows):
    def read(self, ids: list[str]) -> list[Row]:
        return super().read(ids)[:100]


class NeedsArray(Rows):
    def read(self, ids: list[str]) -> list[Row]:
        return [
            row._replace(embedding=None if row.embedding is None else list(row.embedding)) for row in super().read(ids)
        ]

    def put(self, row: Row) -> None:
        super().put(row._replace(embedding=None if row.embedding is None else row.embedding.astype("float32")))


class FailsOnSparseVector(Rows):
    def put(self, row: Row) -> None:
        super().put(row._replace(metadata=json.loads(json.dumps(row.metadata))))


class DropsFalseValues(Rows):
    def put(self, row: Row) -> None:
        super().put(row._replace(metadata={key: value for key, value in row.metadata.items() if value is not False}))


class StoresBoolsAsIntegers(Rows):
    def put(self, row: Row) -> None:
        super().put(row._replace(metadata={k: int(v) if isinstance(v, bool) else v for k, v in row.metadata.items()}))


class RoundsFloats(Rows):
    def put(self, row: Row) -> None:
        super().put(row._replace(metadata={k: float(np.float32(v)) if v == 0.1 else v for k, v in row.metadata.items()}))


class LowersKeys(Rows):
    def put(self, row: Row) -> None:
        super().put(row._replace(metadata={key.lower(): value for key, value in row.metadata.items()}))


class TruncatesDocuments(Rows):
    def put(self, row: Row) -> None:
        super().put(row._replace(document=row.document and row.document[:255]))


class ReplacesCharacters(Rows):
    def put(self, row: Row) -> None:
        super().put(row._replace(document=row.document and row.document.encode("ascii", "replace").decode()))


class ListsOnePage(Memory):
    def positions(self) -> dict[str, str]:
        return dict(list(self.saved.items())[:256])


class RejectsRecordWithoutEmbedding(Memory):
    def check(self, record: LogRecord) -> None:
        if record.embedding is None:
            raise PermanentError("no embedding")
        super().check(record)


class SuppressesExceptions(Memory):
    @contextmanager
    def open(self, collection: str) -> Iterator[Rows]:
        with suppress(OSError):
            yield Rows(self, collection)


MISTAKES = {
    MergesMetadata: "An upsert replaces the whole row",
    KeepsNestedKeys: "An upsert replaces the whole row",
    KeepsOldDocument: "An upsert replaces the whole row",
    LosesSeqId: "A row keeps its exact seq_id",
    RoundsSeqId: "A row keeps its exact seq_id",
    DropsRowWithoutEmbedding: "A row without an embedding is stored too",
    SkipsPositionWithoutChanges: "Every write stores its position",
    TruncatesPosition: "Every write stores its position",
    CachesPosition: "A block can have several writes",
    CreatesPositionOnOpen: "A collection that was never written",
    ErasesAllButRecentRows: "erase removes every row",
    ErasesNoPosition: "erase removes the position",
    ErasesSimilarCollections: "erase leaves the other collections alone",
    FailsToEraseMissingCollection: "erase succeeds for any collection",
    SharesRows: "Two collections can have the same IDs",
    HidesRefusedRow: "If the database refuses a row",
    StoresPositionFirst: "If the database refuses a row",
    IgnoresCase: "Different IDs are different rows",
    FailsToDeleteMissingRow: "write deletes the rows",
    ReadsOnePage: "A large write is visible",
    NeedsArray: "read returns each row as it was written",
    FailsOnSparseVector: "An unusual record is stored exactly",
    DropsFalseValues: "read returns each row as it was written",
    StoresBoolsAsIntegers: "read returns each row as it was written",
    RoundsFloats: "read returns each row as it was written",
    LowersKeys: "read returns each row as it was written",
    TruncatesDocuments: "An unusual record is stored exactly",
    ReplacesCharacters: "An unusual record is stored exactly",
    ListsOnePage: "positions returns the newest position of every collection",
    RejectsRecordWithoutEmbedding: "check accepts an ordinary record",
    SuppressesExceptions: "An exception in the block",
}
"""The start of the rule that each class breaks."""

FAR_REACHING = {LosesSeqId, SkipsPositionWithoutChanges, TruncatesPosition, CreatesPositionOnOpen, SharesRows}
"""The mistakes that break other rules too."""


def test_correct_store_passes_and_is_left_as_it_was() -> None:
    store = Memory()
    row = Row("a", 1, None, None, None, {})
    Rows(store, "existing").write(Changes([row], []), "position")
    check_store(store, DIMENSIONS)
    assert store.saved == {"existing": "position"}
    assert [row for rows in store.rows.values() for row in rows.values()] == [row]


def test_store_may_rely_on_a_block_that_writes_to_start_with_position() -> None:
    class Ordered(Rows):
        first_call = ""

        def position(self) -> str | None:
            self.first_call = self.first_call or "position"
            return super().position()

        def read(self, ids: list[str]) -> list[Row]:
            self.first_call = self.first_call or "read"
            return super().read(ids)

        def write(self, changes: Changes, position: str) -> None:
            assert self.first_call == "position"
            super().write(changes, position)

    check_store(Memory(Ordered), DIMENSIONS)


@pytest.mark.parametrize("mistake", MISTAKES, ids=lambda mistake: mistake.__name__)
def test_mistake_is_named(mistake: Any) -> None:
    with pytest.raises(AssertionError) as raised:
        check_store(mistake() if issubclass(mistake, Memory) else Memory(mistake), DIMENSIONS)
    rules = [line.removeprefix("* ") for line in str(raised.value).splitlines() if line.startswith("* ")]
    assert any(rule.startswith(MISTAKES[mistake]) for rule in rules), raised.value
    assert len(rules) == 1 or mistake in FAR_REACHING, raised.value
