"""Applies the log's writes to the cache."""

from __future__ import annotations

import math
import threading
import time
from dataclasses import dataclass, field
from typing import NamedTuple

from ..._native import LogRecord
from ...errors import ClosedError, Error
from ...ingest import Ingest
from .batching import MAX_REQUESTS, Request, first_step
from .cache import OUTAGE_SECONDS, Cache
from .catalog import Catalog
from .dead_letters import DeadLetters
from .engine import is_rejection
from .history import History
from .locks import POLL_SECONDS, Gate
from .options import Options
from .pace import Pace
from .state import CollectionState
from .survivors import Write
from .tasks import warn

MAX_RECORDS = 5461
"""The most records that Chroma accepts in one request."""
BATCH_RECORDS = 32
"""The batch size that outweighs the fixed cost of a request. Waiting for more would only leave Chroma idle."""
STALL_SECONDS = 10.0
"""How long writers wait for a Chroma that neither responds nor fails, before they assume an outage."""


@dataclass
class Queue:
    """The writes to one collection."""

    history: History
    newest: int = 0
    offset: int = 0
    """The log offset of the last write, whose SeqId is ``newest``."""
    acknowledged: int = 0
    """The SeqId of the last write that reads wait for."""
    schema_changed: int = 0
    """The SeqId of the last write that may have added a metadata key or type to the schema."""
    step_records: int = MAX_RECORDS
    """The most records in one step. It is halved to find a write that Chroma rejects."""
    gate: Gate = field(default_factory=Gate)


class _Step(NamedTuple):
    requests: list[Request]
    last: LogRecord

    def advance(self, state: CollectionState) -> CollectionState:
        return state._replace(position=self.last.seq_id, offset=self.last.log_offset)


