"""Detects writes that bypassed the log, which Chroma does not announce.

A survey records the fingerprints of the collections at a position in the log. Replaying the history up to
that position must give the same fingerprints.
"""

from __future__ import annotations

import logging
import math
import os
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from chromadb.errors import ChromaError

from ...errors import ConflictError, PurgedError, RetryError
from .binding import Binding
from .catalog import Catalog, Quarantine
from .checkpoint import Checkpoint
from .database import Database, is_temporary
from .files import stamp, stored_records, versions
from .fingerprint import Fingerprint
from .original import inspect, is_serving
from .progress import Progress, State
from .streams import Stream, Streams, identify_files, split_id
from .survivors import as_result
from .triage import Triage

logger = logging.getLogger("stratalog")

MAX_OPEN_SCAN = 20_000
"""Opening reads at most this many records, and only counts the rest. ``rebuild`` compares them all."""

ADVICE = (
    "wrap the original database with resync=True to accept its contents, or rebuild with "
    "allow_incomplete=True to accept the log's, for example if a crash has damaged the original"
)


class Survey(NamedTuple):
    """What a database contained after it had applied the writes through SeqId ``position``."""

    position: int
    generation: int
    collections: dict[str, Fingerprint | None]
    """By key. ``None`` is a collection that was missing. One that was unreadable or changing is omitted.
    A survey without any collections invalidates the earlier ones."""
    stamp: list[int] | None = None
    """The ``stamp`` of an embedded database, if the survey is complete."""
    conflict: str | None = None
    """A change that was found later, before any other write was applied."""
    versions: dict[str, str] = {}
    """The ``versions`` of an embedded database. A collection is not read again while its version lasts."""


def _read(stream: Stream, after: int = 0) -> Iterator[Survey]:
    for record in stream.records(after):
        survey = Survey(**stream.read_json(record))
        found = {key: fields and Fingerprint(*fields) for key, fields in survey.collections.items()}
        yield survey._replace(collections=found)


def _uncertainty(before: State, writes: Stream, progress: Progress) -> dict[str, float]:
    """Return, by key, how far a survey's count can be off because the log was applied since ``before``."""
    margins: dict[str, float] = {}
    # A batch may have been in flight during the survey, or have been interrupted earlier.
    for batch in writes.batches(before.position, progress.refresh().sent):
        for key, id in map(split_id, batch):
            # A write can also shift a record from one page to another.
            margins[key] = margins.get(key, 0) + (math.inf if id is None else 2)
    return margins


def _live(catalog: Catalog) -> set[str]:
    catalog.refresh()
    return {key for key, entry in catalog.existing().items() if entry.state == "live"}


class Expectation(NamedTuple):
    """What the original database had in the collection ``key`` at SeqId ``position``."""

    position: int
    key: str
    fingerprint: Fingerprint | None
    margin: float = 0
    """By how many records the size may differ."""
    ignored: frozenset[str] = frozenset()
    """The IDs that the fingerprint omits."""
    selection: str | None = None
    """A later delete by filter, which the original may have applied."""


def observe_damaged(
    pages: Iterable[Any], key: str, damage: Quarantine, writes: Stream, on_page: Callable[[], object]
) -> Expectation:
    """Summarize a damaged collection, except for the records that an interrupted step may have changed."""
    ignored, selection = set[str](), None
    interrupted = (write for batch in writes.batches(damage["applied"], damage["sent"]) for write in batch)
    for write in (write for write in interrupted if split_id(write)[0] == key):
        if (id := split_id(write)[1]) is None:  # A filter is a step of its own.
            selection = None if ignored else write.document
            break
        ignored.add(id)
    fingerprint = Fingerprint.of_pages(pages, on_page, embeddings=False, ignored=ignored)._replace(lists=None)
    return Expectation(damage["applied"], key, fingerprint, 0, frozenset(ignored), selection)


