"""Keeps each document of a collection as a *head*, and as one searchable row for each of its chunks.

The head is the document's row without an embedding, and the chunks follow from it. Each write makes the chunks of all documents
that its block has read equal to their heads. A batch that is delivered again therefore completes one that was cut short, even
though ``materialize`` skips its records.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any, Protocol

from .._native import LogRecord
from ..errors import InvalidArgumentError, PermanentError, RetryError
from ..rows import Changes, Row
from ._arguments import Vector
from ._protocol import StoredCollection, finish
from ._undo import Undo

Split = Callable[[str], Iterable[str]]
"""A function that returns the chunks of a document."""

# The keys that this adds to a document's metadata. Every database can filter by such names without quoting them.
ID = "stratalog_id"
NUMBER = "stratalog_chunk"
_COUNT = "stratalog_chunks"
"""In a head, the number of chunks that may exist. It is raised before they are written, and lowered after they are deleted."""
_RESERVED = ID, NUMBER, _COUNT

_PAGE_ROWS = 256
"""The chunks in one write. The feed cannot try fewer than those of one record, which may be too many for a request."""
_NUMBERED = re.compile(r"#[0-9]*\Z")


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
    return _COUNT in (row.metadata or {})


def _chunk_count(head: Row | None) -> int:
    return 0 if head is None else int((head.metadata or {}).get(_COUNT, 0))


def own_metadata(metadata: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return the document's metadata from that of its head or one of its chunks."""
    return {key: value for key, value in (metadata or {}).items() if key not in _RESERVED}


def check_keys(record: LogRecord) -> None:
    """Raise ``PermanentError`` if a record has metadata that its chunks could not keep."""
    metadata = {} if record.operation == "delete" else record.metadata or {}
    for key in _RESERVED:
        if metadata.get(key) is not None:
            raise PermanentError(f"the metadata key {key!r} is reserved for chunks; rename it")


class Vectors(Protocol):
    """What a block needs from the model."""

    def check(self, changes: Changes) -> None:
        """Raise an exception if this store must not make the changes to its table."""

    def embed(self, texts: Iterable[str]) -> Mapping[str, Vector]: ...

    def forget(self) -> None:
        """Drop the vectors that earlier attempts have left."""


