"""Fills the collections that the cache lacks, and replaces others on request."""

from __future__ import annotations

import logging
import math
import threading
import time
from collections import Counter, defaultdict, deque
from collections.abc import Generator, Iterator
from concurrent.futures import Future
from contextlib import closing, nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path

from chromadb.errors import NotFoundError

from ...errors import ClosedError, ConflictError, RetryError
from . import files
from .applier import Applier
from .cache import MAX_FAILURES, OUTAGE_SECONDS, Cache
from .catalog import Catalog, Entry, Point
from .dead_letters import DeadLetters
from .locks import POLL_SECONDS
from .replica import NoRoomError, Replica
from .tasks import Task, running_tasks, warn

logger = logging.getLogger("stratalog")

MAX_OPEN = 4
"""The most fills that can be in progress. Each has a temporary file."""
MAX_ROUNDS = 8
WANTED_SECONDS = 60.0
"""How long a collection keeps its priority after a client has asked for it."""
MAX_FILLS = 30
FILL_PERIOD_SECONDS = 3600.0
"""The period to which ``MAX_FILLS`` applies. That limit stops repairs that do not last."""


class _Superseded(Exception):
    """A fill has to start again, through no fault of its own."""


@dataclass
class _Job:
    size: int
    """The number of records in the history."""
    result: Future[None] | None = None
    """The future that receives the outcome, if the fill was requested."""
    steps: Generator[bool, None, None] | None = None
    uses_chroma: bool = True
    """Each of the ``steps`` yields whether the next one needs the cache to be locked."""
    replica: Replica | None = None
    task: Task | None = None
    needed: int = 0
    """The free bytes that the last attempt needed, if it failed for lack of them."""
    wanted_at: float = -math.inf

    def stop(self) -> None:
        steps, self.steps, self.replica, self.task = self.steps, None, None, None
        if steps:
            with suppress(Exception):  # If the end of the attempt cannot be recorded, it counts as failed.
                steps.close()

    def remaining(self) -> int:
        replica = self.replica
        return (
            self.size - self.size * replica.written // replica.count
            if replica and replica.count
            else self.size
        )


