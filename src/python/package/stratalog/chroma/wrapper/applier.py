"""Applies the log's writes to Chroma."""

from __future__ import annotations

import time
from contextlib import suppress
from functools import partial
from typing import Any

import numpy as np
from chromadb.errors import ChromaError, NotFoundError

from ..._native import LogRecord, Records
from ...errors import ClosedError, ConflictError, Error, PermanentError, RetryError
from ...records import Operation, OperationRecord
from .batching import INSERTS, Request, steps
from .binding import ADVICE, Binding
from .catalog import Base, Catalog
from .checkpoint import Checkpoint
from .database import Database, is_rejection
from .dead_letters import DeadLetters
from .options import Options
from .pace import Pace
from .progress import OwnedProgress
from .replica import MIN_FAILURES
from .streams import MARKER, Streams, identify_files
from .triage import FAILURES, Triage

GRACE_SECONDS = 10.0
"""How long a failing write may hold up the others."""
EMBEDDED_PURGE_DELAY = 1.0
SERVER_PURGE_DELAY = 300.0
"""In seconds. A client cannot sync a server's files, but Linux normally starts writeback within 35 s."""


class _Streak:
    """The failures of a single write, each right after its collection had passed a probe."""

    def __init__(self) -> None:
        self._last_hopeless = ""
        self.restart()

    def restart(self, seq_id: int = 0) -> None:
        self._seq_id, self._count, self._started = seq_id, 0, time.monotonic()

    def is_hopeless(self, seq_id: int, error: Exception) -> bool:
        """Count a failure, and return whether to give the write up."""
        if seq_id != self._seq_id:
            self.restart(seq_id)
        self._count += 1
        # A series of similar writes must not get a grace period each.
        is_overdue = time.monotonic() - self._started >= GRACE_SECONDS or repr(error) == self._last_hopeless
        if hopeless := is_overdue and self._count >= MIN_FAILURES:
            self._last_hopeless = repr(error)
        return hopeless


