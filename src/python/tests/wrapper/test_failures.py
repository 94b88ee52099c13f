"""A failing write or collection must not block the others, and an outage must not discard writes."""

from itertools import cycle
from threading import Lock

import httpx
import numpy as np
import pytest
from chromadb.errors import ChromaError, InternalError, NotFoundError, RateLimitError
from stratalog.chroma import RejectedError
from stratalog.chroma.wrapper import applier, session, validation
from stratalog.errors import RetryError
from stratalog.ingest import Collection

from .conftest import kill, rebuild, unapplied, wait_until, wrap
from .workload import contents

COMPLEX_FILTER = {"$or": [{"k": number} for number in range(1000)]}


class PanicException(BaseException):
    """Like the exception that PyO3 raises for a panic."""


ERRORS = [
    InternalError("database is locked"),
    RateLimitError("slow down"),
    NotFoundError("no such segment"),
    httpx.ReadError("connection reset"),
    Exception("502 Bad Gateway"),
    PanicException("index out of bounds"),
]


@pytest.fixture(autouse=True)
def no_delays(monkeypatch):
    subscribe = Collection.subscribe
    backoff = {"initial_backoff": 0.001, "max_backoff": 0.001}
    monkeypatch.setattr(
        Collection, "subscribe", lambda *call, **options: subscribe(*call, **options | backoff)
    )
    monkeypatch.setattr(applier, "GRACE_SECONDS", 0)


def fail(monkeypatch, client, method, error, condition):
    """Make the calls of a server method that satisfy ``condition`` fail, and return a list of them."""
    original, failed = getattr(client._server, method), []

    def call(**arguments):
        if condition(arguments):
            failed.append(arguments)
            raise error
        return original(**arguments)

    monkeypatch.setattr(client._server, method, call)
    return failed


@pytest.mark.parametrize("remote", [False, True])
def test_calls_that_chroma_cannot_execute_raise(remote, request, log):
    stock = request.getfixturevalue("server").client if remote else request.getfixturevalue("stock")
    with wrap(stock, log) as client:
        collection = client.create_collection("main")
        largest = dict.fromkeys(map(str, range(5460)), 1) | {"list": [1] * 5461}
        collection.add("a", [1], largest, "text")
        with pytest.raises(ChromaError, match="too large"):
            collection.delete(where=COMPLEX_FILTER)
        for extra in ({"one more": 1}, {"one more": [1]}):
            with pytest.raises(ChromaError, match="5461"):
                collection.add("b", [1], largest | extra, "text")
        assert collection.get()["ids"] == ["a"]


@pytest.mark.parametrize("recovery", ["restart", "resync", "rebuild"])
def test_complex_filter_in_the_backlog(recovery, stock, fresh, ingest, monkeypatch):
    monkeypatch.setattr(session, "MAX_DEFERRED_CLAUSES", 1000)
    with wrap(stock, ingest, history=True) as client:
        client.create_collection("main").add("a", [1], {"k": 1})
    with unapplied(stock, ingest) as client:
        assert client.get_collection("main").delete(where=COMPLEX_FILTER) == {"deleted": None}
        client.get_collection("main").add("b", [2])
    if recovery == "rebuild":
        (warning,) = rebuild(fresh, ingest).warnings
        assert "too large" in warning
    with wrap(fresh if recovery == "rebuild" else stock, ingest, resync=recovery == "resync") as client:
        assert client.get_collection("main").get()["ids"] == ["a", "b"]
        with pytest.raises(RejectedError, match="too large"):
            client.flush()


def test_filter_that_would_crash_chroma_is_not_deferred(stock, log):
    nested = {"k": 1}
    for operator in ["$and", "$or"] * 150:
        nested = {operator: [nested, {"k": 2}]}
    with unapplied(stock, log) as client:
        collection = client.create_collection("main")
        for where in (nested, {"$or": [{"k": 1}] * 30_000}):
            with pytest.raises(RetryError, match="100 clauses"):
                collection.delete(where=where)
    wrap(stock, log).close()


def test_complex_filter_during_outage(server, log, fresh, monkeypatch):
    with wrap(server.client, log, history=True) as client:
        collection = client.create_collection("main")
        kill(server.process)
        collection.add("a", [1], {"k": 1})
        with pytest.raises(httpx.TransportError):
            collection.delete(where=COMPLEX_FILTER)
        monkeypatch.setattr(session, "MAX_DEFERRED_CLAUSES", 1000)
        collection.delete(where=COMPLEX_FILTER)
        collection.add("b", [2])
        server.start()
        with pytest.raises(RejectedError, match="1 acknowledged.*too large"):
            client.flush()
    assert rebuild(fresh, log)[1:] == ({"main": 2}, [])


