"""Divides the texts of all collections among a few calls of the model."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable

from ..errors import PermanentError
from ._arguments import Vector

PATIENCE_SECONDS = 10.0
"""How long a call may at least hold up other collections. The model has no timeout that we know of, and may hang on one text."""
_HUNG_FACTOR = 4
"""How many times as long as the last one a call must also take to count as hung. A slow model would otherwise get each text twice."""
_MIN_PAUSE_SECONDS = 0.05
_MAX_PAUSE_SECONDS = 1.0
"""Each failure of a single text doubles the pause of all calls. Beyond this, the model counts as down."""


class Job:
    """The texts of one batch, and what has become of them.

    Args:
        is_suspect: Whether the collection's last job has failed.
    """

    def __init__(self, texts: list[str], *, is_suspect: bool) -> None:
        self.texts = deque(texts)
        """The texts that are in no call."""
        self.is_suspect = is_suspect
        self.vectors: dict[str, Vector] = {}
        self.error: BaseException | None = None
        self.calls: list[_Call] = []
        self.size: int | None = None
        """The largest number of texts in one of its calls, once one has failed. It then shares none."""
        self.done = threading.Event()

    def is_ready(self) -> bool:
        return bool(self.texts) and self.error is None and not any(call.is_hung for call in self.calls)


class _Call:
    def __init__(self, parts: dict[Job, list[str]], answers: int) -> None:
        self.parts = parts
        self.texts = [text for texts in parts.values() for text in texts]
        self.answers = answers
        """The model's ``_answers`` when this call has started."""
        self.start = time.monotonic()
        self.is_hung = False


class ModelCalls:
    """Runs jobs in turn, so that a small one does not wait for a backfill. Each call has a thread of its own.

    An exception does not say whether a call was too large, had a bad text, or has met a quota or an outage. A *probe* with a single
    text tells the first two, which smaller calls solve, from the others. Those need a pause, and then calls that are full again.
    """

    def __init__(self, embed: Callable[[list[str]], list[Vector]], max_texts: int, max_calls: int) -> None:
        self._embed = embed
        self._max_texts = max_texts
        self._lock = threading.Lock()
        self._jobs: deque[Job] = deque()
        self._free_calls = max_calls
        self._last_call = 0.0, 1
        """The seconds and the number of texts of the last call that has succeeded."""
        self._answers = 0
        """Counts the successes and the probes. Either makes a probe needless for the calls that were running."""
        self._needs_probe = False
        self._probe: _Call | None = None
        self._is_paused = False
        self._next_pause = _MIN_PAUSE_SECONDS

    def run(self, job: Job) -> None:
        """Return once the job, which must have texts, has all of its vectors or an error."""
        with self._lock:
            self._jobs.append(job)
            self._advance()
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
        if self._probe is call:
            self._probe = None
        if len(call.parts) > 1:
            for job in list(call.parts):
                job.calls.remove(call)
                job.texts.extendleft(reversed(call.parts.pop(job)))
                job.size = self._max_texts
        self._advance()

    def _advance(self) -> None:
        """Start as many calls as there is room for, and end the jobs that are complete."""
        while self._free_calls and not (self._is_paused or self._probe) and (parts := self._take_texts()):
            self._answers += self._needs_probe
            call = _Call(parts, self._answers)
            self._probe, self._needs_probe = call if self._needs_probe else None, False
            self._free_calls -= 1
            for job in parts:
                job.calls.append(call)
            try:
                threading.Thread(target=self._call, args=[call], name="stratalog-model", daemon=True).start()
            except RuntimeError as error:  # The process has too many threads, or is exiting.
                self._release(call)
                for job in parts:
                    job.error = error
        for job in [job for job in self._jobs if not job.calls and (job.error is not None or not job.texts)]:
            self._jobs.remove(job)
            job.done.set()

    def _take_texts(self) -> dict[Job, list[str]]:
        """Take a call's texts from the first job that is ready, and fill it up with whole jobs."""
        ready = [job for job in self._jobs if job.is_ready()]
        if not ready:
            return {}
        if self._needs_probe:
            job = min(ready, key=lambda job: job.is_suspect)
            return {job: [job.texts.popleft()]}
        first = ready[0]
        counts = {first: min(len(first.texts), first.size or self._max_texts, self._max_texts)}
        room = self._max_texts - counts[first] if first.size is None else 0
        for job in ready[1:]:
            if job.size is None and len(job.texts) <= room:
                counts[job] = len(job.texts)
                room -= len(job.texts)
        self._jobs.remove(first)
        self._jobs.append(first)
        return {job: [job.texts.popleft() for _ in range(count)] for job, count in counts.items()}

    def _call(self, call: _Call) -> None:
        pause = None
        try:
            vectors = self._embed(call.texts)
        except BaseException as error:  # noqa: BLE001 - The collection's thread raises it.
            with self._lock:
                pause = self._fail(call, error)
                self._advance()
        else:
            with self._lock:
                self._succeed(call, vectors)
                self._advance()
        if pause is not None:
            time.sleep(pause)
            with self._lock:
                self._is_paused = self._needs_probe = False
                for job in self._jobs:
                    job.size = None
                self._advance()

    def _release(self, call: _Call) -> None:
        self._free_calls += not call.is_hung
        if self._probe is call:
            self._probe = None
        for job in call.parts:
            job.calls.remove(call)

    def _succeed(self, call: _Call, vectors: list[Vector]) -> None:
        is_probe = self._probe is call
        self._release(call)
        self._last_call = time.monotonic() - call.start, len(call.texts)
        self._answers += 1
        self._next_pause = _MIN_PAUSE_SECONDS
        by_text = dict(zip(call.texts, vectors, strict=True))
        for job, texts in call.parts.items():
            job.vectors.update((text, by_text[text]) for text in texts)
            # The size grows again, because the failure that has halved it may have had another cause.
            if job.size is not None and not is_probe:
                job.size += 1

    def _fail(self, call: _Call, error: BaseException) -> float | None:
        """Record a failure, and return the seconds for which this thread is to pause the calls."""
        is_probe, is_permanent = self._probe is call, isinstance(error, PermanentError)
        self._release(call)
        for job, texts in call.parts.items():
            job.texts.extendleft(reversed(texts))
            job.size = min(job.size or self._max_texts, (len(call.texts) + 1) // 2)
        if len(call.texts) > 1:
            self._needs_probe |= call.answers == self._answers and not is_permanent
            return None
        # A quota on requests lets another one pass after a short pause, which a retry of the batch would take much longer to use.
        if is_permanent or not is_probe:
            failed = list(call.parts)
        else:
            failed = list(self._jobs) if self._next_pause > _MAX_PAUSE_SECONDS else []
        for job in failed:
            job.error = job.error or (error if job.texts else None)
        if is_permanent or self._is_paused:
            return None
        pause = min(self._next_pause, _MAX_PAUSE_SECONDS)
        self._is_paused, self._next_pause = True, 2 * pause
        return pause
