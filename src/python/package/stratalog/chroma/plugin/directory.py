"""Binds a Chroma directory to a log, and moves the records back to SQLite's queue on request.

A local log is stored in the ``stratalog`` subdirectory. A guard trigger in ``chroma.sqlite3`` rejects inserts
into Chroma's queue, so the queue and the log never both accept records. The trigger's error message also
identifies the log. It is persisted and parsed, so its wording must not change.
"""

from __future__ import annotations

import json
import logging
import math
import os
import shutil
import sqlite3
import sys
import time
from contextlib import closing
from typing import Any, NamedTuple
from uuid import UUID

from chromadb.base_types import SparseVector
from chromadb.config import Settings
from chromadb.db.impl.sqlite import SqliteDB
from chromadb.ingest.impl.utils import create_topic_name
from chromadb.types import Operation, ScalarEncoding

from ... import _native
from ...errors import LockedError

logger = logging.getLogger("stratalog")

CODEC = _native.ChromaCodec(Operation, ScalarEncoding, SparseVector)

_LOG_DIR = "stratalog"
_TEMP_DIR = "stratalog.unfinished"
_GUARD_TRIGGER = "stratalog_has_the_log"
_LOCAL_OWNER = (
    "by stratalog: open it with stratalog.chroma.client, or give it back with stratalog.chroma.leave"
)
_SERVICE_OWNER = "by the log service at"
_DEFAULT_CLIENT_TABLES = {"acquire_write", "embedding_metadata_array"}
"""Tables that the default client of chromadb 1.5.9 always creates and ``SegmentAPI`` never does."""
_BUSY_TIMEOUT = 1000
"""Seconds to wait for a locked database, the same as Chroma's own connections."""
_SCRATCH_STREAM = UUID("6f1d2c1b-8f0e-5c57-9a53-1e7a7c0db1a7")
"""A stream without records, for a write that changes nothing."""
_SIZE_LIMITS = {"max_batch_bytes": 256 << 20, "max_record_bytes": 256 << 20}
"""The highest supported limits, since Chroma's queue restricts only the number of records."""
_OPERATIONS = [Operation.ADD, Operation.UPDATE, Operation.UPSERT, Operation.DELETE]


def has_queue(db: SqliteDB) -> bool:
    """Return whether Chroma's migrations have created the queue table."""
    with db.tx() as cursor:
        row = cursor.execute("SELECT 1 FROM sqlite_master WHERE name = 'embeddings_queue'").fetchone()
        return row is not None


def check_directory(directory: str, uses_service: bool) -> None:
    """Raise ``RuntimeError`` if the log cannot be used with ``directory``. Writes nothing."""
    file = os.path.join(directory, "chroma.sqlite3")
    if not os.path.isfile(file):
        return
    with closing(sqlite3.connect(file, timeout=_BUSY_TIMEOUT)) as db:
        tables = {name for (name,) in db.execute("SELECT name FROM sqlite_master")}
        owner = _read_guard(db)
        if owner is None:
            if tables & _DEFAULT_CLIENT_TABLES:
                raise RuntimeError(
                    f"{directory} has been opened by Chroma's default client (1.0 or later), whose format "
                    "stratalog.chroma cannot use. Nothing was changed. Keep using chromadb.PersistentClient, "
                    "or copy the records to a new directory with get() and add()"
                )
            if "embeddings_queue" in tables:
                _check_queue_is_empty(db, directory)
            if uses_service and "max_seq_id" in tables and _max_applied_seq_id(db):
                raise RuntimeError(
                    f"{directory} has records of another log; a log service needs a new directory"
                )
        elif tables & _DEFAULT_CLIENT_TABLES and (names := _default_client_collections(db)):
            advice = (
                "Delete those collections with chromadb.PersistentClient"
                if _SERVICE_OWNER in owner
                else f"Call stratalog.chroma.leave({directory!r}), then use chromadb.PersistentClient"
            )
            raise RuntimeError(
                f"{directory} has collections written by Chroma's default client (1.0 or later), which "
                f"stratalog.chroma cannot use: {', '.join(sorted(names))}. Nothing was changed. {advice}"
            )


def _check_queue_is_empty(cursor: Any, directory: str) -> None:
    """Reject a database that uses SQLite's queue, whose records the segments may not have persisted."""
    if cursor.execute("SELECT 1 FROM embeddings_queue LIMIT 1").fetchone():
        raise RuntimeError(
            f"{directory} has records in Chroma's SQLite queue, which the plug-in cannot take over. Nothing "
            "was changed. Open it with a stock client and pass that to stratalog.chroma.wrap, or copy the "
            "records to a new directory with get() and add()"
        )


def _default_client_collections(db: sqlite3.Connection) -> set[str]:
    """Return the collections whose settings only the default client can read."""
    db.row_factory = sqlite3.Row
    return {
        row["name"]
        for row in map(dict, db.execute("SELECT * FROM collections"))
        if row.get("schema_str") or "vector_index" in json.loads(row["config_json_str"] or "{}")
    }


