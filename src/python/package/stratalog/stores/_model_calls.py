"""Divides the texts of all collections among a few calls of the model."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable
from itertools import islice

from ._arguments import Vector

PATIENCE_SECONDS = 10.0
"""How long a call may at least hold up other collections. The model has no timeout that we know of, and may hang on one text."""
_HUNG_FACTOR = 4
"""How many times as long as the last one a call must also take to count as hung. A slow model would otherwise get each text twice."""


class Job:
    """The texts of one batch, and what has become of them.

    Args:
        is_suspect: Whether the collection's last job has failed.
    """

    def __init__(self, texts: list[str], *, is_suspect: bool) -> None:
        self.texts = deque(texts)
        """The texts that are in no call."""
        self.vectors: dict[str, Vector] = {}
        self.error: BaseException | None = None
        self.calls: list[_Call] = []
        self.size = len(texts)
        """The largest number of texts in one of its calls."""
        self.shares = not is_suspect
        self.is_probing = is_suspect
        """Whether its next call has a single text, whose failure ends the job. An outage thus costs few calls."""
        self.done = threading.Event()

    def is_ready(self) -> bool:
        is_held = any(self.is_probing or call.is_hung for call in self.calls)
        return bool(self.texts) and self.error is None and not is_held


class _Call:
    def __init__(self, parts: dict[Job, list[str]]) -> None:
        self.parts = parts
        self.texts = [text for texts in parts.values() for text in texts]
        self.start = time.monotonic()
        self.is_hung = False


class ModelCalls:
    """Runs jobs in turn, so that a small one does not wait for a backfill. Each call has a thread of its own."""

    def __init__(self, embed: Callable[[list[str]], list[Vector]], max_texts: int, max_calls: int) -> None:
        self._embed = embed
        self._max_texts = max_texts
        self._lock = threading.Lock()
        self._jobs: deque[Job] = deque()
        self._free_calls = max_calls
        self._last_call = 0.0, 1
        """The seconds and the number of texts of the last call that has succeeded."""

    def run(self, job: Job) -> None:
        """Return once the job, which must have texts, has all of its vectors or an error."""
        with self._lock:
            self._jobs.append(job)
            self._advance([])
        while not job.done.wait(PATIENCE_SECONDS):
            with self._lock:
                for call in [call for call in job.calls if self._has_just_hung(call)]:
                    self._give_up_on(call)

    def _has_just_hung(self, call: _Call) -> bool:
        seconds, texts = self._last_call
        patience = max(PATIENCE_SECONDS, _HUNG_FACTOR * seconds * max(1, len(call.texts) / texts))
        return not call.is_hung and time.monotonic() - call.start >= patience

    def _give_up_on(self, call: _Call) -> None:
        """Make room for another call. The jobs that have shared this one each get their own."""
        call.is_hung = True
        self._free_calls += 1
        jobs = list(call.parts)
        if len(jobs) > 1:
            for job in jobs:
                job.calls.remove(call)
                job.texts.extendleft(reversed(call.parts.pop(job)))
                job.shares = False
        self._advance(jobs)

    def _advance(self, changed: list[Job]) -> None:
        """End those of the changed jobs that are complete, and start as many calls as there is room for."""
        for job in changed:
            if not job.calls and (job.error is not None or not job.texts):
                self._jobs.remove(job)
                job.done.set()
        while self._free_calls and (parts := self._take_texts()):
            call = _Call(parts)
            self._free_calls -= 1
            for job in parts:
                job.calls.append(call)
            try:
                threading.Thread(target=self._call, args=[call], name="stratalog-model", daemon=True).start()
            except RuntimeError as error:  # The process has too many threads, or is exiting.
                self._finish(call, error)

    def _take_texts(self) -> dict[Job, list[str]]:
        """Take a call's texts from the first job that is ready, and fill it up with whole jobs."""
        ready = [job for job in self._jobs if job.is_ready()]
        if not ready:
            return {}
        first = ready[0]
        counts = {first: 1 if first.is_probing else min(len(first.texts), first.size, self._max_texts)}
        room = self._max_texts - counts[first] if first.shares else 0
        for job in ready[1:]:
            if job.shares and len(job.texts) <= room:
                counts[job] = len(job.texts)
                room -= len(job.texts)
        self._jobs.remove(first)
        self._jobs.append(first)
        return {job: [job.texts.popleft() for _ in range(count)] for job, count in counts.items()}

    def _call(self, call: _Call) -> None:
        outcome: list[Vector] | BaseException
        try:
            outcome = self._embed(call.texts)
        except BaseException as error:  # noqa: BLE001 - The collection's thread raises it.
            outcome = error
        with self._lock:
            self._finish(call, outcome)

    def _finish(self, call: _Call, outcome: list[Vector] | BaseException) -> None:
        self._free_calls += not call.is_hung
        for job in call.parts:
            job.calls.remove(call)
        if isinstance(outcome, BaseException):
            for job, texts in call.parts.items():
                job.texts.extendleft(reversed(texts))
                job.size = min(job.size, (len(call.texts) + 1) // 2)
                job.shares, job.is_probing = False, True
                if len(call.texts) == 1:
                    job.error = outcome
        else:
            self._last_call = time.monotonic() - call.start, len(call.texts)
            vectors = iter(outcome)
            for job, texts in call.parts.items():
                job.vectors.update(zip(texts, islice(vectors, len(texts)), strict=True))
                # The size grows again, because the failure that has halved it may have had another cause.
                job.size += not job.is_probing
                job.is_probing = False
        self._advance(list(call.parts))
