"""The streams of a log, as the store uses them."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from ..._native import LogRecord, Records
from ...errors import BatchSizeError, GoneError, LimitError, PurgedError, UnsupportedVersionError
from ...ingest import Ingest
from ...records import OperationRecord

FORMAT_VERSION = 1
"""The version of everything that the store writes. Each JSON object carries it."""


def encode_json(value: Mapping[str, Any]) -> str:
    return json.dumps({"version": FORMAT_VERSION, **value})


def decode_json(text: str | bytes, stream: str) -> Any:
    """Reverse ``encode_json``. ``stream`` is the name to use in errors."""
    value = json.loads(text)
    if (found := value.pop("version")) > FORMAT_VERSION:
        raise UnsupportedVersionError(
            f"cannot read stream {stream}: expected format version {FORMAT_VERSION} or lower, found {found}; "
            "upgrade stratalog",
            {"file": stream, "found": found, "supported": FORMAT_VERSION},
        )
    return value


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

    def positions(self) -> Positions:
        purged, newest, _, next_offset = self.log._store.stats(self.name)
        return Positions(purged, newest, next_offset)

    def append(self, records: Iterable[OperationRecord]) -> int:
        """Append a non-empty batch and return its last SeqId."""
        return self.collection.append(records)[-1]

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

    def append_json(self, value: Mapping[str, Any]) -> int:
        """Append ``value`` and return its SeqId."""
        return self.append([OperationRecord(id="#", document=encode_json(value))])

    def read_json(self) -> list[tuple[LogRecord, Any]]:
        """Return the unpurged records from ``append_json``, with their values."""
        while True:
            purged, newest, _ = self.positions()
            try:
                records = [record for batch in self.batches(purged, newest) for record in batch]
                return [(record, decode_json(record.document or "", self.name)) for record in records]
            except PurgedError:  # The log's owner may be another process.
                if self.positions().purged == purged:
                    raise

    def batches(self, after: int, last: int, size: int = 1024) -> Iterator[Records]:
        """Yield all records after SeqId ``after``, through the record ``last``, or raise."""
        if after >= last:
            return
        with suppress(GoneError):
            for batch in self.collection.read_batches(after, last, max_batch_records=size):
                after = batch[-1].seq_id
                yield batch
        if after < last:
            raise PurgedError(
                f"stream {self.name} lacks the records after SeqId {after}; restore a backup, or copy what the "
                "cache has to a new directory with `stratalog-chroma import`"
            )

    def protect(self) -> None:
        """Keep ``stratalog purge`` from removing the stream's records."""
        self.collection.cursor("keep").open()

    def purge(self, seq_id: int) -> None:
        """Purge through ``seq_id``, or as far as the cursors of other consumers allow."""
        if (cursor := self.collection.cursor("keep")).open().seq_id < seq_id:
            cursor.advance(seq_id)
        self.collection.purge_consumed()
