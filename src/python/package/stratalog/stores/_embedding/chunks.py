"""The IDs and the metadata of the rows that a document becomes: its *head*, and its chunks."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

from ..._native import LogRecord
from ...errors import PermanentError
from ...rows import Row

Split = Callable[[str], Iterable[str | tuple[str, Mapping[str, Any]]]]
"""A function that returns the chunks of a document. Each is a text, or a pair of a text and its own metadata."""

# The keys that this adds to a document's metadata. Every database can filter by such names without quoting them.
ID = "stratalog_id"
NUMBER = "stratalog_chunk"
_COUNT = "stratalog_chunks"
"""In a head, the number of chunks that may exist. It is raised before they are written, and lowered after they are deleted."""
RESERVED = ID, NUMBER, _COUNT

_NUMBERED = re.compile(r"#[0-9]*\Z")


class Chunk(NamedTuple):
    text: str
    metadata: dict[str, Any]
    """The chunk's own keys."""


def head_id(id: str) -> str:
    """Return the ID of a document's head, which is never that of a chunk or of another head."""
    return f"{id}#" if _NUMBERED.search(id) else id


def chunk_id(id: str, number: int) -> str:
    return f"{id}#{number}"


def chunk_number(id: str, metadata: Mapping[str, Any]) -> int | None:
    """Return the number of the chunk that a row is, if it is one."""
    number = metadata.get(NUMBER)
    if isinstance(number, int | float) and ID in metadata and id == f"{metadata[ID]}#{number:.0f}":
        return int(number)
    return None


def is_head(row: Row) -> bool:
    """Return whether a row is the head of a document that has a text."""
    return {ID, _COUNT} <= (row.metadata or {}).keys()


def may_be_part(row: Row) -> bool:
    """Return whether a row means something else in a table with chunks than in one without."""
    return head_id(row.id) != row.id or any(key in row.metadata for key in RESERVED)


def chunk_ids(id: str, head: Row | None) -> list[str]:
    """Return the IDs of the chunks that a document may have."""
    count = 0 if head is None else int((head.metadata or {}).get(_COUNT, 0))
    return [chunk_id(id, number) for number in range(count)]


def own_metadata(metadata: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return the metadata of a head or a chunk without the keys that this module adds."""
    return {key: value for key, value in (metadata or {}).items() if key not in RESERVED}


def check_keys(record: LogRecord) -> None:
    """Raise ``PermanentError`` if a record has metadata that its chunks could not keep."""
    metadata = {} if record.operation == "delete" else record.metadata or {}
    for key in RESERVED:
        if metadata.get(key) is not None:
            raise PermanentError(f"the metadata key {key!r} is reserved for chunks; rename it")


def reservation(id: str, count: int) -> Row:
    """Return a head that only counts the chunks of a document which has yet to be stored."""
    return Row(head_id(id), 1, None, None, None, {_COUNT: count})


def to_document(id: str, head: Row | None) -> Row | None:
    """Return the document of a head, unless that is a reservation."""
    if head is None or (_COUNT in (head.metadata or {}) and not is_head(head)):
        return None
    return head._replace(id=id, metadata=own_metadata(head.metadata))


def to_head(document: Row, count: int) -> Row:
    metadata = document.metadata | ({ID: document.id, _COUNT: count} if count or document.document else {})
    return document._replace(id=head_id(document.id), embedding=None, metadata=metadata)


def to_chunk(document: Row, number: int, chunk: Chunk) -> Row:
    # A key of the document may be a permission, so it wins. SQLite's view needs the number at the end.
    metadata = chunk.metadata | document.metadata | {ID: document.id, NUMBER: number}
    return Row(chunk_id(document.id, number), document.seq_id, None, chunk.text, document.uri, metadata)
