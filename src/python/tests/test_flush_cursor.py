"""A store that applies records in memory, and flushes them later."""

import pytest
from stratalog import errors

from .conftest import TIMEOUT
from .test_feed import Memory, append, key


def test_unflushed_records_outlast_purges_and_a_crash(ingest):
    store, acme = Memory(), ingest.collection("acme")
    ingest.open_flush_cursor("c", {})
    with ingest.feed(store, "c", purge=True) as feed:
        feed.wait_for("acme", append(ingest, "acme", "a"), TIMEOUT)
        flushed = store.back_up()
        ingest.move_flush_cursor("c", key("acme"), store.saved[key("acme")])
        feed.wait_for("acme", last := append(ingest, "acme", "b"), TIMEOUT)
    acme.purge_consumed()
    assert list(acme.stats().log_offsets) == [2]

    store.restore(flushed)
    ingest.open_flush_cursor("c", store.positions())
    with ingest.feed(store, "c", purge=True) as feed:
        feed.wait_for("acme", last, TIMEOUT)
    assert store.ids("acme") == "ab"


def test_mistakes_are_refused(ingest):
    with pytest.raises(errors.InvalidArgumentError, match="call open_flush_cursor"):
        ingest.move_flush_cursor("c", key("acme"), None)
    with pytest.raises(errors.InvalidArgumentError, match="the ID of a collection"):
        ingest.move_flush_cursor("c", "acme", None)
    ingest.open_flush_cursor("c", {})
    append(ingest, "acme", "a")
    with pytest.raises(errors.InvalidArgumentError, match="must return the string that it was given"):
        ingest.move_flush_cursor("c", key("acme"), "garbage")