def open_store(settings: Settings, db: SqliteDB, max_batch_records: int) -> _native.Store:
    """Open the local log of a running database, or create it if the database has none."""
    options = {"max_batch_records": max_batch_records} | _SIZE_LIMITS
    if not settings.is_persistent:
        return _native.Store.open(None, False, options)
    directory = settings.persist_directory
    log_dir = os.path.join(directory, _LOG_DIR)
    with db.tx() as cursor:
        owner = _read_guard(cursor)
        in_use = owner is not None
        if owner is not None and _SERVICE_OWNER in owner:
            raise RuntimeError(f"{directory}: {owner}; open it with stratalog.chroma.ServiceLog")
        if in_use and not os.path.isdir(log_dir):
            raise RuntimeError(
                f"the log {log_dir} is missing; restore it from a backup. {_reset_advice(directory)}"
            )
        applied = _max_applied_seq_id(cursor)
        if not in_use:
            _check_queue_is_empty(cursor, directory)
            _quarantine_log(directory)
            with closing(_native.Store.open(log_dir, False, options)) as store:
                if applied:  # The segments would skip new records with lower SeqIds.
                    store.continue_at(applied + 1)
            _write_guard(cursor, _LOCAL_OWNER)
        collections = {row[0] for row in cursor.execute("SELECT id FROM collections").fetchall()}
    store = _native.Store.open(log_dir, False, options)
    try:
        _check_not_behind(directory, store, applied, _reset_advice(directory))
        for stream in record_counts(store):
            if stream not in collections:
                store.delete(stream)  # A crash interrupted the deletion of this collection.
    except BaseException:
        store.close()
        raise
    return store


def record_counts(store: _native.Store) -> dict[str, int]:
    """Return the number of unpurged records in each non-empty stream."""
    return {stream: end - first for stream, _, _, first, end in store.streams() if end > first}


def storage_paths(directory: str) -> list[str]:
    """Return the paths of the database file and the local log."""
    return [os.path.join(directory, name) for name in ("chroma.sqlite3", _LOG_DIR)]


def connect_store(settings: Settings, db: SqliteDB, address: str, options: dict[str, Any]) -> _native.Store:
    """Connect a running database to a log service.

    Segments skip SeqIds that they have already applied, so the database must be new or bound to this log.
    """
    store = _native.Store.connect(address, options)
    if not settings.is_persistent:
        return store
    directory = settings.persist_directory
    try:
        if store.committed() == 0:  # An empty log gets a new id at each restart, until its first write.
            store.advance_cursor(_SCRATCH_STREAM, "identity", 0)
            store.drop_cursor(_SCRATCH_STREAM, "identity")
        log_id, source_id, last_common = store.identity()
        with db.tx() as cursor:
            owner = _read_guard(cursor)
            if owner is not None and _SERVICE_OWNER not in owner:
                raise RuntimeError(f"{directory}: {owner}")
            applied = _max_applied_seq_id(cursor)
            bound_id = None if owner is None else owner.rpartition(" ")[2]
            # A restored snapshot can replace the log if it has everything that the segments have applied.
            if bound_id not in (None, log_id) and not (bound_id == source_id and applied <= last_common):
                raise RuntimeError(f"{directory} belongs to log {bound_id}, but {address} serves {log_id}")
            _check_not_behind(directory, store, applied)
            _write_guard(cursor, _service_owner(address, log_id))
    except BaseException:
        store.close()
        raise
    return store


def _check_not_behind(directory: str, store: _native.Store, applied: int, advice: str = "") -> None:
    """Reject a log that would reuse applied SeqIds, which would make the segments diverge silently."""
    if (committed := store.committed()) < applied:
        raise RuntimeError(
            f"Chroma's segments in {directory} have applied SeqId {applied}, but the log ends at "
            f"{committed}, so it has lost records. Restore the directory and its log from the same backup"
            + (advice and f". {advice}")
        )


def _reset_advice(directory: str) -> str:
    return (
        "To continue without records that Chroma's segments have not persisted, run DROP TRIGGER "
        f"{_GUARD_TRIGGER} in {os.path.join(directory, 'chroma.sqlite3')}"
    )


def restore_guard(db: SqliteDB, service: str | None, store: _native.Store) -> None:
    """Recreate the guard trigger after a reset has dropped it."""
    owner = _LOCAL_OWNER if service is None else _service_owner(service, store.identity()[0])
    with db.tx() as cursor:
        _write_guard(cursor, owner)


def _service_owner(address: str, log_id: str) -> str:
    """Describe a remote log. The last word is its ID, which identifies it even if the address changes."""
    return f"{_SERVICE_OWNER} {address}: log {log_id}"


def _write_guard(cursor: Any, owner: str) -> None:
    cursor.execute(f"DROP TRIGGER IF EXISTS {_GUARD_TRIGGER}")
    text = f"the log of this directory is kept {owner}".replace("'", "''")
    cursor.execute(
        f"CREATE TRIGGER {_GUARD_TRIGGER} BEFORE INSERT ON embeddings_queue "
        f"BEGIN SELECT RAISE(ABORT, '{text}'); END"
    )


