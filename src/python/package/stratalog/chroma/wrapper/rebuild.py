"""Recreates a Chroma database from a log's history."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from datetime import datetime
from typing import Any, NamedTuple, cast
from uuid import uuid4

import numpy as np
from chromadb.api import ClientAPI
from chromadb.api.types import Schema
from chromadb.errors import NotFoundError
from tqdm import tqdm  # type: ignore[import-untyped, unused-ignore]

from ..._native import LogRecord
from ...errors import ConflictError, InvalidArgumentError, ReadOnlyError
from .batching import steps
from .catalog import Base, Catalog, Entry, Rebuild
from .database import Database, check_client, is_rejection, lock_directory
from .dead_letters import DeadLetters
from .progress import Progress
from .streams import LogSource, Stream, Streams, is_directory, open_log, split_id


class IncompleteHistoryError(ConflictError):
    """The log does not contain everything that a rebuild needs. Nothing was created."""


class RebuildReport(NamedTuple):
    """The result of ``rebuild``."""

    seq_id: int
    """The last SeqId that the database includes."""
    collections: dict[str, int]
    """The number of records in each collection, by name."""


def rebuild(
    client: ClientAPI, log: LogSource, *, until: int | datetime | None = None, progress: bool = True
) -> RebuildReport:
    """Recreate the collections, with their configuration and records, from a log that keeps history.

    If the rebuild fails, the collections that it created are deleted. After a rebuild without ``until``,
    ``wrap(client, log)`` attaches the log to the new database.

    Args:
        client: An unwrapped client of an empty database, with the original's tenant and database names.
        log: The log, as for ``wrap``. Clients of a remote log may continue to write.
        until: The last SeqId (see ``WrappedClient.flush``) or time to include. A naive time is local.
        progress: Whether to show a progress bar on standard error.

    Raises:
        IncompleteHistoryError: History was not being kept at ``until``, or part of it was purged.
        InvalidArgumentError: The database is not empty, or ``until`` is invalid.
    """
    stock = check_client(client)
    database = Database(stock, stock.tenant, stock.database)
    if is_directory(log) and not os.path.isdir(cast(str, log)):
        raise InvalidArgumentError("log: the directory does not exist")
    with ExitStack() as resources, ExitStack() as undo:
        if database.directory:
            resources.enter_context(lock_directory(database.directory))
        if database.models():
            raise InvalidArgumentError(
                f"database {database.name!r} has collections; rebuild into an empty one"
            )
        streams = Streams.of(resources.enter_context(open_log(log)), database.tenant, database.name)
        end, end_offset = _find_end(streams.writes, until)
        if streams.catalog.positions().purged:
            raise IncompleteHistoryError(f"{streams.catalog.name} was purged; use a backup of the log")
        catalog = Catalog(streams, end)
        bases = _complete_bases(streams, catalog)
        ids: dict[str, str] = {}
        names: dict[str, str] = {}
        for key, entry in reversed(catalog.existing().items()):
            # A name occurs twice if the older collection was deleted through an unwrapped client.
            name = f"{entry.name[:400]}-{key}" if entry.name in names else entry.name
            undo.callback(_delete, stock, name)
            ids[key] = names[name] = _create(database, name, entry)
        _replay(streams, database, DeadLetters(streams.dead_letters, catalog), bases, ids, end, progress)
        database.sync()
        report = RebuildReport(end, {name: database.collection(id).count() for name, id in names.items()})
        if until is None:
            with suppress(ReadOnlyError):
                catalog.add_generation(
                    Rebuild(position=end, offset=end_offset, revision=catalog.revision, ids=ids)
                )
        undo.pop_all()
        return report


def _find_end(writes: Stream, until: int | datetime | None) -> tuple[int, int]:
    """Return the SeqId and log offset of the last record to include."""
    purged, newest, next_offset = writes.positions()
    if until is None:
        return newest, next_offset - 1
    if isinstance(until, datetime):
        field, limit = "unix_micros", round(until.timestamp() * 1e6)
    elif type(until) is int and 0 <= until <= max(newest, writes.log.newest_seq_id):
        field, limit = "seq_id", until
    else:
        raise InvalidArgumentError(f"until: expected a datetime or a SeqId up to {newest}, found {until!r}")
    end = (0, 0)
    for record in writes.records(purged):
        if getattr(record, field) > limit:
            break
        end = (record.seq_id, record.log_offset)
    return end


def _complete_bases(streams: Streams, catalog: Catalog) -> dict[str, Base]:
    """Return where each collection's history starts, after checking that none of it is missing."""
    advice = "history starts when wrap(..., history=True) returns"
    if not catalog.history:
        raise IncompleteHistoryError(
            f"{streams.writes.name} has no history for the requested point; {advice}"
        )
    writes, copies, bases = streams.writes.positions(), streams.copies.positions(), {}
    for key, entry in catalog.existing().items():
        if (base := entry.base) is None:
            raise IncompleteHistoryError(
                f"collection {entry.name!r} had not been copied to the log; {advice}"
            )
        if writes.purged > base["position"] or base["after"] < min(copies.purged, base["last"]):
            raise IncompleteHistoryError(
                f"part of the history of collection {entry.name!r} was purged; use a backup of the log"
            )
        bases[key] = base
    return bases


