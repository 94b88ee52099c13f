"""Binds a Chroma directory to a log, and migrates records to and from SQLite's queue.

A local log is stored in the ``stratalog`` subdirectory. A guard trigger in ``chroma.sqlite3`` rejects inserts
into Chroma's queue, so the queue and the log never both accept records. The trigger's error message also
identifies the log. It is persisted and parsed, so its wording must not change.

Migration preserves SeqIds, because segments use them to track which records they have applied.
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
from collections.abc import Iterator
from contextlib import closing, suppress
from typing import Any, NamedTuple
from uuid import UUID

import numpy as np
from chromadb.base_types import SparseVector
from chromadb.config import Settings
from chromadb.db.impl.sqlite import SqliteDB
from chromadb.ingest.impl.utils import create_topic_name, parse_topic_name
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
_PADDING_STREAM = UUID("6f1d2c1b-8f0e-5c57-9a53-1e7a7c0db1a7")
"""A temporary stream whose empty records fill gaps between SeqIds."""
_MAX_PADDING_RECORDS = 10_000
_SIZE_LIMITS = {"max_batch_bytes": 256 << 20, "max_record_bytes": 256 << 20}
"""The highest supported limits, since Chroma's queue restricts only the number of records."""
_MAX_RUN_BYTES = 16 << 20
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
            if uses_service and any(
                db.execute(f"SELECT 1 FROM {table}").fetchone()
                for table in tables & {"embeddings_queue", "max_seq_id"}
            ):
                raise RuntimeError(
                    f"{directory} has records of another log; a log service needs a new directory"
                )
        elif tables & _DEFAULT_CLIENT_TABLES and (
            names := _default_client_collections(db, directory, tables)
        ):
            advice = (
                "Delete those collections with chromadb.PersistentClient"
                if _SERVICE_OWNER in owner
                else f"Call stratalog.chroma.leave({directory!r}), then use chromadb.PersistentClient"
            )
            raise RuntimeError(
                f"{directory} has collections written by Chroma's default client (1.0 or later), which "
                f"stratalog.chroma cannot use: {', '.join(sorted(names))}. Nothing was changed. {advice}"
            )


def _default_client_collections(db: sqlite3.Connection, directory: str, tables: set[str]) -> set[str]:
    """Return the collections whose settings, list metadata or index only the default client can read."""
    db.row_factory = sqlite3.Row
    list_segments = set()
    if "embedding_metadata_array" in tables:
        query = "SELECT DISTINCT segment_id FROM embedding_metadata_array JOIN embeddings USING (id)"
        list_segments = {segment for (segment,) in db.execute(query)}
    names = set()
    query = "SELECT c.*, s.id AS segment FROM collections c JOIN segments s ON s.collection = c.id"
    for row in map(dict, db.execute(query)):
        configuration = json.loads(row["config_json_str"] or "{}")
        if row.get("schema_str") or "vector_index" in configuration or row["segment"] in list_segments:
            names.add(row["name"])
        ids_path = os.path.join(directory, row["segment"], "index_metadata.pickle")
        with suppress(FileNotFoundError), open(ids_path, "rb") as file:
            if b"PersistentData" not in file.read(256):  # The default client pickles a plain dict instead.
                names.add(row["name"])
    return names


def open_store(settings: Settings, db: SqliteDB, max_batch_records: int) -> _native.Store:
    """Open the local log of a running database, first importing SQLite's queue if necessary."""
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
                f"the log {log_dir} is missing; restore it from a backup. To continue without records that "
                f"Chroma's segments have not persisted, run DROP TRIGGER {_GUARD_TRIGGER} in "
                f"{os.path.join(directory, 'chroma.sqlite3')}"
            )
        if not in_use:
            _quarantine_log(directory)
            _import_queue(cursor, directory)
            _write_guard(cursor, _LOCAL_OWNER)
        collections = {row[0] for row in cursor.execute("SELECT id FROM collections").fetchall()}
        applied = _max_applied_seq_id(cursor)
    store = _native.Store.open(log_dir, False, options)
    try:
        _check_not_behind(directory, store, applied)
        for stream in record_counts(store):
            if stream not in collections:
                store.delete(stream)  # A crash interrupted the deletion of this collection.
        _erase_queue(db)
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