def _read_guard(cursor: Any) -> str | None:
    """Return the guard trigger's message, or ``None`` if the database uses Chroma's queue."""
    row = cursor.execute("SELECT sql FROM sqlite_master WHERE name = ?", (_GUARD_TRIGGER,)).fetchone()
    return None if row is None else row[0].split("'")[1]


def _quarantine_log(directory: str) -> None:
    """Move an inactive log aside, since it may be stale or belong to another database."""
    log_dir = os.path.join(directory, _LOG_DIR)
    if not os.path.isdir(log_dir):
        return
    with closing(_native.Store.open(log_dir, False, {})) as store:
        total = sum(record_counts(store).values())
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
    sync_directory(directory)
    shutil.rmtree(temp_dir)


class Row(NamedTuple):
    """A row of ``embeddings_queue``."""

    seq_id: int
    operation: int
    topic: str
    id: str
    vector: bytes | None
    encoding: str | None
    metadata: str | None


def _max_applied_seq_id(cursor: Any) -> int:
    """Return the highest SeqId that any segment has persisted."""
    seq_ids = [row[0] for row in cursor.execute("SELECT seq_id FROM max_seq_id").fetchall()]
    # Older versions of Chroma stored them as big-endian bytes.
    return max((int.from_bytes(n, "big") if isinstance(n, bytes) else n for n in seq_ids), default=0)


def sync_directory(directory: str) -> None:
    """Make the directory's entries durable."""
    fd = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def leave(path: str | os.PathLike[str]) -> int:
    """Move all unpurged records back to SQLite's queue, remove the log and return the record count.

    The records are moved in one transaction, so a failure loses nothing.

    Raises:
        LockedError: A client still has the directory open.
        FileNotFoundError: ``path`` is not a Chroma directory with a local log.
        RuntimeError: The database no longer uses this log, or the log has lost records.
    """
    directory = os.fspath(path)
    log_dir = os.path.join(directory, _LOG_DIR)
    insert = (
        "INSERT INTO embeddings_queue (seq_id, operation, topic, id, vector, encoding, metadata) "
        "VALUES (?, ?, ?, ?, ?, ?, ?)"
    )
    file = os.path.join(directory, "chroma.sqlite3")
    if not os.path.isfile(file) or not os.path.isdir(log_dir):
        raise FileNotFoundError(f"{directory} is not a Chroma directory with a local log")
    try:
        store = _native.Store.open(log_dir, False, {})
    except LockedError as error:
        raise LockedError(f"{directory} is in use; call client.close() first", error.__dict__) from error
    total = 0
    with closing(store), closing(sqlite3.connect(file, isolation_level=None)) as db:
        db.execute("BEGIN IMMEDIATE")  # An implicit transaction would not include the DROP.
        owner = _read_guard(db)
        counts = record_counts(store)
        was_reset = owner is None and not counts  # A reset has already re-enabled Chroma's queue.
        if not was_reset and (owner is None or _SERVICE_OWNER in owner):
            raise RuntimeError(
                f"the log {log_dir} is inactive: {owner or 'the database uses its SQLite queue'}"
            )
        if not was_reset:
            db.execute(f"DROP TRIGGER {_GUARD_TRIGGER}")
            db.execute("DELETE FROM embeddings_queue")
        for stream, count in counts.items():
            topic = create_topic_name("default", "default", stream)  # type: ignore[arg-type]
            purged, _, _ = store.positions(stream)
            pull = store.pull(stream, purged, None, 1000)
            while records := pull.try_next():
                db.executemany(insert, [_to_row(topic, record) for record in CODEC.log_records(records)])
            total += count
        # SQLite's queue continues after its last row, and segments skip the SeqIds that they have applied.
        if db.execute(
            "SELECT 1 FROM max_seq_id JOIN segments ON id = segment_id "
            "WHERE seq_id > (SELECT ifnull(max(seq_id), 0) FROM embeddings_queue)"
        ).fetchone():
            raise RuntimeError(
                f"the log {log_dir} lacks the newest record that Chroma's segments have applied, so they "
                "would ignore later writes. Nothing was changed. Open the directory with "
                "stratalog.chroma.client and write a record first"
            )
        db.execute("COMMIT")
    _remove_log(directory)
    return total


def _to_row(topic: str, log_record: dict[str, Any]) -> Row:
    record = log_record["record"]
    vector = record["embedding"]
    metadata = {key: _finite(value) for key, value in (record["metadata"] or {}).items()}
    return Row(
        log_record["log_offset"],
        _OPERATIONS.index(record["operation"]),
        topic,
        record["id"],
        None if vector is None else vector.tobytes(),
        None if vector is None else record["encoding"].value,
        json.dumps(metadata) if metadata else None,
    )


def _finite(value: Any) -> Any:
    """Replace the numbers that JSON lacks, because the default client cannot read a queue that has them.

    NaN becomes null, as it does in SQLite, and infinity becomes the nearest finite number.
    """
    if isinstance(value, list):
        return [item for item in map(_finite, value) if item is not None]
    if isinstance(value, float) and not math.isfinite(value):
        return None if math.isnan(value) else math.copysign(sys.float_info.max, value)
    return value
