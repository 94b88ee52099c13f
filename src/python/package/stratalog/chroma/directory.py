"""Chroma's directory: which log it has, taking it over from SQLite's queue, and the way back.

The log lies in ``stratalog`` beside ``chroma.sqlite3``. A trigger in that database says that the log is the one in
use: as long as it is there, Chroma's own queue takes nothing, and says why. So the two never both take records.

SeqIds stay what they were in the queue: segments know by them what they have applied.
"""

from __future__ import annotations

import json
import logging
import os
import shutil
import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from typing import Any, NamedTuple
from uuid import UUID

import numpy as np
from chromadb.config import Settings
from chromadb.db.impl.sqlite import SqliteDB
from chromadb.ingest.impl.utils import create_topic_name, parse_topic_name
from chromadb.types import Operation, ScalarEncoding

from .. import _native
from ..errors import LockedError

logger = logging.getLogger("stratalog")

LOG = "stratalog"
_UNFINISHED = "stratalog.unfinished"
_GUARD = "stratalog_has_the_log"
_HERE = "by stratalog: open it with stratalog.chroma.client, or give it back with stratalog.chroma.leave"
_BY_SERVICE = "by the log service at"
_DEFAULT_CLIENT_TABLES = {"acquire_write", "embedding_metadata_array"}
"""Tables that the default client of chromadb 1.5.9 adds to every database it opens, and ``SegmentAPI`` never does."""
_BUSY_TIMEOUT = 1000
"""Seconds to wait for a locked database, the same as Chroma's own connections."""
_FILLER = UUID("6f1d2c1b-8f0e-5c57-9a53-1e7a7c0db1a7")
"""A stream for SeqIds that are not in use."""
_LONGEST_FILLING = 10_000
_BYTES = {"max_batch_bytes": 256 << 20, "max_record_bytes": 256 << 20}
"""The most that a log can take. Chroma's own queue limits only the count of records."""
_RUN_BYTES = 16 << 20
_OPERATIONS = [Operation.ADD, Operation.UPDATE, Operation.UPSERT, Operation.DELETE]


def has_queue(db: SqliteDB) -> bool:
    """Whether the database has its tables already."""
    with db.tx() as cursor:
        found = cursor.execute("SELECT 1 FROM sqlite_master WHERE name = 'embeddings_queue'").fetchone()
        return found is not None


def check_directory(directory: str, uses_service: bool) -> None:
    """Raises ``RuntimeError`` if the log cannot be used with ``directory``. Writes nothing."""
    file = os.path.join(directory, "chroma.sqlite3")
    if not os.path.isfile(file):
        return
    with closing(sqlite3.connect(file, timeout=_BUSY_TIMEOUT)) as db:
        tables = {name for (name,) in db.execute("SELECT name FROM sqlite_master")}
        keeper = _keeper(db)
        if keeper is None:
            if tables & _DEFAULT_CLIENT_TABLES:
                raise RuntimeError(
                    f"{directory} has been opened by Chroma's default client (1.0 or later), whose format "
                    "stratalog.chroma cannot use. Nothing was changed. Keep using chromadb.PersistentClient, or copy "
                    "the records to a new directory with get() and add()"
                )
            if uses_service and any(
                db.execute(f"SELECT 1 FROM {table}").fetchone() for table in tables & {"embeddings_queue", "max_seq_id"}
            ):
                raise RuntimeError(f"{directory} has records of another log; a log service needs a new directory")
        elif tables & _DEFAULT_CLIENT_TABLES and (names := _default_client_collections(db, directory, tables)):
            advice = (
                "Delete those collections with chromadb.PersistentClient"
                if _BY_SERVICE in keeper
                else f"Call stratalog.chroma.leave({directory!r}), then open it with chromadb.PersistentClient"
            )
            raise RuntimeError(
                f"{directory} has collections written by Chroma's default client (1.0 or later), whose format "
                f"stratalog.chroma cannot use: {', '.join(sorted(names))}. Nothing was changed. {advice}"
            )


