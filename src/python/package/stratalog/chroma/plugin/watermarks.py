"""Tracks the SeqIds that Chroma's segments have persisted."""

from __future__ import annotations

import sqlite3
from pathlib import Path
from threading import Lock
from uuid import UUID

from chromadb.config import Settings

from ..store.files import sync_path

# A segment without a row has persisted nothing, so it blocks all purging.
_WATERMARK_QUERY = """
    SELECT segments.id, COALESCE(max_seq_id.seq_id, 0)
    FROM segments LEFT JOIN max_seq_id ON segments.id = max_seq_id.segment_id
    WHERE segments.collection = ?
"""


class Watermarks:
    """Reads segment positions through a separate connection, which sees only committed transactions.

    An in-memory vector segment persists nothing, so the log of an in-memory database is never purged.
    """

    def __init__(self, settings: Settings) -> None:
        self._directory = Path(settings.persist_directory) if settings.is_persistent else None
        self._connection: sqlite3.Connection | None = None
        self._lock = Lock()
        self._last_reported: dict[UUID, int] = {}

    def poll(self, collection: UUID) -> int | None:
        """Return the highest SeqId that is durable in all segments, or ``None`` if it has not advanced."""
        if self._directory is None:
            return None
        with self._lock:
            if self._connection is None:
                file = self._directory / "chroma.sqlite3"
                self._connection = sqlite3.connect(file, check_same_thread=False, isolation_level=None)
            positions = dict(self._connection.execute(_WATERMARK_QUERY, (str(collection),)))
            watermark: int = min(positions.values(), default=0)
            if watermark <= self._last_reported.get(collection, 1):
                return None
            # Chroma syncs neither a vector index nor the removal of SQLite's journal.
            for segment in positions:
                if (index := self._directory / segment).is_dir():
                    for path in (*index.iterdir(), index):
                        sync_path(path)
            sync_path(self._directory)
            self._last_reported[collection] = watermark
            return watermark

    def close(self) -> None:
        """Close the connection and clear the cached watermarks. The next poll reconnects."""
        with self._lock:
            self._last_reported.clear()
            if self._connection is not None:
                self._connection.close()
                self._connection = None
