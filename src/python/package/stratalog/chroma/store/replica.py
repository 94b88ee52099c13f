"""Fills a new Chroma collection from the log. Repairs, restores, imports and exports all use this."""

from __future__ import annotations

import math
from collections.abc import Container, Iterator, Sequence
from itertools import chain
from typing import Any

import numpy as np

from ...errors import Error, RetryError
from . import files
from .catalog import Entry, Point
from .engine import DamageError, Engine, is_rejection, unused_name
from .history import History
from .state import CollectionState
from .survivors import Survivors, Write, coalesce
from .tasks import Task
from .validation import MAX_VALUES

MIN_FAILURES = 3
"""How often a single write must fail, while its collection accepts others, before it is given up."""
MAX_RESTARTS = 6
"""How often a fill may start again because a write has made the collection unusable."""
TEXT_FACTOR = 6
"""Chroma stores text several times, and indexes each three characters of it."""


class NoRoomError(RetryError):
    """The disk lacks the space for a fill."""

    needed: int


class _Damaged(Exception):
    """A request has made the collection unusable."""


class Replica:
    """A collection with the description of ``entry`` and the records of ``history``.

    The methods that return iterators yield between requests, so that other work can go on. Chroma has
    accepted the writes through SeqId ``proven`` before, except for those in ``skipped``.
    """

    def __init__(
        self, engine: Engine, entry: Entry, history: History, proven: int, skipped: Container[int], task: Task
    ) -> None:
        self.name = unused_name()
        self.state = CollectionState()
        self.entry = entry
        self.count = 0
        self.needed = 0
        """An estimate of the bytes that Chroma will use."""
        self.written = 0
        self.rejected: list[tuple[Write, Exception]] = []
        """The writes that Chroma does not accept, in addition to the skipped ones."""
        self._engine = engine
        self._history = history
        self._proven = proven
        self._skipped = skipped
        self._task = task
        self._survivors = Survivors()
        self._suspects: set[str] = set()
        """The IDs of the records in requests that damaged the collection."""
        self._damaging: dict[int, Exception] = {}
        """The error of each single write that damaged the collection, by its SeqId."""

    def close(self) -> None:
        self._survivors.close()

    def read(self, until: Point, credit: int = 0) -> Iterator[None]:
        """Compute the records, and check for room, of which ``credit`` bytes are yet to be freed.

        This does not use Chroma.
        """
        self._task.begin(f"Reading the history of {self.entry.label}", total := self._history.size())
        free, done = files.free_bytes(self._engine.directory), 0
        for count in self._history.replay(self._survivors, until, self._proven, self._skipped):
            self._task.reach(done := done + count)
            # The temporary file may be on the same disk.
            if (left := files.free_bytes(self._engine.directory)) < files.RESERVE_BYTES:
                self._check_room(2 * max(free - left, 0) * total // done, free + credit)
            yield
        self.count, size = self._survivors.size()
        vectors = self.count * 4 * (self.entry.dimension or 0)
        queue = size * min(self.count, 1000) // max(self.count, 1)  # Chroma keeps the newest records twice.
        self.needed = vectors + TEXT_FACTOR * (size - vectors) + queue
        if self.count:
            temporary = max(free - files.free_bytes(self._engine.directory), 0)
            self._check_room(self.needed + temporary, free + credit)

    def write(self) -> Iterator[None]:
        """Create the collection, add the records, and compare the result with them."""
        for _ in range(MAX_RESTARTS):
            self._task.begin(f"Indexing {self.entry.label}", self.count)
            self.state, self.rejected, self.written = self._engine.create(self.name, self.entry), [], 0
            if self.entry.dimension:
                # Updating a missing record sets the dimension, which a collection keeps even when it is empty.
                self._write([Write(0, unused_name(), "update", np.ones(self.entry.dimension, np.float32))])
            try:
                for page in self._survivors.pages():
                    yield
                    self._add(page)
                    self.written += len(page)
                    self._task.reach(self.written)
            except _Damaged as damage:
                failure = damage.args[0]
                self._engine.discard(self.name)
            else:
                return (yield from self._verify())
        raise failure

    def catch_up(self, after: int, last: int) -> Iterator[None]:
        """Apply later writes, coalescing those to the same record."""
        writes = self._history.writes
        for batch in writes.batches(after, last):
            yield
            run = [write for write in map(Write.of, batch) if write.seq_id not in self._skipped]
            if ids := list({write.id for write in run}):
                present = self._engine.get(self.state.id, ids=ids, include=[])["ids"]
                for request in coalesce(run, set(present)):
                    self._write(request)
            self._task.advance(len(batch))

    def _check_room(self, needed: int, free: int) -> None:
        if (needed := needed + files.RESERVE_BYTES) > free:
            raise NoRoomError(
                f"filling {self.entry.label} needs about {math.ceil(needed / 2**20)} MiB of free space in "
                f"{self._engine.directory}, which has {max(free, 0) >> 20}; free some space",
                {"needed": needed},
            )

    def _verify(self) -> Iterator[None]:
        found = Entry.of(self._engine.describe(self.name))
        for field in ("metadata", "configuration", "schema", "dimension"):
            if (expected := getattr(self.entry, field)) and not _contains(getattr(found, field), expected):
                raise DamageError(f"this version of Chroma changes its {field} to {getattr(found, field)}")
        self._task.begin(f"Verifying {self.entry.label}", self.count)
        include = ["embeddings", "metadatas", "documents", "uris"]
        incomplete = {write.id for write, _ in self.rejected}
        for page in self._survivors.pages():
            yield
            result = self._engine.get(self.state.id, ids=[record.id for record in page], include=include)
            rows = dict(zip(result["ids"], zip(*(result[column] for column in include))))
            for record in page:
                if record.id not in incomplete and not (
                    record.id in rows and _equals(record, *rows[record.id])
                ):
                    raise DamageError(f"Chroma did not store the record {record.id!r} as it was written")
            self._task.advance(len(page))
        if not self.count - len(incomplete) <= (count := self._engine.count(self.state.id)) <= self.count:
            raise DamageError(f"Chroma has stored {count} records instead of {self.count}")
        self._engine.sample(self.state.id)

    def _add(self, records: Sequence[Write]) -> None:
        """Add records, splitting the request to isolate the writes that Chroma does not accept."""
        if not any(record.id in self._suspects or len(_split(record)) > 1 for record in records):
            try:
                if self._send(records, attempts=1) is None:
                    return
            except _Damaged:
                self._suspects.update(record.id for record in records)
                raise
        if half := len(records) // 2:
            self._add(records[:half])
            return self._add(records[half:])
        steps = self._survivors.steps(records[0])
        for write in chain(_split(next(steps)), steps):
            try:
                error = self._damaging.get(write.seq_id) or self._send([write], MIN_FAILURES)
            except _Damaged as damage:
                # An outage would have prevented this attempt from getting so far.
                if write.id in self._suspects and write.seq_id > self._proven:
                    self._damaging[write.seq_id] = damage.args[0]
                self._suspects.add(write.id)
                raise
            if error and write.seq_id <= self._proven:
                raise error
            if error:
                self.rejected.append((write, error))

    def _send(self, writes: Sequence[Write], attempts: int) -> Exception | None:
        """Return the error if the writes are at fault, and raise it if Chroma is."""
        failure, engine = None, self._engine
        for _ in range(attempts):
            try:
                self._write(writes)
                return None
            except (DamageError, Error, OSError):
                raise
            except Exception as error:
                failure = error
            if is_rejection(failure):
                break
            if engine.crash(failure) or engine.is_starved(failure) or not engine.is_healthy():
                raise failure
            try:
                self._write([Write(0, unused_name(), "delete")])
            except Exception:
                raise _Damaged(failure) from failure
        return failure

    def _write(self, writes: Sequence[Write]) -> None:
        self.state = self._engine.write(self.state, writes)


def _split(record: Write) -> list[Write]:
    """Divide a record that has collected more metadata than Chroma accepts in one write."""
    parts: list[dict[str, Any]] = [{}]
    size = 2  # The document and the URI.
    for key, value in (record.metadata or {}).items():
        count = len(value) if isinstance(value, list) else 1
        if parts[-1] and size + count > MAX_VALUES:
            parts.append({})
            size = 0
        parts[-1][key] = value
        size += count
    updates = [Write(record.seq_id, record.id, "update", metadata=part) for part in parts[1:]]
    return [record._replace(metadata=parts[0]), *updates]


def _equals(
    record: Write, vector: Any, metadata: dict[str, Any] | None, text: str | None, uri: str | None
) -> bool:
    """Compare a record with a result of ``get``, which hides Chroma's own metadata keys."""
    expected = {key: value for key, value in (record.metadata or {}).items() if not key.startswith("chroma:")}
    if (text, uri, (metadata or {}).keys()) != (record.document, record.uri, expected.keys()):
        return False
    # A cosine index rescales vectors, and loses those whose squared length is outside the range of a float32.
    length = np.linalg.norm(original := np.asarray(record.embedding, np.float64))
    is_close = (
        not 1e-18 < length < 1e18 or np.linalg.norm(original - np.asarray(vector, float)) <= 1e-5 * length
    )
    return bool(is_close) and _contains(metadata or {}, expected)


def _contains(found: object, expected: object) -> bool:
    """Compare JSON values, ignoring fields that only ``found`` has, which a newer Chroma may add."""
    if isinstance(found, dict) and isinstance(expected, dict):
        # Chroma may choose the number of threads for this machine.
        return all(_contains(found.get(key), expected[key]) for key in expected.keys() - {"num_threads"})
    if isinstance(found, list) and isinstance(expected, list):
        return len(found) == len(expected) and all(map(_contains, found, expected))
    if isinstance(expected, float) and not math.isfinite(expected):
        return True  # Only an embedded Chroma can store this in a collection's metadata.
    if isinstance(found, float) and isinstance(expected, float):
        return math.isclose(found, expected, abs_tol=1e-300)  # Chroma's JSON parser changes the last bits.
    return found == expected
