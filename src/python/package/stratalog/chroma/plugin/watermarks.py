"""Tracks the SeqIds that Chroma's segments have persisted."""

from __future__ import annotations

import os
import sqlite3
from threading import Lock
from uuid import UUID

from chromadb.config import Settings

# A segment without a row has persisted nothing, so it blocks all purging.
_WATERMARK_QUERY = """
    SELECT min(COALESCE(max_seq_id.seq_id, 0))
    FROM segments LEFT JOIN max_seq_id ON segments.id = max_seq_id.segment_id
    WHERE segments.collection = ?
"""


class Watermarks:
    """Reads segment positions through a separate connection, which sees only committed transactions.

    An in-memory vector segment persists nothing, so the log of an in-memory database is never purged.
    """

    def __init__(self, settings: Settings) -> None:
        directory = settings.persist_directory if settings.is_persistent else None
        self._file = None if directory is None else os.path.join(directory, "chroma.sqlite3")
        self._connection: sqlite3.Connection | None = None
        self._lock = Lock()
        self._last_reported: dict[UUID, int] = {}

    def poll(self, collection: UUID) -> int | None:
        """Return the highest SeqId that all segments have persisted, or ``None`` if it has not advanced."""
        if self._file is None:
            return None
        with self._lock:
            if self._connection is None:
                self._connection = sqlite3.connect(self._file, check_same_thread=False, isolation_level=None)
            (watermark,) = self._connection.execute(_WATERMARK_QUERY, (str(collection),)).fetchone()
            if not watermark or watermark <= self._last_reported.get(collection, 1):
                return None
            self._last_reported[collection] = watermark
            return int(watermark)

    def close(self) -> None:
        """Close the connection and clear the cached watermarks. The next poll reconnects."""
        with self._lock:
            self._last_reported.clear()
            if self._connection is not None:
                self._connection.close()
                self._connection = None
