"""Shares one log between all Chroma systems in this process that use the same database.

Chroma allows several systems per directory, and all in-memory systems share a single database.
"""

from __future__ import annotations

import atexit
import os
from collections.abc import Callable
from threading import RLock

from chromadb.config import Settings
from chromadb.db.impl.sqlite import SqliteDB

from ... import _native
from ...base import close_stores
from .directory import restore_guard

_LOCK = RLock()

Key = tuple[str | None, str | None]
"""The directory (``None`` if in memory) and the service address (``None`` if local)."""

_OPEN_LOGS: dict[Key, SharedLog] = {}


@atexit.register
def _close_all() -> None:
    """Close the logs of unclosed clients while their threads can still call into the interpreter."""
    close_stores([shared.store for shared in _OPEN_LOGS.values()])


os.register_at_fork(after_in_child=_OPEN_LOGS.clear)


class SharedLog:
    """A reference-counted open log."""

    def __init__(self, key: Key, store: _native.Store) -> None:
        self.store = store
        self.guarded = True
        self._key = key
        self._ref_count = 0

    @staticmethod
    def acquire(
        settings: Settings, service: str | None, open_store: Callable[[], _native.Store]
    ) -> SharedLog:
        """Return a new reference to the database's log, opening it if necessary."""
        key = (os.path.realpath(settings.persist_directory) if settings.is_persistent else None, service)
        with _LOCK:
            shared = _OPEN_LOGS.get(key)
            if shared is None:
                shared = SharedLog(key, open_store())
                _OPEN_LOGS[key] = shared
            shared._ref_count += 1
            return shared

    def ensure_guard(self, db: SqliteDB) -> None:
        """Restore the guard trigger if a reset has dropped it. Call this before writing."""
        directory, service = self._key
        if not self.guarded and directory is not None:
            restore_guard(db, service, self.store)
        self.guarded = True

    def release(self) -> None:
        """Release a reference, closing the log if it was the last one."""
        with _LOCK:
            self._ref_count -= 1
            if self._ref_count == 0:
                del _OPEN_LOGS[self._key]
                self.store.close()
