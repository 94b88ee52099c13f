"""Recreates a Chroma database from a log's history."""

from __future__ import annotations

import logging
import math
import os
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from datetime import datetime
from typing import Any, NamedTuple, cast
from uuid import uuid4

import numpy as np
from chromadb.api import ClientAPI
from chromadb.api.collection_configuration import CreateCollectionConfiguration
from chromadb.api.types import DefaultEmbeddingFunction, Schema
from chromadb.errors import InternalError, NotFoundError
from tqdm import tqdm  # type: ignore[import-untyped, unused-ignore]

from ..._native import LogRecord
from ...errors import ConflictError, InvalidArgumentError, ReadOnlyError
from .batching import steps
from .catalog import Base, Catalog, Entry, Rebuild
from .database import PAGE_RECORDS, Database, check_client, convert_panics, is_rejection, lock_directory
from .dead_letters import DeadLetters
from .fingerprint import DIFFERENT_LISTS, Fingerprint
from .progress import Progress
from .streams import LogSource, Stream, Streams, is_directory, open_log, split_id
from .survey import ADVICE, Evidence, Expectation
from .triage import MIN_FAILURES, PROBES

logger = logging.getLogger("stratalog")


class IncompleteHistoryError(ConflictError):
    """The log cannot reproduce the original database. The target was left empty."""


class RebuildReport(NamedTuple):
    """The result of ``rebuild``."""

    seq_id: int
    """The last SeqId that the database includes."""
    collections: dict[str, int]
    """The number of records in each collection, by name."""
    warnings: list[str]
    """The known and possible differences from the original: writes that Chroma rejected, collections that
    could not be compared, and what ``allow_incomplete`` accepted."""


def rebuild(
    client: ClientAPI,
    log: LogSource,
    *,
    until: int | datetime | None = None,
    allow_incomplete: bool = False,
    progress: bool = True,
) -> RebuildReport:
    """Recreate the collections, with their configuration and records, from a log that keeps history.

    The result is compared with checksums of the original database. They are computed now, in a child process,
    if the original is still at its directory or URL, and otherwise date from the last ``close``. An embedded
    original is read from a copy in the temporary directory.

    If the rebuild fails, the collections that it created are deleted. After a rebuild without ``until``,
    ``wrap(client, log)`` attaches the log to the new database.

    Args:
        client: An unwrapped client of an empty database, with the original's tenant and database names.
        log: The log, as for ``wrap``. Clients of a remote log may continue to write.
        until: The last SeqId (see ``WrappedClient.flush``) or time to include. A naive time is local.
        allow_incomplete: Whether to rebuild what the log has even if that differs from the original. The
            report lists the differences.
        progress: Whether to show a progress bar on standard error.

    Raises:
        IncompleteHistoryError: History was not being kept at ``until``, part of it was purged, writes
            bypassed the log, or a collection does not behave like the original.
        InvalidArgumentError: The database is not empty, or ``until`` is invalid.
    """
    stock = check_client(client)
    database = Database(stock, stock.tenant, stock.database)
    if is_directory(log) and not os.path.isdir(cast(str, log)):
        raise InvalidArgumentError("log: the directory does not exist")
    if not isinstance(allow_incomplete, bool):
        raise InvalidArgumentError(f"allow_incomplete: expected True or False, found {allow_incomplete!r}")
    with ExitStack() as resources:
        if database.directory:
            resources.enter_context(lock_directory(database.directory))
        if database.models():
            raise InvalidArgumentError(
                f"database {database.name!r} has collections; rebuild into an empty one"
            )
        streams = Streams.of(resources.enter_context(open_log(log)), database.tenant, database.name)
        if streams.catalog.positions().purged:
            raise IncompleteHistoryError(f"{streams.catalog.name} was purged; use a backup of the log")
        end, end_offset = _find_end(streams.writes, until)
        evidence = Evidence(streams, database, math.inf if until is None else end)
        if until is None:
            end, end_offset = _find_end(streams.writes, None)  # The original may have advanced meanwhile.
        catalog, damaging = Catalog(streams, end), _Damaging(set(), {})
        while True:
            with ExitStack() as undo, suppress(_CollectionDamaged):
                attempt = _Attempt(streams, database, catalog, allow_incomplete, damaging)
                report = attempt.run(
                    evidence, end, progress, lambda name: undo.callback(_delete, stock, database, name)
                )
                if until is None:
                    with suppress(ReadOnlyError):
                        attempt.store_rejections()
                        catalog.add_generation(
                            Rebuild(
                                position=end, offset=end_offset, revision=catalog.revision, ids=attempt.ids
                            )
                        )
                undo.pop_all()
                for warning in report.warnings:
                    logger.warning("rebuild: %s", warning)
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
        schema, configuration = cast(Schema, _StoredSchema(entry.schema)), CreateCollectionConfiguration()
        if (entry.configuration.get("embedding_function") or {}).get("name") == "default":
            # Chroma replaces a schema that has only defaults, and then takes the function from here.
            configuration["embedding_function"] = cast(Any, DefaultEmbeddingFunction())
        model = database.server.create_collection(name, schema, configuration, **scope)
        if entry.metadata:
            database.server._modify(model.id, new_metadata=entry.metadata, **scope)
    if entry.dimension:
        # Updating a missing record sets the dimension, which a collection keeps even when it is empty.
        database.collection(str(model.id)).update(uuid4().hex, np.ones(entry.dimension, np.float32))
    return str(model.id)


