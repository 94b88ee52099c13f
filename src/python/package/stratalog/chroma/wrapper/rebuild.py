"""Recreates a Chroma database from a log's history."""

from __future__ import annotations

import errno
import logging
import math
import os
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack
from datetime import datetime
from typing import NamedTuple

from chromadb.api import ClientAPI
from tqdm import tqdm  # type: ignore[import-untyped, unused-ignore]

from ...errors import ConflictError, Error, InvalidArgumentError, LockedError, PurgedError, ReadOnlyError
from ...ingest import Ingest
from .catalog import Catalog, Entry, Rebuild
from .checkpoint import UNFINISHED
from .database import Database, check_client, lock_directory
from .dead_letters import DeadLetters
from .fingerprint import DIFFERENT_LISTS, Fingerprint
from .progress import Progress
from .replay import Replay, Source, find_sources
from .replica import Replica
from .streams import LogSource, Stream, Streams, check_log, log_directory, open_log, split_id
from .survey import ADVICE, Evidence
from .survivors import Write

logger = logging.getLogger("stratalog")

VISIBILITY_SECONDS = 0.1
"""How long it can take until another process sees a write that was acknowledged."""
READ_ATTEMPTS = 5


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

    Only the surviving records are written. They are collected in a temporary file, not in memory.

    The result is compared with checksums of the original database. They are computed now, in a child process,
    if the original is still at its directory or URL and the log is not a backup, and otherwise date from the
    last ``close``. An embedded original is read from a copy in the temporary directory.

    If the rebuild fails, the collections that it created are deleted. After a rebuild without ``until``,
    ``wrap(client, log)`` attaches the log to the new database.

    Args:
        client: An unwrapped client of an empty database, with the original's tenant and database names.
        log: The log, as for ``wrap``. Its owner may continue to write.
        until: The last SeqId (see ``WrappedClient.flush``) or time to include. A naive time is local.
        allow_incomplete: Whether to rebuild what the log has even if that differs from the original. The
            report lists the differences.
        progress: Whether to show a progress bar on standard error.

    Raises:
        IncompleteHistoryError: ``until`` is outside the history or its window, part of the history was
            purged, writes bypassed the log, or a collection does not behave like the original.
        DivergedError: The log has lost the SeqId ``until``, for example in a restore.
        InvalidArgumentError: The database is not empty, or ``until`` is invalid.
    """
    stock = check_client(client)
    if not isinstance(allow_incomplete, bool):
        raise InvalidArgumentError(f"allow_incomplete: expected True or False, found {allow_incomplete!r}")
    with open_existing(log) as opened:
        database = Database(stock, stock.tenant, stock.database)
        return rebuild_all([database], opened, until, allow_incomplete, progress)[0]


def check_exists(log: LogSource) -> None:
    check_log(log)
    if not (isinstance(log, Ingest) or (os.path.isdir(log) and os.listdir(log))):
        raise InvalidArgumentError(f"log: there is no log in {os.fspath(log)}")


def open_existing(log: LogSource, read_only: bool = False) -> AbstractContextManager[Ingest]:
    """Open a log without creating it. A locked or unwritable directory is opened read-only."""
    check_exists(log)
    if isinstance(log, Ingest):
        return open_log(log)
    try:
        # Mapped reads would count the whole history as resident memory.
        writable = open_log(log, read_mode="positioned")
        if not read_only:
            return writable
        with writable:  # After a crash, readers see the last writes only once the log has been recovered.
            pass
    except LockedError:
        pass
    except OSError as error:
        if error.errno not in (errno.EACCES, errno.EROFS):
            raise
        logger.warning("%s is not writable, so if its owner crashed, the last writes may be missing", log)
    time.sleep(VISIBILITY_SECONDS)
    return Ingest.open(log, read_only=True, read_mode="positioned")


def rebuild_all(
    databases: Iterable[Database], log: Ingest, until: int | datetime | None, lenient: bool, progress: bool
) -> list[RebuildReport]:
    """Rebuild several databases of one Chroma instance, or leave them all empty."""
    reports: list[RebuildReport] = []
    finished = []
    with ExitStack() as lock, ExitStack() as undo:
        for database in databases:
            if database.directory and not reports:
                lock.enter_context(lock_directory(database.directory))
            if database.models():
                raise InvalidArgumentError(
                    f"database {database.name!r} has collections; rebuild into an empty one"
                )
            if database.directory and not reports:
                (marker := database.directory / UNFINISHED).touch()
                lock.callback(marker.unlink)
                database.sync()
            job = _Rebuild(Streams.of(log, database.tenant, database.name), database, lenient, progress)
            reports.append(job.run(until, undo.callback))
            finished.append(job)
        for job in finished if until is None else ():
            job.record()
        undo.pop_all()
    for report in reports:
        for warning in report.warnings:
            logger.warning("rebuild: %s", warning)
    return reports


def find_end(writes: Stream, catalog: Catalog, until: int | datetime | None) -> tuple[int, int]:
    """Return the SeqId of the last record to include and, without ``until``, its log offset."""
    purged, newest, next_offset = writes.positions()
    if until is None:
        return newest, next_offset - 1
    earliest = {"seq_id": catalog.fold["position"], "unix_micros": catalog.fold["unix_micros"]}
    if isinstance(until, datetime):
        field, limit = "unix_micros", round(until.timestamp() * 1e6)
    elif type(until) is int and 0 <= until <= max(newest, writes.log.newest_seq_id):
        writes.log._store.check_position(until)
        field, limit = "seq_id", until
    else:
        raise InvalidArgumentError(f"until: expected a datetime or a SeqId up to {newest}, found {until!r}")
    if (end := earliest["seq_id"]) and limit < earliest[field]:
        raise IncompleteHistoryError(
            f"{until} is outside the history window of {writes.name}; the earliest point that can be rebuilt "
            f"is SeqId {end}, at {format_time(earliest['unix_micros'])}"
        )
    for record in writes.records(max(purged, end)):
        if getattr(record, field) > limit:
            break
        end = record.seq_id
    return end, 0


def format_time(unix_micros: int) -> str:
    return datetime.fromtimestamp(unix_micros / 1e6).astimezone().isoformat()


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


class _Rebuild:
    """Computes one database's surviving records, writes them and verifies the result."""

    def __init__(self, streams: Streams, database: Database, lenient: bool, progress: bool) -> None:
        self._streams = streams
        self._database = database
        self._lenient = lenient
        self._progress = progress
        self._warnings: list[str] = []
        self._rejections: list[tuple[Write, str]] = []

    def run(
        self, until: int | datetime | None, on_failure: Callable[[Callable[[], None]], object]
    ) -> RebuildReport:
        streams = self._streams
        if streams.catalog.positions().purged:
            raise IncompleteHistoryError(f"{streams.catalog.name} was purged; use a backup of the log")
        evidence, latest = Evidence(streams), Catalog(streams)
        limit = math.inf if until is None else find_end(streams.writes, latest, until)[0]
        evidence.survey_original(self._database, limit)
        attempts = READ_ATTEMPTS
        while True:
            latest.refresh()
            fold, attempts = latest.fold, attempts - 1
            self._warnings.clear()
            with ExitStack() as stack:
                try:
                    self._end, self._offset = find_end(streams.writes, latest, until)
                    replay, unchecked = self._read(evidence, stack)
                except Error:
                    latest.refresh()
                    if latest.fold is fold or not attempts:
                        raise
                    continue  # The log's owner has folded what was being read.
                return self._write(replay, unchecked, on_failure)

    def record(self) -> None:
        """Let the log's next owner attach the log to the new database."""
        streams, catalog = self._streams, Catalog(self._streams)
        rebuild = Rebuild(
            position=self._end, offset=self._offset, revision=self._catalog.revision, ids=self._ids
        )
        try:
            for write, error in self._rejections:
                DeadLetters(streams.dead_letters, catalog).add(write, error, in_history=False)
            catalog.add_generation(rebuild)
        except ReadOnlyError:
            try:
                if (directory := log_directory(streams.catalog.log)) and not self._rejections:
                    return catalog.leave_generation(rebuild, directory)
            except OSError as error:
                logger.warning("could not write to the log's directory: %s", error)
            self._warnings.append("the log is read-only, so it cannot be attached to this copy")

    def _read(self, evidence: Evidence, stack: ExitStack) -> tuple[Replay, set[str]]:
        """Replay the history, and return the keys of the collections that could not be compared."""
        streams, end = self._streams, self._end
        self._catalog = Catalog(streams, end)
        if self._catalog.fold["position"] > end:
            raise PurgedError(f"{streams.writes.name} is being folded faster than it can be read")
        sources = self._complete_sources()
        for key in self._catalog.deleting():
            self._warnings.append(
                f"collection {self._catalog.entries[key].name!r} was being deleted, and is included because "
                "that had not been acknowledged"
            )
        expected, gaps = evidence.through(end)
        for gap in gaps:
            self._incomplete(f"{gap}; {ADVICE}")
        applied = Progress(streams.progress).state.position
        replay = stack.enter_context(Replay(streams, self._catalog, sources, applied))
        with self._bar("Reading", replay.size(end)) as bar:
            replay.run(end, expected, bar.update)
        for key, difference in replay.differences.items():
            self._report_difference(key, difference)
        for item in expected:
            if item.margin and item.key in sources:
                name = self._catalog.entries[item.key].name
                logger.warning("collection %r was being written, so only its size can be compared", name)
        checked = {item.key for item in expected if item.position >= applied}
        return replay, sources.keys() - checked if end >= applied else set()

    def _write(
        self, replay: Replay, unchecked: set[str], on_failure: Callable[[Callable[[], None]], object]
    ) -> RebuildReport:
        database, catalog = self._database, self._catalog
        for write, error in replay.rejected:
            self._reject(replay, write, error)
        replicas: dict[str, Replica] = {}
        names: dict[str, str] = {}
        with self._bar("Writing", sum(map(replay.survivors.count, replay.sources))) as bar:
            for key in reversed(replay.sources):
                entry = catalog.entries[key].effective(catalog.spaces.get(key))
                # A name occurs twice if the older collection was deleted through an unwrapped client.
                name = f"{entry.name[:400]}-{key}" if entry.name in names else entry.name
                names[name] = key
                replicas[key] = replica = Replica(database, entry._replace(name=name), replay.survivors, key)
                on_failure(replica.delete)
                replica.update(bar.update)
                for write, error in replica.rejected:
                    self._reject(replay, write, error)
        self._ids = {key: replica.id for key, replica in replicas.items()}
        for problem in verify(database, catalog, replay, replicas):
            self._incomplete(problem)
        if unchecked:
            self._warnings.append(
                f"{sorted(name for name, key in names.items() if key in unchecked)} could not be compared "
                "with the original, and may lack writes that bypassed the log"
            )
        database.sync()
        counts = {name: database.count(self._ids[key]) for name, key in names.items()}
        return RebuildReport(self._end, counts, self._warnings)

    def _bar(self, action: str, total: int) -> tqdm:
        label = f"{action} {self._database.name}"
        return tqdm(total=total, desc=label, unit=" records", disable=not self._progress)

    def _incomplete(self, message: str) -> None:
        if not self._lenient:
            raise IncompleteHistoryError(message)
        self._warnings.append(message.partition("; ")[0])

    def _complete_sources(self) -> dict[str, Source]:
        """Return where each collection's history starts, after checking that none of it is missing."""
        streams, advice = self._streams, "history starts when wrap(..., history=True) returns"
        if not self._catalog.history:
            raise IncompleteHistoryError(
                f"{streams.writes.name} has no history for the requested point; {advice}"
            )
        sources = find_sources(streams, self._catalog)
        for key, entry in self._catalog.existing().items():
            if key not in sources:
                self._incomplete(
                    f"collection {entry.name!r} had not been copied to the log; {advice}, and "
                    "allow_incomplete=True rebuilds the other collections"
                )
            elif sources[key] is None:
                if Catalog(streams).fold_seq_id != self._catalog.fold_seq_id:
                    raise PurgedError(f"{streams.writes.name} is being folded faster than it can be read")
                self._incomplete(
                    f"part of the history of collection {entry.name!r} was purged; use a backup of the log"
                )
        return {key: source for key, source in sources.items() if source}

    def _reject(self, replay: Replay, write: Write, error: Exception) -> None:
        (key, id), reason = split_id(write), f"{type(error).__name__}: {error}"
        name = self._catalog.entries[key].name
        message = f"Chroma rejected the write to {id!r} in collection {name!r} ({reason})"
        if write.seq_id in replay.in_history:
            self._warnings.append(message)
        elif not replay.is_proven(key, write.seq_id):
            self._warnings.append(message)
            self._rejections.append((write, reason))
        elif self._lenient:
            self._warnings.append(f"{message}, which the original has")
        else:
            error.add_note(f"{message}, which the original has; allow_incomplete=True skips it")
            raise error

    def _report_difference(self, key: str, difference: str) -> None:
        name = self._catalog.entries[key].name
        if difference == DIFFERENT_LISTS and self._catalog.may_have_stale_lists():
            self._warnings.append(
                f"collection {name!r} has {difference} in the original, probably because Chroma gave it "
                "those of a deleted collection"
            )
        else:
            self._incomplete(
                f"collection {name!r} was changed outside the log: it has {difference}; {ADVICE}"
            )


def verify(
    database: Database,
    catalog: Catalog,
    replay: Replay,
    replicas: dict[str, Replica],
    on_page: Callable[[], object] = lambda: None,
) -> Iterator[str]:
    """Describe each way in which the replicas differ from their history."""
    models = database.models()
    for key, replica in replicas.items():
        entry, found, name = replica.entry, Entry.of(models[replica.id]), catalog.entries[key].name
        fields = ("metadata", "configuration", "schema", "dimension")
        pairs = {field: (getattr(found, field), getattr(entry, field)) for field in fields}
        pairs["distance function"] = (database.measure_space(replica.id), catalog.space(key))
        for field, (new, old) in pairs.items():
            is_known = old and (new or field != "distance function")
            if is_known and not _contains(new, old):
                yield (
                    f"the {field} of collection {name!r} would be {new} instead of {old}; use the "
                    "original's version of Chroma, or pass allow_incomplete=True"
                )
        if not replica.rejected:
            fingerprint = Fingerprint.of_pages(database.pages(replica.id), on_page)
            if difference := fingerprint.difference(replay.fingerprint(key)):
                yield (
                    f"the new collection {name!r} differs from what was written: it has "
                    f"{difference}; rebuild into a new directory or server that nothing else writes to"
                )