class Filler:
    """Works on one page of one fill at a time: the shortest of those that someone is waiting for."""

    def __init__(
        self, catalog: Catalog, cache: Cache, applier: Applier, dead_letters: DeadLetters, tasks: Path
    ) -> None:
        self.totals = Counter(repairs=0, repair_failures=0)
        self.steps = 0
        """A counter that increases while fills make progress."""
        self.is_tidying = False
        """Whether deleted collections are about to become garbage."""
        self._catalog = catalog
        self._cache = cache
        self._applier = applier
        self._dead_letters = dead_letters
        self._tasks = tasks
        self._lock = threading.Lock()
        self._jobs: dict[str, _Job] = {}
        self._fills: dict[str, deque[float]] = defaultdict(lambda: deque(maxlen=MAX_FILLS))
        self._overall: tuple[Task, int] | None = None
        running_tasks(tasks)

    def request(self, key: str) -> Future[None]:
        """Fill a collection soon, regardless of earlier attempts. If it works, it stays in use meanwhile."""
        with self._cache.locked():
            if (state := self._cache.state(key)).error:
                self._cache.save({key: state._replace(error=None, failures=MAX_FAILURES - 1)})
                self._applier.refresh(key)
            return self.follow(key, wanted_at=math.inf)

    def follow(self, key: str, wanted_at: float = -math.inf) -> Future[None]:
        """Return the outcome of a collection's next fill. The cache must be locked."""
        self._fills.pop(key, None)
        with self._lock:
            job = self._job(key)
            job.result, job.wanted_at = job.result or Future(), max(job.wanted_at, wanted_at)
            self._cache.needs_work.set()
            return job.result

    def want(self, key: str) -> None:
        """Give priority to a collection that has to be filled. This does not block."""
        if job := self._jobs.get(key):
            job.wanted_at = max(job.wanted_at, time.monotonic())

    def describe(self, key: str | None = None) -> str:
        """Say how far the fill of one collection has come, or those of all. This does not block."""
        jobs = self._jobs.copy()
        if key is None:
            if overall := self._overall:
                return str(overall[0])
            key = next(iter(jobs), "")
        if (job := jobs.get(key)) and (task := job.task):
            return str(task)
        return self._cache.troubles.get(key, (0, "Waiting to be filled"))[1]

    def run(self) -> None:
        """Restart Chroma, discard garbage and fill collections until the cache is stopping."""
        cache = self._cache
        try:
            while not cache.stopping.is_set():
                try:
                    delay = self._work()
                except ClosedError:
                    return
                except Exception as error:
                    warn(f"cannot maintain the cache yet: {error}")
                    cache.stopping.wait(OUTAGE_SECONDS)
                    cache.needs_work.set()
                else:
                    cache.needs_work.wait(delay)
        finally:
            with cache.lock.held():  # No further job is added once this has been granted.
                pass
            for key in list(self._jobs):
                self._finish(key, ClosedError("the database was closed"))
            self._report()

    def _work(self) -> float | None:
        """Do one step, and return how long to wait for a change before the next."""
        cache = self._cache
        if cache.needs_work.is_set():
            self.is_tidying = True
            cache.needs_work.clear()
            cache.forget_deleted()
            self.is_tidying = False
            self._applier.forget_deleted()
            self._update_jobs()
        if cache.garbage or not cache.engine.is_running():
            cache.discard_one()
            return 0
        self._report()
        jobs, free, now = self._jobs.copy(), files.free_bytes(cache.engine.directory), time.monotonic()
        is_full = sum(job.steps is not None for job in jobs.values()) >= MAX_OPEN

        def can_start(key: str, job: _Job) -> bool:
            return not (
                is_full or cache.is_waiting(key) or cache.history_locks[key].locked() or job.needed > free
            )

        def rank(key: str) -> tuple[bool, int]:
            return now > jobs[key].wanted_at + WANTED_SECONDS, jobs[key].remaining()

        if ready := [key for key, job in jobs.items() if job.steps or can_start(key, job)]:
            self._step(key := min(ready, key=rank), jobs[key])
            return 0
        return 2 * POLL_SECONDS if jobs else None

    def _job(self, key: str) -> _Job:
        if key not in self._jobs:
            self._jobs[key] = _Job(self._applier.queue(key).history.size())
        return self._jobs[key]

    def _update_jobs(self) -> None:
        for key in self._jobs.copy():
            if not (entry := self._catalog.entries.get(key)):
                self._finish(key, NotFoundError("The collection was deleted"))
            elif error := self._cache.state(key).error:
                self._finish(key, ConflictError(f"{entry.label} could not be filled: {error}"))
        for key in self._fills.keys() - self._catalog.entries.keys():
            self._fills.pop(key, None)
        for key in self._catalog.entries.copy():
            if not ((state := self._cache.state(key)).id or state.error):
                with self._lock:
                    self._job(key)

    def _report(self) -> None:
        """Show the overall progress while several collections are waiting."""
        remaining = sum(job.remaining() for job in self._jobs.copy().values())
        if self._overall and not (self._jobs and remaining <= self._overall[1]):
            self._overall[0].close()
            self._overall = None
        if not self._overall and len(self._jobs) > 1:
            (task := Task(self._tasks)).begin(f"Filling {len(self._jobs)} collections", remaining)
            self._overall = task, remaining
        if self._overall:
            self._overall[0].reach(self._overall[1] - remaining)

    def _step(self, key: str, job: _Job) -> None:
        if not job.steps:
            job.steps, job.uses_chroma = self._fill(key, job), True
        try:
            with self._cache.locked() if job.uses_chroma else nullcontext():
                job.uses_chroma = next(job.steps)
            self.steps += 1
        except StopIteration:
            self._finish(key, None)
        except _Superseded:
            job.stop()
            self._cache.needs_work.set()
        except Exception as error:
            job.stop()
            self.totals["repair_failures"] += 1
            job.needed = error.needed if isinstance(error, NoRoomError) else 0
            if job.result and (self._cache.state(key).id or job.needed):
                self._finish(key, error)
            elif not self._cache.is_waiting(key):  # The attempt could not even be recorded.
                self._cache.troubles[key] = time.monotonic() + OUTAGE_SECONDS, str(error)
            self._cache.needs_work.set()

    def _finish(self, key: str, error: Exception | None) -> None:
        with self._lock:
            job = self._jobs.pop(key)
        job.stop()
        if job.result:
            job.result.set_exception(error) if error else job.result.set_result(None)

    def _fill(self, key: str, job: _Job) -> Generator[bool, None, None]:
        cache, entry, started = self._cache, self._catalog.entry(key), time.monotonic()
        history, old = self._applier.queue(key).history, cache.state(key)
        if not (lock := cache.history_locks[key]).acquire(blocking=False):
            raise _Superseded
        try:
            if old.name and not old.id:  # The fill may need the old collection's room.
                yield False
                is_replaceable = history.is_readable()
                yield True
                if is_replaceable:
                    cache.save({key: cache.state(key)._replace(name="")})
                    raise _Superseded
            with (
                closing(Task(self._tasks)) as job.task,
                closing(
                    Replica(cache.engine, entry, history, old.position, self._dead_letters, job.task)
                ) as job.replica,
            ):
                if job.size:
                    logger.info("filling %s from %d records in the log", entry.label, job.size)
                yield from self._attempt(key, job.replica, job.task)
        finally:
            lock.release()
        self._applier.refresh(key)
        if job.size:
            logger.info("filled %s in %.1f s", entry.label, time.monotonic() - started)

    def _attempt(self, key: str, replica: Replica, task: Task) -> Iterator[bool]:
        cache = self._cache
        tenant, end = cache.engine.tenant, self._end(key)
        self._check_rate(key)
        if not cache.state(key).id:
            cache.begin_attempts({key: 0})
        try:
            yield False
            for _ in replica.read(Point(end[0])):
                yield False
            for _ in self._complete(key, replica, end, task):
                yield True
                if cache.engine.tenant != tenant:
                    raise _Superseded
        except (Exception, GeneratorExit) as error:
            with cache.lock.held():
                self._handle(key, replica, error)
            raise

    def _complete(self, key: str, replica: Replica, end: tuple[int, int], task: Task) -> Iterator[None]:
        """Write the replica and switch to it. The cache is locked between yields."""
        cache = self._cache
        yield
        yield from replica.write()
        for write, error in replica.rejected:
            self._dead_letters.add(replica.entry, write, error)
        for _ in range(MAX_ROUNDS):
            after, end = end, max(end, self._end(key))
            task.begin(f"Catching up on {replica.entry.label}", end[1] - after[1])
            yield from replica.catch_up(after[0], end[0])
            if self._end(key)[1] - end[1] <= self._applier.pace.limit:
                break
        # Reads must not go back in time. The applier handles any writes beyond the old collection's.
        if (old := cache.state(key)).position > end[0]:
            deque(replica.catch_up(end[0], old.position), maxlen=0)
            end = old.position, old.offset
        if _description(self._catalog.entry(key)) != _description(replica.entry):
            raise _Superseded
        self._fills[key].append(time.monotonic())
        self.totals["repairs"] += 1
        cache.save({key: cache.succeeded(key, replica.state._replace(position=end[0], offset=end[1]))})

    def _end(self, key: str) -> tuple[int, int]:
        """Return the SeqId and log offset of the last write for a fill. The applier decides, if it can."""
        if (state := self._cache.state(key)).id:
            return state.position, state.offset
        _, newest, next_offset = self._applier.queue(key).history.writes.positions()
        return newest, next_offset - 1

    def _check_rate(self, key: str) -> None:
        if len(fills := self._fills[key]) == MAX_FILLS and time.monotonic() < fills[0] + FILL_PERIOD_SECONDS:
            error = f"it was damaged {MAX_FILLS} times within an hour"
            self._cache.save({key: self._cache.state(key)._replace(error=error, failures=MAX_FAILURES)})
            raise _Superseded

    def _handle(self, key: str, replica: Replica, error: Exception | GeneratorExit) -> None:
        """End an attempt that has not succeeded. The cache must be locked."""
        cache = self._cache
        cache.garbage.add(replica.name)
        is_deleted = key not in self._catalog.entries
        if is_deleted or cache.stopping.is_set() or isinstance(error, _Superseded | GeneratorExit):
            cache.save({key: cache.state(key)})
        elif not cache.state(key).id:
            cache.blame(key, error)
        else:
            # The failure of a replacement says nothing about the collection that is in use.
            fault = cache.diagnose(error, replica.state)
            raise RetryError(
                f"the repair of {replica.entry.label} failed: {fault.reason if fault else error}"
            )


def _description(entry: Entry) -> object:
    """Return the parts of an entry that Chroma has to know when a collection is created."""
    return entry.metadata, entry.configuration, entry.index_settings()