class Applier:
    """Applies the ``writes`` stream to Chroma."""

    def __init__(
        self,
        streams: Streams,
        database: Database,
        catalog: Catalog,
        progress: OwnedProgress,
        binding: Binding,
        dead_letters: DeadLetters,
        triage: Triage,
        options: Options,
    ) -> None:
        self.error: Exception | None = None
        """The reason why the current batch is being retried."""
        self.closing = triage.closing
        self.pace = Pace(options.max_lag)
        self._streams = streams
        self._database = database
        self._catalog = catalog
        self._progress = progress
        self._binding = binding
        self._dead_letters = dead_letters
        self._options = options
        self._triage = triage
        self._streak = _Streak()
        self._missing: set[str] = set()
        self._suspects: set[str] = set()
        """The collections whose last request failed for an unknown reason."""
        self._collection_failed = False
        """Whether the latest ``PermanentError`` was due to the collection rather than the write."""
        self._measured: set[str] = set()
        self._checkpoint = None
        if database.directory:
            self._checkpoint = Checkpoint(database.directory, streams.writes, progress)
            history = catalog.history and options.history is not False
            is_synced = self._checkpoint.is_current()
            # A database without collections has no writes to lose.
            self._checkpoint.recover(progress, catalog, history, options.resync or not catalog.existing())
            if not is_synced:
                database.sync()
            progress.save(checkpoint_id=self._checkpoint.id)

    def start(self) -> None:
        writes = self._streams.writes
        if writes.positions().purged > (position := self._progress.state.position):
            raise ConflictError(
                f"the writes after SeqId {position} were purged from {writes.name} before Chroma applied "
                "them; restore the log from a backup, or use a new log"
            )
        files = identify_files(writes.log)
        if files != self._progress.state.files and not self._checkpoint:
            self._set_backlog_aside()
        self._progress.save(location=self._database.location, files=files)
        self._subscription = writes.collection.subscribe(
            self._consume,
            start=self._progress.state.position,
            dead_letter=self._dead_letter,
            linger=self._options.linger,
            max_batch_records=self._database.max_batch_size,
            max_attempts=None,
            initial_backoff=0.1,
            max_backoff=2.0,
        )

    def wait_for(self, seq_id: int, timeout: float) -> None:
        """Apply the writes through ``seq_id`` without lingering, and wait up to ``timeout`` seconds."""
        self._subscription.wait_for(seq_id, timeout)

    def stop(self) -> None:
        self.closing.set()
        self._subscription.unsubscribe()

    def check_collection(self, key: str) -> None:
        """Raise Chroma's error if the collection was deleted without the log."""
        if key in self._missing and not self._binding.quarantine(key):
            self._database.count(self._binding.id(key))
            self._missing.discard(key)

    def suspect_missing(self, key: str) -> None:
        """Make ``check_collection`` ask Chroma whether the collection still exists."""
        self._missing.add(key)

    def measure(self, key: str) -> None:
        """Record the collection's distance function, which Chroma can misreport."""
        with suppress(ChromaError):  # The next insert tries again.
            try:
                id = self._binding.id(key)
                space = None if self._binding.quarantine(key) else self._database.measure_space(id)
            except FAILURES as error:
                return self._triage.report(key, error)
            if space:
                self._catalog.set_space(key, space)
                self._measured.add(key)

    def copy(self, key: str) -> None:
        """Start a collection's history with a copy of the records that Chroma has."""
        copies = self._streams.copies
        with self._progress.lock():
            if self._catalog.entries[key].base is not None or self._binding.quarantine(key):
                return
            after = last = copies.positions().newest
            for page in self._database.pages(self._binding.id(key)):
                records = [
                    OperationRecord(
                        id=f"{key}/{id}",
                        operation="add",
                        embedding=page["embeddings"][index].astype(np.float32),
                        metadata=page["metadatas"][index],
                        document=page["documents"][index],
                        uri=page["uris"][index],
                    )
                    for index, id in enumerate(page["ids"])
                ]
                last = copies.append_in_parts(records) if records else last
            self.measure(key)
            base = Base(position=self._progress.state.position, after=after, last=last)
            self._catalog.update(key, lambda entry: entry._replace(base=base))

    def _set_backlog_aside(self) -> None:
        """The original of a copied log may have applied this backlog, and newer writes after it."""
        writes = self._streams.writes
        for batch in writes.batches(self._progress.state.position, writes.positions().newest):
            if not (records := [record for record in batch if record.id != MARKER]):
                continue
            if not self._options.resync:
                raise ConflictError(
                    "the log was restored or copied, so its unapplied writes could overwrite newer records; "
                    f"{ADVICE}, which turns those writes into dead letters"
                )
            self._dead_letters.set_aside(records)
            self._progress.save(position=batch[-1].seq_id, offset=batch[-1].log_offset)

    def _consume(self, records: Records) -> None:
        try:
            # The position is stored separately, so returning early acknowledges nothing.
            with suppress(ClosedError):
                if not self.closing.is_set():
                    self._apply(records)
        except PermanentError:
            self.error = None
            raise
        except Exception as error:
            self.error = error
            # Every attempt is logged, and the traceback of a connection error fills several screens.
            raise RetryError(f"cannot apply writes to Chroma yet: {error!r}") from None
        self.error = None

    def _apply(self, records: Records) -> None:
        self._binding.check()
        with self._progress.lock(sending=records[-1].seq_id):
            position = self._progress.state.position
            pending = (record for record in records if record.seq_id > position)
            for step in steps(pending, self._database.max_batch_size):
                started = time.monotonic()
                for request in step.requests:
                    self._send(request, alone=len(records) == 1)
                self._database.sync()
                self.pace.observe(step.requests, time.monotonic() - started)
                self._advance(step.last)

    def _send(self, request: Request, alone: bool) -> None:
        """Apply a request. ``alone`` means that its batch is a single write.

        ``PermanentError`` makes the subscription split the batch, or dead-letter a single write. Any other
        error makes it retry.
        """
        key, id, first = request.key, self._binding.id(request.key), request.records[0]
        entry = self._catalog.entries.get(key)
        if entry is not None and entry.state == "deleted":
            return
        suspect, checked = key in self._suspects, False
        try:
            if suspect:
                self._examine(key, first.operation)
                checked = True
            if not (quarantine := self._binding.quarantine(key)):
                if self.closing.is_set():
                    raise ClosedError("the client was closed")
                self._database.write(id, request.records)
        except Error:
            raise
        except Exception as error:
            self._collection_failed = isinstance(error, NotFoundError) and id not in self._database.models()
            if self._collection_failed:
                if entry is not None and self._catalog.entries[key].state != "live":
                    return
                self._missing.add(key)
            elif suspect and not checked:
                raise
            elif is_rejection(error) and not isinstance(error, NotFoundError):
                pass
            elif not suspect:
                self._suspects.add(key)
                self.error = error
                return self._send(request, alone)
            elif alone and (self._database.is_full(error) or not self._streak.is_hopeless(first.seq_id, error)):
                raise
            raise PermanentError(f"{type(error).__name__}: {error}") from None
        self._suspects.discard(key)
        # With history, the repair finds the skipped writes there.
        if quarantine and not self._catalog.has_history(key):
            self._collection_failed = True
            raise PermanentError(f"the collection is damaged: {quarantine['reason']}")
        if self._catalog.history and entry and first.operation in INSERTS and key not in self._measured:
            self.measure(key)

    def _examine(self, key: str, operation: Operation) -> None:
        """Raise unless the collection accepts writes or is quarantined."""
        self._database.server.heartbeat()  # A write that crashes Chroma must keep its streak.
        try:
            self._triage.examine(key, partial(self._database.probe, operation=operation))
        except Exception:
            self._streak.restart()
            raise

    def _dead_letter(self, record: LogRecord, message: str) -> None:
        with self._progress.lock():
            if record.seq_id > self._progress.state.position:
                error = message.removeprefix("PermanentError: ")
                self._dead_letters.add(record, error, in_history=self._collection_failed)
                self._advance(record)

    def _advance(self, last: LogRecord) -> None:
        state, now = self._progress.state, time.time()
        changes: dict[str, Any] = {"position": last.seq_id, "offset": last.log_offset}
        if self._checkpoint:
            self._checkpoint.save(last.seq_id)
        else:
            changes["checkpoint_id"] = None  # A server may be running on a formerly embedded database.
        if not self._catalog.history and now >= state.purge_time:
            self._streams.writes.purge(state.purge_position)
            delay = EMBEDDED_PURGE_DELAY if self._database.directory else SERVER_PURGE_DELAY
            changes |= {"purge_position": last.seq_id, "purge_time": now + delay}
        self._progress.save(**changes)
        # This cursor shows the lag in the log's metrics and tools.
        self._streams.writes.advance("applied", last.seq_id)