def _delete(client: ClientAPI, database: Database, name: str) -> None:
    # Chroma 1.5.9 would attach the collection's metadata lists to the records of the next attempt.
    with suppress(Exception), convert_panics():  # The collection may be missing or damaged.
        collection = database.collection(str(client.get_collection(name, None).id))
        for _ in range(0, collection.count(), PAGE_RECORDS):
            collection.delete(collection.get(limit=PAGE_RECORDS, include=[])["ids"])
    with suppress(NotFoundError):
        client.delete_collection(name)


def _contains(found: object, expected: object) -> bool:
    """Compare JSON values, ignoring fields that only ``found`` has, which a newer Chroma may add."""
    if isinstance(found, dict) and isinstance(expected, dict):
        # Chroma may choose the number of threads for the target's machine.
        return all(_contains(found.get(key), expected[key]) for key in expected.keys() - {"num_threads"})
    if isinstance(found, list) and isinstance(expected, list):
        return len(found) == len(expected) and all(map(_contains, found, expected))
    if isinstance(found, float) and isinstance(expected, float):
        return math.isclose(found, expected)
    return found == expected


class _CollectionDamaged(Exception):
    """A write has made its collection unusable, so the rebuild must start again."""


class _Damaging(NamedTuple):
    """The writes, by SeqId, after which a collection was unusable."""

    suspected: set[int]
    """These are sent one at a time."""
    confirmed: dict[int, Exception]


