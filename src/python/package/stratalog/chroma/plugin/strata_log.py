"""Implements Chroma's ``Producer`` and ``Consumer`` on a local log."""

from __future__ import annotations

import logging
import sqlite3
import weakref
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from threading import RLock
from typing import Any
from uuid import UUID, uuid4

from chromadb.api.shared_system_client import SharedSystemClient
from chromadb.config import System, get_class
from chromadb.db.impl.sqlite import SqliteDB
from chromadb.errors import BatchSizeExceededError
from chromadb.ingest import Consumer, ConsumerCallbackFn, Producer
from chromadb.segment import SegmentImplementation
from chromadb.types import Operation, OperationRecord, ScalarEncoding, SeqId
from overrides import override

from ... import _native
from ..._callbacks import synchronous
from ...errors import (
    BatchSizeError,
    ClosedError,
    Error,
    InvalidArgumentError,
    PurgedError,
    RecordError,
    ReopenError,
)
from .directory import check_directory, has_queue, open_log, record_counts
from .shared import SharedLog
from .watermarks import Watermarks

logger = logging.getLogger("stratalog")

MAX_BATCH_RECORDS = 100_000
CODEC = _native.ChromaCodec(Operation, ScalarEncoding)


class StrataLog(Producer, Consumer):
    """An embedded write-ahead log for a Chroma database.

    Consumers receive records after they are durable and before ``submit_embeddings`` returns, so a query
    sees every preceding write. Records are purged once all segments have persisted them.

    A consumer that raises is called again with the same records. Chroma's segments cannot repeat a batch that
    they have partly applied, so if one of them fails, writes to its collection raise ``ReopenError``.
    """

    def __init__(self, system: System) -> None:
        super().__init__(system)
        self._settings = system.settings
        with self._evicted_on_failure():
            self._check_system()
        self._watermarks = Watermarks(system.settings)
        self._lock = RLock()
        self._shared: SharedLog | None = None
        self._subscriptions: dict[UUID, UUID] = {}
        """The collection of each subscription."""
        self._segments: dict[UUID, set[UUID]] = {}
        """The subscriptions of each collection's segments."""
        if not system._running:
            self.require(SqliteDB)  # Makes the system start the database first.

    @override
    def start(self) -> None:
        super().start()
        # The database can start this component before creating its tables. The log then opens on first use.
        if has_queue(self.require(SqliteDB)):
            with self._evicted_on_failure():
                self._log()

    @override
    def stop(self) -> None:
        super().stop()
        with self._lock:
            self._watermarks.close()
            if self._shared is not None:
                self._unsubscribe_all()
                self._shared.release()
                self._shared = None

    @override
    def reset_state(self) -> None:
        """Clear the log and leave it running, as Chroma's database does even if it was stopped."""
        super().reset_state()
        self.start()
        self._unsubscribe_all()
        self._log().reset()
        self._watermarks.close()
        if self._shared is not None:
            self._shared.erase_purged()
            self._shared.guarded = False  # The database drops the guard trigger along with its tables.

    @override
    def submit_embedding(self, collection_id: UUID, embedding: OperationRecord) -> SeqId:
        return self.submit_embeddings(collection_id, [embedding])[0]

    @override
    def submit_embeddings(
        self, collection_id: UUID, embeddings: Sequence[OperationRecord]
    ) -> Sequence[SeqId]:
        log = self._log()
        if len(embeddings) == 0:
            return []
        self._check_segments(collection_id, "this write was not stored")
        try:
            batch = CODEC.batch(log, embeddings)
            self._check_no_lists(collection_id, embeddings)
            first, count = log.append(_stream(collection_id), batch)
        except BatchSizeError as error:
            raise BatchSizeExceededError(str(error)) from error
        self._check_segments(collection_id, "this write was stored but may not be visible")
        try:
            self.purge_log(collection_id)
        except (sqlite3.Error, OSError, Error) as error:  # The write itself has succeeded.
            logger.warning("failed to purge collection %s, will retry later: %s", collection_id, error)
        return range(first, first + count)

    @property
    @override
    def max_batch_size(self) -> int:
        return MAX_BATCH_RECORDS

    @override
    def purge_log(self, collection_id: UUID) -> None:
        """Purge the records that every segment has persisted, except for the newest one."""
        log = self._log()
        upto = self._watermarks.poll(collection_id)
        if upto is not None:
            log.purge(_stream(collection_id), upto - 1)

    @override
    def delete_log(self, collection_id: UUID | str) -> None:
        self._log().delete(_stream(collection_id))
        if self._shared is not None:
            self._shared.erase_purged()

    @override
    def subscribe(
        self,
        collection_id: UUID,
        consume_fn: ConsumerCallbackFn,
        start: SeqId | None = None,
        end: SeqId | None = None,
        id: UUID | None = None,
    ) -> UUID:
        log = self._log()
        id = id or uuid4()
        consume = synchronous(consume_fn)
        consumer = getattr(consume_fn, "__self__", None)
        is_segment = isinstance(consumer, SegmentImplementation)
        if is_segment and hasattr(consumer, "_persist"):
            _save_without_seq_ids(consumer)

        def deliver(records: _native.Records) -> None:
            consume(CODEC.log_records(records))

        # In Chroma, a missing start skips the existing records.
        position: int | _native.Start = _native.Start.NOW if start is None else max(start, 0)
        options = {"end": end, "id": str(id), "inline": True} | ({"max_attempts": 1} if is_segment else {})
        while True:
            try:
                log.subscribe(_stream(collection_id), deliver, options | {"start": position})
                break
            except PurgedError as error:
                # min_seqid() means the oldest remaining record, but a segment also needs the purged ones.
                if position != 0 or is_segment:
                    raise
                if end is not None and end <= error.seq_id:
                    return id
                position = error.seq_id
        self._subscriptions[id] = collection_id
        try:
            log.deliver(_stream(collection_id))  # Backfill now, because Chroma queries the segment next.
            if is_segment:
                self._segments.setdefault(collection_id, set()).add(id)
                self._check_segments(collection_id, "it cannot be used")
        except BaseException:
            self.unsubscribe(id)
            raise
        return id

    @override
    def unsubscribe(self, subscription_id: UUID) -> None:
        if (collection_id := self._subscriptions.pop(subscription_id, None)) and self._shared is not None:
            self._segments.get(collection_id, set()).discard(subscription_id)
            with suppress(ClosedError):
                self._shared.log.unsubscribe(str(subscription_id))

    @override
    def min_seqid(self) -> SeqId:
        return 0

    @override
    def max_seqid(self) -> SeqId:
        return 2**63 - 1

    def counts(self) -> dict[UUID, int]:
        """Return the number of unpurged records in each non-empty collection."""
        return record_counts(self._log())

    def _unsubscribe_all(self) -> None:
        for subscription in list(self._subscriptions):
            self.unsubscribe(subscription)

    def _check_segments(self, collection_id: UUID, outcome: str) -> None:
        segments = self._segments.get(collection_id, set())
        for id in list(segments):
            status = _native.subscription(self._log(), str(id))
            if (status is None or status["state"] in ("retrying", "stopped")) and id in segments:
                reason = status["last_error"] if status else "its subscription has ended"
                raise ReopenError(
                    f"a segment of collection {collection_id} failed ({reason}), so {outcome}; fix the cause, "
                    "close this client and create a new one, which applies the stored writes"
                )

    def _check_no_lists(self, collection_id: UUID, records: Sequence[OperationRecord]) -> None:
        """Reject the metadata lists that Chroma's segment would drop. Other consumers can handle them."""
        for index, record in enumerate(records):
            for key, value in (record.get("metadata") or {}).items():
                if isinstance(value, list):
                    if not self.require(SqliteDB).get_segments(collection=collection_id):
                        return
                    raise RecordError(
                        f"record {record['id']!r}: metadata {key!r} is a list, which Chroma's legacy engine "
                        "cannot store; use stratalog.chroma.PersistentClient",
                        {"index": index, "id": record["id"]},
                    )

    def _check_system(self) -> None:
        """Reject unusable settings and directories before Chroma's migrations can write anything."""
        names = (self._settings.chroma_producer_impl, self._settings.chroma_consumer_impl)
        if len({get_class(name, StrataLog) for name in names}) != 1:
            raise InvalidArgumentError(
                f"chroma_producer_impl and chroma_consumer_impl must be the same, not {names}"
            )
        if self._settings.is_persistent:
            _native.check_path(self._settings.persist_directory)
            check_directory(self._settings.persist_directory)

    @contextmanager
    def _evicted_on_failure(self) -> Iterator[None]:
        try:
            yield
        except BaseException:
            # Chroma has already cached this system, which would block every other client of the directory.
            systems = SharedSystemClient._identifier_to_system
            for key, system in list(systems.items()):
                if system is self._system:
                    del systems[key]
            raise

    def _log(self) -> _native.Log:
        if not self._running:
            raise RuntimeError("Component not running")
        if self._shared is not None and self._shared.is_removed():
            raise ReopenError(
                f"the database in {self._settings.persist_directory} was removed or replaced while it was "
                "open; close this client and create a new one"
            )
        if self._shared is None or not self._shared.guarded:
            with self._lock:
                db = self.require(SqliteDB)
                if self._shared is None:
                    self._shared = SharedLog.acquire(
                        self._settings, lambda: open_log(self._settings, db, MAX_BATCH_RECORDS)
                    )
                self._shared.ensure_guard(db)
        return self._shared.log


def _save_without_seq_ids(segment: Any) -> None:
    """A vector index saves each record's SeqId. Nothing uses it, but the default client parses it as 32 bits."""
    index: Any = weakref.proxy(segment)
    persist = type(segment)._persist

    def save() -> None:
        index._id_to_seq_id = dict.fromkeys(index._id_to_seq_id, 0)
        persist(index)

    segment._persist = save


def _stream(collection_id: UUID | str) -> UUID:
    """Chroma sometimes passes an ID as a string, which the log would take for a name."""
    return UUID(collection_id) if isinstance(collection_id, str) else collection_id
