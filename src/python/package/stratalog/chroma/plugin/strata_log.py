"""Implements Chroma's ``Producer`` and ``Consumer`` on a local log."""

from __future__ import annotations

import logging
import sqlite3
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from threading import RLock
from uuid import UUID, uuid4

from chromadb.api.shared_system_client import SharedSystemClient
from chromadb.config import System, get_class
from chromadb.db.impl.sqlite import SqliteDB
from chromadb.errors import BatchSizeExceededError
from chromadb.ingest import Consumer, ConsumerCallbackFn, Producer
from chromadb.segment import SegmentImplementation
from chromadb.types import OperationRecord, SeqId
from overrides import override

from ... import _native
from ..._callbacks import synchronous
from ...errors import (
    BatchSizeError,
    ClosedError,
    Error,
    InvalidArgumentError,
    PurgedError,
    ReopenError,
    RetryError,
)
from .directory import CODEC, check_directory, has_queue, open_store, record_counts
from .shared import SharedLog
from .validation import list_metadata_error
from .watermarks import Watermarks

logger = logging.getLogger("stratalog")

MAX_BATCH_RECORDS = 100_000


@dataclass
class _Subscription:
    """An inline subscription that can be restarted after the last record it handled."""

    store: _native.Store
    id: str
    collection: UUID
    consume: ConsumerCallbackFn
    position: SeqId | None
    end: SeqId | None
    cancelled: bool = False
    backfilled: bool = False
    failed: bool = False
    lock: RLock = field(default_factory=RLock)

    def start(self) -> None:
        options = {"start": self.position, "end": self.end, "id": self.id, "inline": True}
        self.store.subscribe(self.collection, self._deliver, options)

    def cancel(self) -> None:
        self.cancelled = True
        with suppress(ClosedError):
            self.store.unsubscribe(self.id)

    def catch_up(self, acknowledged: SeqId) -> None:
        with self.lock:
            # Delivery is ordered, so handling a record from this process implies a complete backfill.
            if not self.failed and (self.backfilled or acknowledged) and (self.position or 0) >= acknowledged:
                return
            if self._failure(acknowledged):
                # Restarting skips the retry backoff, so the first read after the cause is gone succeeds.
                self.store.unsubscribe(self.id)
                self.start()
                if self.cancelled:
                    self.cancel()
                if failure := self._failure(acknowledged):
                    raise RetryError(
                        f"collection {self.collection} cannot be read because a segment has not applied "
                        f"all acknowledged records: {failure}. Fix the cause and try again"
                    )
            self.backfilled, self.failed = True, False

    def _failure(self, acknowledged: SeqId) -> str | None:
        """Deliver all committed records, and return the reason if any remain unhandled."""
        self.store.deliver(self.collection)
        status = _native.subscription(self.store, self.id)
        if status is None:
            return "its subscription has ended"
        if (self.position or 0) < acknowledged or status["state"] in ("retrying", "stopped", "closed"):
            return str(status["last_error"] or f"its subscription is {status['state']}")
        return None

    def _deliver(self, records: _native.Records) -> None:
        if self.cancelled:
            return
        try:
            log_records = CODEC.log_records(records)
            last = log_records[-1]["log_offset"]
            self.consume(log_records)
            self.position = last
        except BaseException:
            self.failed = True
            raise


