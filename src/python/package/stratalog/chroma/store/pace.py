"""Estimates how large a backlog Chroma can apply in a given time."""

from __future__ import annotations

import math
from collections.abc import Sequence

from .batching import Request

MIN_RECORDS = 64
"""A request has a fixed cost, so a smaller one would slow down writers without helping readers."""
MAX_RECORDS = 2048
"""The highest limit per second of lag, in case the next writes cost much more than those that were measured."""


class Pace:
    """Tracks ``limit``, the number of records that Chroma applies in ``seconds``."""

    def __init__(self, seconds: float) -> None:
        self.limit: float = MIN_RECORDS if math.isfinite(seconds) else math.inf
        self._seconds = seconds

    def observe(self, requests: Sequence[Request], elapsed: float) -> None:
        """Note that Chroma took ``elapsed`` seconds for the requests of one round."""
        count = sum(len(request) for request in requests)
        # A quick round with few records only shows the fixed cost.
        if not count or (elapsed <= self._seconds and count < self.limit / 4):
            return
        # Writes without embeddings are far cheaper than those that may follow them.
        growth = 2 if all(request[0].encoding for request in requests) else 1
        ceiling = min(max(self.limit, MIN_RECORDS) * growth, MAX_RECORDS * max(self._seconds, 1))
        measured = count * self._seconds / max(elapsed, 1e-6)
        self.limit = max(min(measured, ceiling), MIN_RECORDS / len(requests))
