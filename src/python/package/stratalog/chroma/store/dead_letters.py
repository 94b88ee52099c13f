"""Records that the database has accepted, but that Chroma cannot store."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from functools import cached_property
from itertools import islice
from typing import Any, NamedTuple

from ..._native import LogRecord
from ...errors import Error
from ...ingest import Ingest
from ...records import OperationRecord
from ..messages import printable
from .catalog import Entry
from .streams import Stream
from .survivors import Write

logger = logging.getLogger("stratalog")

DEAD_LETTERS = "chroma/dead_letters"
NOTES = ("#seq_id", "#tenant", "#database", "#collection", "#error")
"""The metadata keys that hold the other fields of a ``DeadLetter``. Chroma forbids such keys."""


class DeadLetter(NamedTuple):
    """A write that Chroma rejected or, if ``seq_id`` is 0, a record that an import could not store."""

    seq_id: int
    tenant: str
    database: str
    collection: str
    error: str
    record: OperationRecord

    @classmethod
    def of(cls, stored: LogRecord) -> DeadLetter:
        metadata: dict[str, Any] = (write := Write.of(stored)).metadata or {}
        seq_id, tenant, database, name, error = map(metadata.pop, NOTES)
        return cls(seq_id, tenant, database, name, error, write._replace(metadata=metadata or None).record())


class RejectedError(Error):
    """Chroma rejected writes that had been acknowledged. All other writes were applied."""

    count: int
    dead_letters: list[DeadLetter]
    """The first 100 of the rejected writes."""


class DeadLetters:
    """The dead-letter stream. The history omits the writes that it has."""

    def __init__(self, log: Ingest) -> None:
        self._stream = Stream(log, DEAD_LETTERS)

    @cached_property
    def _seq_ids(self) -> set[int]:
        return {letter.seq_id for letter in self}

    def add(self, entry: Entry, write: Write, error: BaseException) -> None:
        if write.seq_id not in self:
            reason = f"{type(error).__name__}: {error}"
            self.store([DeadLetter(write.seq_id, *entry[:3], reason, write.record())])
            self._seq_ids.add(write.seq_id)
            logger.error(
                "Chroma rejected the write to %r in %s: %s", write.id, entry.label, printable(reason)
            )

    def store(self, letters: list[DeadLetter]) -> None:
        def annotated(letter: DeadLetter) -> OperationRecord:
            record = letter.record.copy()
            record["metadata"] = {**(record["metadata"] or {}), **dict[str, Any](zip(NOTES, letter))}
            return record

        self._stream.protect()
        self._stream.append_in_parts(list(map(annotated, letters)))

    def __contains__(self, seq_id: object) -> bool:
        return seq_id in self._seq_ids

    def __iter__(self) -> Iterator[DeadLetter]:
        purged, newest, _ = self._stream.positions()
        return self._read(purged, newest)

    def __len__(self) -> int:
        return self._stream.positions().next_offset - 1

    def page(self, after: int) -> tuple[list[DeadLetter], int]:
        """Return some of the letters after a SeqId of this stream, and the SeqId at which to continue."""
        purged, newest, _ = self._stream.positions()
        for batch in self._stream.batches(max(purged, after), newest):
            return list(map(DeadLetter.of, batch)), batch[-1].seq_id
        return [], after

    def report(self) -> None:
        """Raise ``RejectedError`` if there are dead letters that the caller has not been told about."""
        purged, newest, _ = self._stream.positions()
        reported = int(self._stream.collection.attributes().get("reported", 0))
        letters = self._read(max(purged, reported), newest)
        if sample := list(islice(letters, 100)):
            count, first = len(sample) + sum(1 for _ in letters), sample[0]
            self.mark_reported(newest)
            raise RejectedError(
                f"Chroma rejected {count} acknowledged record(s), which dead_letters() lists; the first is "
                f"{first.record.get('id')!r} in collection {first.collection!r}: {first.error}",
                {"count": count, "dead_letters": sample},
            )

    def mark_reported(self, seq_id: int) -> None:
        self._stream.collection.set_attribute("reported", str(seq_id).encode())

    def _read(self, after: int, last: int) -> Iterator[DeadLetter]:
        for batch in self._stream.batches(after, last):
            yield from map(DeadLetter.of, batch)
