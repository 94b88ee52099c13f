"""Distinguishes a damaged collection from an outage of Chroma, and quarantines it.

The error does not tell: Chroma cannot load an index without file descriptors either, and a request that
crashes a server looks like a lost connection. A collection is therefore blamed only if a test fails
repeatedly, while a new collection works in between.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import Literal, TypeVar

import httpx
from chromadb.errors import InternalError

from ...errors import ClosedError
from .background import POLL_SECONDS, Background
from .binding import Binding
from .catalog import Catalog, Quarantine
from .database import PAGE_RECORDS, Database, lacks_vectors
from .progress import OwnedProgress

logger = logging.getLogger("stratalog")

T = TypeVar("T")
Symptom = Literal["none", "error", "missing vectors", "no reply"]

FAILURES = (InternalError, httpx.TransportError)
"""What a request to a damaged collection can raise."""
TRIALS = 2
"""A collection without history gets one more, because no repair undoes a wrong verdict."""
SAMPLES = 8
READ_ATTEMPTS = 3
VERDICT_SECONDS = 5.0
"""How long a failed read waits to learn whether a repair will let it succeed."""
REST_FACTOR = 10
"""Clients can provoke scans, so a collection rests for this many times as long as its last one took."""


class Triage:
    """Examines the collections of one database. ``on_verdict`` follows an examination with a failure."""

    def __init__(
        self,
        database: Database,
        catalog: Catalog,
        progress: OwnedProgress,
        binding: Binding,
        background: Background,
        on_verdict: Callable[[], None],
    ) -> None:
        self.closing = threading.Event()
        self._database = database
        self._catalog = catalog
        self._progress = progress
        self._binding = binding
        self._background = background
        self._on_verdict = on_verdict
        self._pending: set[tuple[str, Symptom]] = set()
        self._loaded: dict[str, int] = {}
        """The value of ``Database.starts`` at each collection's last use."""
        self._next_scan: dict[str, float] = {}

    def note_use(self, key: str) -> None:
        """Test a collection whenever Chroma has to load it. Missing vectors cause no error in most requests."""
        if self._loaded.get(key) != self._database.starts:
            self._loaded[key] = self._database.starts
            if self._catalog.has_history(key) and self._catalog.entries[key].dimension:
                self._submit(key, "none")

    def report(self, key: str, error: Exception) -> None:
        """Examine a collection in the background, because a read has failed."""
        if lacks_vectors(error):
            if self._catalog.has_history(key) and time.monotonic() >= self._next_scan.get(key, 0):
                self._submit(key, "missing vectors")
        elif isinstance(error, InternalError):
            self._submit(key, "error")
        elif not isinstance(error, httpx.ConnectError):
            self._submit(key, "no reply")

    def is_suspected(self, key: str, failed_at: float = -math.inf) -> bool:
        """Return whether a read should await a verdict, because it could crash Chroma or has just failed."""
        failed = time.monotonic() < failed_at + VERDICT_SECONDS
        symptoms: list[Symptom] = ["no reply", "error", "missing vectors"] if failed else ["no reply"]
        return any((key, symptom) in self._pending for symptom in symptoms)

    def read(self, key: str, function: Callable[[str], T]) -> T | None:
        """Call ``function`` with the collection's ID, or return ``None`` if it is or gets quarantined."""
        attempts = READ_ATTEMPTS
        while not self._binding.quarantine(key):
            try:
                return function(self._binding.id(key))
            except FAILURES as error:
                attempts -= 1
                if not attempts or (isinstance(error, httpx.ConnectError) and not self._database.child):
                    raise
                if not lacks_vectors(error):
                    self.examine(key, self.sample)
                elif self._catalog.has_history(key):
                    self._scan(key)
                else:
                    raise
        return None

    def examine(self, key: str, test: Callable[[str], object]) -> None:
        """Return once ``test`` passes on the collection's ID, or it is quarantined. Raises if neither holds."""
        self._wait_for_chroma()
        has_history, failures = self._catalog.has_history(key), 0
        try:
            # Chroma can fail a read that overlaps with a write, so the applier has to pause.
            with self._progress.lock(), self._background.trials:
                id = self._binding.id(key)
                while not self._binding.quarantine(key) and (error := self._trial(id, test, has_history)):
                    failures += 1
                    if failures == TRIALS + (not has_history):
                        self._quarantine(key, error)
                    self._wait_for_chroma()
                    if not self._binding.quarantine(key):
                        self._database.check_health()
        finally:
            if failures:
                self._on_verdict()

    def sample(self, id: str) -> None:
        """Read and query a few records from all over a collection."""
        count = self._database.count(id)
        for offset in range(0, count, count // SAMPLES + 1):
            self._database.check_index(id, offset, SAMPLES)

    def _trial(self, id: str, test: Callable[[str], object], has_history: bool) -> Exception | None:
        """Return the test's error if the collection may be its cause, and raise any other."""
        database = self._database
        try:
            test(id)
        except InternalError as error:
            if lacks_vectors(error) and not has_history:
                return None  # The collection harms no other, and its owner may want to save what is left.
            if database.lacks_resources(id, error):
                raise
            return error
        except httpx.ConnectError:
            raise
        except Exception as error:
            # A network can lose requests too, so a distant Chroma must be seen to have gone down.
            crashed = isinstance(error, httpx.TransportError) if database.child else not database.is_reachable()
            if not crashed or database.lacks_resources(id, error):
                raise
            return error
        return None

    def _quarantine(self, key: str, error: Exception) -> None:
        reason = str(error) if isinstance(error, InternalError) else "it crashes or hangs Chroma"
        state = self._progress.state
        quarantine = Quarantine(reason=reason, applied=state.position, sent=state.sent)
        self._catalog.set_quarantine(self._binding.id(key), quarantine)
        logger.error("quarantined %s: %s", self._binding.label(key), reason)

    def _wait_for_chroma(self) -> None:
        while not self._database.is_reachable():
            self._background.sleep(POLL_SECONDS)
            if self.closing.is_set():
                raise ClosedError("the client was closed")

    def _submit(self, key: str, symptom: Symptom) -> None:
        if (key, symptom) not in self._pending:
            self._pending.add((key, symptom))
            worker = self._background.maintenance if symptom == "missing vectors" else self._background.checks
            worker.submit(partial(self._check, key, symptom))

    def _check(self, key: str, symptom: Symptom) -> None:
        try:
            if symptom == "missing vectors":
                self._scan(key)
            elif symptom == "none":
                self._screen(key, [self.sample])
            else:
                self.examine(key, self.sample)
        except Exception as error:
            self._loaded.pop(key, None)
            logger.debug("could not examine %s: %r", self._binding.label(key), error)
        finally:
            self._pending.discard((key, symptom))

    def _scan(self, key: str) -> None:
        if not self._binding.quarantine(key):
            started, id = time.monotonic(), self._binding.id(key)
            offsets = range(0, self._database.count(id), PAGE_RECORDS)
            self._screen(key, (partial(self._database.check_index, offset=offset) for offset in offsets))
            if not self._binding.quarantine(key):
                self._next_scan[key] = time.monotonic() + REST_FACTOR * (time.monotonic() - started)

    def _screen(self, key: str, tests: Iterable[Callable[[str], object]]) -> None:
        """Run tests without pausing the applier, and examine the collection with those that fail."""
        for test in tests:
            self._background.sleep()
            if self._binding.quarantine(key) or self.is_suspected(key):
                return
            try:
                test(self._binding.id(key))
            except FAILURES:
                self.examine(key, test)
