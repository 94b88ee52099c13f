"""Checksums of a collection's records, which do not depend on their order.

Chroma does not return numbers exactly. It rescales the vectors of a cosine index, and its JSON parser can
change the last bits of a float, again each time that a record is copied. Numbers are therefore added up with
pseudo-random weights, and the sums are compared with a tolerance.
"""

from __future__ import annotations

import json
import math
import struct
from collections.abc import Callable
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


class Fingerprint(NamedTuple):
    """Summarizes a collection in constant space. Fields that were not computed are ``None``."""

    records: int
    digest: int | None = None
    """Covers IDs, documents, URIs, and metadata other than the values of floats."""
    floats: int = 0
    float_weights: int = 0
    vectors: list[float] | None = None

    @classmethod
    def of(cls, database: Database, id: str, on_page: Callable[[], object] = lambda: None) -> Fingerprint:
        """Read a whole collection, without its vectors if they are unreadable."""
        try:
            return cls._scan(database, id, on_page, embeddings=True)
        except InternalError:
            return cls._scan(database, id, on_page, embeddings=False)

    def difference(self, expected: Fingerprint, margin: float = 0) -> str | None:
        """Describe how this differs from ``expected``. The sizes may differ by ``margin`` records."""
        if abs(self.records - expected.records) > margin:
            return f"{self.records} records instead of {expected.records}"
        if self.digest is None or expected.digest is None:
            return None
        if self.digest != expected.digest:
            return "different IDs, documents or metadata"
        if abs(self.floats - expected.floats) > FLOAT_TOLERANCE * self.float_weights:
            return "different metadata"
        if self.vectors is not None and expected.vectors is not None:
            if math.dist(self.vectors, expected.vectors) > VECTOR_TOLERANCE * math.sqrt(self.records):
                return "different embeddings"
        return None

    @classmethod
    def _scan(
        cls, database: Database, id: str, on_page: Callable[[], object], embeddings: bool
    ) -> Fingerprint:
        records = digest = floats = float_weights = 0
        vectors = np.zeros(PROJECTIONS)
        for page in database.pages(id, embeddings):
            on_page()
            seeds = []
            for *fields, metadata in zip(page["ids"], page["documents"], page["uris"], page["metadatas"]):
                numbers: list[float] = []
                items = [(key, _without_floats(metadata[key], numbers)) for key in sorted(metadata or {})]
                seeds.append(seed := _hash(json.dumps([fields, items], default=repr)))
                digest = (digest + seed) % 2**128
                for index, number in enumerate(numbers):
                    weight = 2**16 + _hash(f"{seed} {index}") % 2**16
                    floats += weight * struct.unpack("<q", struct.pack("<d", number + 0.0))[0]
                    float_weights += weight
            records += len(seeds)
            if embeddings and seeds:
                vectors += _project(page["embeddings"], seeds)
        return cls(records, digest, floats, float_weights, vectors.tolist() if embeddings else None)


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
    lengths = np.maximum(np.linalg.norm(matrix, axis=1, keepdims=True), 1e-30)
    # Unlike NumPy's newer generators, this one is guaranteed to keep its sequence.
    axes = np.random.RandomState(0).standard_normal((matrix.shape[1], PROJECTIONS))
    bits = np.frombuffer(b"".join(seed.to_bytes(16, "little") for seed in seeds), "<i4")
    weights = bits.reshape(-1, PROJECTIONS) / 2**31
    return (weights * ((matrix / lengths) @ axes + np.log(lengths))).sum(axis=0)
