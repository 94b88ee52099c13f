"""Binds a Chroma directory to its log.

The log is stored in the ``stratalog`` subdirectory. A guard trigger in ``chroma.sqlite3`` rejects inserts into
Chroma's queue, so the queue and the log never both accept records.
"""

from __future__ import annotations

import json
import logging
import os
import shutil
import sqlite3
import time
from contextlib import closing
from pathlib import Path
from typing import Any
from uuid import UUID

from chromadb.config import Settings
from chromadb.db.impl.sqlite import SqliteDB

from ... import _native
from ...errors import DivergedError
from ..store.files import sync_path

logger = logging.getLogger("stratalog")

_LOG_DIR = "stratalog"
_TEMP_DIR = "stratalog.unfinished"
_GUARD_TRIGGER = "stratalog_has_the_log"
_GUARD_MESSAGE = "the log of this directory is kept by stratalog: open it with stratalog.chroma.settings()"
_DEFAULT_CLIENT_TABLES = {"acquire_write", "embedding_metadata_array"}
"""The tables that the default client of chromadb 1.5.9 always creates, and ``SegmentAPI`` never does."""
_BUSY_TIMEOUT = 1000
"""How many seconds a connection waits for a locked database. Chroma's own wait as long."""
_SIZE_LIMITS = {"max_batch_bytes": 256 << 20, "max_record_bytes": 256 << 20}
"""The highest supported limits, since Chroma's queue restricts only the number of records."""


def has_queue(db: SqliteDB) -> bool:
    """Return whether Chroma's migrations have created the queue table."""
    with db.tx() as cursor:
        row = cursor.execute("SELECT 1 FROM sqlite_master WHERE name = 'embeddings_queue'").fetchone()
        return row is not None


def check_directory(directory: str) -> None:
    """Raise ``RuntimeError`` if the log cannot be used with ``directory``. Writes nothing."""
    file = os.path.join(directory, "chroma.sqlite3")
    if not os.path.isfile(file):
        return
    with closing(sqlite3.connect(file, timeout=_BUSY_TIMEOUT)) as db:
        tables = {name for (name,) in db.execute("SELECT name FROM sqlite_master")}
        if not _has_guard(db):
            if tables & _DEFAULT_CLIENT_TABLES:
                raise RuntimeError(
                    f"{directory} has been opened by Chroma's default client (1.0 or later), whose format "
                    "the plug-in cannot use. Nothing was changed. Copy it with `stratalog-chroma import`"
                )
            if "embeddings_queue" in tables:
                _check_queue_is_empty(db, directory)
        elif tables & _DEFAULT_CLIENT_TABLES and (names := _default_client_collections(db)):
            raise RuntimeError(
                f"{directory} has collections written by Chroma's default client (1.0 or later), which "
                f"the plug-in cannot use: {', '.join(sorted(names))}. Nothing was changed. Delete those "
                "collections with chromadb.PersistentClient"
            )


def _check_queue_is_empty(cursor: Any, directory: str) -> None:
    """Reject a database that uses SQLite's queue, whose records the segments may not have persisted."""
    if cursor.execute("SELECT 1 FROM embeddings_queue LIMIT 1").fetchone():
        raise RuntimeError(
            f"{directory} has records in Chroma's SQLite queue, which the plug-in cannot take over. Nothing "
            "was changed. Copy it with `stratalog-chroma import`, or copy the records to a new directory with "
            "get() and add()"
        )


def _default_client_collections(db: sqlite3.Connection) -> set[str]:
    """Return the collections whose settings only the default client can read."""
    db.row_factory = sqlite3.Row
    return {
        row["name"]
        for row in map(dict, db.execute("SELECT * FROM collections"))
        if row.get("schema_str") or "vector_index" in json.loads(row["config_json_str"] or "{}")
    }


