"""How a search compares vectors."""

from __future__ import annotations

from typing import Literal

import numpy as np
import numpy.typing as npt

from ._arguments import Vector

Distance = Literal["cosine", "l2", "inner_product"]
"""How a search compares vectors: by one minus their cosine, their Euclidean distance, or their negated inner product."""


def exact_distances(distance: Distance, vector: Vector, embeddings: npt.ArrayLike) -> npt.NDArray[np.float64]:
    """Return the distance of each embedding from a vector. The embeddings may be joined in one dimension."""
    query = vector.astype(float)
    rows = np.asarray(embeddings, float).reshape(-1, len(query))
    if distance == "l2":
        return _lengths(rows - query)
    products: npt.NDArray[np.float64] = np.einsum("ij,j->i", rows, query)
    if distance == "inner_product":
        return -products
    lengths = np.linalg.norm(query) * _lengths(rows)
    return 1 - products / np.where(lengths == 0, 1, lengths)


def _lengths(vectors: npt.NDArray[np.float64]) -> npt.NDArray[np.float64]:
    lengths: npt.NDArray[np.float64] = np.sqrt(np.einsum("ij,ij->i", vectors, vectors))
    return lengths
