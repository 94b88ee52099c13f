"""A writer that outruns Chroma is slowed down instead of its readers, except during an outage."""

from concurrent.futures import ThreadPoolExecutor
from threading import Event
from types import SimpleNamespace

import numpy as np
import pytest
from stratalog.chroma.store import applier
from stratalog.chroma.store.engine import Engine
from stratalog.chroma.store.pace import MIN_RECORDS, Pace

from ..conftest import wait_until
from .conftest import TIMEOUT, connect, store_of


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    monkeypatch.setattr(applier, "STALL_SECONDS", TIMEOUT)


def add(collection, prefix, count):
    collection.add([f"{prefix}-{number}" for number in range(count)], np.ones((count, 1)))


def intercept(monkeypatch, before):
    original = Engine._send
    monkeypatch.setattr(Engine, "_send", lambda *call: (before(), original(*call)))


def settle(pace, fixed, per_record, encoding="float32", requests=1):
    """Simulate an import, and return the time that Chroma needs for the resulting limit."""
    for _ in range(20):
        request = [SimpleNamespace(encoding=encoding)] * max(int(pace.limit / requests), 1)
        pace.observe([request] * requests, requests * (fixed + per_record * len(request)))
    return fixed + per_record * pace.limit


def test_limit_follows_the_speed_of_chroma():
    pace = Pace(0.3)
    for per_record in (0.0005, 0.004, 0.001):
        assert settle(pace, 0.02, per_record) == pytest.approx(0.3, rel=0.05)
    limit = pace.limit
    settle(pace, 0.02, 1e-6, encoding=None)  # Quick deletions say nothing about the next import.
    pace.observe([[SimpleNamespace(encoding="float32")]], 0.02)
    assert pace.limit == limit
    settle(pace, 0.5, 0.001)  # A distant server still gets batches.
    assert pace.limit == MIN_RECORDS
    settle(pace, 0.05, 0, requests=16)  # These writes cannot be batched.
    assert pace.limit == pytest.approx(0.3 / 0.05)


def test_acknowledged_backlog_is_bounded_for_concurrent_writers(data):
    def write(writer):
        for batch in range(3):
            add(collection, f"{writer}-{batch}", 50)
            acknowledged.append(50)
            assert sum(acknowledged) - store_of(client).applier.applied <= MIN_RECORDS

    with connect(data, max_lag=0) as client, ThreadPoolExecutor(4) as pool:
        collection, acknowledged = client.create_collection("main"), []
        list(pool.map(write, range(4)))


def test_full_batch_does_not_linger(data):
    with connect(data, max_lag=TIMEOUT) as client:
        store_of(client).applier.pace.limit = 1000
        collection = client.create_collection("main")
        for batch in range(2):
            add(collection, batch, 20)
        wait_until(lambda: store_of(client).applier.applied == 40)


def test_read_does_not_wait_for_an_unacknowledged_write(data, monkeypatch):
    entered, release = Event(), Event()
    with connect(data, max_lag=0) as client, ThreadPoolExecutor(1) as pool:
        collection = client.create_collection("main")
        assert collection.count() == 0  # The first read would wait for the lock.
        intercept(monkeypatch, lambda: (entered.set(), release.wait(TIMEOUT)))
        write = pool.submit(add, collection, "a", 200)
        assert entered.wait(TIMEOUT)
        assert (collection.count(), write.done()) == (0, False)
        release.set()
        write.result()
        assert collection.count() == 200


@pytest.mark.parametrize("outage", ["fails", "hangs"])
def test_outage_suspends_the_limit(outage, data, monkeypatch):
    def block():
        if not recovered.wait(TIMEOUT if outage == "hangs" else 0):
            raise OSError("no space left")

    if outage == "hangs":
        monkeypatch.setattr(applier, "STALL_SECONDS", 0.01)
    recovered = Event()
    intercept(monkeypatch, block)
    with connect(data, max_lag=0) as client:
        collection = client.create_collection("main")
        for batch in range(5):
            add(collection, batch, 100)
        assert client.backlog >= 500
        recovered.set()
        assert collection.count() == 500
