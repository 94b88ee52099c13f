"""Replaces one collection with a rebuild from its history, while the database is in use.

The replacement is filled and verified under a temporary name. One catalog event then gives it the collection's
key, which also ends a quarantine. What is left to do after a crash follows from Chroma's list of collections.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import Counter, deque
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, groupby

import httpx
from chromadb.errors import InternalError, NotFoundError

from ...errors import ClosedError, ConflictError, RetryError
from .background import Background
from .binding import Binding
from .catalog import Catalog, Entry, Quarantine
from .database import PAGE_RECORDS, Database, is_temporary, lacks_vectors, temporary_name, unused_id
from .dead_letters import DeadLetters
from .files import stored_records
from .fingerprint import DIFFERENT_EMBEDDINGS, DIFFERENT_LISTS, Fingerprint
from .progress import OwnedProgress
from .rebuild import verify
from .replay import Replay, find_sources
from .replica import Replica
from .streams import Streams, split_id
from .survey import ADVICE, Evidence, Expectation, observe_damaged
from .survivors import Write, as_result, coalesce

logger = logging.getLogger("stratalog")

MAX_FAILURES = 3
"""This does not count attempts that were interrupted, for example by a restart of Chroma."""
MAX_ATTEMPTS = 30
ATTEMPT_SECONDS = 3600.0
"""The period for ``MAX_ATTEMPTS``, which also stops repairs that crash Chroma or that do not last."""
RETRY_SECONDS = 0.5
DISK_SECONDS = 10.0
MAX_ROUNDS = 8
PAUSE_SECONDS = 0.3
"""The applier is paused for the last round of catching up, once a round takes no longer than this."""
LOCK_SECONDS = 5.0
SETTLE_SECONDS = 30.0
POLL_SECONDS = 0.01


@dataclass
class _Job:
    result: Future[None] = field(default_factory=Future)
    failures: int = 0
    outrun: bool = False
    """Whether writes arrive faster than the replacement catches up."""


class Repairer:
    """Repairs the collections of one database."""

    def __init__(
        self,
        streams: Streams,
        database: Database,
        catalog: Catalog,
        progress: OwnedProgress,
        binding: Binding,
        background: Background,
    ) -> None:
        self.totals = Counter(repairs=0, repair_failures=0)
        self.abandoned: dict[str, Exception] = {}
        """The last error of each quarantined collection that only ``request`` tries again."""
        self._streams = streams
        self._database = database
        self._catalog = catalog
        self._progress = progress
        self._binding = binding
        self._background = background
        self._dead_letters = DeadLetters(streams.dead_letters, catalog)
        self._lock = threading.Lock()
        self._started = False
        self._sweeps = Counter[str]()
        self._jobs: dict[str, _Job] = {}
        self._attempts: dict[str, deque[float]] = {}

    def start(self) -> None:
        self._started = True
        self.resume()

    def resume(self) -> None:
        """Remove leftovers and repair the quarantined collections, in the background."""
        if self._started:
            self._background.maintenance.submit(self._sweep)
            with self._lock:
                for key in self._binding.quarantined():
                    if self._catalog.has_history(key) and key not in self.abandoned:
                        self._schedule(key)

    def request(self, key: str) -> Future[None]:
        """Start a repair regardless of earlier attempts, or return the one in progress."""
        with self._lock:
            self.abandoned.pop(key, None)
            self._attempts.pop(key, None)
            return self._schedule(key)

    def is_outrun(self, key: str) -> bool:
        """Return whether the collection's writers have to wait for its repair to finish."""
        return (job := self._jobs.get(key)) is not None and job.outrun

    def rename(self) -> None:
        """Give each replacement the name of its collection. No request may use names meanwhile."""
        database, binding = self._database, self._binding
        models = database.models()
        holders = {model.name: id for id, model in models.items()}
        for id, model in models.items():
            if is_temporary(model.name) and not binding.is_hidden(id, model.name):
                name = self._catalog.entries[key := binding.key(id)].name
                if (holder := holders.get(name, id)) != id:
                    if binding.key(holder) == key:
                        database.modify(holder, new_name=temporary_name())
                    else:  # A client that bypasses the log has taken the name.
                        name = f"{name[:400]}-{key}"
                database.modify(id, new_name=name)

    def _schedule(self, key: str) -> Future[None]:
        if key not in self._jobs:
            self._jobs[key] = _Job()
            self._background.maintenance.submit(partial(self._run, key))
        return self._jobs[key].result

    def _run(self, key: str) -> None:
        job, label, started = self._jobs[key], self._binding.label(key), time.monotonic()
        retry = partial(self._background.maintenance.submit, partial(self._run, key))
        attempts = self._attempts.setdefault(key, deque(maxlen=MAX_ATTEMPTS))
        if self._catalog.entries[key].state == "deleted":
            return self._finish(key, NotFoundError(f"{label} was deleted"))
        if len(attempts) == MAX_ATTEMPTS and started - attempts[0] < ATTEMPT_SECONDS:
            return self._finish(key, RetryError(f"there were {MAX_ATTEMPTS} attempts within an hour"))
        if not self._database.is_reachable():
            return retry(RETRY_SECONDS)
        if self._database.is_full():
            logger.warning("the repair of %s is waiting for disk space", label)
            return retry(DISK_SECONDS)
        attempts.append(started)
        logger.info("repairing %s", label)
        try:
            self._repair(key, job)
        except ClosedError:
            raise
        except Exception as error:
            logger.warning("an attempt to repair %s failed: %r", label, error)
            self.totals["repair_failures"] += 1
            job.failures += not isinstance(error, RetryError | httpx.TransportError)
            if job.failures == MAX_FAILURES or isinstance(error, ConflictError):
                return self._finish(key, error)
            return retry(RETRY_SECONDS * 4**job.failures)
        else:
            logger.info("repaired %s in %.1f s", label, time.monotonic() - started)
            self.totals["repairs"] += 1
        finally:
            job.outrun = False
            self._sweep()
        self._finish(key, None)

    def _finish(self, key: str, error: Exception | None) -> None:
        with self._lock:
            result = self._jobs.pop(key).result
            if error and self._binding.quarantine(key):
                self.abandoned[key] = error
        if error:
            logger.error("gave up repairing %s: %s", self._binding.label(key), error)
            result.set_exception(error)
        else:
            result.set_result(None)
            self.resume()  # The replacement may have been quarantined already.

    def _repair(self, key: str, job: _Job) -> None:
        started = time.monotonic()
        damage = self._binding.quarantine(key)
        original = self._observe(key, damage) if damage else []
        entry, id, position = self._fill(key, original)
        if damage and self._observe(key, damage) != original:
            raise RetryError("the damaged collection has changed")
        previous = time.monotonic() - started
        for _ in range(MAX_ROUNDS):
            started = time.monotonic()
            position = self._catch_up(key, id, position)
            if (elapsed := time.monotonic() - started) <= PAUSE_SECONDS:
                break
            job.outrun, previous = job.outrun or elapsed > previous / 2, elapsed
        if not damage:
            job.outrun = False  # From here on, the applier waits for the replacement.
            position = self._compare(key, id, position)
        with self._background.names.closed(LOCK_SECONDS):
            with self._progress.lock(timeout=LOCK_SECONDS):
                self._catch_up(key, id, position)
                self._switch(key, id, entry)
            while True:
                try:
                    return self.rename()
                except Exception as error:
                    logger.warning("could not rename %s yet: %r", self._binding.label(key), error)
                    self._background.sleep(RETRY_SECONDS)

    def _is_opaque(self, id: str) -> bool:
        """Return whether a collection can be read neither from Chroma's files nor through its API."""
        if self._database.directory or not (quarantine := self._catalog.quarantines.get(id)):
            return False
        return not lacks_vectors(InternalError(quarantine["reason"]))

    def _observe(self, key: str, quarantine: Quarantine) -> list[Expectation]:
        """Read a damaged collection, which may have writes that bypassed the log."""
        database, id = self._database, self._binding.id(key)
        if self._is_opaque(id):
            label = self._binding.label(key)
            logger.warning("%s may have writes that bypassed the log, so Chroma keeps it with ID %s", label, id)
            return []
        pages = database.pages(id, embeddings=False)
        if database.directory:
            pages = map(as_result, stored_records(database.directory, id))
        return [observe_damaged(pages, key, quarantine, self._streams.writes, self._background.sleep)]

    def _fill(self, key: str, expected: list[Expectation]) -> tuple[Entry, str, int]:
        """Create and verify a replacement. Return the entry that it has, its ID and its last SeqId."""

        def check(*_: int) -> None:
            self._background.sleep()

        streams, database = self._streams, self._database
        catalog, end = Catalog(streams), self._progress.state.position
        if not (source := find_sources(streams, catalog).get(key)):
            raise ConflictError("the collection was deleted, or part of its history was purged")
        with Replay(streams, catalog, {key: source}, end) as replay:
            replay.run(end, [*Evidence(streams).through(end)[0], *expected], check)
            # Damage causes these two differences as well. `_compare` decides for a working collection.
            if (difference := replay.differences.get(key)) in (DIFFERENT_EMBEDDINGS, DIFFERENT_LISTS):
                logger.warning("%s has %s than its history", self._binding.label(key), difference)
            elif difference:
                raise self._bypassed(key, difference)
            entry = catalog.entries[key].effective(catalog.spaces.get(key))
            replica = Replica(database, entry._replace(name=database.reserve_name()), replay.survivors, key)
            replica.update(check)
            for write, error in (*replay.rejected, *replica.rejected):
                if replay.is_proven(key, write.seq_id):
                    raise error
                with self._progress.lock():
                    self._dead_letters.add(write, f"{type(error).__name__}: {error}", in_history=False)
            if replica.rejected:
                raise RetryError("the replacement can be verified only without the rejected writes")
            for problem in verify(database, catalog, replay, {key: replica}, check):
                raise RuntimeError(problem.partition("; ")[0])
        return catalog.entries[key], replica.id, end

    def _catch_up(self, key: str, id: str, after: int) -> int:
        """Send the replacement the writes that the applier has passed since ``after``, and return the last."""
        last = self._progress.state.position
        rejected = {letter.seq_id for letter in self._dead_letters if not letter.in_history}
        for batch in self._streams.writes.batches(after, last):
            writes = (write for write in batch if split_id(write)[0] == key and write.seq_id not in rejected)
            for are_filters, group in groupby(map(Write.of, writes), lambda write: write.id == key):
                self._background.sleep()
                if are_filters:
                    requests = [[write] for write in group]
                else:
                    # The writers of a quarantined collection are not held to the pace of single requests.
                    run = list(group)
                    present = self._database.select(id, ids=list({split_id(write)[1] for write in run}))
                    requests = coalesce(run, {f"{key}/{record}" for record in present})
                for request in requests:
                    self._database.write(id, request)
        return last

    def _compare(self, key: str, id: str, position: int) -> int:
        """Raise unless the replacement has the records of a working collection. Return its last SeqId."""
        database, original = self._database, self._binding.id(key)
        # The applier runs between pages. Its deletes move records only to pages that are still to come.
        for offset in reversed(range(0, database.count(original) + 1, PAGE_RECORDS)):
            read = partial(database.page, original, limit=PAGE_RECORDS, offset=offset)
            with self._settled(key):
                position = self._catch_up(key, id, position)
                self._compare_sizes(key, id)
                try:
                    page = read()
                except InternalError:
                    page = read(embeddings=False)
            if page["ids"]:
                found = Fingerprint.of_pages([page], embeddings=page["embeddings"] is not None)
                expected = Fingerprint.of_pages([database.page(id, ids=page["ids"])])
                # A difference in the IDs says more than the sizes of two pages.
                difference = found.difference(expected, margin=PAGE_RECORDS)
                if difference == DIFFERENT_LISTS and self._catalog.may_have_stale_lists():
                    logger.warning("%s has %s than its history", self._binding.label(key), difference)
                elif difference:
                    raise self._bypassed(key, difference)
        return position

    def _compare_sizes(self, key: str, id: str) -> None:
        if (found := self._database.count(self._binding.id(key))) != (expected := self._database.count(id)):
            raise self._bypassed(key, f"{found} records instead of {expected}")

    def _is_settled(self, key: str) -> bool:
        """Return whether a collection has exactly the writes that the paused applier has passed."""
        state = self._progress.state
        in_doubt = chain.from_iterable(self._streams.writes.batches(state.position, state.sent))
        return not self._binding.quarantine(key) and all(split_id(write)[0] != key for write in in_doubt)

    @contextmanager
    def _settled(self, key: str) -> Iterator[None]:
        """Pause the applier once it is not in the middle of a write to a collection."""
        deadline = time.monotonic() + SETTLE_SECONDS
        while time.monotonic() < deadline and not self._binding.quarantine(key):
            self._background.sleep(POLL_SECONDS)
            with self._progress.lock():
                if self._is_settled(key):
                    yield
                    return
        raise RetryError("Chroma has failed to apply a write to the collection")

    def _switch(self, key: str, id: str, built: Entry) -> None:
        database, state = self._database, self._progress.state
        if not (model := self._binding.models().get(key)):
            raise NotFoundError("the collection was deleted")
        self._catalog.update(key, lambda entry: entry.updated(model))
        entry = self._catalog.entries[key]
        if entry.index_settings() != built.index_settings() or entry.configuration != built.configuration:
            raise RetryError("the collection's configuration has changed")
        if self._is_settled(key):
            self._compare_sizes(key, id)
        database.modify(id, new_metadata=entry.metadata or None)
        # After a crash, `Checkpoint` would take any other last write for one that bypassed the log.
        database.collection(id).delete([unused_id()])
        database.sync()
        self._catalog.replace(key, id, state.generation)

    def _sweep(self) -> None:
        """Delete the replaced collections, and what interrupted repairs and examinations have left."""
        if not self._database.had_temporaries:
            return
        try:
            with self._background.trials:  # An examination has a temporary collection of its own.
                models = self._database.models()
            for id, model in models.items():
                if is_temporary(model.name) and self._binding.is_hidden(id, model.name):
                    if self._is_opaque(id) and self._binding.key(id) in self._catalog.existing():
                        continue
                    self._sweeps[id] += 1
                    may_load = not self._is_opaque(id) and self._sweeps[id] <= MAX_FAILURES
                    self._database.discard(id, model.name, may_load)
                    del self._sweeps[id]
        except Exception as error:
            logger.debug("could not delete a temporary collection yet: %r", error)
            self._background.maintenance.submit(self._sweep, RETRY_SECONDS)

    def _bypassed(self, key: str, difference: str) -> ConflictError:
        advice = "" if self._binding.quarantine(key) else f"; {ADVICE}"
        return ConflictError(f"the collection was changed outside the log: it has {difference}{advice}")