class Evidence:
    """What is known about the contents of the database that a log is applied to."""

    def __init__(self, streams: Streams) -> None:
        self._streams = streams
        self._progress = Progress(streams.progress)
        self._state = self._progress.state
        self._current: list[Expectation] = []
        self._damaged: list[Expectation] = []
        self._unknown: list[str] = []

    def locate_original(self) -> str | None:
        """Return the database's location, unless the log is a backup, which the database may have passed."""
        location, writes = self._state.location, self._streams.writes
        if not location or self._state.files != identify_files(writes.log):
            return None
        with suppress(OSError):
            if os.path.isabs(location) and Checkpoint(Path(location), writes, self._progress).is_ahead():
                return None
        return location

    def survey_original(self, target: Database, until: float) -> None:
        """Survey the database, unless it is unavailable, is ``target`` or has passed SeqId ``until``."""
        location = self.locate_original()
        if (
            location
            and location != target.location
            and self._state.position <= until
            and self._may_differ(location)
        ):
            self._inspect(location, target)
            is_exact = not any(expectation.margin for expectation in self._current)
            if not is_exact and self._state.position < self._progress.state.position <= until:
                self._state = self._progress.state  # A client has applied its backlog, and may now be idle.
                self._inspect(location, target)

    def through(self, end: int) -> tuple[list[Expectation], list[str]]:
        """Return the newest expectations up to SeqId ``end``, and any known gaps in the history."""
        stored: dict[str, Expectation] = {}
        conflict = None
        for survey in self._stored():
            if survey.position <= end:
                conflict = survey.conflict
                found = {key: Expectation(survey.position, key, f) for key, f in survey.collections.items()}
                stored = stored | found if found else {}
        for expectation in self._current:
            if not expectation.margin:
                stored.pop(expectation.key, None)
        gaps = [conflict] if conflict else []
        gaps += [f"collection {name!r} was created outside the log" for name in self._unknown]
        return [*stored.values(), *self._current, *self._damaged], gaps

    def _stored(self) -> Iterator[Survey]:
        surveys = _read(self._streams.surveys, self._streams.surveys.positions().purged)
        return (survey for survey in surveys if survey.generation == self._state.generation)

    def _may_differ(self, location: str) -> bool:
        """Return whether the original is at ``location`` and could have changed since the last survey."""
        if not os.path.isabs(location):
            return is_serving(location)
        directory = Path(location)
        try:
            # An older backup is expected to differ.
            if not Checkpoint(directory, self._streams.writes, self._progress).is_current():
                return False
            last = deque(self._stored(), maxlen=1)
            return not last or last[0].stamp != stamp(directory)
        except OSError:
            return False

    def _inspect(self, location: str, target: Database) -> None:
        catalog = Catalog(self._streams)
        ids = catalog.generations[self._state.generation]["ids"]
        keys = {ids.get(key, key): key for key, entry in catalog.existing().items() if entry.base is not None}
        damaged = catalog.quarantines
        if not catalog.history or (found := inspect(location, target.tenant, target.name, *damaged)) is None:
            return
        if keys and found.keys().isdisjoint(keys) and not os.path.isabs(location):
            return  # The address now belongs to another database.
        position, live = self._state.position, _live(catalog)
        try:
            margins = _uncertainty(self._state, self._streams.writes, self._progress)
        except PurgedError:
            return  # The survey took longer than the history's window.
        self._current, self._damaged = [], []
        for id, key in keys.items():
            if id != ids.get(key, key) or key not in live:
                continue  # It no longer follows the log.
            if id not in found:
                self._current.append(Expectation(position, key, None))
            elif id not in catalog.quarantines and (fingerprint := found[id][1]):
                if margin := margins.get(key, 0):
                    fingerprint = Fingerprint(fingerprint.records)
                self._current.append(Expectation(position, key, fingerprint, margin))
            elif os.path.isabs(location):
                self._read_damaged(Path(location), catalog, key, id)
        known = {ids.get(key, key) for key in catalog.entries} | catalog.keys.keys()
        known |= {id for id, (name, _) in found.items() if is_temporary(name)}
        # An empty collection may be one whose creation through the log is unfinished.
        self._unknown = [
            name for id, (name, value) in found.items() if id not in known and (not value or value.records)
        ]

    def _read_damaged(self, directory: Path, catalog: Catalog, key: str, id: str) -> None:
        state, quarantine = self._state, catalog.quarantines.get(id)
        damage = quarantine or Quarantine(reason="", applied=state.position, sent=state.sent)
        with suppress(RetryError, PurgedError):  # The collection counts as not compared.
            pages = map(as_result, stored_records(directory, id))
            expectation = observe_damaged(pages, key, damage, self._streams.writes, lambda: None)
            # The log's owner may have deleted, replaced or written to the collection meanwhile.
            live, ids = _live(catalog), catalog.generations[state.generation]["ids"]
            if key in live and ids.get(key, key) == id and (quarantine or self._progress.refresh() == state):
                self._damaged.append(expectation)


