"""Reads a database whose log may be damaged, without changing it.

The cache has a collection's records up to some position. If the log has lost writes, the records are those of
the cache, changed by the intact writes after that position. Only gaps among the latter are losses.
"""

from __future__ import annotations

import errno
import logging
import shutil
import sqlite3
import warnings
from collections.abc import Iterator
from contextlib import ExitStack, closing
from itertools import islice
from pathlib import Path
from typing import Any
from uuid import uuid4

import numpy as np
from chromadb.config import DEFAULT_DATABASE, DEFAULT_TENANT

from ..._native import LogRecord, repair
from ...errors import GoneError, InvalidArgumentError, NotALogError, RepairError
from ...ingest import Ingest
from ..store import files
from ..store.catalog import Catalog, Entry, Point, Scope
from ..store.dead_letters import DeadLetter, DeadLetters
from ..store.directory import Directory
from ..store.history import COPIES, WRITES, History
from ..store.state import Slot, State
from ..store.streams import Events, Stream, decode_json
from ..store.survivors import PAGE_RECORDS, Survivors, Write
from ..store.tasks import Task
from .source import DEFAULT_INDEX, Source

logger = logging.getLogger("stratalog")

DEFAULT = Scope(DEFAULT_TENANT, DEFAULT_DATABASE)


