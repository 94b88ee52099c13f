"""Applies the log's writes to Chroma."""

from __future__ import annotations

import threading
import time
from contextlib import suppress
from typing import Any

import numpy as np
from chromadb.errors import ChromaError, NotFoundError

from ..._native import LogRecord, Records
from ...errors import ClosedError, ConflictError, Error, PermanentError, RetryError
from ...records import OperationRecord
from .batching import INSERTS, Request, steps
from .binding import ADVICE, Binding
from .catalog import Base, Catalog
from .checkpoint import Checkpoint
from .database import Database, is_rejection
from .dead_letters import DeadLetters
from .options import Options
from .pace import Pace
from .progress import OwnedProgress
from .streams import MARKER, Streams, identify_files
from .triage import Triage

EMBEDDED_PURGE_DELAY = 1.0
SERVER_PURGE_DELAY = 300.0
"""In seconds. A client cannot sync a server's files, but Linux normally starts writeback within 35 s."""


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
        options: Options,
    ) -> None:
        self.error: Exception | None = None
        """The reason why the current batch is being retried."""
        self.closing = threading.Event()
        self.pace = Pace(options.max_lag)
        self._streams = streams
        self._database = database
        self._catalog = catalog
        self._progress = progress
        self._binding = binding
        self._dead_letters = dead_letters
        self._options = options
        self._triage = Triage(database, lambda: list(map(binding.id, catalog.existing())))
        self._resync_through = streams.writes.positions().newest if options.resync else 0
        self._suspects: set[str] = set()
        """The collections whose last request failed for an unknown reason."""
        self._collection_failed = False
        """Whether the latest ``PermanentError`` was due to the collection rather than the write."""
        self._measured: set[str] = set()
        self._checkpoint = None
        if database.directory:
            self._checkpoint = Checkpoint(database.directory, streams.writes, progress)
            history = catalog.history and options.history is not False
            # A database without collections has no writes to lose.
            self._checkpoint.recover(progress, catalog, history, options.resync or not catalog.existing())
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
        """Raise Chroma's error if a write to the collection would only become a dead letter."""
        if self._triage.is_abandoned(id := self._binding.id(key)):
            self._triage.check(id, "delete")

    def suspect_missing(self, key: str) -> None:
        """Make ``check_collection`` ask Chroma whether the collection still exists."""
        self._triage.abandon(self._binding.id(key))

    def measure(self, key: str) -> None:
        """Record the collection's distance function, which Chroma can misreport."""
        with suppress(ChromaError):  # The next insert tries again.
            if space := self._database.measure_space(self._binding.id(key)):
                self._catalog.set_space(key, space)
                self._measured.add(key)

    def copy(self, key: str) -> None:
        """Start a collection's history with a copy of the records that Chroma has."""
        copies = self._streams.copies
        with self._progress.lock():
            if self._catalog.entries[key].base is not None:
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
                self._triage.check(id, first.operation, resync=first.seq_id <= self._resync_through)
                checked = True
            self._write(id, request)
        except Error:
            raise
        except Exception as error:
            if isinstance(error, NotFoundError) and id not in self._database.models():
                if entry is not None and self._catalog.entries[key].state != "live":
                    return
                self._triage.abandon(id)
                self._collection_failed = True
            elif suspect and not checked:
                if not self._triage.is_abandoned(id):
                    raise
                self._collection_failed = True
            elif is_rejection(error) and not isinstance(error, NotFoundError):
                self._collection_failed = False
            elif not suspect:
                self._suspects.add(key)
                return self._send(request, alone)
            elif alone and not self._triage.is_hopeless(first.seq_id, error):
                raise
            else:
                self._collection_failed = False
            raise PermanentError(f"{type(error).__name__}: {error}") from None
        self._suspects.discard(key)
        if self._catalog.history and entry and first.operation in INSERTS and key not in self._measured:
            self.measure(key)

    def _write(self, id: str, request: Request) -> None:
        if self.closing.is_set():
            raise ClosedError("the client was closed")
        self._database.write(id, request.records)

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
