"""The streams that the wrapper keeps in a log for one Chroma database."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from pathlib import Path
from typing import Any, NamedTuple

from ..._native import LogRecord, Records, check_path, creation_time
from ...errors import (
    BatchSizeError,
    CursorDirectionError,
    CursorResetError,
    InvalidArgumentError,
    LimitError,
    LockedError,
    PurgedError,
    RetryError,
    UnsupportedVersionError,
)
from ...ingest import Ingest
from ...records import OperationRecord
from .survivors import Write

LogSource = str | os.PathLike[str] | Ingest

MARKER = "#"
"""The ID of a record that only reserves a SeqId for a catalog change."""

FORMAT_VERSION = 1
"""The version of everything that the wrapper stores. Each JSON object and the checkpoint file carry it."""

MAX_SCOPE_BYTES = 180
"""The limit for the names of a tenant and a database together, with which every stream name fits in 255."""

SHARING_ADVICE = "to write from several processes, run `stratalog-chroma serve` and connect them to it"


def check_version(found: int, source: str) -> None:
    if found > FORMAT_VERSION:
        raise UnsupportedVersionError(
            f"cannot read {source}: expected format version {FORMAT_VERSION} or lower, found {found}; "
            "upgrade stratalog",
            {"file": source, "found": found, "supported": FORMAT_VERSION},
        )


def encode_json(value: Mapping[str, Any]) -> str:
    return json.dumps({"version": FORMAT_VERSION, **value})


def decode_json(text: str, source: str) -> Any:
    """Reverse ``encode_json``. ``source`` names the stream or file in errors."""
    value = json.loads(text)
    check_version(value.pop("version"), source)
    return value


def check_log(log: LogSource) -> None:
    """Raise unless ``log`` is a directory or a local log. The error omits an address and its password."""
    if not isinstance(log, str | os.PathLike | Ingest):
        raise InvalidArgumentError(f"log: expected a directory or an Ingest, found {type(log).__name__}")
    try:
        check_path(log._location if isinstance(log, Ingest) else log)
    except InvalidArgumentError:
        raise InvalidArgumentError(
            "log: expected a local directory, found an address or connection string (prefix a directory with "
            f"./); {SHARING_ADVICE}. A service, such as `stratalogd --backend URL` for PostgreSQL, can store "
            "only the log of a Chroma cluster or of stratalog.connect"
        ) from None


def open_log(log: LogSource, **options: Any) -> AbstractContextManager[Ingest]:
    """Open a directory with ``options``. A log that the caller opened is left open on exit."""
    if isinstance(log, Ingest):
        return nullcontext(log)
    try:
        # Chroma's largest batch exceeds the default limit at about 3,000 dimensions.
        return Ingest.open(log, max_batch_bytes=256 << 20, max_record_bytes=256 << 20, **options)
    except LockedError as error:
        raise LockedError(f"{error}; {SHARING_ADVICE}", vars(error)) from None


def log_directory(log: Ingest) -> Path | None:
    """Return the log's directory, unless it is in memory."""
    return Path(log._location) if os.path.isfile(os.path.join(log._location, "LOCK")) else None


def identify_files(log: Ingest) -> int | None:
    """Return a number that survives renaming the log's directory, but not copying or restoring it."""
    if directory := log_directory(log):
        return creation_time(directory / "LOCK") or (directory / "LOCK").stat().st_ino
    return None


def databases(log: Ingest, stream: str = "writes") -> set[tuple[str, str]]:
    """Return the tenant and name of each database whose ``stream`` has been written in ``log``."""
    matches = (re.fullmatch(f"chroma/([^/]+)/(.+)/{stream}", name) for name in log.stream_names().values())
    return {(match[1], match[2]) for match in matches if match}


def check_scope(tenant: str, database: str) -> None:
    if len(f"{tenant}{database}".encode()) > MAX_SCOPE_BYTES:
        raise InvalidArgumentError(
            f"the names of a tenant and its database can have {MAX_SCOPE_BYTES} bytes in total, "
            f"found {tenant!r} and {database!r}"
        )


def split_id(record: LogRecord | Write) -> tuple[str, str | None]:
    """Return a write's collection key and Chroma ID. The ID is ``None`` for a delete by filter."""
    key, separator, id = record.id.partition("/")
    return key, id if separator else None


class Positions(NamedTuple):
    purged: int
    newest: int
    next_offset: int