def open_log(settings: Settings, db: SqliteDB, max_batch_records: int) -> _native.Log:
    """Open the log of a running database, or create it if the database has none."""
    options = {"max_batch_records": max_batch_records} | _SIZE_LIMITS
    if not settings.is_persistent:
        return _native.Log.open(None, False, options)
    directory = settings.persist_directory
    log_dir = os.path.join(directory, _LOG_DIR)
    with db.tx() as cursor:
        in_use = _has_guard(cursor)
        if in_use and not os.path.isdir(log_dir):
            raise RuntimeError(
                f"the log {log_dir} is missing; restore it from a backup. {_reset_advice(directory)}"
            )
        if not in_use:
            _check_queue_is_empty(cursor, directory)
            _quarantine_log(directory)
            _native.Log.open(log_dir, False, options).close()
            cursor.execute("UPDATE max_seq_id SET seq_id = 0")  # These positions belong to another log.
            write_guard(cursor)
        (applied,) = cursor.execute("SELECT COALESCE(MAX(seq_id), 0) FROM max_seq_id").fetchone()
        collections = {UUID(row[0]) for row in cursor.execute("SELECT id FROM collections").fetchall()}
    log = _native.Log.open(log_dir, False, options)
    try:
        _check_not_behind(directory, log, applied)
        for stream in record_counts(log):
            if stream not in collections:
                log.delete(stream)  # A crash interrupted the deletion of this collection.
    except BaseException:
        log.close()
        raise
    return log


def record_counts(log: _native.Log) -> dict[UUID, int]:
    """Return the number of unpurged records in each non-empty stream."""
    return {stream: end - first for stream, _, _, first, end in log.streams() if end > first}


def storage_paths(directory: str) -> list[str]:
    """Return the paths of the database file and the log."""
    return [os.path.join(directory, name) for name in ("chroma.sqlite3", _LOG_DIR)]


def _check_not_behind(directory: str, log: _native.Log, applied: int) -> None:
    try:
        log.check_position(applied)
    except DivergedError as error:
        raise RuntimeError(
            f"Chroma's segments in {directory} have applied SeqId {applied}, which the log has lost. Restore "
            f"the directory and its log from the same backup. {_reset_advice(directory)}"
        ) from error


def _reset_advice(directory: str) -> str:
    return (
        "To continue without records that Chroma's segments have not persisted, run DROP TRIGGER "
        f"{_GUARD_TRIGGER} in {os.path.join(directory, 'chroma.sqlite3')}"
    )


def write_guard(cursor: Any) -> None:
    """Make Chroma's queue refuse records."""
    cursor.execute(
        f"CREATE TRIGGER IF NOT EXISTS {_GUARD_TRIGGER} BEFORE INSERT ON embeddings_queue "
        f"BEGIN SELECT RAISE(ABORT, '{_GUARD_MESSAGE}'); END"
    )


def _has_guard(cursor: Any) -> bool:
    return bool(cursor.execute("SELECT 1 FROM sqlite_master WHERE name = ?", (_GUARD_TRIGGER,)).fetchone())


def _quarantine_log(directory: str) -> None:
    """Move an inactive log aside, since it may be stale or belong to another database."""
    log_dir = os.path.join(directory, _LOG_DIR)
    if not os.path.isdir(log_dir):
        return
    with closing(_native.Log.open(log_dir, False, {})) as log:
        total = sum(record_counts(log).values())
    if total == 0:
        _remove_log(directory)
        return
    destination = f"{log_dir}.{time.time_ns()}"
    os.rename(log_dir, destination)
    logger.warning("moved the inactive log %s with %d records to %s", log_dir, total, destination)


def _remove_log(directory: str) -> None:
    """Remove the log atomically, because a partly deleted log would appear corrupt."""
    temp_dir = os.path.join(directory, _TEMP_DIR)
    shutil.rmtree(temp_dir, ignore_errors=True)
    os.rename(os.path.join(directory, _LOG_DIR), temp_dir)
    sync_path(Path(directory))
    shutil.rmtree(temp_dir)