def _default_client_collections(db: sqlite3.Connection, directory: str, tables: set[str]) -> set[str]:
    """Returns the collections with settings, list metadata or an index that only Chroma's default client can read."""
    db.row_factory = sqlite3.Row
    with_lists = set()
    if "embedding_metadata_array" in tables:
        query = "SELECT DISTINCT segment_id FROM embedding_metadata_array JOIN embeddings USING (id)"
        with_lists = {segment for (segment,) in db.execute(query)}
    names = set()
    query = "SELECT c.*, s.id AS segment FROM collections c JOIN segments s ON s.collection = c.id"
    for row in map(dict, db.execute(query)):
        configuration = json.loads(row["config_json_str"] or "{}")
        if row.get("schema_str") or "vector_index" in configuration or row["segment"] in with_lists:
            names.add(row["name"])
        ids_path = os.path.join(directory, row["segment"], "index_metadata.pickle")
        with suppress(FileNotFoundError), open(ids_path, "rb") as file:
            if b"PersistentData" not in file.read(256):  # The default client pickles a plain dict instead.
                names.add(row["name"])
    return names


def open_store(settings: Settings, db: SqliteDB, max_batch_records: int) -> _native.Store:
    """The log of a database that was started. What is in the queue of SQLite is taken over first."""
    options = {"max_batch_records": max_batch_records} | _BYTES
    if not settings.is_persistent:
        return _native.Store.open(None, False, options)
    directory = settings.persist_directory
    log = os.path.join(directory, LOG)
    with db.tx() as cursor:
        keeper = _keeper(cursor)
        in_use = keeper is not None
        if keeper is not None and _BY_SERVICE in keeper:
            raise RuntimeError(f"{directory}: {keeper}; open it with stratalog.chroma.ServiceLog")
        if in_use and not os.path.isdir(log):
            raise RuntimeError(
                f"expected the log of this database in {log}, found none: restore it. Without it, what Chroma's "
                f"segments have not stored yet is lost; to go on all the same, run DROP TRIGGER {_GUARD} in "
                f"{os.path.join(directory, 'chroma.sqlite3')}"
            )
        if not in_use:
            _set_aside(directory)
            _take_over(cursor, directory)
            _guard(cursor, _HERE)
        collections = {row[0] for row in cursor.execute("SELECT id FROM collections").fetchall()}
        stored = _newest_stored(cursor)
    store = _native.Store.open(log, False, options)
    try:
        _check_not_behind(directory, store, stored)
        for stream, count in store.streams():
            if count and stream not in collections:
                store.delete(stream)  # the process ended between the deletion of the collection and that of its log
    except BaseException:
        store.close()
        raise
    return store


def connect_store(settings: Settings, db: SqliteDB, address: str, options: dict[str, Any]) -> _native.Store:
    """The log of a database that was started, at a log service.

    Segments skip what is not after their own SeqId. So the database must be new, or have been on this log before.
    """
    store = _native.Store.connect(address, options)
    if not settings.is_persistent:
        return store
    directory = settings.persist_directory
    try:
        if store.committed() == 0:  # An empty log gets a new id at each restart, until its first write.
            store.advance_cursor(_FILLER, "identity", 0)
            store.drop_cursor(_FILLER, "identity")
        log, copy_of, copied_upto = store.identity()
        with db.tx() as cursor:
            keeper = _keeper(cursor)
            if keeper is not None and _BY_SERVICE not in keeper:
                raise RuntimeError(f"{directory}: {keeper}")
            stored = _newest_stored(cursor)
            was = None if keeper is None else keeper.rpartition(" ")[2]
            # A restored copy may take its place, if the segments have stored nothing beyond it.
            if was not in (None, log) and not (was == copy_of and stored <= copied_upto):
                expected = f"expected the log that this directory was on, {was}"
                raise RuntimeError(f"{directory}: {expected}, found {log} at {address}")
            _check_not_behind(directory, store, stored)
            _guard(cursor, _at_service(address, log))
    except BaseException:
        store.close()
        raise
    return store


def _check_not_behind(directory: str, store: _native.Store, stored: int) -> None:
    """Refuses a log that would reuse SeqIds up to ``stored``, after which the segments would silently disagree."""
    if (committed := store.committed()) < stored:
        raise RuntimeError(
            f"Chroma's segments in {directory} have applied SeqId {stored}, but the log ends at {committed}, so it "
            "has lost records. Restore the directory and its log from the same backup"
        )


