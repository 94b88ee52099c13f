"""A collection's records, as the log has them: a copy from the last fold, and the writes since then."""

from __future__ import annotations

from collections.abc import Container, Iterator
from contextlib import closing
from itertools import chain
from typing import NamedTuple
from uuid import uuid4

from ...errors import InvalidArgumentError, PurgedError, RepairError, SkipError
from ...ingest import Ingest
from ...records import OperationRecord
from .catalog import Catalog, Point
from .streams import Stream, decode_json, encode_json
from .survivors import Survivors, Write

WRITES, COPIES = "chroma/writes/", "chroma/copies/"


class Base(NamedTuple):
    """The result of the writes through SeqId ``position``, which ends at SeqId ``last`` in stream ``copy``."""

    position: int = 0
    unix_micros: int = 0
    copy: str = ""
    last: int = 0

    @property
    def point(self) -> Point:
        return Point(self.position, self.unix_micros)


class History:
    """The streams of one collection."""

    def __init__(self, log: Ingest, key: str) -> None:
        self.writes = Stream(log, WRITES + key)
        self._key = key

    def base(self) -> Base:
        value = self.writes.collection.attributes().get("base")
        return Base(**decode_json(value, self.writes.name)) if value else Base()

    def size(self) -> int:
        """Return roughly how many records ``replay`` reads."""
        base = self.base()
        streams = [self.writes, Stream(self.writes.log, base.copy)] if base.last else [self.writes]
        return sum(len(stream.collection.stats().log_offsets) for stream in streams)

    def scan(self) -> Iterator[int]:
        """Read the whole history, which checks it, and yield the number of records in each batch."""
        base = self.base()
        copy = Stream(self.writes.log, base.copy).batches(0, base.last) if base.last else ()
        return map(len, chain(copy, self.writes.batches(base.position, self.writes.positions().newest)))

    def is_readable(self) -> bool:
        """Read the whole history, and return whether it is intact."""
        base = self.base()
        try:
            sum(self.scan())
        except (RepairError, SkipError):
            return self.base() != base and self.is_readable()  # A fold removes what it has replaced.
        return True

    def replay(
        self, survivors: Survivors, until: Point, proven: int, rejected: Container[int]
    ) -> Iterator[int]:
        """Apply the history to ``survivors``, and yield the number of records in each batch.

        Chroma has accepted the writes through SeqId ``proven``, except for those in ``rejected``.
        """
        base = self.base()
        if not until.includes(base.point):
            raise PurgedError(f"the requested point has been folded in stream {self.writes.name}")
        for batch in Stream(self.writes.log, base.copy).batches(0, base.last) if base.last else ():
            for record in batch:
                survivors.apply(Write.of(record)._replace(seq_id=0))
            yield len(batch)
        for batch in self.writes.batches(base.position, self.writes.positions().newest):
            for record in batch:
                if not until.includes(record):
                    return
                if record.seq_id not in rejected:
                    survivors.apply(Write.of(record), record.seq_id <= proven)
            yield len(batch)

    def fold(self, due: Point, through: Point, rejected: Container[int]) -> Iterator[int]:
        """If a write is as old as ``due``, replace those up to ``through`` with a copy of their result.

        This yields between steps. Whenever it is interrupted, either the old or the new base is complete, and
        the other one's stream is garbage.
        """
        old, (purged, newest, _) = self.base(), self.writes.positions()
        if purged < old.position:
            yield 0
            self.writes.purge(old.position)
        first = next(self.writes.batches(old.position, newest, size=1), None)
        if not (first and due.includes(end := first[0]) and through.includes(end)):
            return
        for batch in self.writes.batches(old.position, newest):
            yield 0
            end = max([end, *filter(through.includes, batch)], key=lambda record: record.seq_id)
            if end.seq_id < batch[-1].seq_id:
                break
        copy, last = Stream(self.writes.log, f"{COPIES}{self._key}/{uuid4().hex}"), 0
        with closing(Survivors()) as survivors:
            yield from self.replay(survivors, Point(end.seq_id), end.seq_id, rejected)
            for page in survivors.pages():
                yield 0
                is_first, last = not last, append_records(copy, page)
                if is_first:
                    copy.protect()
        base = Base(end.seq_id, end.unix_micros, copy.name, last)
        self.writes.collection.set_attribute("base", encode_json(base._asdict()).encode())
        self.writes.purge(end.seq_id)


def earliest_point(log: Ingest, catalog: Catalog) -> Point:
    """Return the first point of the history at which every collection can still be recreated."""
    return max([catalog.start, *(History(log, key).base().point for key in catalog.mentioned)])


def append_records(stream: Stream, page: list[Write]) -> int:
    """Append writes that create the records, and return the last SeqId."""
    try:
        return stream.append_in_parts([write.record() for write in page])
    except InvalidArgumentError:
        # Updates can grow a record beyond the log's limits. Repeating the stored records is harmless.
        return stream.append_in_parts([field for record in page for field in _fields(record)])


def _fields(record: Write) -> Iterator[OperationRecord]:
    """Yield writes that result in ``record``, none of which is larger than those that created it."""
    yield OperationRecord(id=record.id, operation="add", embedding=record.embedding)
    yield OperationRecord(id=record.id, operation="update", document=record.document)
    yield OperationRecord(id=record.id, operation="update", uri=record.uri)
    for key, value in (record.metadata or {}).items():
        yield OperationRecord(id=record.id, operation="update", metadata={key: value})