class Surveyor:
    """Surveys the database of a wrapped client."""

    def __init__(
        self,
        streams: Streams,
        database: Database,
        catalog: Catalog,
        progress: Progress,
        binding: Binding,
        triage: Triage,
    ) -> None:
        self._streams = streams
        self._database = database
        self._catalog = catalog
        self._progress = progress
        self._binding = binding
        self._triage = triage

    def record(self, deadline: float) -> None:
        """Store a survey of the collections that can be read before the monotonic time ``deadline``."""

        def check_time() -> None:
            if time.monotonic() > deadline:
                raise TimeoutError("the timeout expired")

        state, version = self._progress.refresh(), None
        if self._database.directory:
            version = stamp(self._database.directory)
        keys = [key for key, entry in self._catalog.existing().items() if entry.base is not None]
        current = self._versions()
        found = self._take(keys, state, current, lambda id: Fingerprint.of(self._database, id, check_time))
        version = version if len(found) == len(keys) else None
        survey = Survey(state.position, state.generation, found, version, versions=current)
        if found and survey != self._latest():
            self._store(survey)

    def check(self) -> None:
        """Raise if the database has changed since the last survey, although no write was applied to it."""
        state, last, budget = self._progress.refresh(), self._latest(), MAX_OPEN_SCAN
        if last is None or (last.position, last.generation) != (state.position, state.generation):
            return

        def fingerprint(id: str) -> Fingerprint:
            nonlocal budget
            if (count := self._database.count(id)) > budget:
                return Fingerprint(count)
            budget -= count
            return Fingerprint.of(self._database, id)

        conflict = None
        keys = [key for key, expected in last.collections.items() if expected]
        for key, found in self._take(keys, state, self._versions(), fingerprint).items():
            expected = last.collections[key]
            if difference := found.difference(expected) if found and expected else "been deleted":
                name = self._catalog.entries[key].name
                conflict = f"collection {name!r} was changed outside the log: it has {difference}"
        if conflict != last.conflict:
            self._store(last._replace(conflict=conflict))
        if conflict:
            raise ConflictError(f"{conflict}; {ADVICE}")

    def forget(self) -> None:
        """Invalidate the earlier surveys, because the history is about to start again."""
        if self._latest():
            state = self._progress.refresh()
            self._store(Survey(state.position, state.generation, {}))

    def _take(
        self, keys: list[str], state: State, current: dict[str, str], fingerprint: Callable[[str], Fingerprint]
    ) -> dict[str, Fingerprint | None]:
        present = current or self._database.models()
        found: dict[str, Fingerprint | None] = {}
        last = self._latest() or Survey(0, 0, {})
        for key in keys:
            id, known = self._binding.id(key), last.collections.get(key)
            try:
                if id not in present:
                    found[key] = None
                elif known and known.vectors and id in current and current[id] == last.versions.get(id):
                    found[key] = known
                elif value := self._triage.read(key, fingerprint):
                    found[key] = value
            except (ChromaError, TimeoutError) as error:
                name = self._catalog.entries[key].name
                logger.warning("could not check collection %r for writes outside the log: %s", name, error)
        settled = _live(self._catalog) - _uncertainty(state, self._streams.writes, self._progress).keys()
        settled.difference_update(self._binding.quarantined())
        return {key: value for key, value in found.items() if key in settled}

    def _versions(self) -> dict[str, str]:
        found = versions(self._database.directory) if self._database.directory else {}
        return {id: found[id] for id in map(self._binding.id, self._catalog.existing()) if id in found}

    def _latest(self) -> Survey | None:
        stream = self._streams.surveys
        purged, newest, _ = stream.positions()
        return next(_read(stream, newest - 1), None) if newest > purged else None

    def _store(self, survey: Survey) -> None:
        self._streams.surveys.append_json(survey._asdict())
