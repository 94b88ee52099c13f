"""Implements Chroma's ``Producer`` and ``Consumer`` on a log service."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from uuid import UUID

from chromadb.config import System
from chromadb.db.impl.sqlite import SqliteDB
from chromadb.ingest import ConsumerCallbackFn
from chromadb.types import OperationRecord, SeqId
from overrides import override

from ... import _native
from ...errors import ConflictError, InvalidArgumentError, RetryError
from .directory import connect_store
from .shared import SharedLog
from .strata_log import StrataLog

_SEGMENTS_CURSOR = "segments"
"""The cursor that prevents purging records that the database's segments have not persisted."""


class ServiceLog(StrataLog):
    """A ``StrataLog`` stored by the service at ``chroma_logservice_host`` and ``chroma_logservice_port``.

    Other clients of the service can read the records by collection ID. Set the environment variable
    ``STRATALOGD_TOKEN`` to authenticate, and ``STRATALOGD_ROOT_CERTIFICATE`` to a CA file to use TLS.
    """

    _uses_service = True

    def __init__(self, system: System) -> None:
        super().__init__(system)
        self._options: dict[str, object] = {}
        if token := os.environ.get("STRATALOGD_TOKEN"):
            self._options["token"] = token
        if root := os.environ.get("STRATALOGD_ROOT_CERTIFICATE"):
            self._options["root_certificate"] = Path(root).read_bytes()
        scheme = "https" if root else "http"
        self._address = (
            f"{scheme}://{self._settings.chroma_logservice_host}:{self._settings.chroma_logservice_port}"
        )
        self._collections: set[UUID] = set()

    @override
    def submit_embeddings(
        self, collection_id: UUID, embeddings: Sequence[OperationRecord]
    ) -> Sequence[SeqId]:
        self._register(collection_id)
        return super().submit_embeddings(collection_id, embeddings)

    @override
    def subscribe(
        self,
        collection_id: UUID,
        consume_fn: ConsumerCallbackFn,
        start: SeqId | None = None,
        end: SeqId | None = None,
        id: UUID | None = None,
    ) -> UUID:
        self._register(collection_id)
        return super().subscribe(collection_id, consume_fn, start, end, id)

    @override
    def purge_log(self, collection_id: UUID) -> None:
        """Purge records that all segments and cursors have consumed. A later purge makes up for a failure."""
        store = self._store()
        upto = self._watermarks.poll(collection_id)
        if upto is not None:
            with suppress(ConflictError, InvalidArgumentError, RetryError):
                store.advance_cursor(collection_id, _SEGMENTS_CURSOR, upto - 1)
                store.purge(collection_id, None)

    @override
    def delete_log(self, collection_id: UUID | str) -> None:
        super().delete_log(collection_id)
        self._collections.discard(UUID(str(collection_id)))  # Its cursor was deleted too.

    @override
    def counts(self) -> dict[UUID, int]:
        counts = {collection: self._store().backlog(collection, "") for collection in self._collections}
        return {collection: count for collection, count in counts.items() if count > 0}

    @override
    def _open(self, db: SqliteDB) -> SharedLog:
        def connect() -> _native.Store:
            return connect_store(self._settings, db, self._address, self._options)

        return SharedLog.acquire(self._settings, self._address, connect)

    @override
    def _clear(self, store: _native.Store) -> None:
        """Delete only this database's collections, because the service may be shared."""
        with self.require(SqliteDB).tx() as cursor:
            if cursor.execute("SELECT 1 FROM sqlite_master WHERE name = 'collections'").fetchone():
                rows = cursor.execute("SELECT id FROM collections").fetchall()
                self._collections.update(UUID(row[0]) for row in rows)
        for collection in self._collections:
            store.delete(collection)
        self._collections.clear()

    def _register(self, collection: UUID) -> None:
        """Create the segments' cursor when a collection is first used."""
        if collection in self._collections:
            return
        self._store().open_cursor(collection, _SEGMENTS_CURSOR)
        self._collections.add(collection)
