"""Calls the user's ``split``, and checks its results."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any

import numpy as np

from ..._native import LogRecord
from ...errors import InvalidArgumentError
from .._arguments import is_unicode
from .chunks import RESERVED, Chunk, Split
from .documents import has_text

_MAX_BATCH_CHUNKS = 256
"""The chunks of the records in one commit, unless its only record has more."""
_ADVICE = "return a list of texts, or of pairs of a text and a dict"


class Splitter:
    """Splits each document of one batch once. A wrong result is not permanent, because no record is to blame."""

    def __init__(self, split: Split) -> None:
        self._split = split
        self._chunks: dict[str, list[Chunk]] = {}

    def chunks(self, document: str | None) -> list[Chunk]:
        if not has_text(document):
            return []
        if document not in self._chunks:
            result = self._split(document)
            if not isinstance(result, Iterable) or isinstance(result, str | Mapping):
                raise InvalidArgumentError(f"split has returned {result!r:.80}; {_ADVICE}")
            self._chunks[document] = [chunk for chunk in map(_to_chunk, result) if has_text(chunk.text)]
        return self._chunks[document]

    def count(self, record: LogRecord) -> int:
        """Return the number of a record's chunks. Unless its document is replaced, ``chunks`` raises a failure later."""
        with suppress(Exception):
            return 0 if record.operation == "delete" else len(self.chunks(record.document))
        return 0

    def count_fitting(self, records: Iterable[LogRecord]) -> int:
        """Return how many of the first records make a batch."""
        fitting = chunks = 0
        for record in records:
            chunks += self.count(record)
            if chunks > _MAX_BATCH_CHUNKS:
                break
            fitting += 1
        return max(fitting, 1)


def _to_chunk(item: object) -> Chunk:
    match item:
        case str():
            return Chunk(item, {})
        case (str() as text, Mapping() as metadata):
            entries = (_to_entry(key, value) for key, value in metadata.items() if value is not None)
            return Chunk(text, dict(entries))
    raise InvalidArgumentError(f"split has returned {item!r:.80} as a chunk; {_ADVICE}")


def _to_entry(key: object, value: object) -> tuple[str, Any]:
    """Return a copy of one entry of a chunk's metadata, with types that every store keeps."""
    if not isinstance(key, str) or not is_unicode(key) or key in RESERVED:
        raise InvalidArgumentError(
            f"split has returned the metadata key {key!r:.64}; use a text that is none of {RESERVED}"
        )
    is_list = isinstance(value, list | tuple)
    given = value if isinstance(value, list | tuple) else [value]
    items = [item.item() if isinstance(item, np.generic) else item for item in given]
    if not all(map(_is_scalar, items)) or len(set(map(type, items))) > 1:
        raise InvalidArgumentError(
            f"split has returned {value!r:.64} for the metadata key {key!r:.64}; use a text, a 64-bit integer, "
            "a finite float, a boolean, or a list of one of those"
        )
    return key, items if is_list else items[0]


def _is_scalar(value: object) -> bool:
    if isinstance(value, str):
        return is_unicode(value)
    if isinstance(value, int):
        return -(2**63) <= value < 2**63
    return isinstance(value, float) and math.isfinite(value)
