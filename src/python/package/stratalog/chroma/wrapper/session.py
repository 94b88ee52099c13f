"""The wrapper's operations on one database."""

from __future__ import annotations

import json
import logging
import math
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from copy import deepcopy
from typing import Any
from uuid import UUID

import httpx
from chromadb import errors as chroma
from chromadb.types import Collection as Model

from ...errors import ClosedError, Error, InvalidArgumentError, OffsetConflictError, RetryError
from ...ingest import Ingest
from ...records import OperationRecord
from .applier import Applier
from .binding import Binding
from .catalog import Catalog, Entry
from .database import Database
from .dead_letters import DeadLetters
from .options import Options
from .progress import OwnedProgress
from .streams import Streams
from .survey import Surveyor
from .validation import count_clauses, to_records
from .window import Folder

logger = logging.getLogger("stratalog")

ABANDON_SECONDS = 1.0
"""How long a server gets to finish or abandon the last request of a process that died."""
STALL_SECONDS = 10.0
"""If Chroma neither responds nor fails for this long, writers stop waiting for it, as in an outage."""
BATCH_RECORDS = 32
"""This many records outweigh the fixed cost of a request, so waiting for more would only leave Chroma idle."""
MAX_SEEN_FIELDS = 10_000
MAX_DELETE_BATCH = 100_000
MAX_DEFERRED_CLAUSES = 100
"""Chroma fails on very large filters, or overflows its stack, which a logged one would do on every start."""