class _Attempt:
    """Creates the collections, replays their history and verifies the result."""

    def __init__(
        self, streams: Streams, database: Database, catalog: Catalog, lenient: bool, damaging: _Damaging
    ) -> None:
        self.ids: dict[str, str] = {}
        self._streams = streams
        self._database = database
        self._catalog = catalog
        self._lenient = lenient
        self._damaging = damaging
        self._warnings: list[str] = []
        self._applied = Progress(streams.progress).state.position
        self._dead_letters = DeadLetters(streams.dead_letters, Catalog(streams))
        self._in_history = {letter.seq_id: letter.in_history for letter in self._dead_letters}
        self._rejections: list[tuple[LogRecord, str]] = []
        self._repaired: set[str] = set()
        """The collections that have received writes which the original could not apply."""

    def run(
        self, evidence: Evidence, end: int, progress: bool, on_create: Callable[[str], object]
    ) -> RebuildReport:
        bases = self._complete_bases()
        expected, gaps = evidence.through(end)
        for gap in gaps:
            self._incomplete(f"{gap}; {ADVICE}")
        entries: dict[str, Entry] = {}
        names: dict[str, str] = {}
        for key in reversed(bases):
            entry = self._catalog.entries[key].effective(self._catalog.spaces.get(key))
            # A name occurs twice if the older collection was deleted through an unwrapped client.
            name = f"{entry.name[:400]}-{key}" if entry.name in names else entry.name
            on_create(name)
            entries[key] = entry
            self.ids[key] = names[name] = _create(self._database, name, entry)
        self._replay(bases, [item for item in expected if item.key in bases], end, progress)
        self._verify_settings(entries)
        checked = {self.ids.get(item.key) for item in expected if item.position >= self._applied}
        unchecked = sorted(name for name, id in names.items() if id not in checked)
        if unchecked and end >= self._applied:
            self._warnings.append(
                f"{unchecked} could not be compared with the original, and may lack writes that bypassed "
                "the log"
            )
        self._database.sync()
        return RebuildReport(
            end, {name: self._database.count(id) for name, id in names.items()}, self._warnings
        )

    def store_rejections(self) -> None:
        for record, error in self._rejections:
            self._dead_letters.add(record, error, in_history=False)

    def _incomplete(self, message: str) -> None:
        if not self._lenient:
            raise IncompleteHistoryError(message)
        self._warnings.append(message.partition("; ")[0])

    def _complete_bases(self) -> dict[str, Base]:
        """Return where each collection's history starts, after checking that none of it is missing."""
        streams, advice = self._streams, "history starts when wrap(..., history=True) returns"
        if not self._catalog.history:
            raise IncompleteHistoryError(
                f"{streams.writes.name} has no history for the requested point; {advice}"
            )
        writes, copies, bases = streams.writes.positions(), streams.copies.positions(), {}
        for key, entry in self._catalog.existing().items():
            if (base := entry.base) is None:
                self._incomplete(
                    f"collection {entry.name!r} had not been copied to the log; {advice}, and "
                    "allow_incomplete=True rebuilds the other collections"
                )
            elif writes.purged > base["position"] or base["after"] < min(copies.purged, base["last"]):
                self._incomplete(
                    f"part of the history of collection {entry.name!r} was purged; use a backup of the log"
                )
            else:
                bases[key] = base
        return bases

    def _replay(self, bases: dict[str, Base], expected: list[Expectation], end: int, progress: bool) -> None:
        def is_needed(record: LogRecord) -> bool:
            base = bases.get(split_id(record)[0])
            is_valid = self._in_history.get(record.seq_id, True)
            return base is not None and record.seq_id > base["position"] and is_valid

        def replay(stream: Stream, after: int, last: int) -> None:
            for batch in stream.batches(after, last):
                records = batch if stream is copies else filter(is_needed, batch)
                for step in steps(records, self._database.max_batch_size):
                    for request in step.requests:
                        self._write(request.key, request.records, is_copy=stream is copies)
                bar.update(len(batch))

        writes, copies = self._streams.writes, self._streams.copies
        position = min((base["position"] for base in bases.values()), default=end)
        total = _count(writes, position, end) + sum(
            _count(copies, b["after"], b["last"]) for b in bases.values()
        )
        with tqdm(total=total, desc="Rebuilding", unit=" records", disable=not progress) as bar:
            for base in bases.values():
                replay(copies, base["after"], base["last"])
            for expectation in sorted(expected, key=lambda item: item.position):
                replay(writes, position, expectation.position)
                position = max(position, expectation.position)
                self._verify_records(expectation)
            replay(writes, position, end)

    def _write(self, key: str, records: Sequence[LogRecord], is_copy: bool) -> None:
        """Apply a request, splitting it to isolate the records that Chroma does not accept."""
        suspected, confirmed = self._damaging
        half, first = len(records) // 2, records[0]
        if not half and first.seq_id in confirmed:
            return self._reject(key, first, confirmed[first.seq_id], is_copy)
        if not half or suspected.isdisjoint(record.seq_id for record in records):
            if (error := self._send(self.ids[key], records)) is None:
                if not is_copy and any(record.seq_id in self._in_history for record in records):
                    self._repaired.add(key)
                return
            if not half:
                return self._reject(key, first, error, is_copy)
        self._write(key, records[:half], is_copy)
        self._write(key, records[half:], is_copy)

    def _send(self, id: str, records: Sequence[LogRecord]) -> Exception | None:
        """Return the error if the records are at fault, and raise it if the target is."""
        first, failure = records[0], None
        for _ in range(MIN_FAILURES if len(records) == 1 else 1):
            try:
                self._database.write(id, records)
                return None
            except Exception as error:
                failure = error
            if isinstance(failure, NotFoundError) or self._database.is_full(failure):
                raise failure
            if is_rejection(failure):
                break
            try:
                for _ in range(PROBES):
                    self._database.probe(id, first.operation)
            except InternalError:
                # An outage would also prevent the next attempt from getting this far.
                if first.seq_id in self._damaging.suspected:
                    self._damaging.confirmed[first.seq_id] = failure
                self._damaging.suspected.update(record.seq_id for record in records)
                raise _CollectionDamaged from failure
        return failure

    def _reject(self, key: str, record: LogRecord, error: Exception, is_copy: bool) -> None:
        reason = f"{type(error).__name__}: {error}"
        name, id = self._catalog.entries[key].name, split_id(record)[1]
        message = f"Chroma rejected the write to {id!r} in collection {name!r} ({reason})"
        if not is_copy and record.seq_id in self._in_history:
            self._warnings.append(message)
        elif not is_copy and record.seq_id > self._applied:
            self._warnings.append(message)
            self._rejections.append((record, reason))
        elif self._lenient:
            self._warnings.append(f"{message}, which the original has")
        else:
            error.add_note(f"{message}, which the original has; allow_incomplete=True skips it")
            raise error

    def _verify_records(self, expectation: Expectation) -> None:
        _, key, original, margin = expectation
        name = self._catalog.entries[key].name
        if margin:
            logger.warning("collection %r was being written, so only its size can be compared", name)
        if original is None:
            difference: str | None = "been deleted"
        elif key in self._repaired:
            return
        else:
            difference = original.difference(Fingerprint.of(self._database, self.ids[key]), margin)
        if difference == DIFFERENT_LISTS and any(e.state != "live" for e in self._catalog.entries.values()):
            self._warnings.append(
                f"collection {name!r} has {difference} in the original, probably because Chroma gave it "
                "those of a deleted collection"
            )
        elif difference:
            self._incomplete(
                f"collection {name!r} was changed outside the log: it has {difference}; {ADVICE}"
            )

    def _verify_settings(self, entries: dict[str, Entry]) -> None:
        models = self._database.models()
        for key, entry in entries.items():
            found = Entry.of(models[self.ids[key]])
            fields = ("metadata", "configuration", "schema", "dimension")
            pairs = {field: (getattr(found, field), getattr(entry, field)) for field in fields}
            pairs["distance function"] = (
                self._database.measure_space(self.ids[key]),
                self._catalog.space(key),
            )
            for field, (new, old) in pairs.items():
                is_known = old and (new or field != "distance function")
                if is_known and not _contains(new, old):
                    self._incomplete(
                        f"the {field} of collection {entry.name!r} would be {new} instead of {old}; use the "
                        "original's version of Chroma, or pass allow_incomplete=True"
                    )


def _count(stream: Stream, after: int, last: int) -> int:
    if after >= last:
        return 0
    first, final = (next(stream.batches(start, last))[0] for start in (after, last - 1))
    return final.log_offset - first.log_offset + 1