@pytest.mark.parametrize("error", ERRORS, ids=repr)
def test_write_that_always_fails(error, stock, fresh, log, monkeypatch):
    fail(monkeypatch, stock, "_add", error, lambda call: "bad" in call["ids"])
    with wrap(stock, log, history=True) as client:
        collection = client.create_collection("main")
        for id in ("a", "bad", "b"):
            collection.add(id, [1])
        assert collection.get()["ids"] == ["a", "b"]
        with pytest.raises(RejectedError, match=f"1 acknowledged.*'bad'.*{error}"):
            client.flush()
    rebuild(fresh, log)
    assert contents(fresh) == contents(stock)


def test_write_that_crashes_the_server(server, log, monkeypatch):
    monkeypatch.setattr(applier, "MIN_FAILURES", 2)
    add, restarting = server.client._server._add, Lock()

    def crash(**call):
        if "bad" in call["ids"]:
            with restarting:
                kill(server.process)
        return add(**call)

    def supervise():
        with restarting:
            if not server.process.is_alive():
                server.start()
        return client.backlog == 0

    monkeypatch.setattr(server.client._server, "_add", crash)
    client = wrap(server.client, log, linger=0)
    client.create_collection("main").add("bad", [1])
    client.get_collection("main").add("good", [1])
    wait_until(supervise)
    with pytest.raises(RejectedError, match="1 acknowledged.*'bad'"):
        client.close()
    assert server.client.get_collection("main").get()["ids"] == ["good"]


@pytest.mark.parametrize(
    ("error", "outage"),
    [
        *((error, "total") for error in ERRORS),
        (httpx.ReadError("connection reset"), "intermittent"),
        (InternalError("database or disk is full"), "large writes"),
    ],
    ids=repr,
)
def test_outage_rejects_nothing(error, outage, stock, log, monkeypatch):
    flips = cycle([False, True])
    condition = {
        "total": lambda call: True,
        "intermittent": lambda call: call["ids"] or next(flips),
        "large writes": lambda call: call["ids"],
    }[outage]
    with wrap(stock, log, linger=0) as client:
        pair = client.create_collection("one"), client.create_collection("two")
        with monkeypatch.context() as patch:
            failed = fail(patch, stock, "_add", error, condition)
            for number in range(4):
                pair[number % 2].add(str(number), [1])
            wait_until(lambda: len(failed) > 60)
            with pytest.raises(RetryError):
                client.flush(0)
        assert [collection.count() for collection in pair] == [2, 2]


@pytest.mark.parametrize("remote", [False, True])
def test_write_that_destroys_its_collection(remote, request, fresh, log, monkeypatch):
    stock = request.getfixturevalue("server").client if remote else request.getfixturevalue("stock")
    monkeypatch.setattr(validation, "MAX_VALUES", 10**6)
    with wrap(stock, log, history=True) as client:
        bad, good = client.create_collection("bad"), client.create_collection("good")
        bad.add("a", [1])
        bad.add("long", [1], {"k": [1] * 6000})
        bad.add("b", [1])
        good.add("c", [1])
        assert good.count() == 1
        with pytest.raises(RejectedError, match="1 acknowledged.*'long'"):
            client.flush()
        assert bad.get()["ids"] == ["a", "b"]
    assert rebuild(fresh, log)[1:] == ({"bad": 2, "good": 1}, [])


def test_rebuild_does_not_silently_omit_a_stored_record(stock, fresh, log, monkeypatch):
    with wrap(stock, log, history=True) as client:
        client.create_collection("main").add(["a", "bad", "b"], np.eye(3))
    fail(monkeypatch, fresh, "_add", PanicException("injected"), lambda call: "bad" in call["ids"])
    with pytest.raises(InternalError, match="injected"):
        rebuild(fresh, log)
    assert rebuild(fresh, log, allow_incomplete=True).collections == {"main": 2}


def test_modify_does_not_overlap_with_a_batch(stock, log, monkeypatch):
    def modify(**_):
        with pytest.raises(RetryError):
            client.flush(0.5)

    with wrap(stock, log) as client:
        collection = client.create_collection("main")
        collection.add("a", [1])
        monkeypatch.setattr(stock._server, "_modify", modify)
        collection.modify(metadata={"new": True})
        assert collection.count() == 1