class Session:
    """Appends writes, waits for them to be applied, and keeps the catalog up to date."""

    def __init__(self, log: Ingest, database: Database, options: Options) -> None:
        self.database = database
        self._draining = False
        self._options = options
        self._streams = streams = Streams.of(log, database.tenant, database.name)
        self._progress = OwnedProgress(streams.progress)
        self._catalog = Catalog(streams)
        if database.remote and self._was_interrupted():
            time.sleep(ABANDON_SECONDS)
        history = self._catalog.history if options.history is None else options.history
        if not (history or database.remote or database.directory):
            raise InvalidArgumentError("an in-memory Chroma stores nothing durably; pass history=True")
        for stream in streams:
            stream.protect()
        self._binding = Binding(database, self._catalog, self._progress, options)
        self._binding.check()
        self._surveyor = Surveyor(streams, database, self._catalog, self._progress, self._binding)
        self.dead_letters = DeadLetters(streams.dead_letters, self._catalog)
        self._lock = threading.Lock()
        self._opened_at = self._newest = self.newest()
        self._last_write: dict[str, int] = {}
        self._seen_fields: set[int] = set()
        self._schema_changed_at = self._opened_at
        """The SeqId of the last write that may have added a metadata key or type to a schema."""
        self._lingering = 0
        self._waiting = 0
        """The number of records whose writers are in ``_keep_pace``."""
        self._stalled_at: int | None = None
        self._applier = Applier(
            streams, database, self._catalog, self._progress, self._binding, self.dead_letters, options
        )
        if history and self._catalog.history and not options.resync:
            self._surveyor.check()
        self._folder = Folder(streams, self._catalog)
        self._applier.start()
        try:
            if options.history is not None:
                self._catalog.set_window(None if isinstance(history, bool) else history.total_seconds())
            self._reconcile(options.resync, None if options.history is None else bool(history))
            self._folder.start()
        except BaseException:
            self.stop()
            raise

    def newest(self) -> int:
        return self._streams.writes.positions().newest

    def backlog(self) -> int:
        applied = self._progress.state.offset
        return self._streams.writes.positions().next_offset - 1 - applied

    def write(
        self,
        id: UUID,
        records: list[OperationRecord],
        next_offset: int | None = None,
        deadline: float = math.inf,
    ) -> None:
        """Append validated records atomically. A record without an ID is a delete by filter.

        Nothing is appended after the monotonic time ``deadline``, when the caller may have moved on.
        """
        key = self._binding.key(id)
        entry = self._catalog.entries.get(key)
        if entry is None or entry.state == "deleted":
            raise chroma.NotFoundError(f"Collection [{id}] does not exist.")
        self._applier.check_collection(key)
        self._wait_for_room(len(records), deadline)
        embeddings = (record.get("embedding") for record in records)
        if (embedding := next((vector for vector in embeddings if vector is not None), None)) is not None:
            self._check_dimension(key, len(embedding))
        for record in records:
            record["id"] = "/".join((key, record["id"])) if "id" in record else key
        if self._draining:
            raise ClosedError("the client was closed, so this write was not stored")
        if time.monotonic() > deadline:
            raise RetryError("the request timed out, so this write was not stored")
        seq_id = self._streams.writes.append(records, next_offset)
        if self._draining:
            # `drain` may have missed this write. Do not acknowledge it, because every acknowledged write
            # must be in Chroma when `close` returns.
            raise ClosedError("the client was closed during this write, which the next wrap applies")
        with self._lock:
            self._newest = max(self._newest, seq_id)
            self._note_fields(key, records, seq_id)
        try:
            # If the wait fails, the write is durable all the same.
            with suppress(Error):
                self._keep_pace(seq_id, len(records), deadline)
        finally:
            with self._lock:
                self._last_write[key] = max(self._last_write.get(key, 0), seq_id)

    def delete(
        self, id: UUID, ids: list[str] | None, limit: int | None, deadline: float = math.inf, **filters: Any
    ) -> int | None:
        """Delete records and return their number, or ``None`` if the filter will be evaluated later."""
        if not any(filters.values()):
            if records := to_records(self.database, "delete", ids or []):
                self.write(id, records, deadline=deadline)
            return len(records)
        _, newest, next_offset = self._streams.writes.positions()
        try:
            # Half of the time is kept for storing the matches or the filter.
            self.wait_for(newest, _remaining((time.monotonic() + deadline) / 2), retry=limit is not None)
            matches = self.database.select(str(id), ids=ids, limit=limit, **filters)
        except Exception as error:
            # A filter with a limit cannot be deferred, because a replay would delete more records.
            if limit is not None or not (isinstance(error, Error) or self._is_outage(error)):
                raise
            if count_clauses(filters) > MAX_DEFERRED_CLAUSES:
                error.add_note(
                    f"A filter with over {MAX_DEFERRED_CLAUSES} clauses cannot be evaluated later."
                )
                raise
            self._delete_later(id, ids, filters, deadline)
            return None
        try:
            return self._delete_matches(id, matches, next_offset, deadline)
        except OffsetConflictError:
            # A concurrent write may have changed a match so that the filter no longer selects it.
            self._delete_later(id, ids if limit is None else matches, filters, deadline)
            return len(matches)

    def has(self, id: UUID) -> bool:
        """Return whether the catalog has a collection, which may have been deleted. This does not block."""
        return self._binding.key(id) in self._catalog.entries

    def dimension(self, id: UUID) -> int | None:
        return self._catalog.entries[self._binding.key(id)].dimension

    def is_applied(self, id: UUID) -> bool:
        """Return whether ``before_read`` is known to be unnecessary. This does not block."""
        last = self._last_write.get(self._binding.key(id), self._opened_at)
        return self._progress.state.position >= last

    def delays_lookups(self) -> bool:
        """Return whether ``before_lookup`` would wait. This does not block."""
        is_behind = self._progress.state.position < self._schema_changed_at
        return is_behind and self._options.read_your_writes and not self._applier.error

    def before_lookup(self) -> None:
        """Wait only for the writes that extend a schema, because a lookup often precedes each write."""
        if self.delays_lookups():
            patience = min(STALL_SECONDS, self._options.timeout / 2)
            with suppress(Exception):  # The lookup reports an outage, or succeeds without Chroma.
                self.wait_for(self._schema_changed_at, patience, retry=False)

    def before_read(self, id: UUID, wait: bool, deadline: float = math.inf) -> None:
        """If ``wait`` is set, wait for the collection's acknowledged writes."""
        if wait:
            self.wait_for(self._last_write.get(self._binding.key(id), self._opened_at), _remaining(deadline))

    def wait_for(self, seq_id: int, timeout: float | None = None, retry: bool = True) -> None:
        """Wait until Chroma has the writes through ``seq_id``. Without ``retry``, an outage ends the wait."""

        def is_applied() -> bool:
            if not retry:
                self.database.server.heartbeat()
            return self._progress.state.position >= seq_id

        if self._progress.state.position < seq_id:
            self._wait(seq_id, is_applied, timeout)
        self._binding.check()

    def check(self) -> None:
        """Raise if the log belongs to another database."""
        self._binding.check()

    def track(self, model: Model) -> Model:
        """Add a collection that Chroma returned to the catalog, if it is new."""
        key = self._binding.key(model.id)
        if key not in self._catalog.entries:
            self._binding.check()
            self.database.sync()  # The collection must be as durable as the writes that follow.
            self._catalog.add(key, model)
            self._binding.verified = True
        if self._catalog.history and self._catalog.entries[key].base is None:
            try:
                self._applier.copy(key)
            except chroma.InternalError as error:
                logger.error("collection %r is unreadable, so it has no history: %s", model.name, error)
        return model

    def lookup(self, name: str) -> Model | None:
        """Find a collection without contacting Chroma."""
        for key, entry in reversed(self._catalog.existing().items()):
            if entry.name == name:
                description = deepcopy((entry.configuration, entry.schema, entry.metadata, entry.dimension))
                id = UUID(self._binding.id(key))
                return Model(id, name, *description, self.database.tenant, self.database.name)
        return None

    def not_found(self, name: str) -> None:
        """Note that Chroma has no such collection, for example because an ``AdminClient`` deleted it."""
        for key, entry in self._catalog.existing().items():
            if entry.name == name:
                self._applier.suspect_missing(key)

    def describe(self, id: object) -> None:
        """Update a collection's entry from Chroma, and finish or cancel an interrupted deletion."""
        key = self._binding.key(id)

        def change(entry: Entry) -> Entry:
            if model := self._binding.models().get(key):
                return entry.updated(model)
            return entry._replace(state="deleted") if entry.state == "deleting" else entry

        self.database.sync()
        self._catalog.update(key, change)

    @contextmanager
    def deleting(self, models: Iterable[Model]) -> Iterator[None]:
        """Record the intent first, so that the collections are not mistaken for lost ones after a crash."""
        with self.paused():
            keys = []
            for model in models:
                keys.append(key := self._binding.key(model.id))
                self._catalog.add(key, model)
                self._catalog.update(key, lambda entry: entry._replace(state="deleting"))
            try:
                yield
            except Exception:
                with suppress(Exception):  # If Chroma is unreachable, the next `wrap` determines the outcome.
                    for key in keys:
                        self.describe(key)
                raise
            self.database.sync()
            for key in keys:
                self._catalog.update(key, lambda entry: entry._replace(state="deleted"))

    def set_dropped(self, dropped: bool) -> None:
        """Record that the database itself was deleted or created."""
        self._catalog.set_dropped(dropped)

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Let the caller change Chroma directly. No batch overlaps with that."""
        with self._progress.lock(timeout=self._options.timeout):
            yield

    def drain(self, timeout: float | None) -> None:
        """Apply the backlog before closing."""
        self._draining = True
        deadline = time.monotonic() + (math.inf if timeout is None else timeout)
        self.wait_for(self.newest(), timeout)
        position = self._progress.state.position
        if self._catalog.history:
            self._survey(deadline)
            self._folder.run_once(deadline)
        elif self.database.directory:
            self._streams.writes.advance("applied", position)
            self._streams.writes.purge(position)
        self.dead_letters.report()

    def interrupt(self, timeout: float) -> bool:
        """Stop applying, and return whether the request in flight, if any, ended within ``timeout``."""
        self._applier.closing.set()
        return not self.database.remote or self._progress.wait_unlocked(timeout)

    def stop(self) -> None:
        self._folder.stop()
        self._applier.stop()

    def _was_interrupted(self) -> bool:
        """Return whether the previous owner may have left a request with Chroma."""
        state, entries = self._progress.state, self._catalog.entries.values()
        return state.sent > state.position or any(entry.state == "deleting" for entry in entries)

    def _reconcile(self, resync: bool = False, history: bool | None = None) -> None:
        """Record the changes to collections that a crash interrupted, or that bypassed the log."""
        catalog = self._catalog
        if resync:
            self.wait_for(self.newest())
        if resync or history not in (None, catalog.history):
            self._surveyor.forget()
        known, models = catalog.existing(), self._binding.models()
        for key, entry in known.items():
            if key not in models and resync:
                catalog.update(key, lambda entry: entry._replace(state="deleted"))
            elif entry.state == "deleting" or (key in models and entry.updated(models[key]) != entry):
                self.describe(key)
        # Every collection is listed before history starts, so an interrupted copy is known to be incomplete.
        for key, model in models.items():
            # The history of an unreadable collection is the only way to recover it.
            replace = resync and (key not in known or self._is_readable(model))
            (catalog.reset if replace else catalog.add)(key, model)
        self._binding.check()
        if history is not None:
            copies = self._streams.copies.positions()
            catalog.set_history(history)
            if not history and copies.newest > copies.purged:
                self._streams.copies.purge(copies.newest)
            if not history and catalog.fold_seq_id:
                for copy in self._streams.list_folded():
                    self._streams.folded(*copy).delete()
        for model in models.values():
            with suppress(chroma.NotFoundError):
                self.track(model)

    def _survey(self, deadline: float) -> None:
        """Record what Chroma contains, so that ``rebuild`` can tell whether the history is complete."""
        try:
            self._reconcile()
            for key, entry in self._catalog.existing().items():
                # Chroma drops an old collection's settings after a change of its configuration.
                if entry.legacy or key in self._catalog.spaces:
                    self._applier.measure(key)
            self._surveyor.record(deadline)
        except Error:
            raise
        except Exception as error:  # Chroma has every write, so an outage now is not a failure.
            logger.warning("could not check for writes that bypassed the log: %r", error)

    def _is_readable(self, model: Model) -> bool:
        try:
            self.database.check_index(str(model.id))
        except chroma.InternalError as error:
            logger.error("collection %r is unreadable, so it keeps its history: %s", model.name, error)
            return False
        return True

    def _is_outage(self, error: Exception) -> bool:
        return isinstance(error, httpx.ConnectError) or not self.database.is_reachable()

    def _delete_matches(self, id: UUID, ids: list[str], next_offset: int, deadline: float) -> int:
        records = to_records(self.database, "delete", ids)
        for start in range(0, len(records), MAX_DELETE_BATCH):
            self.write(id, records[start : start + MAX_DELETE_BATCH], next_offset + start, deadline)
        return len(records)

    def _delete_later(
        self, id: UUID, ids: list[str] | None, filters: dict[str, Any], deadline: float
    ) -> None:
        selection = json.dumps({"ids": ids, **filters})
        self.write(id, [{"operation": "delete", "document": selection}], deadline=deadline)

    def _note_fields(self, key: str, records: list[OperationRecord], seq_id: int) -> None:
        fields = {
            hash((key, record["operation"], name, type(item)))
            for record in records
            for name, value in (record.get("metadata") or {}).items()
            for item in (value[:1] if isinstance(value, list) else [value])
        }
        if not fields <= self._seen_fields:
            self._schema_changed_at = max(self._schema_changed_at, seq_id)
            self._seen_fields |= fields
            if len(self._seen_fields) > MAX_SEEN_FIELDS:
                self._seen_fields.clear()

    def _check_dimension(self, key: str, found: int) -> None:
        if self._catalog.entries[key].dimension is None:
            self._catalog.update(key, lambda entry: entry._replace(dimension=entry.dimension or found))
        if (expected := self._catalog.entries[key].dimension) not in (found, None):
            raise chroma.InvalidArgumentError(
                f"Collection expecting embedding with dimension of {expected}, got {found}"
            )

    def _wait_for_room(self, count: int, deadline: float) -> None:
        limit = max(self._options.max_backlog - count, 0)
        # A difference of SeqIds is an upper bound that needs no call to the log.
        if self._newest - self._progress.state.position > limit and self.backlog() > limit:
            try:
                self._wait(None, lambda: self.backlog() <= limit, _remaining(deadline))
            except RetryError as error:
                raise RetryError(f"the backlog is full, so this write was not stored: {error}") from error

    def _keep_pace(self, seq_id: int, count: int, deadline: float) -> None:
        """Delay the acknowledgement of ``count`` records until a read would not have to wait long for them."""
        applier, state = self._applier, self._progress.state
        limit = applier.pace.limit
        self._lingering += count  # A lost update only delays a batch.
        if self._lingering >= BATCH_RECORDS and math.isfinite(limit):
            self._lingering = 0
            applier.wait_for(seq_id, 0)
        if seq_id - state.position <= limit / 2:
            return
        end = self._streams.writes.positions().next_offset - 1
        if end - state.offset <= limit / 2:
            return
        applier.wait_for(seq_id, 0)  # Chroma works on these writes while the caller prepares the next ones.
        with self._lock:
            self._waiting += count
            # After an outage, the backlog only has to shrink.
            target = min(end - limit, state.offset + 2 * self._waiting)
        try:
            offset, stall, patience = -1, math.inf, min(STALL_SECONDS, self._options.timeout / 2)
            while (applied := self._progress.state.offset) < target and applied != self._stalled_at:
                if applier.error or applier.closing.is_set() or time.monotonic() > deadline:
                    return
                if applied != offset:
                    offset, stall = applied, time.monotonic() + patience
                elif time.monotonic() > stall:
                    self._stalled_at = applied
                self._progress.wait_past(applied, 0.05)
        finally:
            with self._lock:
                self._waiting -= count

    def _wait(self, seq_id: int | None, done: Callable[[], bool], timeout: float | None) -> None:
        """Apply writes through ``seq_id``, or all of them, until ``done`` returns true.

        Fails after ``timeout`` seconds or, by default, when the applied position stops advancing.
        """
        started = time.monotonic()
        position, deadline = -1, started + (math.inf if timeout is None else timeout)
        while not done():
            self._binding.check()
            if timeout is None and position != self._progress.state.position:
                position, deadline = self._progress.state.position, time.monotonic() + self._options.timeout
            elif time.monotonic() >= deadline:
                cause = self._applier.error
                reason = repr(cause) if cause else "Chroma has not responded"
                raise RetryError(
                    f"timed out with {self.backlog()} record(s) in the log still to be applied: {reason}"
                ) from cause
            if self._applier.closing.is_set():
                raise ClosedError("the client was closed")
            self._applier.wait_for(seq_id or self.newest(), 0.05)


def _remaining(deadline: float) -> float | None:
    return deadline - time.monotonic() if math.isfinite(deadline) else None
