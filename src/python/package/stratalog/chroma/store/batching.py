"""Groups a collection's writes into few Chroma requests, in steps that can safely be repeated."""

from __future__ import annotations

from collections.abc import Iterable

from ..._native import LogRecord

MAX_REQUESTS = 16
"""The most requests in one step, which bounds the time between two updates of the applied position."""
INSERTS = ("add", "upsert")

Request = list[LogRecord]
"""The writes in a request have the same operation and distinct IDs."""


def first_step(records: Iterable[LogRecord]) -> list[Request]:
    """Return the requests for as many of the first writes as can be interrupted and then repeated.

    Repeating any sequence of Chroma's operations gives the same result, with one exception. An update is
    ignored if its ID is missing, but takes effect on a replay if a later write inserted the ID. A step
    therefore ends before such an insert.
    """
    requests: list[Request] = []
    updated: set[str] = set()
    # The index of the latest request for each kind of write, for each record, and for any insert.
    by_kind: dict[tuple[str, bool], int] = {}
    by_record: dict[str, int] = {}
    last_insert = -1
    for record in records:
        id, inserts = record.id, record.operation in INSERTS
        if inserts and id in updated:
            break
        index = by_kind.get(kind := (record.operation, record.encoding is None), -1)
        # `get` and `peek` return records in the order of their insertion.
        if index <= by_record.get(id, -1) or (inserts and index < last_insert):
            if len(requests) == MAX_REQUESTS:
                break
            index = by_kind[kind] = len(requests)
            requests.append([])
        requests[index].append(record)
        by_record[id] = index
        if inserts:
            last_insert = index
        elif record.operation == "update":
            updated.add(id)
    return requests