def guard(db: SqliteDB, service: str | None, store: _native.Store) -> None:
    """Says in the database that its log is in use, after a reset dropped this with all tables."""
    keeper = _HERE if service is None else _at_service(service, store.identity()[0])
    with db.tx() as cursor:
        _guard(cursor, keeper)


def _at_service(address: str, log: str) -> str:
    """With the id of the log as the last word: the address may change."""
    return f"{_BY_SERVICE} {address}: log {log}"


def _guard(cursor: Any, keeper: str) -> None:
    cursor.execute(f"DROP TRIGGER IF EXISTS {_GUARD}")
    text = f"the log of this directory is kept {keeper}".replace("'", "''")
    cursor.execute(
        f"CREATE TRIGGER {_GUARD} BEFORE INSERT ON embeddings_queue BEGIN SELECT RAISE(ABORT, '{text}'); END"
    )


def _keeper(cursor: Any) -> str | None:
    """What the database says of its log; ``None`` if that is its own queue."""
    found = cursor.execute("SELECT sql FROM sqlite_master WHERE name = ?", (_GUARD,)).fetchone()
    return None if found is None else found[0].split("'")[1]


def _set_aside(directory: str) -> None:
    """A log that is not in use: Chroma's own queue has taken records since, or the database is another one."""
    log = os.path.join(directory, LOG)
    if not os.path.isdir(log):
        return
    with closing(_native.Store.open(log, False, {})) as store:
        left = sum(count for _, count in store.streams())
    if left == 0:
        _remove(directory)
        return
    aside = f"{log}.{time.time_ns()}"
    os.rename(log, aside)
    logger.warning("the log in %s was not in use: %d records of it are now in %s", log, left, aside)


def _remove(directory: str) -> None:
    """Removes the log in one step: a part of it would be taken for a damaged one."""
    unfinished = os.path.join(directory, _UNFINISHED)
    shutil.rmtree(unfinished, ignore_errors=True)
    os.rename(os.path.join(directory, LOG), unfinished)
    _sync(directory)
    shutil.rmtree(unfinished)


class Row(NamedTuple):
    """A record of SQLite's queue."""

    seq_id: int
    operation: int
    topic: str
    id: str
    vector: bytes | None
    encoding: str | None
    metadata: str | None

    def record(self) -> dict[str, Any]:
        encoding = None if self.encoding is None else ScalarEncoding(self.encoding)
        dtype = np.int32 if encoding == ScalarEncoding.INT32 else np.float32
        return {
            "id": self.id,
            "operation": _OPERATIONS[self.operation],
            "embedding": np.frombuffer(self.vector, dtype) if self.vector else None,
            "encoding": encoding,
            "metadata": json.loads(self.metadata) if self.metadata else None,
        }


def _take_over(cursor: Any, directory: str) -> None:
    """Makes the log from what is in the queue, in one step: it is there as a whole, or not at all."""
    from .strata_log import _CHROMA

    unfinished, log = os.path.join(directory, _UNFINISHED), os.path.join(directory, LOG)
    shutil.rmtree(unfinished, ignore_errors=True)
    store = _native.Store.open(unfinished, False, {"durability": "buffered"} | _BYTES)
    taken = 0
    with closing(store):
        columns = ", ".join(Row._fields)
        rows = map(Row._make, cursor.execute(f"SELECT {columns} FROM embeddings_queue ORDER BY seq_id"))
        for run in _runs(rows):
            _fill(store, run[0].seq_id)
            batch = _CHROMA.batch([row.record() for row in run])
            first, _, count = store.append(UUID(parse_topic_name(run[0].topic)[2]), batch)
            if first != run[0].seq_id:
                raise RuntimeError(f"expected SeqId {run[0].seq_id} for a record of the queue, found {first}")
            taken += count
        store.delete(_FILLER)
        # A segment skips what is not after its own SeqId, so new records must come after all of those.
        newest = _newest_stored(cursor)
        if store.committed() < newest:
            store.continue_at(newest + 1)
    os.rename(unfinished, log)
    _sync(directory)
    if taken:
        logger.info("took over %d records from the queue of %s", taken, directory)