class Salvage:
    """Like ``Source``. It copies the dead letters to ``letters``, and adds each loss to ``problems``."""

    def __init__(
        self,
        directory: Directory,
        scratch: Path,
        resources: ExitStack,
        letters: DeadLetters,
        task: Task,
        problems: list[str],
    ) -> None:
        self._directory, self._letters, self._task, self._problems = directory, letters, task, problems
        self._is_uncertain = True
        """Whether the log may have lost writes without a trace."""
        scratch.mkdir()
        resources.callback(shutil.rmtree, scratch)
        self._log = resources.enter_context(self._repair(scratch / "log"))
        self._cached: dict[str, tuple[Source, str, Slot]] = {}
        """The ID in Chroma and the slot of each collection that the cache has."""
        self._is_changed = False
        """Whether the cache's SQLite file fails its checksum."""
        try:
            if (directory.cache / files.SQLITE).exists():
                self._find_cached(resources.enter_context(Source(directory.cache, scratch / "cache", task)))
        except (InvalidArgumentError, OSError) as error:
            if not isinstance(error, InvalidArgumentError) and error.errno != errno.EIO:
                raise
            logger.warning("using only the log: %s", error)
        slots = {key: slot for key, (_, _, slot) in self._cached.items()}
        self._is_uncertain |= directory.is_cache_newer(self._log, slots)
        self._read_catalog()
        self._rejected: set[int] = set()
        stored = self._read(Stream(self._log, "chroma/dead_letters"), "the list of dead letters", problems)
        while page := list(map(DeadLetter.of, islice(stored, PAGE_RECORDS))):
            self._rejected.update(letter.seq_id for letter in page)
            letters.store([letter._replace(seq_id=0) for letter in page])
        if self._is_uncertain:
            problems.append(
                "the log may have lost its last writes, which are missing unless the cache had them"
            )

    def pages(self, key: str) -> Iterator[list[Write]]:
        history, gaps = self._histories[key], list[str]()
        self._task.begin(f"Reading {self.entries[key].label}", 2 * history.size())
        with closing(Survivors()) as logged, closing(Survivors()) as merged:
            self._replay_copy(key, logged, gaps)
            self._replay_writes(key, logged, Slot(), gaps)
            if uses_cache := key in self._cached and (gaps or self._is_uncertain):
                _, _, slot = self._cached[key]
                has_lost_writes = bool(gaps) or slot.position > history.writes.positions().newest
                gaps = self._merge(key, logged, merged)
                if self._is_changed:
                    gaps += self._add_hidden(self.entries[key], logged, merged, has_lost_writes)
            self._problems += gaps
            for page in (merged if uses_cache else logged).pages():
                sizes = (len(record.embedding) for record in page if record.embedding is not None)
                entry = self.entries[key]
                self.entries[key] = entry._replace(dimension=entry.dimension or next(sizes, None))
                yield page

    def _repair(self, target: Path) -> Ingest:
        def progress(done: int, total: int) -> None:
            if not self._task.done:
                self._task.begin(f"Checking {self._directory.log}", total, "bytes")
            self._task.reach(done)

        try:
            if self._directory.log.exists():
                with warnings.catch_warnings(action="ignore"):
                    report = repair(self._directory.log, target, progress=progress)
                log = Ingest.open(target, read_only=True, read_mode="positioned")
                # Recovery takes damage to the last commit for a torn write, and moves it aside.
                self._is_uncertain = report["has_unknown_loss"] or self._directory.has_new_quarantine(log)
                return log
        except (RepairError, NotALogError) as error:
            if not (self._directory.cache / files.SQLITE).exists():
                raise
            logger.warning("using only the cache: %s", error)
        return Ingest.ephemeral()

    def _read(self, stream: Stream, label: str, gaps: list[str], after: Slot = Slot()) -> Iterator[LogRecord]:
        """Yield the intact records after a slot's position, and describe the ``gaps`` among them."""
        position, offsets = stream.positions().purged, stream.collection.stats().log_offsets
        expected, previous = max(offsets.start, after.offset + 1), ""
        while True:
            try:
                for record in stream.collection.read(position):
                    self._task.advance(1)
                    if record.seq_id > after.position:
                        if (count := record.log_offset - expected) > 0:
                            gaps.append(
                                f"{label} lacks {count} write(s){previous} before one to {record.id!r}"
                            )
                        yield record
                    expected = max(expected, record.log_offset + 1)
                    previous = f" after one to {record.id!r} and"
                break
            except GoneError as gone:
                position = gone.seq_id
        if expected < offsets.stop:
            gaps.append(f"{label} lacks {offsets.stop - expected} write(s){previous} at its end")

    def _events(self, name: str) -> tuple[list[tuple[Point, Any]], bool]:
        """Return the events that the log or the cache's mirror has, and whether that is all of them."""
        events = (stream := Events(self._log, name)).read_mirror(self._directory.cache)
        offsets = stream.collection.stats().log_offsets
        for record in self._read(stream, name, []):
            events[record.log_offset] = record.seq_id, decode_json(record.document or "", name)
        ordered = [(Point(seq_id, 0), event) for _, (seq_id, event) in sorted(events.items())]
        return ordered, events.keys() >= set(offsets)

    def _find_cached(self, cache: Source) -> None:
        ids = {entry.name: id for id, entry in cache.entries.items()}
        with (self._directory.cache / files.SQLITE).open("rb") as file:
            commits = files.Stamp.of(file.fileno()).commits
        states = [State.decode(event) for _, event in self._events("chroma/cache")[0]]
        sealed = [s for s, _ in states if s.checksum is not None and s.sqlite.commits == commits]
        for seal in [seal for seal in sealed if seal.tenant in cache.tenants][-1:]:
            found = files.checksum(self._directory.cache, (files.SQLITE,), lambda _: None, seal.sqlite.size)
            self._is_changed = found != seal.checksum
        for seal, slots in states:
            for key, slot in slots.items():
                if slot and slot.name in ids and seal.sqlite.commits <= commits:
                    self._cached[key] = cache, ids[slot.name], slot
                elif slot and slot.name in ids:  # The cache is older than this, by an unknown amount.
                    self._cached.setdefault(key, (cache, ids[slot.name], Slot()))

    def _read_catalog(self) -> None:
        events, is_complete = self._events("chroma/catalog")
        catalog = Catalog(self._log, events=events)
        self.window, self.entries = catalog.window, catalog.entries
        self._histories = {key: History(self._log, key) for key in catalog.mentioned}
        if not is_complete:
            self._problems.append(
                "the catalog lacks changes, so a collection may have an old name or settings, or be undeleted"
            )
        if self._is_uncertain or not is_complete:
            self._find_orphans()
        names: set[tuple[str, ...]] = set()
        for key, entry in reversed(self.entries.items()):
            if not entry.name or entry[:3] in names:
                self.entries[key] = entry._replace(name=f"recovered-{key}")
                self._problems.append(
                    f"{self.entries[key].label} has lost its name, and perhaps its settings"
                )
            names.add(entry[:3])
        ids = {scope: id for id, scope in catalog.databases.items()}
        scopes = {
            *ids,
            *(entry.scope for entry in self.entries.values()),
            *([] if is_complete and ids else [DEFAULT]),
        }
        self.databases = {ids.get(scope) or str(uuid4()): scope for scope in scopes}
        self.tenants = list({*catalog.tenants, *(scope.tenant for scope in scopes)})

    def _find_orphans(self) -> None:
        """Add a nameless collection for each stream of writes that the catalog does not know."""
        others = [Stream(self._log, f"chroma/{name}") for name in ("catalog", "cache", "dead_letters")]
        for history in self._histories.values():
            others += [history.writes, Stream(self._log, history.base().copy or history.writes.name)]
        known = {stream.positions().newest for stream in others}
        for stream in self._log.streams():
            if stream.newest_seq_id not in known and (stream.name or WRITES).startswith(WRITES):
                key = (stream.name or str(stream.id)).removeprefix(WRITES)
                self.entries[key] = Entry(*DEFAULT, "", None, {"hnsw": DEFAULT_INDEX}, None, None)
                self._histories[key] = History(self._log, key)
                self._histories[key].writes.collection = self._log.collection(stream.id)

    def _replay_copy(self, key: str, survivors: Survivors, gaps: list[str]) -> None:
        history, label = self._histories[key], self.entries[key].label
        copy = (base := history.base()).copy
        if history.writes.positions().purged > base.position:  # The attribute is lost, or a purge was forced.
            copies = [
                stream for stream in self._log.streams() if (stream.name or "").startswith(COPIES + key)
            ]
            copy = max(copies, key=lambda stream: stream.newest_seq_id).name or "" if copies else ""
            gaps.append(f"{label} may lack writes that were purged")
        for record in self._read(Stream(self._log, copy), label, gaps) if copy else ():
            survivors.apply(Write.of(record))

    def _replay_writes(self, key: str, survivors: Survivors, after: Slot, gaps: list[str]) -> None:
        history = self._histories[key]
        after = after._replace(position=max(after.position, history.base().position))
        for record in self._read(history.writes, self.entries[key].label, gaps, after):
            if record.seq_id not in self._rejected:
                survivors.apply(Write.of(record))

    def _merge(self, key: str, logged: Survivors, merged: Survivors) -> list[str]:
        """Combine the cache with the log, whose intact writes alone result in ``logged``. Return the losses."""
        history, slot, gaps, doubts = self._histories[key], self._cached[key][2], list[str](), list[str]()
        is_recent = slot.position >= max(history.base().position, history.writes.positions().purged)
        if not (is_recent and self._add_cached(key, logged, merged, doubts)):
            self._replay_copy(key, merged, gaps)
            if gaps and not is_recent:
                self._add_cached(key, logged, merged, doubts)
                doubts.append(
                    f"{self.entries[key].label} was completed from an older cache, so it may have records that "
                    "were deleted or changed since"
                )
            slot = Slot()
        self._replay_writes(key, merged, slot, gaps)
        return gaps + doubts

    def _add_hidden(
        self, entry: Entry, logged: Survivors, merged: Survivors, has_lost_writes: bool
    ) -> list[str]:
        """Add the records that damage may have hidden in the cache, and return the doubts.

        If a lost write may have deleted them instead, they become dead letters.
        """
        reason = "the damaged cache lacked it, and a write that the log has lost may have deleted it"
        count = 0
        for page in logged.pages():
            hidden = [record for record in page if not merged.get(record.id)]
            if not has_lost_writes:
                for record in hidden:
                    merged.apply(record)
            elif hidden:
                self._letters.store([DeadLetter(0, *entry[:3], reason, record.record()) for record in hidden])
                count += len(hidden)
        doubt = f"{entry.label} lacks {count} record(s) that a lost write may have deleted"
        return [f"{doubt}; `stratalog-chroma dead-letters` prints them"] if count else []

    def _add_cached(self, key: str, logged: Survivors, merged: Survivors, doubts: list[str]) -> bool:
        """Add the cache's records, and return whether all of them could be read."""
        cache, id, slot = self._cached[key]
        index, entry, count = self._directory.cache / slot.directory, self.entries[key], 0
        is_trusted = bool(slot.directory) and (
            slot.files == files.stamp_index(index)
            if slot.checksum is None
            else slot.checksum == files.checksum(index, files.INDEX_FILES, lambda _: None)
        )
        if not is_trusted:
            doubts.append(f"{entry.label} may have wrong embeddings, because its cached index was changed")
        if self._is_changed:
            doubts.append(f"{entry.label} may have wrong records, because {files.SQLITE} was changed")
            is_trusted = False  # That file has the newest embeddings too.
        reason = "the log and the cache had different versions, and the import kept the other one"
        try:
            for page in cache.pages(id):
                choices = [_choose(record, logged, is_trusted, self._is_changed) for record in page]
                for record, _ in choices:
                    merged.apply(record)
                if others := [
                    DeadLetter(0, *entry[:3], reason, other.record()) for _, other in choices if other
                ]:
                    self._letters.store(others)
                    count += len(others)
                self._task.advance(len(page))
            for write in cache.unapplied(id):
                merged.apply(write)
        except (sqlite3.DatabaseError, ValueError) as error:
            if "full" in str(error):
                raise
            return False
        finally:
            if count:
                doubts.append(
                    f"{entry.label} may have the wrong version of {count} record(s); `stratalog-chroma "
                    "dead-letters` prints the other ones"
                )
        return True


def _choose(
    cached: Write, logged: Survivors, is_trusted: bool, is_changed: bool
) -> tuple[Write, Write | None]:
    """Return the version of a record to keep and, if that is in doubt, the other one.

    ``is_trusted`` applies to the cached embedding, and ``is_changed`` to the other fields.
    """
    if (is_trusted and cached.embedding is not None) or not (known := logged.get(cached.id)):
        return cached, None
    has_vector = np.shape(cached.embedding) == np.shape(known.embedding)
    is_same_vector = has_vector and np.allclose(cached.embedding, known.embedding)
    is_same_text = all(
        getattr(cached, name) == getattr(known, name) for name in ("document", "uri", "metadata")
    )
    if is_same_vector and (is_same_text or not is_changed):
        return cached, None
    if has_vector and not (is_same_vector or is_same_text):
        return cached, known  # They are stored apart, so a lost write is likelier than damage to both.
    return known if is_changed else cached._replace(embedding=known.embedding), cached