def _erase_queue(db: SqliteDB) -> None:
    """Erase the imported rows, which would otherwise keep the text of deleted records forever."""
    with db.tx() as cursor:
        if cursor.execute("SELECT 1 FROM embeddings_queue LIMIT 1").fetchone():
            cursor.execute("PRAGMA secure_delete = ON").fetchall()
            cursor.execute("DELETE FROM embeddings_queue")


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
            store.advance_cursor(_PADDING_STREAM, "identity", 0)
            store.drop_cursor(_PADDING_STREAM, "identity")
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


def _check_not_behind(directory: str, store: _native.Store, applied: int) -> None:
    """Reject a log that would reuse applied SeqIds, which would make the segments diverge silently."""
    if (committed := store.committed()) < applied:
        raise RuntimeError(
            f"Chroma's segments in {directory} have applied SeqId {applied}, but the log ends at "
            f"{committed}, so it has lost records. Restore the directory and its log from the same backup"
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

    def record(self) -> dict[str, Any]:
        """Convert the row to a Chroma ``OperationRecord``."""
        encoding = None if self.encoding is None else ScalarEncoding(self.encoding)
        dtype = np.int32 if encoding == ScalarEncoding.INT32 else np.float32
        return {
            "id": self.id,
            "operation": _OPERATIONS[self.operation],
            "embedding": np.frombuffer(self.vector, dtype) if self.vector else None,
            "encoding": encoding,
            "metadata": json.loads(self.metadata) if self.metadata else None,
        }


def _import_queue(cursor: Any, directory: str) -> None:
    """Atomically create the log from the contents of SQLite's queue."""
    temp_dir, log_dir = os.path.join(directory, _TEMP_DIR), os.path.join(directory, _LOG_DIR)
    shutil.rmtree(temp_dir, ignore_errors=True)
    store = _native.Store.open(temp_dir, False, {"durability": "buffered"} | _SIZE_LIMITS)
    total = 0
    with closing(store):
        columns = ", ".join(Row._fields)
        rows = map(Row._make, cursor.execute(f"SELECT {columns} FROM embeddings_queue ORDER BY seq_id"))
        for run in _runs(rows):
            _skip_to(store, run[0].seq_id)
            batch = CODEC.batch([row.record() for row in run])
            first, _, count = store.append(UUID(parse_topic_name(run[0].topic)[2]), batch)
            if first != run[0].seq_id:
                raise RuntimeError(f"cannot import the queue: expected SeqId {run[0].seq_id}, found {first}")
            total += count
        store.delete(_PADDING_STREAM)
        # New records must come after every applied SeqId, or the segments would skip them.
        newest = _max_applied_seq_id(cursor)
        if store.committed() < newest:
            store.continue_at(newest + 1)
    os.rename(temp_dir, log_dir)
    sync_directory(directory)
    if total:
        logger.info("imported %d records from the SQLite queue in %s", total, directory)


def _max_applied_seq_id(cursor: Any) -> int:
    """Return the highest SeqId that any segment has persisted."""
    return max(
        (_decode_seq_id(row[0]) for row in cursor.execute("SELECT seq_id FROM max_seq_id").fetchall()),
        default=0,
    )


def _runs(rows: Iterator[Row]) -> Iterator[list[Row]]:
    """Group rows into bounded runs of consecutive SeqIds from the same collection."""
    run: list[Row] = []
    size = 0
    for row in rows:
        row_size = len(row.vector or b"") + len(row.metadata or "")
        full = len(run) == 1000 or size + row_size > _MAX_RUN_BYTES
        if run and (full or row.topic != run[0].topic or row.seq_id != run[-1].seq_id + 1):
            yield run
            run, size = [], 0
        run.append(row)
        size += row_size
    if run:
        yield run


def _skip_to(store: _native.Store, next_seq_id: int) -> None:
    """Skip SeqIds so that the next record is assigned ``next_seq_id``."""
    gap = next_seq_id - store.committed() - 1
    if gap > _MAX_PADDING_RECORDS:
        store.continue_at(next_seq_id)
    elif gap > 0:
        store.append(_PADDING_STREAM, _native.Batch.from_bytes([b""] * gap))


def _decode_seq_id(seq_id: int | bytes) -> int:
    """Decode a SeqId, which older versions of Chroma stored as big-endian bytes."""
    return int.from_bytes(seq_id, "big") if isinstance(seq_id, bytes) else seq_id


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
        RuntimeError: The database no longer uses this log.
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