class _StoredSchema(NamedTuple):
    """Stands in for ``Schema``, whose deserialization needs the embedding function's code and credentials."""

    json: dict[str, Any]

    def serialize_to_json(self) -> dict[str, Any]:
        return self.json


def _create(database: Database, name: str, entry: Entry) -> str:
    scope: dict[str, Any] = {"tenant": database.tenant, "database": database.name}
    if entry.schema is None:
        model = database.server.create_collection(name, metadata=entry.metadata or None, **scope)
    else:
        # The schema includes the configuration, and cannot be passed together with `hnsw:*` metadata.
        model = database.server.create_collection(name, cast(Schema, _StoredSchema(entry.schema)), **scope)
        if entry.metadata:
            database.server._modify(model.id, new_metadata=entry.metadata, **scope)
    if entry.dimension:
        # Updating a missing record sets the dimension, which a collection keeps even when it is empty.
        database.collection(str(model.id)).update(uuid4().hex, np.ones(entry.dimension, np.float32))
    return str(model.id)


def _delete(client: ClientAPI, name: str) -> None:
    with suppress(NotFoundError):
        client.delete_collection(name)


def _replay(
    streams: Streams,
    database: Database,
    dead_letters: DeadLetters,
    bases: dict[str, Base],
    ids: dict[str, str],
    end: int,
    progress: bool,
) -> None:
    # These writes were valid, but their collection was lost or damaged, or they arrived out of order.
    valid = ("NotFoundError", "InternalError", "ConflictError")
    rejected = {letter.seq_id for letter in dead_letters if not letter.error.startswith(valid)}
    applied = Progress(streams.progress).state.position

    def is_needed(record: LogRecord) -> bool:
        base = bases.get(split_id(record)[0])
        return base is not None and record.seq_id > base["position"] and record.seq_id not in rejected

    def write(id: str, records: Sequence[LogRecord], is_copy: bool) -> None:
        try:
            database.write(id, records)
        except Exception as error:
            if not is_rejection(error) or isinstance(error, NotFoundError):
                raise
            if half := len(records) // 2:
                write(id, records[:half], is_copy)
                write(id, records[half:], is_copy)
            elif is_copy or records[0].seq_id <= applied:
                raise  # The original database has this record, so the rebuild would be incomplete.
            else:
                dead_letters.add(records[0], f"{type(error).__name__}: {error}")

    ranges = [(streams.copies, base["after"], base["last"]) for base in bases.values()]
    ranges.append((streams.writes, min((base["position"] for base in bases.values()), default=end), end))
    total = sum(_count(*span) for span in ranges)
    with tqdm(total=total, desc="Rebuilding", unit=" records", disable=not progress) as bar:
        for stream, after, last in ranges:
            is_copy = stream is streams.copies
            for batch in stream.batches(after, last):
                for step in steps(batch if is_copy else filter(is_needed, batch), database.max_batch_size):
                    for request in step.requests:
                        write(ids[request.key], request.records, is_copy)
                bar.update(len(batch))


def _count(stream: Stream, after: int, last: int) -> int:
    if after >= last:
        return 0
    first, final = (next(stream.batches(start, last))[0] for start in (after, last - 1))
    return final.log_offset - first.log_offset + 1