class StrataLog(Producer, Consumer):
    """An embedded write-ahead log for a Chroma database.

    Consumers receive records after they are durable and before ``submit_embeddings`` returns, so a query
    sees every preceding write. Records are purged once all segments have persisted them.
    """

    _uses_service = False

    def __init__(self, system: System) -> None:
        from .api import install  # Avoids a circular import.

        super().__init__(system)
        self._settings = system.settings
        self._check_system()
        install(system)
        self._watermarks = Watermarks(system.settings)
        self._lock = RLock()
        self._log: SharedLog | None = None
        self._subscriptions: dict[UUID, _Subscription] = {}
        self._acknowledged: dict[UUID, SeqId] = {}
        self._acknowledged_lock = RLock()
        if not system._running:
            self.require(SqliteDB)  # Makes the system start the database first.

    @override
    def start(self) -> None:
        super().start()
        # The database can start this component before creating its tables. The log then opens on first use.
        if has_queue(self.require(SqliteDB)):
            self._store()

    @override
    def stop(self) -> None:
        super().stop()
        with self._lock:
            self._watermarks.close()
            if self._log is not None:
                self._unsubscribe_all()
                self._log.release()
                self._log = None

    @override
    def reset_state(self) -> None:
        """Clear the log and leave it running, as Chroma's database does even if it was stopped."""
        super().reset_state()
        self.start()
        self._unsubscribe_all()
        self._clear(self._store())
        self._acknowledged.clear()
        self._watermarks.close()
        if self._log is not None:
            self._log.erase_purged()
            self._log.guarded = False  # The database drops the guard trigger along with its tables.

    @override
    def submit_embedding(self, collection_id: UUID, embedding: OperationRecord) -> SeqId:
        return self.submit_embeddings(collection_id, [embedding])[0]

    @override
    def submit_embeddings(
        self, collection_id: UUID, embeddings: Sequence[OperationRecord]
    ) -> Sequence[SeqId]:
        store = self._store()
        if len(embeddings) == 0:
            return []
        try:
            batch = CODEC.batch(embeddings)
            # Chroma's metadata segment drops lists, but other consumers can handle them.
            if (metadata_error := list_metadata_error(embeddings)) and self._has_segments(collection_id):
                raise metadata_error
            first, _, count = store.append(collection_id, batch)
        except BatchSizeError as error:
            raise BatchSizeExceededError(str(error)) from error
        with self._acknowledged_lock:
            self._acknowledged[collection_id] = max(
                self._acknowledged.get(collection_id, 0), first + count - 1
            )
        try:
            self.purge_log(collection_id)
        except (sqlite3.Error, Error) as error:  # The records are durable, so the write has succeeded.
            logger.warning("failed to purge collection %s, will retry later: %s", collection_id, error)
        return range(first, first + count)

    @property
    @override
    def max_batch_size(self) -> int:
        return MAX_BATCH_RECORDS

    @override
    def purge_log(self, collection_id: UUID) -> None:
        """Purge the records that every segment has persisted, except for the newest one."""
        store = self._store()
        upto = self._watermarks.poll(collection_id)
        if upto is not None:
            store.purge(collection_id, upto - 1)

    @override
    def delete_log(self, collection_id: UUID | str) -> None:  # Chroma's database passes a string.
        self._store().delete(collection_id)
        self._acknowledged.pop(UUID(str(collection_id)), None)
        if self._log is not None:
            self._log.erase_purged()

    @override
    def subscribe(
        self,
        collection_id: UUID,
        consume_fn: ConsumerCallbackFn,
        start: SeqId | None = None,
        end: SeqId | None = None,
        id: UUID | None = None,
    ) -> UUID:
        store = self._store()
        id = id or uuid4()
        position = None if start is None else max(start, 0)
        subscription = _Subscription(store, str(id), collection_id, synchronous(consume_fn), position, end)
        while True:
            try:
                subscription.start()
                break
            except PurgedError as error:
                # min_seqid() means the oldest remaining record, but a segment also needs the purged ones.
                if position != 0 or isinstance(getattr(consume_fn, "__self__", None), SegmentImplementation):
                    raise
                if end is not None and end <= error.seq_id:
                    return id
                subscription.position = error.seq_id
        self._subscriptions[id] = subscription
        store.deliver(collection_id)  # Backfill now, because Chroma queries the segment next.
        return id

    @override
    def unsubscribe(self, subscription_id: UUID) -> None:
        if subscription := self._subscriptions.pop(subscription_id, None):
            subscription.cancel()

    def catch_up(self, subscription_id: UUID) -> None:
        """Wait until a subscription has handled every acknowledged record, or raise ``RetryError``."""
        self._store()  # A stopped log has no subscriptions, and must raise.
        if subscription := self._subscriptions.get(subscription_id):
            subscription.catch_up(self._acknowledged.get(subscription.collection, 0))

    def deliver(self, collection_id: UUID) -> None:
        """Wait until the collection's subscribers have been called with every committed record."""
        self._store().deliver(collection_id)

    @override
    def min_seqid(self) -> SeqId:
        return 0

    @override
    def max_seqid(self) -> SeqId:
        return 2**63 - 1

    def counts(self) -> dict[UUID, int]:
        """Return the number of unpurged records in each non-empty collection."""
        return {UUID(stream): count for stream, count in record_counts(self._store()).items()}

    def is_removed(self) -> bool:
        """Return whether the database or its log was removed or replaced while this component was running."""
        return self._log is not None and self._log.is_removed()

    def _unsubscribe_all(self) -> None:
        for subscription in list(self._subscriptions):
            self.unsubscribe(subscription)

    def _has_segments(self, collection_id: UUID) -> bool:
        return bool(self.require(SqliteDB).get_segments(collection=collection_id))

    def _check_system(self) -> None:
        """Reject unusable settings and directories before Chroma's migrations can write anything."""
        try:
            names = (self._settings.chroma_producer_impl, self._settings.chroma_consumer_impl)
            if len({get_class(name, StrataLog) for name in names}) != 1:
                raise InvalidArgumentError(
                    f"chroma_producer_impl and chroma_consumer_impl must be the same, not {names}"
                )
            if self._settings.is_persistent:
                check_directory(self._settings.persist_directory, self._uses_service)
        except BaseException:
            # Chroma has already cached this system, which would block every other client of the directory.
            systems = SharedSystemClient._identifier_to_system
            for key, system in list(systems.items()):
                if system is self._system:
                    del systems[key]
            raise

    def _open(self, db: SqliteDB) -> SharedLog:
        return SharedLog.acquire(
            self._settings, None, lambda: open_store(self._settings, db, MAX_BATCH_RECORDS)
        )

    def _clear(self, store: _native.Store) -> None:
        store.reset()

    def _store(self) -> _native.Store:
        if not self._running:
            raise RuntimeError("Component not running")
        if self.is_removed():
            raise ReopenError(
                f"the database in {self._settings.persist_directory} was removed or replaced while it was "
                "open; close this client and create a new one"
            )
        if self._log is None or not self._log.guarded:
            with self._lock:
                db = self.require(SqliteDB)
                if self._log is None:
                    self._log = self._open(db)
                self._log.ensure_guard(db)
        return self._log.store