def _newest_stored(cursor: Any) -> int:
    """The newest SeqId that any segment has stored."""
    return max((_number(row[0]) for row in cursor.execute("SELECT seq_id FROM max_seq_id").fetchall()), default=0)


def _runs(rows: Iterator[Row]) -> Iterator[list[Row]]:
    """Rows of one collection with numbers that follow one another: up to 1,000 at a time, and not too many bytes."""
    run: list[Row] = []
    size = 0
    for row in rows:
        row_size = len(row.vector or b"") + len(row.metadata or "")
        full = len(run) == 1000 or size + row_size > _RUN_BYTES
        if run and (full or row.topic != run[0].topic or row.seq_id != run[-1].seq_id + 1):
            yield run
            run, size = [], 0
        run.append(row)
        size += row_size
    if run:
        yield run


def _fill(store: _native.Store, next_seq_id: int) -> None:
    """Has the next record get ``next_seq_id``."""
    missing = next_seq_id - store.committed() - 1
    if missing > _LONGEST_FILLING:
        store.continue_at(next_seq_id)
    elif missing > 0:
        store.append(_FILLER, _native.Batch.of_bytes([b""] * missing))


def _number(seq_id: int | bytes) -> int:
    """Chroma before 0.4 stored them as bytes."""
    return int.from_bytes(seq_id, "big") if isinstance(seq_id, bytes) else seq_id


def _sync(directory: str) -> None:
    handle = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)


def leave(path: str | os.PathLike[str]) -> int:
    """Gives a directory back to Chroma's own queue, with every record that is still in the log.

    Close every client of it before. Returns how many records that were. The log is removed. Whatever fails, the
    directory is as it was.
    """
    from .strata_log import _CHROMA

    directory = os.fspath(path)
    log = os.path.join(directory, LOG)
    insert = (
        "INSERT INTO embeddings_queue (seq_id, operation, topic, id, vector, encoding, metadata) "
        "VALUES (?, ?, ?, ?, ?, ?, ?)"
    )
    file = os.path.join(directory, "chroma.sqlite3")
    if not os.path.isfile(file) or not os.path.isdir(log):
        raise FileNotFoundError(f"expected a directory of Chroma's with a log in {log}, found none")
    try:
        store = _native.Store.open(log, False, {})
    except LockedError as error:
        expected = "expected no client with this directory open, found one; end each with client.close()"
        raise LockedError(f"{directory}: {expected}", error.__dict__) from error
    left = 0
    with closing(store), closing(sqlite3.connect(file, isolation_level=None)) as db:
        db.execute("BEGIN IMMEDIATE")  # by itself sqlite3 begins after a DROP
        keeper = _keeper(db)
        counts = {stream: count for stream, count in store.streams() if count}
        is_reset = keeper is None and not counts  # Chroma's own queue is in use since
        if not is_reset and (keeper is None or _BY_SERVICE in keeper):
            found = keeper or "Chroma's own queue in use"
            raise RuntimeError(f"{directory}: expected the log in {log} to be in use, found {found}")
        if not is_reset:
            db.execute(f"DROP TRIGGER {_GUARD}")
            db.execute("DELETE FROM embeddings_queue")
        for stream, count in counts.items():
            topic = create_topic_name("default", "default", stream)  # type: ignore[arg-type]
            pull = store.pull(stream, 0, None, 1000)
            while records := pull.ready():
                db.executemany(insert, [_row(topic, record) for record in _CHROMA.log_records(records)])
            left += count
        db.execute("COMMIT")
    _remove(directory)
    return left


def _row(topic: str, numbered: dict[str, Any]) -> Row:
    record = numbered["record"]
    vector, metadata = record["embedding"], record["metadata"]
    return Row(
        numbered["log_offset"],
        _OPERATIONS.index(record["operation"]),
        topic,
        record["id"],
        None if vector is None else vector.tobytes(),
        None if vector is None else record["encoding"].value,
        json.dumps(metadata) if metadata else None,
    )
