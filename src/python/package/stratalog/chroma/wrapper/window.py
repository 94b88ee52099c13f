"""Keeps the history within its window, by folding older writes into copies of the collections.

A fold appends the new copies, commits them with one catalog event, and only then purges what they replace.
Whenever it is interrupted, either the old or the new history is complete.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack

from ...errors import ClosedError, InvalidArgumentError
from ...records import OperationRecord
from .background import Background
from .catalog import Base, Catalog, Fold, Folded
from .progress import Progress
from .replay import Replay, find_sources
from .streams import Stream, Streams, split_id
from .survey import Evidence
from .survivors import Write

logger = logging.getLogger("stratalog")

FOLDS_PER_WINDOW = 8
"""A fold copies each collection that has changed, so the history may exceed its window by this fraction."""
MAX_CHECK_SECONDS = 60.0
REST_FACTOR = 10
"""After a fold, the database rests for this many times as long as the fold took."""


class Folder:
    """Folds one database's history, in the background and when the client closes."""

    def __init__(self, streams: Streams, catalog: Catalog, background: Background) -> None:
        self._streams = streams
        self._catalog = catalog
        self._background = background

    def schedule(self, rest: float = 0) -> None:
        if window := self._catalog.window:
            interval = min(window / FOLDS_PER_WINDOW, MAX_CHECK_SECONDS)
            self._background.maintenance.submit(self._run, max(interval, rest))

    def run_once(self, deadline: float = math.inf) -> None:
        """Fold if that is due, until the monotonic time ``deadline``. The background must have stopped."""

        def check(_: int) -> None:
            if time.monotonic() > deadline:
                raise ClosedError("the client was closed")

        self._fold_if_due(check)

    def _run(self) -> None:
        started = time.monotonic()
        self._fold_if_due(lambda _: self._background.sleep())
        self.schedule(REST_FACTOR * (time.monotonic() - started))

    def _fold_if_due(self, check: Callable[[int], None]) -> None:
        if not (window := self._catalog.window):
            return
        try:
            self._reclaim()
            cutoff = time.time() - window
            # The difference is negative if the clock was set back or the window was extended.
            if abs(cutoff - self._catalog.fold["cutoff"]) >= window / FOLDS_PER_WINDOW:
                self._fold(cutoff, check)
                self._reclaim()
        except ClosedError:
            pass
        except Exception as error:
            logger.warning("could not shorten the history in %s yet: %r", self._streams.writes.name, error)

    def _fold(self, cutoff: float, check: Callable[[int], None]) -> None:
        streams = self._streams
        state = Progress(streams.progress).state
        self._catalog.refresh()  # Any copy or quarantine that this misses is at `state.position` or later.
        # A repair compares a damaged collection with the point of the history that it has reached.
        damaged = self._catalog.quarantined(state.generation).items()
        applied = min([state.position, *(q["applied"] for key, q in damaged if self._catalog.has_history(key))])
        start = max(self._catalog.fold["position"], streams.writes.positions().purged)
        end, changed = self._scan(start, applied, cutoff, check)
        if (end := self._catalog.foldable(end)) <= start:
            return
        attempt = self._catalog.begin_fold()
        self._remove_copies(attempt)  # Those of an attempt that was killed.
        past = Catalog(streams, end)
        complete = {key: source for key, source in find_sources(streams, past).items() if source}
        sources = {key: source for key, source in complete.items() if key in changed or not source.folded}
        bases: dict[str, Folded | None] = dict.fromkeys(past.folded.keys() - complete.keys())
        with ExitStack() as undo, Replay(streams, past, sources, applied) as replay:
            replay.run(end, Evidence(streams).through(end)[0], check)
            for write, error in replay.rejected:
                if write.seq_id not in replay.in_history:
                    raise error
            undo.callback(self._remove_copies, attempt + 1)  # The copies may have filled the disk.
            for key, source in sources.items():
                last = _store(replay.survivors.pages(key), streams.folded(key, attempt), check)
                bases[key] = Folded(
                    origin=source.folded["origin"] if source.folded else source.base,
                    base=Base(position=end, after=0, last=last),
                    attempt=attempt,
                    difference=replay.differences.get(key),
                )
            undo.pop_all()
        ((record,),) = streams.writes.batches(end - 1, end)
        copies = max((entry.base["last"] for entry in past.entries.values() if entry.base), default=0)
        fold = Fold(position=end, unix_micros=record.unix_micros, cutoff=cutoff, copies=copies, bases=bases)
        self._catalog.add_fold(fold, past.revision)

    def _scan(
        self, start: int, last: int, cutoff: float, check: Callable[[int], None]
    ) -> tuple[int, set[str]]:
        """Return the last SeqId before the Unix time ``cutoff``, and the keys written until then."""
        end, keys = start, set[str]()
        for batch in self._streams.writes.batches(start, last):
            check(0)
            for record in batch:
                if record.unix_micros > cutoff * 1e6:
                    return end, keys
                end = record.seq_id
                keys.add(split_id(record)[0])
        return end, keys

    def _reclaim(self) -> None:
        """Free the space of what the last fold replaced, unless that has been done."""
        streams, fold, seq_id = self._streams, self._catalog.fold, self._catalog.fold_seq_id
        if (streams.catalog.cursor("reclaimed") or 0) < seq_id:
            streams.copies.purge(fold["copies"])
            streams.writes.advance("applied", fold["position"])
            streams.writes.purge(fold["position"])
            self._remove_copies(seq_id, compact=True)
            streams.catalog.advance("reclaimed", seq_id)

    def _remove_copies(self, before: int, compact: bool = False) -> None:
        """Remove the unused copies of the attempts before ``before``, which can no longer be committed."""
        self._catalog.refresh()
        used = {(key, folded["attempt"]) for key, folded in self._catalog.folded.items()}
        for key, attempt in self._streams.list_folded():
            if attempt < before and (key, attempt) not in used:
                self._streams.folded(key, attempt).delete()
                compact = True
        if compact:
            self._streams.writes.log.compact()


def _store(pages: Iterable[list[Write]], stream: Stream, check: Callable[[int], None]) -> int:
    """Append the records and return the last SeqId, or 0 if there are none."""
    last = 0
    for page in pages:
        check(0)
        if not last:
            stream.protect()
        records = [
            OperationRecord(id=id, operation="add", embedding=vector, document=text, uri=uri, metadata=values)
            for _, id, _, vector, text, uri, values in page
        ]
        try:
            last = stream.append_in_parts(records)
        except InvalidArgumentError:
            # Updates can grow a record beyond the log's limits. Repeating the stored records is harmless.
            last = stream.append_in_parts([field for record in page for field in _fields(record)])
    return last


def _fields(record: Write) -> Iterator[OperationRecord]:
    """Yield writes that result in ``record``, none of which is larger than those that created it."""
    yield OperationRecord(id=record.id, operation="add", embedding=record.embedding)
    yield OperationRecord(id=record.id, operation="update", document=record.document)
    yield OperationRecord(id=record.id, operation="update", uri=record.uri)
    for key, value in (record.metadata or {}).items():
        yield OperationRecord(id=record.id, operation="update", metadata={key: value})
