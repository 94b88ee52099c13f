"""When the supervisor gives up on a request, with a simulated clock and Chroma."""

from unittest.mock import Mock

import pytest
from stratalog.chroma.store import child as module
from stratalog.chroma.store.child import HANG_SECONDS, MAX_PATIENCE, READ_BYTES_PER_SECOND, Child


@pytest.fixture
def patience(tmp_path, monkeypatch):
    """Return a function that measures how long a request may stay unanswered after ``answered`` others."""
    child = Child(tmp_path, -1, timeout=30)
    monkeypatch.setattr(module, "POLL_SECONDS", 1)

    def measure(answered=0):
        def wait(_):
            polls.append(child._requests.pop(0) if len(child._requests) > 1 else None)

        polls, child._requests, child._stopping = [], list(range(answered + 1)), Mock(wait=wait)
        child._watch(Mock(poll=lambda: None))
        return len(polls) - max(answered, 1) - 1

    return measure


def test_each_request_has_its_own_time(patience):
    assert patience(answered=500) == HANG_SECONDS


def test_large_files_get_more_time(patience, tmp_path):
    with (tmp_path / "chroma.sqlite3").open("wb") as file:
        file.truncate(20 * READ_BYTES_PER_SECOND)
    assert patience() == HANG_SECONDS + 20


def test_interrupted_work_gets_more_time(patience):
    assert [patience() / HANG_SECONDS for _ in range(6)] == [1, 2, 4, 8, MAX_PATIENCE, MAX_PATIENCE]
