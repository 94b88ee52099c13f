"""Checksums of a collection's records, which do not depend on their order.

Chroma does not return numbers exactly. It rescales the vectors of a cosine index, and its JSON parser can
change the last bits of a float, again each time that a record is copied. Numbers are therefore added up with
pseudo-random weights, and the sums are compared with a tolerance.
"""

from __future__ import annotations

import json
import math
import struct
from collections.abc import Callable, Container, Iterable
from hashlib import blake2b
from typing import Any, NamedTuple

import numpy as np
from chromadb.errors import InternalError

from .database import Database

FLOAT_TOLERANCE = 8
"""In units in the last place."""
VECTOR_TOLERANCE = 1e-5
"""Relative to a vector's length. The errors of different records are independent."""
PROJECTIONS = 4
DIFFERENT_EMBEDDINGS = "different embeddings"
DIFFERENT_LISTS = "different metadata lists"


class Fingerprint(NamedTuple):
    """Summarizes a collection in constant space. Fields that were not computed are ``None``."""

    records: int
    fields: list[int] | None = None
    """The ``_Checksum.sums`` of IDs, documents, URIs, and metadata other than lists."""
    lists: list[int] | None = None
    """Kept apart, because Chroma 1.5.9 can attach the lists of a deleted collection to new records."""
    vectors: list[float] | None = None

    @classmethod
    def of(cls, database: Database, id: str, on_page: Callable[[], object] = lambda: None) -> Fingerprint:
        """Read a whole collection, without its vectors if they are unreadable."""
        try:
            return cls.of_pages(database.pages(id), on_page)
        except InternalError:
            return cls.of_pages(database.pages(id, embeddings=False), on_page, embeddings=False)

    def difference(self, expected: Fingerprint, margin: float = 0) -> str | None:
        """Describe how this differs from ``expected``. The sizes may differ by ``margin`` records."""
        if abs(self.records - expected.records) > margin:
            return f"{self.records} records instead of {expected.records}"
        if _Checksum.differ(self.fields, expected.fields):
            return "different IDs, documents or metadata"
        if self.vectors is not None and expected.vectors is not None:
            if math.dist(self.vectors, expected.vectors) > VECTOR_TOLERANCE * math.sqrt(self.records):
                return DIFFERENT_EMBEDDINGS
        return DIFFERENT_LISTS if _Checksum.differ(self.lists, expected.lists) else None

    @classmethod
    def of_pages(
        cls,
        pages: Iterable[Any],
        on_page: Callable[[], object] = lambda: None,
        embeddings: bool = True,
        ignored: Container[str] = (),
    ) -> Fingerprint:
        """Summarize results of ``Collection.get``. The IDs in ``ignored`` require ``embeddings=False``."""
        records, fields, lists = 0, _Checksum(), _Checksum()
        vectors = np.zeros(PROJECTIONS)
        for page in pages:
            on_page()
            seeds = []
            for *texts, metadata in zip(page["ids"], page["documents"], page["uris"], page["metadatas"]):
                if texts[0] in ignored:
                    continue
                items = [[key, metadata[key]] for key in sorted(metadata or {})]
                seeds.append(fields.add([texts, [item for item in items if not isinstance(item[1], list)]]))
                if list_items := [item for item in items if isinstance(item[1], list)]:
                    lists.add([texts[0], list_items])
            records += len(seeds)
            if embeddings and seeds:
                vectors += _project(page["embeddings"], seeds)
        return cls(records, fields.sums(), lists.sums(), vectors.tolist() if embeddings else None)


class _Checksum:
    """Summarizes a set of nested lists, exactly except for their floats."""

    def __init__(self) -> None:
        self._digest = self._floats = self._weights = 0

    def add(self, value: list[Any]) -> int:
        """Add a value and return its hash, which ignores the floats."""
        numbers: list[float] = []
        seed = _hash(json.dumps(_without_floats(value, numbers), default=repr))
        self._digest = (self._digest + seed) % 2**128
        for index, number in enumerate(numbers):
            weight = 2**16 + _hash(f"{seed} {index}") % 2**16
            self._floats += weight * struct.unpack("<q", struct.pack("<d", number + 0.0))[0]
            self._weights += weight
        return seed

    def sums(self) -> list[int]:
        return [self._digest, self._floats, self._weights]

    @staticmethod
    def differ(first: list[int] | None, second: list[int] | None) -> bool:
        """Compare two results of ``sums``, if both are known."""
        if first is None or second is None:
            return False
        (digest, floats, weights), (other_digest, other_floats, _) = first, second
        return digest != other_digest or abs(floats - other_floats) > FLOAT_TOLERANCE * weights


def _hash(text: str) -> int:
    return int.from_bytes(blake2b(text.encode(), digest_size=16).digest(), "little")


def _without_floats(value: Any, numbers: list[float]) -> Any:
    """Move the floats in a metadata value to ``numbers``."""
    if isinstance(value, list):
        return [_without_floats(item, numbers) for item in value]
    if isinstance(value, float):
        numbers.append(value)
        return 0.0
    return value


def _project(embeddings: Any, seeds: list[int]) -> Any:
    """Return weighted sums of the directions and logarithmic lengths of one vector per seed."""
    matrix = np.nan_to_num(np.asarray(embeddings, np.float64), posinf=0, neginf=0)
    lengths = np.linalg.norm(matrix, axis=1, keepdims=True)
    # A cosine index returns zeros or NaN if the square of the length is outside the range of a float32.
    extreme = (lengths < 1.2345e-18) | (lengths > 1.2345e18)
    matrix, lengths = np.where(extreme, 0, matrix), np.where(extreme, 1e-30, lengths)
    # Unlike NumPy's newer generators, this one is guaranteed to keep its sequence.
    axes = np.random.RandomState(0).standard_normal((matrix.shape[1], PROJECTIONS))
    bits = np.frombuffer(b"".join(seed.to_bytes(16, "little") for seed in seeds), "<i4")
    weights = bits.reshape(-1, PROJECTIONS) / 2**31
    return (weights * ((matrix / lengths) @ axes + np.log(lengths))).sum(axis=0)
