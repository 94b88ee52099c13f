"""Distinguishes an outage of Chroma from a write or a collection that will never work.

The error does not tell: Chroma reports a locked database and a filter that is too complex with the same type,
and a request that crashes a server looks like a lost connection. A failure is therefore blamed on a write or
a collection only if it persists while other writes demonstrably succeed.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable

from chromadb.errors import InternalError

from ...records import Operation
from .database import Database, is_corruption

GRACE_SECONDS = 10.0
"""How long a failing write or collection may hold up the others."""
MIN_FAILURES = 5
PROBES = 3
"""The number of consecutive probes that must succeed, so that an unreliable network counts as an outage."""
MAX_WITNESSES = 8


class _Streak:
    """Failures that occurred while Chroma was healthy."""

    def __init__(self) -> None:
        self.count = 0
        self._started = time.monotonic()

    def is_conclusive(self) -> bool:
        return self.count >= MIN_FAILURES and time.monotonic() - self._started >= GRACE_SECONDS


class Triage:
    """Collects evidence about failing requests. Collections are identified by their IDs in Chroma."""

    def __init__(self, database: Database, collections: Callable[[], list[str]]) -> None:
        self._database = database
        self._collections = collections
        self._damaged: dict[str, _Streak] = {}
        self._abandoned: set[str] = set()
        self._write: tuple[int, _Streak] | None = None
        self._last_hopeless = ""

    def is_abandoned(self, id: str) -> bool:
        """Return whether writes to the collection should no longer be retried."""
        return id in self._abandoned

    def abandon(self, id: str) -> None:
        """Note that the collection is missing. The next successful ``check`` reverts this."""
        self._abandoned.add(id)

    def check(self, id: str, operation: Operation, resync: bool = False) -> None:
        """Raise Chroma's error unless the collection accepts writes.

        ``resync`` permits abandoning a collection even if no other one can show that Chroma is healthy.
        """
        try:
            self._database.probe(id, operation)
        except Exception as error:
            if id in self._abandoned:
                raise
            if self._is_isolated(id, operation, error, resync):
                streak = self._damaged.setdefault(id, _Streak())
                streak.count += 1
                if streak.is_conclusive():
                    self._abandoned.add(id)
            else:
                self._damaged.pop(id, None)
            raise
        self._damaged.pop(id, None)
        self._abandoned.discard(id)
        try:
            for _ in range(PROBES - 1):
                self._database.probe(id, operation)
        except Exception:
            self._write = None
            raise

    def is_hopeless(self, seq_id: int, error: Exception) -> bool:
        """Note that a single write failed right after ``check`` passed, and return whether to give it up."""
        if self._database.is_full(error):
            return False
        if self._write is None or self._write[0] != seq_id:
            self._write = (seq_id, _Streak())
        streak = self._write[1]
        streak.count += 1
        # A series of similar writes must not get a grace period each.
        if streak.is_conclusive() or (streak.count >= MIN_FAILURES and repr(error) == self._last_hopeless):
            self._last_hopeless = repr(error)
            return True
        return False

    def _is_isolated(self, id: str, operation: Operation, error: Exception, resync: bool) -> bool:
        """Return whether the failure is confined to the collection, and holds up something else."""
        if self._database.is_full(error) or not self._database.is_reachable():
            return False
        others = [other for other in self._collections() if other != id]
        if is_corruption(error):
            return resync or bool(others)
        others = [other for other in others if other not in self._abandoned]
        # Some of the others may be damaged too, and probing all of them would prolong an outage.
        sample = random.Random().sample(others, min(len(others), MAX_WITNESSES))
        if any(self._is_healthy(other, operation) for other in sample):
            return True
        return resync and isinstance(error, InternalError)

    def _is_healthy(self, id: str, operation: Operation) -> bool:
        try:
            for _ in range(PROBES):
                self._database.probe(id, operation)
        except Exception:
            return False
        return True