class Stream:
    """One stream of a log."""

    def __init__(self, log: Ingest, name: str) -> None:
        self.log = log
        self.name = name
        self.collection = log.collection(name)
        self._opened = {"keep"}  # See ``protect``.

    def positions(self) -> Positions:
        return Positions(*self.log._store.positions(self.name))

    def append(self, records: Iterable[OperationRecord], next_offset: int | None = None) -> int:
        """Append a non-empty batch and return its last SeqId. See ``Collection.append`` for ``next_offset``."""
        return self.collection.append(records, next_offset=next_offset)[-1]

    def append_in_parts(self, records: Sequence[OperationRecord]) -> int:
        """Like ``append``, but use several batches if the records exceed the log's limits for one."""
        try:
            return self.append(records)
        except (BatchSizeError, LimitError) as error:
            is_record = isinstance(error, LimitError) and error.resource == "RecordBytes"
            if is_record or not (half := len(records) // 2):
                raise
        self.append_in_parts(records[:half])
        return self.append_in_parts(records[half:])

    def append_json(self, value: Mapping[str, Any], next_offset: int | None = None) -> int:
        """Append ``value`` and return its SeqId. Raises ``OffsetConflictError`` if the stream has grown."""
        return self.append([OperationRecord(id=MARKER, document=encode_json(value))], next_offset)

    def read_json(self, record: LogRecord) -> Any:
        """Return the value of a record from ``append_json``."""
        return decode_json(record.document or "", f"stream {self.name}")

    def batches(self, after: int, last: int) -> Iterator[Records]:
        """Yield all records after SeqId ``after``, through the record ``last``, or raise."""
        if after >= last:
            return
        with suppress(PurgedError):  # It is raised again below, with advice.
            for batch in self.collection.read_batches(after, last):
                after = batch[-1].seq_id
                yield batch
        if after < last:
            if (purged := self.positions().purged) > after:
                raise PurgedError(
                    f"stream {self.name} was purged through SeqId {purged}; turn off retention past cursors, "
                    "and restore the log from a backup or use a new log"
                )
            raise RetryError(f"could not read stream {self.name} after SeqId {after}")

    def records(self, after: int) -> Iterator[LogRecord]:
        for batch in self.batches(after, self.positions().newest):
            yield from batch

    def last(self) -> LogRecord | None:
        """Return the newest record, or ``None`` if there never was one."""
        while (positions := self.positions()).newest:
            try:
                ((record,),) = self.batches(positions.newest - 1, positions.newest)
                return record
            except PurgedError:  # Usually, a newer record has replaced this one.
                if positions.purged >= positions.newest:
                    raise
        return None

    def count(self, after: int, last: int) -> int:
        """Return the number of records that ``batches`` yields."""
        if after >= last:
            return 0
        first, final = (next(self.batches(start, last))[0] for start in (after, last - 1))
        return final.log_offset - first.log_offset + 1

    def cursor(self, name: str) -> int | None:
        return next((cursor.seq_id for cursor in self.collection.cursors() if cursor.name == name), None)

    def advance(self, cursor: str, seq_id: int) -> None:
        """Move a cursor to ``seq_id``, unless another client has moved it further, back or away."""
        with suppress(CursorDirectionError, CursorResetError, PurgedError):
            # A cursor that was ever rolled back would otherwise hold back purges for good.
            if cursor not in self._opened and self.cursor(cursor) is not None:
                self.collection.cursor(cursor).open()
            self._opened.add(cursor)
            self.collection.cursor(cursor).advance(seq_id)

    def protect(self) -> None:
        """Keep retention and manual purges from removing the stream's records."""
        self.collection.cursor("keep").open()

    def purge(self, seq_id: int) -> None:
        """Purge through ``seq_id``, or as far as the cursors of other consumers allow."""
        self.advance("keep", seq_id)
        self.collection.purge_consumed()

    def delete(self) -> None:
        self.collection.delete()


class Streams(NamedTuple):
    writes: Stream
    catalog: Stream
    progress: Stream
    copies: Stream
    dead_letters: Stream
    surveys: Stream

    @classmethod
    def of(cls, log: Ingest, tenant: str, database: str) -> Streams:
        check_scope(tenant, database)
        return cls(*(Stream(log, f"chroma/{tenant}/{database}/{name}") for name in cls._fields))

    def folded(self, key: str, attempt: int) -> Stream:
        """Return the stream for the copy of one collection that an attempt to fold makes."""
        return Stream(self.copies.log, f"{self.copies.name}/{key}/{attempt}")

    def list_folded(self) -> list[tuple[str, int]]:
        pattern = re.compile(re.escape(self.copies.name) + r"/([^/]+)/(\d+)")
        matches = map(pattern.fullmatch, self.copies.log.stream_names().values())
        return [(match[1], int(match[2])) for match in matches if match]
