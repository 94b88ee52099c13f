"""Groups writes into few Chroma requests, in steps that can safely be repeated."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from ..._native import LogRecord
from .streams import MARKER, split_id

MAX_REQUESTS = 16
"""Bounds the time between two updates of the applied position."""
INSERTS = ("add", "upsert")


class Request(NamedTuple):
    """Writes with the same operation, to distinct IDs of one collection."""

    key: str
    records: list[LogRecord]


class Step:
    """Consecutive writes that give the same result if they are interrupted and then repeated from the start.

    That holds for any sequence of Chroma's operations, with two exceptions. An update is ignored if its ID is
    missing, but takes effect on a replay if a later write inserted the ID. Likewise, a filter can match other
    records on a replay. A step therefore ends before such an insert, and a filter is a step of its own.
    """

    def __init__(self, first: LogRecord, max_records: int) -> None:
        self.requests: list[Request] = []
        self._max_records = max_records
        self._updated: set[str] = set()
        self._has_filter = False
        # The index of the latest request for each kind of write, each record and each collection's inserts.
        self._by_kind: dict[tuple[str, str, bool], int] = {}
        self._by_record: dict[str, int] = {}
        self._inserts: dict[str, int] = {}
        self.add(first)

    def add(self, record: LogRecord) -> bool:
        """Add the next write, or return ``False`` if it must start a new step."""
        if record.id != MARKER:
            (key, id), operation = split_id(record), record.operation
            inserts = operation in INSERTS
            if self._has_filter or (id is None and self.requests) or (inserts and record.id in self._updated):
                return False
            kind = (key, operation, record.encoding is None)
            index = self._by_kind.get(kind, -1)
            if (
                index <= self._by_record.get(record.id, -1)
                # `get` and `peek` return records in the order of their insertion.
                or (inserts and index < self._inserts.get(key, -1))
                or len(self.requests[index].records) >= self._max_records
            ):
                if len(self.requests) == MAX_REQUESTS:
                    return False
                index = self._by_kind[kind] = len(self.requests)
                self.requests.append(Request(key, []))
            self.requests[index].records.append(record)
            self._by_record[record.id] = index
            self._has_filter = id is None
            if inserts:
                self._inserts[key] = index
            elif operation == "update":
                self._updated.add(record.id)
        self.last = record
        return True


def steps(records: Iterable[LogRecord], max_records: int) -> Iterator[Step]:
    step = None
    for record in records:
        if step is None:
            step = Step(record, max_records)
        elif not step.add(record):
            yield step
            step = Step(record, max_records)
    if step is not None:
        yield step