class ChunkedCollection:
    """An open collection whose reads and writes are those of whole documents."""

    def __init__(self, stored: StoredCollection, split: Split, vectors: Vectors, undo: Undo | None) -> None:
        self.undo = undo
        """What this block or an earlier one has failed to take back."""
        self._stored = stored
        self._split = split
        self._vectors = vectors
        self._position: str | None = None
        self._heads: dict[str, Row | None] = {}
        """The result of each read since the last write of rows."""
        self._chunks_of: dict[str, list[str]] = {}
        self._counts: dict[str, int] = {}
        """The largest number of chunks that each document has in any record of the batch."""

    def expect(self, records: Iterable[LogRecord]) -> None:
        """Learn of the chunks that a late write can have left, which no head records, but whose record is delivered again."""
        for record in records:
            if record.operation != "delete" and (document := record.document):
                with suppress(
                    Exception
                ):  # If the document is not replaced within its batch, `write` raises this.
                    self._counts[record.id] = max(self._counts.get(record.id, 0), len(self._chunks(document)))

    def position(self) -> str | None:
        self._position = self._stored.position()
        return self._position

    def read(self, ids: list[str], /) -> list[Row]:
        # A block that reads no rows may be that of a process which stands by, and must not write.
        try:
            self._finish_undo()
        except PermanentError as error:
            raise undo_failure(error) from error
        found = {row.id: row for row in self._read(map(head_id, ids))}
        heads = {id: found.get(head_id(id)) for id in ids}
        self._heads |= heads
        return [_to_document(id, head) for id, head in heads.items() if head is not None]

    def write(self, changes: Changes, position: str, /) -> None:
        has_changes = bool(changes.upserts or changes.deletes)
        if not (has_changes or (self._heads and self._position)):
            self._position = position
            return self._stored.write(changes, position)
        self._vectors.check(changes)
        if unknown := {*changes.deletes, *(row.id for row in changes.upserts)} - self._heads.keys():
            self.read(sorted(unknown))
        old = {head.id: head for head in self._heads.values() if head is not None}
        chunk_ids = (chunk_id(id, n) for id, head in self._heads.items() for n in range(_chunk_count(head)))
        old |= {row.id: row for row in self._read(chunk_ids)}
        previous = self._position or self.position() or position
        taken: list[Changes] = []
        try:
            steps = self._plan(changes, old)
            for step in steps:
                taken.append(step)
                finish(self._stored.write, step, position if len(taken) == len(steps) else previous)
        except PermanentError as error:
            # The record may now be skipped, so nothing would complete its document.
            if broken := self._take_back(taken, old, previous):
                raise PermanentError(
                    f"{error!s:.700}; an earlier write was cut short, so the document {broken[0]!r:.100} has no chunks "
                    "until you append it again"
                ) from error
            raise
        finally:
            self._heads, self._counts = {}, {}
        self._position = position

    def erase(self) -> None:
        self._vectors.forget()
        self.undo = None
        return self._stored.erase()

    def _read(self, ids: Iterable[str]) -> list[Row]:
        wanted = list(ids)
        rows = list(self._stored.read(wanted)) if wanted else []
        for row in rows:
            if not isinstance(row, Row):
                raise InvalidArgumentError(f"read has returned a {type(row)}; return a stratalog.Row")
        return rows

    def _chunks(self, document: str) -> list[str]:
        if document not in self._chunks_of:
            result = self._split(document)
            chunks = list(result) if isinstance(result, Iterable) and not isinstance(result, str) else None
            if chunks is None or not all(isinstance(chunk, str) for chunk in chunks):
                raise InvalidArgumentError(f"split has returned {result!r:.80}; return a list of texts")
            self._chunks_of[document] = list(filter(None, chunks))
        return self._chunks_of[document]

    def _plan(self, changes: Changes, old: Mapping[str, Row]) -> list[Changes]:
        """Return the writes in an order that leaves no chunk which its head does not count."""
        changed: dict[str, Row | None] = dict.fromkeys(changes.deletes) | {
            row.id: row for row in changes.upserts
        }
        heads: list[Row] = []
        chunks: list[tuple[str, Row]] = []
        surplus: list[str] = []
        last = Changes([], [head_id(id) for id, row in changed.items() if row is None])
        for id, head in self._heads.items():
            row = changed[id] if id in changed else head and _to_document(id, head)
            texts = self._chunks(row.document) if row and row.document else []
            count = _chunk_count(head)
            surplus += (chunk_id(id, n) for n in range(len(texts), max(count, self._counts.get(id, 0))))
            if row is None:
                continue
            if id in changed or len(texts) > count:
                heads.append(_to_head(row, max(len(texts), count)))
            if len(texts) < count:
                last.upserts.append(_to_head(row, len(texts)))
            for number, text in enumerate(texts):
                found = old.get(chunk_id(id, number))
                if id in changed or found is None or (found.seq_id, found.document) != (row.seq_id, text):
                    metadata = row.metadata | {ID: id, NUMBER: number}
                    chunks.append(
                        (text, Row(chunk_id(id, number), row.seq_id, None, text, row.uri, metadata))
                    )

        vectors = {row.document: row.embedding for row in old.values() if row.embedding is not None}
        vectors.update(self._vectors.embed(text for text, _ in chunks if text not in vectors).items())
        rows = [row._replace(embedding=vectors[text]) for text, row in chunks]
        pages = [Changes(rows[start : start + _PAGE_ROWS], []) for start in range(0, len(rows), _PAGE_ROWS)]
        steps = [Changes(heads, surplus), *pages, last]
        return [step for step in steps if step.upserts or step.deletes] or [Changes([], [])]

    def _take_back(self, taken: list[Changes], old: Mapping[str, Row], position: str) -> list[str]:
        """Undo the steps, and remove the chunks of the documents that were incomplete before. Return the IDs of those.

        The write that has left such a document has replaced its head, so its earlier text is no longer known.
        """
        broken: dict[str, list[str]] = {}
        for id, head in self._heads.items():
            ids = [chunk_id(id, number) for number in range(_chunk_count(head))]
            if head and any(key not in old or old[key].seq_id != head.seq_id for key in ids):
                broken[id] = ids
        removed = [key for ids in broken.values() for key in ids]
        steps = [removed, *([*step.deletes, *(row.id for row in step.upserts)] for step in reversed(taken))]
        if any(steps):
            self.undo = Undo(
                list(filter(None, steps)), {id: old[id] for id in old.keys() - removed}, position
            )
            # A transaction may refuse this. The undo is then tried again after the block, which has been rolled back.
            with suppress(Exception):
                self._finish_undo()
        return list(broken)

    def _finish_undo(self) -> None:
        if self.undo is not None:
            self.undo.apply(self._stored)
            self.undo = None


def undo_failure(error: Exception) -> RetryError:
    """Return an error that keeps the feed from skipping the record."""
    return RetryError(
        f"cannot take back the chunks of a record that was refused, and will try again: {error}"
    )


def _to_document(id: str, head: Row) -> Row:
    return head._replace(id=id, metadata=own_metadata(head.metadata))


def _to_head(document: Row, count: int) -> Row:
    metadata = document.metadata | ({ID: document.id, _COUNT: count} if count or document.document else {})
    return document._replace(id=head_id(document.id), embedding=None, metadata=metadata)
