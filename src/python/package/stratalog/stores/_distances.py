"""How a search compares vectors."""

from __future__ import annotations

from typing import Literal

Distance = Literal["cosine", "l2", "inner_product"]
"""How a search compares vectors: by one minus their cosine, their Euclidean distance, or their negated inner product."""
