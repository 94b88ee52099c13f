"""Acknowledged writes that Chroma rejected."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from itertools import islice
from typing import Any, NamedTuple

from ..._native import LogRecord
from ...errors import Error
from ...records import OperationRecord
from .catalog import Catalog
from .streams import Stream, split_id
from .survivors import Write

logger = logging.getLogger("stratalog")


class DeadLetter(NamedTuple):
    """A rejected write. For a delete by filter, ``record`` has no ID and its document is the filter."""

    seq_id: int
    collection: str
    record: OperationRecord
    error: str
    in_history: bool
    """Whether ``rebuild`` includes the write, because the fault was not in the write itself."""


class RejectedError(Error):
    """Chroma rejected writes that had been acknowledged. All other writes were applied."""

    count: int
    dead_letters: list[DeadLetter]
    """The first 100 of the rejected writes."""


class DeadLetters:
    """The dead-letter stream. It annotates records with ``#`` keys, which Chroma forbids in metadata."""

    def __init__(self, stream: Stream, catalog: Catalog) -> None:
        self._stream = stream
        self._catalog = catalog
        self._reported = stream.cursor("reported") or 0

    def add(self, record: LogRecord | Write, error: str, in_history: bool) -> None:
        purged, newest, _ = self._stream.positions()
        # A crash before the applied position was saved causes the same record to be rejected again.
        if any(letter.seq_id == record.seq_id for letter in self._read(max(purged, newest - 1), newest)):
            return
        self._stream.append([_letter(record, error, in_history)])
        logger.error(
            "Chroma rejected SeqId %d, which is kept in %s: %s", record.seq_id, self._stream.name, error
        )

    def set_aside(self, records: list[LogRecord]) -> None:
        """Keep writes that ``resync`` skips. The caller has asked for that, so they count as reported."""
        is_reported = self._reported >= self._stream.positions().newest
        last = self._stream.append_in_parts(
            [_letter(record, "skipped by resync", True) for record in records]
        )
        logger.warning("resync skipped %d write(s), which are kept in %s", len(records), self._stream.name)
        if is_reported:
            self._stream.advance("reported", last)
            self._reported = last

    def __iter__(self) -> Iterator[DeadLetter]:
        purged, newest, _ = self._stream.positions()
        return self._read(purged, newest)

    def __len__(self) -> int:
        return self._stream.positions().next_offset - 1

    def report(self) -> None:
        """Raise ``RejectedError`` if there are dead letters that the caller has not been told about."""
        purged, newest, _ = self._stream.positions()
        letters = self._read(max(purged, self._reported), newest)
        if sample := list(islice(letters, 100)):
            count, first = len(sample) + sum(1 for _ in letters), sample[0]
            self._stream.advance("reported", newest)
            self._reported = newest
            raise RejectedError(
                f"Chroma rejected {count} acknowledged record(s), which dead_letters() lists; the first is "
                f"{first.record.get('id')!r} in collection {first.collection!r}: {first.error}",
                {"count": count, "dead_letters": sample},
            )

    def _read(self, after: int, last: int) -> Iterator[DeadLetter]:
        for batch in self._stream.batches(after, last):
            self._catalog.refresh()
            for record in batch:
                (key, id), metadata, fields = split_id(record), record.metadata or {}, _fields(record)
                seq_id, error, in_history = map(metadata.pop, ("#seq_id", "#error", "#in_history"))
                fields["metadata"] = metadata or None
                if id is not None:
                    fields["id"] = id
                entry = self._catalog.entries.get(key)
                yield DeadLetter(seq_id, entry.name if entry else key, fields, error, in_history)


def _letter(record: LogRecord | Write, error: str, in_history: bool) -> OperationRecord:
    notes: dict[str, Any] = {"#seq_id": record.seq_id, "#error": error, "#in_history": in_history}
    return {**_fields(record), "id": record.id, "metadata": {**(record.metadata or {}), **notes}}


def _fields(record: LogRecord | Write) -> OperationRecord:
    return OperationRecord(
        operation=record.operation, embedding=record.embedding, document=record.document, uri=record.uri
    )
