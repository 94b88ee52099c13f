"""When the supervisor gives up on a request, with a simulated clock and Chroma."""

from unittest.mock import Mock

import pytest
from stratalog.chroma.store import child as module
from stratalog.chroma.store.child import HANG_SECONDS, MAX_BUSY_SECONDS, Child

WORK_SECONDS = 20
BUDGET = HANG_SECONDS + WORK_SECONDS


@pytest.fixture
def patience(tmp_path, monkeypatch):
    """Return a function that measures how long a Chroma with a share of one core may stay silent."""
    clock, child = Mock(now=0), Child(tmp_path, -1, timeout=30)
    monkeypatch.setattr(module, "time", Mock(monotonic=lambda: clock.now))
    monkeypatch.setattr(module, "longest_queue", lambda _: WORK_SECONDS * module.INDEX_BYTES_PER_SECOND)
    child._answers = lambda: True
    child._stopping = Mock(wait=lambda _: setattr(clock, "now", clock.now + 1))

    def measure(share, state="R", after=0):
        began = clock.now = clock.now + after
        child._requests = {"request": began}
        child._cpu_seconds, child._thread_states = lambda: (clock.now - began) * share, lambda: {state}
        child._watch(Mock(poll=lambda: None))
        return clock.now - began - 1

    return measure


@pytest.mark.parametrize(
    ("share", "state", "expected"),
    [(0, "S", HANG_SECONDS), (0.25, "S", BUDGET), (4, "R", BUDGET), (0.25, "R", 4 * BUDGET)],
)
def test_waiting_for_a_core_is_not_hanging(share, state, expected, patience):
    assert patience(share, state) == expected


def test_interrupted_work_gets_more_time(patience):
    assert [patience(1) for _ in range(3)] == [HANG_SECONDS + factor * WORK_SECONDS for factor in (1, 2, 4)]
    assert patience(1, after=2 * MAX_BUSY_SECONDS) == BUDGET


def test_repeated_hang_is_ended_sooner(patience):
    assert patience(0, "S") > 4 * patience(0, "S")
