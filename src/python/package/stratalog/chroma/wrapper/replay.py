"""Computes the contents of collections from their history, for both rebuilding and folding."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Set
from contextlib import ExitStack, suppress
from functools import cached_property
from tempfile import TemporaryDirectory
from typing import NamedTuple

import chromadb
from chromadb.config import Settings
from chromadb.errors import ChromaError

from .catalog import Base, Catalog, Folded
from .database import Database, check_client
from .dead_letters import DeadLetters
from .fingerprint import Fingerprint
from .progress import Progress
from .replica import FilterIndex
from .streams import Stream, Streams, split_id
from .survey import Expectation
from .survivors import Survivors, Write, as_result


class Source(NamedTuple):
    """Where a collection's history starts: with ``base`` in ``stream``, and the writes after ``start``."""

    stream: Stream
    base: Base
    start: int
    folded: Folded | None


def find_sources(streams: Streams, catalog: Catalog) -> dict[str, Source | None]:
    """Return the source of each collection that has a history, or ``None`` if part of that was purged."""
    sources: dict[str, Source | None] = {}
    purged = streams.writes.positions().purged
    for key, entry in catalog.existing().items():
        if entry.base is None:
            continue
        if (folded := catalog.folded.get(key)) and folded["origin"] == entry.base:
            stream = streams.folded(key, folded["attempt"])
            source = Source(stream, folded["base"], catalog.fold["position"], folded)
        else:
            source = Source(streams.copies, entry.base, entry.base["position"], None)
        after, last = source.base["after"], source.base["last"]
        kept = source.stream.positions()
        has_copy = after == last or (kept.purged <= after and last <= kept.newest)
        sources[key] = source if has_copy and purged <= source.start else None
    return sources


class Replay(ExitStack):
    """Applies the history of ``sources`` to ``survivors``. The original is at SeqId ``applied``."""

    def __init__(self, streams: Streams, catalog: Catalog, sources: dict[str, Source], applied: int) -> None:
        super().__init__()
        self.sources = sources
        latest = Catalog(streams)
        ids = latest.generations[Progress(streams.progress).state.generation]["ids"]
        quarantines = {key: latest.quarantines.get(ids.get(key, key)) for key in sources}
        self._applied = {key: found["applied"] if found else applied for key, found in quarantines.items()}
        letters = DeadLetters(streams.dead_letters, latest)
        self.in_history = {letter.seq_id: letter.in_history for letter in letters}
        """For each dead letter's SeqId, whether the write still counts."""
        self.differences: dict[str, str] = {}
        """How the original differed from its history, by key."""
        self.rejected: list[tuple[Write, Exception]] = []
        """The filters that Chroma could not evaluate."""
        self.survivors = Survivors()
        self.callback(self.survivors.close)
        self._writes = streams.writes
        self._catalog = catalog
        self._indexes: dict[str, FilterIndex] = {}

    def size(self, end: int) -> int:
        """Return the number of records that ``run`` reads."""
        copies = sum(s.stream.count(s.base["after"], s.base["last"]) for s in self.sources.values())
        return copies + self._writes.count(self._start(end), end)

    def run(self, end: int, expected: Iterable[Expectation], on_progress: Callable[[int], object]) -> None:
        """Replay through SeqId ``end``, pausing to compare each collection with what is expected of it."""
        for key, source in self.sources.items():
            for batch in source.stream.batches(source.base["after"], source.base["last"]):
                for record in batch:
                    self.survivors.apply(key, Write.of(record)._replace(seq_id=0))
                on_progress(len(batch))
        position = self._start(end)
        for expectation in sorted(expected, key=lambda item: item.position):
            if expectation.key in self.sources:
                self._apply(position, expectation.position, on_progress)
                position = max(position, expectation.position)
                if difference := self._compare(expectation, on_progress):
                    self.differences[expectation.key] = difference
        self._apply(position, end, on_progress)

    def is_proven(self, key: str, seq_id: int) -> bool:
        """Return whether the original has accepted a write."""
        return seq_id <= self._applied[key] and seq_id not in self.in_history

    def fingerprint(self, key: str, ignored: Set[str] = frozenset()) -> Fingerprint:
        pages = map(as_result, self.survivors.pages(key))
        return Fingerprint.of_pages(pages, embeddings=not ignored, ignored=ignored)

    def _start(self, end: int) -> int:
        return min((source.start for source in self.sources.values()), default=end)

    def _apply(self, after: int, last: int, on_progress: Callable[[int], object]) -> None:
        for batch in self._writes.batches(after, last):
            for record in batch:
                (key, id), seq_id = split_id(record), record.seq_id
                source = self.sources.get(key)
                if source is None or seq_id <= source.start or not self.in_history.get(seq_id, True):
                    continue
                if id is None:
                    self._delete_matches(key, Write.of(record), on_progress)
                else:
                    self.survivors.apply(key, Write.of(record), self.is_proven(key, seq_id))
            on_progress(len(batch))

    def _index(self, key: str, on_progress: Callable[[int], object]) -> FilterIndex:
        if key not in self._indexes:
            self._indexes[key] = FilterIndex(self._scratch, self._catalog.entries[key], self.survivors, key)
        self._indexes[key].update(lambda _: on_progress(0))
        return self._indexes[key]

    def _delete_matches(self, key: str, write: Write, on_progress: Callable[[int], object]) -> None:
        index = self._index(key, on_progress)
        try:
            ids = index.delete_matches(json.loads(write.document or "{}"))
        except Exception as error:
            if self._scratch.is_full(error):
                raise
            return self.rejected.append((write, error))
        for id in ids:
            self.survivors.delete(f"{key}/{id}")

    @cached_property
    def _scratch(self) -> Database:
        directory = self.enter_context(TemporaryDirectory(prefix="stratalog-"))
        settings = Settings(anonymized_telemetry=False)
        client = self.enter_context(check_client(chromadb.PersistentClient(directory, settings)))
        return Database(client, client.tenant, client.database)

    def _compare(self, expectation: Expectation, on_progress: Callable[[int], object]) -> str | None:
        position, key, original, margin, ignored, selection = expectation
        source = self.sources[key]
        if original is None:
            return "been deleted"
        if source.folded and position < source.base["position"]:
            return source.folded["difference"]
        if (difference := original.difference(self.fingerprint(key, ignored), margin)) and selection:
            with suppress(ChromaError):
                matches = self._scratch.select(self._index(key, on_progress).id, **json.loads(selection))
                return original.difference(self.fingerprint(key, set(matches)))
        return difference
