"""Keeps the history within its window."""

from __future__ import annotations

import logging
import math
import threading
import time

from ...ingest import Ingest
from .cache import Cache
from .catalog import CATALOG, Catalog, Point
from .dead_letters import DeadLetters
from .history import COPIES, WRITES, History
from .streams import PRODUCER_SECONDS, naming_cure

logger = logging.getLogger("stratalog")

FOLDS_PER_WINDOW = 10
"""The most folds of a collection within one window. Each copies the whole collection."""
CHECKS_PER_WINDOW = 40
MAX_CHECK_SECONDS = 3600.0
REST_FACTOR = 10
"""The thread's rest after a pass, as a multiple of the time that the pass took."""


class Folder:
    """Folds old writes into copies of their collections, and erases deleted collections."""

    def __init__(self, log: Ingest, catalog: Catalog, cache: Cache, dead_letters: DeadLetters) -> None:
        self.idle = threading.Event()
        self._log = log
        self._notes = log.collection(CATALOG)
        self._catalog = catalog
        self._cache = cache
        self._dead_letters = dead_letters

    def run(self) -> None:
        """Fold at once, and then periodically until the cache is stopping."""
        delay = 0.0
        while not self._cache.stopping.wait(delay):
            self.idle.clear()
            started = time.monotonic()
            try:
                self._forget_producers(time.time())
                with naming_cure(self._log._location):
                    self.fold(time.time())
            except Exception as error:
                logger.warning("could not shorten the history yet: %s", error)
            self.idle.set()
            interval = min(self._catalog.window / CHECKS_PER_WINDOW, MAX_CHECK_SECONDS)
            delay = max(interval, REST_FACTOR * (time.monotonic() - started))

    def fold(self, now: float) -> None:
        """Fold whatever is due at the Unix time ``now``."""
        window = self._catalog.window
        through = Point(unix_micros=(now - window) * 1e6)
        due = Point(unix_micros=through.unix_micros - window / FOLDS_PER_WINDOW * 1e6)
        self._remove_garbage()  # An interrupted fold may have filled the disk.
        try:
            if self._catalog.fold(due, through):
                self._note_purge()
            for key in self._catalog.mentioned.copy():
                try:
                    self._fold_collection(key, due, through)
                except Exception as error:
                    logger.warning("could not shorten the history of collection %s yet: %s", key, error)
        finally:
            self._remove_garbage()

    def _fold_collection(self, key: str, due: Point, through: Point) -> None:
        # Only applied writes are folded, because Chroma may yet reject the others.
        applied = self._cache.state(key).position if key in self._catalog.entries else math.inf
        if (lock := self._cache.history_locks[key]).acquire(blocking=False):
            try:
                for _ in History(self._log, key).fold(
                    due, through._replace(seq_id=applied), self._dead_letters
                ):
                    self._note_purge()
                    if self._cache.stopping.is_set():
                        return
            finally:
                lock.release()

    def _forget_producers(self, now: float) -> None:
        """Keep the log's table of producers small. The previous pass has noted which ones are old by now."""
        noted, seq_id = map(int, self._notes.attributes().get("producers", b"0 0").split())
        if now > noted + 2 * PRODUCER_SECONDS and self._log.stats()["producers"]:
            self._log.forget_producers(seq_id)
            self._notes.set_attribute("producers", b"%d %d" % (now, self._log.committed))

    def _note_purge(self) -> None:
        """Make sure that the log is compacted, even if this process is killed first."""
        if "compact" not in self._notes.attributes():
            self._notes.set_attribute("compact", b"")

    def _remove_garbage(self) -> None:
        """Delete the streams that nothing refers to, and erase what has been purged."""
        for name in self._log.collection_names().values():
            if name.startswith((WRITES, COPIES)):
                key = name.split("/")[2]
                is_replaced = name.startswith(COPIES) and name != History(self._log, key).base().copy
                if is_replaced or key not in self._catalog.mentioned:
                    self._note_purge()
                    stream = self._log.collection(name)
                    stream.cursor("keep").remove()  # It would outlive the deletion.
                    stream.delete()
        for key in self._cache.history_locks.copy().keys() - self._catalog.mentioned.copy():
            del self._cache.history_locks[key]
        if "compact" in self._notes.attributes():
            self._log.compact()
            self._notes.remove_attribute("compact")
