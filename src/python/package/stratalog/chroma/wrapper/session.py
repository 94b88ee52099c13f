"""The wrapper's operations on one database."""

from __future__ import annotations

import json
import logging
import math
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager, suppress
from copy import deepcopy
from typing import Any, TypeVar
from uuid import UUID

import httpx
from chromadb import errors as chroma
from chromadb.types import Collection as Model

from ...errors import ClosedError, ConflictError, Error, InvalidArgumentError, OffsetConflictError, RetryError
from ...ingest import Ingest
from ...records import OperationRecord
from .applier import Applier
from .background import POLL_SECONDS, Background
from .binding import Binding
from .catalog import Catalog, Entry
from .database import Database, lacks_vectors
from .dead_letters import DeadLetters
from .options import Options
from .progress import OwnedProgress
from .repair import Repairer
from .streams import Streams
from .survey import Surveyor
from .triage import FAILURES, Triage
from .validation import count_clauses, to_records
from .window import Folder

logger = logging.getLogger("stratalog")

T = TypeVar("T")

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
NO_HISTORY = (
    "The log has no history of it, which `--history` would have kept. Delete the collection and add its "
    "records again, or restore its files from a backup and run `stratalog-chroma repair`"
)


class Session:
    """Appends writes, waits for them to be applied, and keeps the catalog up to date."""

    def __init__(self, log: Ingest, database: Database, options: Options, background: Background) -> None:
        self.database = database
        self._draining = self._drained = False
        self._uncopied: set[str] = set()
        """The collections whose copy has failed, which each attempt would leave a part of in the log."""
        self._options = options
        self._background = background
        self._streams = streams = Streams.of(log, database.tenant, database.name)
        self._progress = OwnedProgress(streams.progress)
        self.catalog = Catalog(streams)
        if database.remote and self._was_interrupted():
            time.sleep(ABANDON_SECONDS)
        history = self.catalog.history if options.history is None else options.history
        if not (history or database.remote or database.directory):
            raise InvalidArgumentError("an in-memory Chroma stores nothing durably; pass history=True")
        for stream in streams:
            stream.protect()
        present = database.models()
        self._binding = Binding(database, present, self.catalog, self._progress, options)
        parts = database, self.catalog, self._progress, self._binding
        self._repairer = Repairer(streams, *parts, background)
        self._triage = Triage(*parts, background, self._repairer.resume)
        self._surveyor = Surveyor(streams, *parts, self._triage)
        self.dead_letters = DeadLetters(streams.dead_letters, self.catalog)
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
        self._applier = Applier(streams, *parts, self.dead_letters, self._triage, options)
        if database.had_temporaries:
            self._repairer.rename()
        if history and self.catalog.history and not options.resync:
            self._surveyor.check()
        self._folder = Folder(streams, self.catalog, background)
        self._applier.start()
        try:
            if options.history is not None:
                self.catalog.set_window(None if isinstance(history, bool) else history.total_seconds())
            if options.resync:
                self.wait_for(self.newest())
            models = self._binding.models(None if options.resync else present)
            self._reconcile(models, options.resync, None if options.history is None else bool(history))
            self._repairer.start()
            self._folder.schedule()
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
        entry = self.catalog.entries.get(key)
        if entry is None or entry.state == "deleted":
            raise chroma.NotFoundError(f"Collection [{id}] does not exist.")
        self._applier.check_collection(key)
        self._check_repairable(key)
        self._triage.note_use(key)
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
            deadline = min(deadline, time.monotonic() + STALL_SECONDS)
            while self._repairer.is_outrun(key) and time.monotonic() < deadline:
                time.sleep(POLL_SECONDS)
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
            halfway = (time.monotonic() + deadline) / 2
            self.wait_for(newest, _remaining(halfway), retry=limit is not None)
            if limit is None and (obstacle := self.obstacle(id)):
                raise RetryError(obstacle)
            matches = self.select(id, halfway, ids=ids, limit=limit, **filters)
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
        return self._binding.key(id) in self.catalog.entries

    def identify(self, id: UUID) -> UUID:
        """Return the ID by which clients know a collection. This does not block."""
        return UUID(self._binding.key(id))

    def locate(self, id: UUID) -> UUID:
        """Return a collection's present ID in Chroma. This does not block."""
        return UUID(self._binding.id(self._binding.key(id)))

    def models(self) -> list[Model]:
        """Return the collections that clients see, with their IDs in Chroma."""
        return list(self._binding.models().values())

    def is_hidden(self, id: object, name: str) -> bool:
        """Return whether clients must not see one of Chroma's collections. This does not block."""
        return self._binding.is_hidden(id, name)

    def obstacle(self, id: UUID, failed_at: float = -math.inf) -> str | None:
        """Return what a read has to wait for, or raise if that is in vain. This does not block."""
        if (entry := self.catalog.entries.get(key := self._binding.key(id))) and entry.state != "deleted":
            if self._triage.is_suspected(key, failed_at):
                return f"{self._binding.label(key)} is being examined, because Chroma has failed to read it"
            if self._binding.quarantine(key):
                self._check_repairable(key)
                return f"{self._binding.label(key)} is damaged and is being repaired"
            self._triage.note_use(key)
        return None

    def report(self, id: UUID, error: Exception) -> None:
        """Have a collection examined after a failed read, or raise a better error. This does not block."""
        if (key := self._binding.key(id)) in self.catalog.entries:
            if lacks_vectors(error) and not self.catalog.has_history(key):
                label = self._binding.label(key)
                raise chroma.InternalError(f"{error}. If this persists, {label} is damaged. {NO_HISTORY}")
            self._triage.report(key, error)

    def read(self, id: UUID, function: Callable[[UUID], T], deadline: float = math.inf) -> T:
        """Call ``function`` with a collection's ID in Chroma, and again if a repair changes that meanwhile."""
        deadline = min(deadline, time.monotonic() + self._options.timeout)
        while True:
            self._wait_until_readable(id, deadline)
            try:
                result = function(target := self.locate(id))
                if self.locate(id) == target:
                    return result
            except (*FAILURES, chroma.NotFoundError) as error:
                if isinstance(error, FAILURES):
                    self.report(id, error)
                    if isinstance(error, chroma.InternalError) or self.database.child:
                        self._wait_until_readable(id, deadline, failed_at=time.monotonic())
                if self.locate(id) == target:
                    raise

    def select(self, id: UUID, deadline: float, **selection: Any) -> list[str]:
        return self.read(id, lambda target: self.database.select(str(target), **selection), deadline)

    def repair(self, name: str) -> Future[None]:
        """Start to rebuild a collection. Without history, end its quarantine if it works again."""
        if not (model := self.lookup(name)):
            raise chroma.NotFoundError(f"Collection [{name}] does not exist")
        if self.catalog.has_history(key := str(model.id)):
            return self._repairer.request(key)
        if not self._binding.quarantine(key):
            raise InvalidArgumentError(f"{self._binding.label(key)} has no history to repair it from")
        with self.paused():
            self.catalog.set_quarantine(self._binding.id(key), None)
            self._triage.examine(key, self._triage.sample)
        self._check_repairable(key)
        self.track(model)
        (result := Future[None]()).set_result(None)
        return result

    def totals(self) -> dict[str, int]:
        counts = {"backlog": self.backlog(), "dead_letters": len(self.dead_letters)}
        return {**counts, "quarantined": len(self._binding.quarantined()), **self._repairer.totals}

    def dimension(self, id: UUID) -> int | None:
        return self.catalog.entries[self._binding.key(id)].dimension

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

    def before_read(self, id: UUID, deadline: float = math.inf) -> None:
        """Wait for the collection's acknowledged writes."""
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

    def flush(self, timeout: float | None) -> None:
        """Wait until Chroma has every write, including those that only a repair can apply."""
        started = time.monotonic()
        self.wait_for(self.newest(), timeout)
        deadline = time.monotonic() + self._options.timeout if timeout is None else started + timeout
        for key in filter(self.catalog.has_history, self._binding.quarantined()):
            self._wait_until_readable(UUID(key), deadline)

    def check(self) -> None:
        """Raise if the log belongs to another database."""
        self._binding.check()

    def track(self, model: Model) -> Model:
        """Add a collection that Chroma returned to the catalog if it is new, and return it for a client."""
        key = self._binding.key(model.id)
        if key not in self.catalog.entries:
            self._binding.check()
            self.database.sync()  # The collection must be as durable as the writes that follow.
            self.catalog.add(key, model)
            self._binding.verified = True
        if self.catalog.history and self.catalog.entries[key].base is None and key not in self._uncopied:
            try:
                self._triage.read(key, lambda _: self._applier.copy(key))
            except chroma.InternalError as error:
                if lacks_vectors(error):
                    self._uncopied.add(key)
                logger.error("collection %r is unreadable, so it has no history: %s", model.name, error)
        return model.model_copy(update={"id": UUID(key)})

    def lookup(self, name: str) -> Model | None:
        """Find a collection without contacting Chroma."""
        for key, entry in reversed(self.catalog.existing().items()):
            if entry.name == name:
                description = deepcopy((entry.configuration, entry.schema, entry.metadata, entry.dimension))
                return Model(UUID(key), name, *description, self.database.tenant, self.database.name)
        return None

    def not_found(self, name: str) -> None:
        """Note that Chroma has no such collection, for example because an ``AdminClient`` deleted it."""
        for key, entry in self.catalog.existing().items():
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
        self.catalog.update(key, change)

    @contextmanager
    def deleting(self, models: Iterable[Model]) -> Iterator[None]:
        """Record the intent first, so that the collections are not mistaken for lost ones after a crash."""
        with self.paused():
            keys = []
            for model in models:
                keys.append(key := self._binding.key(model.id))
                self.catalog.add(key, model)
                self.catalog.update(key, lambda entry: entry._replace(state="deleting"))
            try:
                yield
            except Exception:
                self._settle_deletions()
                raise
            self.database.sync()
            for key in keys:
                self.catalog.update(key, lambda entry: entry._replace(state="deleted"))
        if self.catalog.quarantines:
            self._repairer.resume()  # A damaged predecessor may have been kept.

    def paused(self) -> AbstractContextManager[None]:
        """Let the caller change Chroma directly. No batch overlaps with that."""
        return self._progress.lock(timeout=self._options.timeout)

    def drain(self, timeout: float | None) -> None:
        """Apply the backlog before closing."""
        self._draining = True
        self.flush(timeout)
        self._drained = True

    def conclude(self, deadline: float) -> None:
        """After a successful ``drain``, leave the log as the next owner needs it. No repair may be running."""
        if not self._drained:
            return
        position = self._progress.state.position
        if self.catalog.history:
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
        self._applier.stop()

    def _was_interrupted(self) -> bool:
        """Return whether the previous owner may have left a request with Chroma."""
        state = self._progress.state
        return state.sent > state.position or bool(self.catalog.deleting())

    def _settle_deletions(self) -> None:
        """Ask Chroma for the outcome of failed deletions, until it answers."""
        try:
            with self._progress.lock(timeout=ABANDON_SECONDS):
                for key in self.catalog.deleting():
                    self.describe(key)
        except Exception:
            self._background.maintenance.submit(self._settle_deletions, ABANDON_SECONDS)

    def _reconcile(self, models: dict[str, Model], resync: bool = False, history: bool | None = None) -> None:
        """Record the changes to collections that a crash interrupted, or that bypassed the log."""
        catalog = self.catalog
        if resync or history not in (None, catalog.history):
            self._surveyor.forget()
        known = catalog.existing()
        for key, entry in known.items():
            if key not in models and resync:
                catalog.update(key, lambda entry: entry._replace(state="deleted"))
            elif entry.state == "deleting" or (key in models and entry.updated(models[key]) != entry):
                self.describe(key)
        # Every collection is listed before history starts, so an interrupted copy is known to be incomplete.
        for key, model in models.items():
            # The history of an unreadable collection is the only way to recover it.
            replace = resync and (key not in known or self._can_be_copied(key))
            (catalog.reset if replace else catalog.add)(key, model)
        self._binding.check()
        catalog.set_dropped(not models and self.database.is_deleted())
        if history:
            catalog.set_history(True)
        elif history is False:
            self._end_history()
        for model in models.values():
            with suppress(chroma.NotFoundError):
                self.track(model)

    def _end_history(self) -> None:
        with self._progress.lock():
            for key in filter(self.catalog.has_history, self._binding.quarantined()):
                raise ConflictError(
                    f"{self._binding.label(key)} is damaged, and only the history has its records; keep the "
                    "history until the collection is repaired or deleted"
                )
            self.catalog.set_history(False)
        if (copies := self._streams.copies.positions()).newest > copies.purged:
            self._streams.copies.purge(copies.newest)
        for copy in self._streams.list_folded() if self.catalog.fold_seq_id else ():
            self._streams.folded(*copy).delete()

    def _survey(self, deadline: float) -> None:
        """Record what Chroma contains, so that ``rebuild`` can tell whether the history is complete."""
        try:
            # Only the log can reach a child process.
            if not self.database.child or self.newest() > self._opened_at:
                self._reconcile(self._binding.models())
                for key, entry in self.catalog.existing().items():
                    # Chroma drops an old collection's settings after a change of its configuration.
                    if entry.legacy or key in self.catalog.spaces:
                        self._applier.measure(key)
            self._surveyor.record(deadline)
        except Exception as error:  # Chroma has every write, so an outage now is not a failure.
            if isinstance(error, Error) and not isinstance(error, ClosedError):
                raise
            logger.warning("could not check for writes that bypassed the log: %r", error)

    def _can_be_copied(self, key: str) -> bool:
        if not self.catalog.has_history(key):
            return True
        return self._triage.read(key, lambda id: sum(1 for _ in self.database.pages(id))) is not None

    def _check_repairable(self, key: str) -> None:
        """Raise if a collection is quarantined, and no repair is coming."""
        if quarantine := self._binding.quarantine(key):
            damage = f"The {self._binding.label(key)} is damaged ({quarantine['reason']})"
            if not self.catalog.has_history(key):
                raise chroma.InternalError(f"{damage}. {NO_HISTORY}")
            if error := self._repairer.abandoned.get(key):
                raise chroma.InternalError(
                    f"{damage}, and its repair failed ({error}). The log has its history. Try again with "
                    "`stratalog-chroma repair`, use `stratalog-chroma rebuild`, or delete the collection"
                )

    def _wait_until_readable(self, id: UUID, deadline: float, failed_at: float = -math.inf) -> None:
        while obstacle := self.obstacle(id, failed_at):
            if time.monotonic() >= deadline:
                raise RetryError(obstacle)
            if self._applier.closing.wait(POLL_SECONDS):
                raise ClosedError("the client was closed")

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
        if self.catalog.entries[key].dimension is None:
            self.catalog.update(key, lambda entry: entry._replace(dimension=entry.dimension or found))
        if (expected := self.catalog.entries[key].dimension) not in (found, None):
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
