"""Shares one log between all Chroma systems in this process that use the same database.

Chroma allows several systems per directory, and all in-memory systems share a single database.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Callable
from contextlib import suppress
from threading import RLock

from chromadb.config import Settings
from chromadb.db.impl.sqlite import SqliteDB

from ... import _native
from ..._exit import close_at_exit
from ...base import logger
from ...errors import Error
from .directory import storage_paths, write_guard

_LOCK = RLock()

_OPEN_LOGS: dict[str | None, SharedLog] = {}
"""The key is the directory, or ``None`` for the in-memory database."""

os.register_at_fork(after_in_child=_OPEN_LOGS.clear)


class SharedLog:
    """A reference-counted open log."""

    def __init__(self, directory: str | None, log: _native.Log) -> None:
        self.log = log
        self.guarded = True
        self._directory = directory
        self._ref_count = 0
        paths = [] if directory is None else storage_paths(directory)
        self._files = {path: os.stat(path) for path in paths if os.path.exists(path)}
        # A new database could reuse the inode number unless the file stays open. Closing a plain descriptor
        # would release SQLite's locks.
        self._database = sqlite3.connect(paths[0] if paths else ":memory:", check_same_thread=False)
        close_at_exit(log)

    @staticmethod
    def acquire(settings: Settings, open_log: Callable[[], _native.Log]) -> SharedLog:
        """Return a new reference to the database's log, opening it if necessary."""
        directory = os.path.realpath(settings.persist_directory) if settings.is_persistent else None
        with _LOCK:
            shared = _OPEN_LOGS.get(directory)
            if shared is not None and shared.is_removed():
                shared._close()
                shared = None
            if shared is None:
                shared = SharedLog(directory, open_log())
                _OPEN_LOGS[directory] = shared
            shared._ref_count += 1
            return shared

    def is_removed(self) -> bool:
        """Return whether the database or its log was removed or replaced after it was opened."""
        try:
            return not all(os.path.samestat(os.stat(path), stat) for path, stat in self._files.items())
        except FileNotFoundError:
            return True

    def erase_purged(self) -> None:
        """Erase purged and deleted records from the log's files."""
        if self._directory is not None and not self.log.is_closed():
            try:
                _native.compact(self.log, {})
            except Error as error:  # The deletion itself has succeeded.
                logger.warning("failed to erase deleted records in %s: %s", self._directory, error)

    def ensure_guard(self, db: SqliteDB) -> None:
        """Restore the guard trigger if a reset has dropped it. Call this before writing."""
        if not self.guarded and self._directory is not None:
            with db.tx() as cursor:
                write_guard(cursor)
        self.guarded = True

    def release(self) -> None:
        """Release a reference, closing the log if it was the last one."""
        with _LOCK:
            self._ref_count -= 1
            if self._ref_count == 0 and _OPEN_LOGS.get(self._directory) is self:
                self._close()

    def _close(self) -> None:
        del _OPEN_LOGS[self._directory]
        is_removed = self.is_removed()
        self._database.close()
        if is_removed:
            with suppress(Error):  # The final checkpoint fails because the directory was removed.
                self.log.close()
        else:
            self.erase_purged()
            self.log.close()