class Applier:
    """Applies the writes of all filled collections, in rounds of one step for each."""

    def __init__(
        self, log: Ingest, catalog: Catalog, cache: Cache, dead_letters: DeadLetters, options: Options
    ) -> None:
        self.pace = Pace(options.max_lag)
        self.applied = 0
        """The number of records that have been applied since the store was opened."""
        self._log = log
        self._catalog = catalog
        self._cache = cache
        self._dead_letters = dead_letters
        self._options = options
        self._changed = cache.changed
        self._queues: dict[str, Queue] = {}
        self._pending: dict[str, Queue] = {}
        """The queues that may have a backlog, in the order in which they are applied."""
        self._due = 0.0
        """The monotonic time at which the writes stop lingering."""
        self._waiting = 0
        """The number of records whose writers are waiting in ``keep_pace``."""
        self._in_flight = 0
        """The number of records in the backlog at the start of the current round."""
        self._stalled_at: int | None = None
        for key in catalog.entries:
            queue = self.refresh(key)
            queue.acknowledged = queue.schema_changed = queue.newest

    def queue(self, key: str) -> Queue:
        return self._queues.get(key) or self._queues.setdefault(key, Queue(History(self._log, key)))

    def refresh(self, key: str) -> Queue:
        """Note that a collection has new writes, or a new state."""
        _, newest, next_offset = (queue := self.queue(key)).history.writes.positions()
        with self._changed:
            queue.newest, queue.offset = max(queue.newest, newest), max(queue.offset, next_offset - 1)
            self._pending[key] = queue
            if self._due == math.inf:
                self._due = time.monotonic() + self._options.linger
                self._changed.notify_all()
        return queue

    def forget_deleted(self) -> None:
        for key in self._queues.keys() - self._catalog.entries.keys():
            del self._queues[key]

    def backlog(self, key: str) -> int:
        return max(self.queue(key).offset - self._cache.state(key).offset, 0)

    def backlogs(self) -> dict[str, int]:
        """Return the number of unapplied records of each collection that has any."""
        found = {key: self.backlog(key) for key in self._pending.copy() if key in self._catalog.entries}
        return {key: count for key, count in found.items() if count}

    def active_backlog(self) -> int:
        """Return the number of unapplied records in the collections that are neither failing nor missing."""
        state, troubles = self._cache.state, self._cache.troubles
        return sum(count for key, count in self.backlogs().items() if state(key).id and key not in troubles)

    def hurry(self) -> None:
        """Stop lingering."""
        with self._changed:
            if self._due and self._pending:
                self._due = 0
                self._changed.notify_all()

    def wait_for(self, key: str, seq_id: int, timeout: float = POLL_SECONDS) -> None:
        """Wait briefly for a collection's writes through ``seq_id``."""
        self.hurry()
        with self._changed:
            self._changed.wait_for(lambda: self._cache.state(key).position >= seq_id, timeout)

    def keep_pace(self, key: str, count: int, deadline: float) -> None:
        """Delay the acknowledgement of ``count`` records until a read would not have to wait long for them."""
        limit = self.pace.limit
        if not math.isfinite(limit) or not self._cache.state(key).id or key in self._cache.troubles:
            return
        with self._changed:
            if (backlog := self.active_backlog()) - self._in_flight >= min(BATCH_RECORDS, limit / 2):
                self.hurry()  # Chroma works on these writes while the caller prepares the next ones.
            self._waiting += count
            try:
                # After an outage, the backlog only has to shrink.
                target = self.applied + min(backlog - limit, 2 * self._waiting)
                patience = min(STALL_SECONDS, self._options.timeout / 2)
                applied, stall = -1, math.inf
                while self.applied < target and self.applied != self._stalled_at:
                    if (
                        self._cache.stopping.is_set()
                        or time.monotonic() > deadline
                        or not self.active_backlog()
                    ):
                        return
                    if applied != self.applied:
                        applied, stall = self.applied, time.monotonic() + patience
                    elif time.monotonic() > stall:
                        self._stalled_at = applied
                    if not self._in_flight:
                        self.hurry()
                    self._changed.wait(POLL_SECONDS)
            finally:
                self._waiting -= count

    def run(self) -> None:
        """Apply writes until the cache is stopping."""
        while not self._cache.stopping.is_set():
            if keys := self._next_keys():
                try:
                    with self._cache.locked():
                        self._apply(keys)
                except ClosedError:
                    return
                except Exception as error:
                    warn(f"cannot apply writes to Chroma yet: {error}")
                    for key in keys:
                        self._cache.troubles[key] = time.monotonic() + OUTAGE_SECONDS, str(error)

    def _next_keys(self) -> list[str]:
        """Return the collections to work on, or wait for a change."""
        cache = self._cache
        with self._changed:
            for key in self._pending.keys() - self.backlogs().keys():
                del self._pending[key]
            filled = [key for key in self._pending if cache.state(key).id and not cache.state(key).error]
            if not filled:
                self._due = math.inf
            elif (
                ready := [key for key in filled if not cache.is_waiting(key)]
            ) and time.monotonic() >= self._due:
                return ready
            if not cache.stopping.is_set():
                delay = max(self._due - time.monotonic(), 0) or POLL_SECONDS
                self._changed.wait(min(delay, threading.TIMEOUT_MAX))
            return []

    def _apply(self, keys: list[str]) -> None:
        cache, started = self._cache, time.monotonic()
        with self._changed:
            self._due = started + self._options.linger
            ends = {key: self.queue(key).newest for key in keys}
            self._in_flight = sum(map(self.backlog, keys))
        try:
            steps = self._plan(ends)
            states = {key: cache.state(key) for key in steps}
            before = sum(state.offset for state in states.values())
            cache.begin_attempts({key: sum(map(len, step.requests)) for key, step in steps.items()})
            try:
                for key, step in steps.items():
                    for request in step.requests:
                        states[key] = cache.engine.write(states[key], request)
                    states[key] = cache.succeeded(key, step.advance(states[key]))
            except Exception as error:
                if not is_rejection(error):  # Chroma may have been interrupted while saving the index.
                    states[key] = states[key]._replace(unsaved=states[key].threshold)
                cache.save(states)
                self._handle(key, step, error)
            else:
                cache.save(states)
                requests = [request for step in steps.values() for request in step.requests]
                self.pace.observe(requests, time.monotonic() - started)
            with self._changed:
                self.applied += sum(state.offset for state in states.values()) - before
                self._changed.notify_all()
        finally:
            self._in_flight = 0
            if any(cache.state(key).position < end for key, end in ends.items()):
                self.hurry()

    def _plan(self, ends: dict[str, int]) -> dict[str, _Step]:
        """Choose the next step of as many collections as fit in a round, and move these to the back."""
        steps: dict[str, _Step] = {}
        requests = records = 0
        for key, end in ends.items():
            queue, state = self.queue(key), self._cache.state(key)
            if requests >= MAX_REQUESTS or records >= MAX_RECORDS:
                break
            if not state.id or state.position >= end:  # A fill or a restart has intervened.
                continue
            try:
                batch = next(queue.history.writes.batches(state.position, end, queue.step_records))
            except Error as error:
                self._cache.blame(key, error)
                return {}
            step = first_step(record for record in batch if record.seq_id not in self._dead_letters)
            last = max((request[-1] for request in step), key=lambda record: record.seq_id, default=batch[-1])
            steps[key] = _Step(step, last)
            queue.step_records = min(2 * queue.step_records, MAX_RECORDS)
            requests, records = requests + len(step), records + sum(map(len, step))
            with self._changed:
                self._pending[key] = self._pending.pop(key, queue)
        return steps

    def _handle(self, key: str, step: _Step, error: Exception) -> None:
        queue, count = self.queue(key), sum(map(len, step.requests))
        if not is_rejection(error):
            self._cache.blame(key, error)
        elif count > 1:
            queue.step_records = count // 2
        elif entry := self._catalog.entries.get(key):
            self._dead_letters.add(entry, Write.of(step.last), error)
