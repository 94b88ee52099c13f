"""Models with the limits of hosted ones. ``stores.py`` runs ``TestLimits`` on pgvector too."""

import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import numpy as np
import pytest
from stratalog import Ingest, PermanentError
from stratalog.errors import InvalidArgumentError
from stratalog.stores import Model, _model_calls, _unwritten
from stratalog.stores._label import _SENTENCE
from stratalog.stores._model_calls import Job, ModelCalls
from stratalog.stores._unwritten import Unwritten

from ..conftest import TIMEOUT, wait_until
from .program import embed


class Provider:
    """Bills the texts of each call that ``admit`` lets through."""

    def __init__(self, admit=lambda texts: None, embed=embed):
        self.admit, self.embed = admit, embed
        self.billed, self.sizes, self.lock = Counter(), [], threading.Lock()

    def __call__(self, texts):
        self.sizes.append(len(texts))
        self.admit(texts)
        with self.lock:
            self.billed.update(text for text in texts if text != _SENTENCE)
        return self.embed(texts)


def limit(measure, maximum, error):
    def admit(texts):
        if measure(texts) > maximum:
            raise error("400: the request is too large")

    return admit


def quota(measure, maximum):
    """Allow so much in each fifth of a second."""
    used, lock = Counter(), threading.Lock()

    def admit(texts):
        with lock:
            window = int(time.monotonic() * 5)
            if used[window] + measure(texts) > maximum:
                raise OSError("429: too many requests")
            used[window] += measure(texts)

    return admit


def tokens(texts):
    return sum(len(text.split()) for text in texts)


LIMITS = {
    "96 texts": lambda: limit(len, 96, OSError),
    "5 texts": lambda: limit(len, 5, OSError),
    "tokens": lambda: limit(tokens, 300, OSError),
    "tokens, with a permanent error": lambda: limit(tokens, 300, PermanentError),
    "quota of 100 texts": lambda: quota(len, 100),
    "quota of 20 texts": lambda: quota(len, 20),
    "quota of 3 requests": lambda: quota(lambda texts: 1, 3),
    "slow": lambda: lambda texts: time.sleep(0.0125 * len(texts)),
}


def documents(count, prefix="text"):
    return [{"id": str(n), "document": f"{prefix} {n}" + " word" * (n % 50)} for n in range(count)]


def searchable(store, tenant):
    return {match.id for match in store.search(tenant, np.ones(384), 1000)}


class TestLimits:
    @pytest.mark.parametrize("name", LIMITS)
    def test_backlog_arrives_and_each_text_is_billed_once(self, create, kind, name):
        provider = Provider(LIMITS[name]())
        store = create(embed=provider)
        with Ingest.ephemeral() as ingest:
            backlogs = {"large": 100 if "20 texts" in name else 300} | {f"small {n}": 2 for n in range(5)}
            last = {
                tenant: ingest.collection(tenant).append(documents(count, tenant))[-1]
                for tenant, count in backlogs.items()
            }
            with ingest.feed(store, "cursor", dead_letters="letters") as feed:
                for tenant, seq_id in last.items():
                    feed.wait_for(tenant, seq_id, TIMEOUT)
                assert feed.dead_letters == 0
        assert {tenant: len(searchable(store, tenant)) for tenant in backlogs} == backlogs
        assert list(provider.billed.values()) == [1] * sum(backlogs.values())
        assert max(provider.sizes) <= 32


@pytest.mark.parametrize("index", [0, 100, 299])
def test_refused_text_is_a_dead_letter_and_costs_no_other_text_twice(create, index):
    def admit(texts):
        if records[index]["document"] in texts:
            raise PermanentError("400: the text is too long")

    records, provider = documents(300), Provider(admit)
    store = create(embed=provider)
    with Ingest.ephemeral() as ingest, ingest.feed(store, "cursor", dead_letters="letters") as feed:
        feed.wait_for("acme", ingest.collection("acme").append(records)[-1], TIMEOUT)
        assert [letter.metadata["id"] for letter in ingest.collection("letters").read()] == [str(index)]
    assert searchable(store, "acme") == {str(n) for n in range(300) if n != index}
    assert list(provider.billed.values()) == [1] * 299


def test_text_that_always_fails_holds_up_only_its_collection(create):
    def admit(texts):
        if "bad" in texts:
            raise OSError("400: the text is too long")

    provider = Provider(admit)
    store = create(embed=provider)
    with Ingest.ephemeral() as ingest, ingest.feed(store, "cursor", dead_letters="letters") as feed:
        ingest.collection("stuck").append([*documents(40, "stuck"), {"id": "bad", "document": "bad"}])
        for tenant in map(str, range(20)):
            feed.wait_for(tenant, ingest.collection(tenant).append(documents(3, tenant))[-1], TIMEOUT)
        assert "too long" in wait_until(lambda: [entry.last_error for entry in feed.status][-1])
        ingest.collection("stuck").delete()
        wait_until(lambda: not feed.status)
    assert set(provider.billed.values()) == {1}


def test_failed_write_does_not_embed_again(create):
    def fail_twice(blocks):
        if any(block.upserts.keys() & {"0"} for block in blocks) and len(failures) < 2:
            failures.append(OSError("the database is down"))
            raise failures[-1]
        return commit(blocks)

    provider, failures = Provider(), []
    store = create(embed=provider)
    commit, store._commit = store._commit, fail_twice
    with Ingest.ephemeral() as ingest, ingest.feed(store, "cursor") as feed:
        feed.wait_for("acme", ingest.collection("acme").append(documents(100))[-1], TIMEOUT)
    assert (len(failures), list(provider.billed.values())) == (2, [1] * 100)
    assert store._embedder._process.unwritten._vectors == {}


def test_outage_costs_few_calls_and_fails_all_jobs(monkeypatch):
    def fail(texts):
        sizes.append(len(texts))
        raise OSError("the model is down")

    def run(job):
        calls.run(job)
        return job.error

    monkeypatch.setattr(_model_calls, "_MAX_PAUSE_SECONDS", 0.1)
    sizes, calls = [], ModelCalls(fail, 32, 1)
    assert isinstance(run(Job(list(map(str, range(256))), is_suspect=False)), OSError)
    assert sizes == [32, 1] * 3
    with ThreadPoolExecutor(50) as threads:
        errors = threads.map(run, [Job([str(n), "text"], is_suspect=False) for n in range(50)])
        assert all(isinstance(error, OSError) for error in errors)


@pytest.mark.parametrize(("jobs", "texts"), [(1, 320), (40, 8)])
def test_quota_on_requests_is_spent_on_full_calls(monkeypatch, jobs, texts):
    """On this clock, each pause earns one request."""

    def embed_within_quota(texts):
        if not requests.acquire(blocking=False):
            raise OSError("429: too many requests")
        sizes.append(len(texts))
        return texts

    def sleep(seconds):
        wait_until(
            lambda: (
                calls._free_calls == 4 and all(job in calls._jobs or job.done.is_set() for job in all_jobs)
            )
        )
        requests.release()

    monkeypatch.setattr(_model_calls, "time", SimpleNamespace(monotonic=time.monotonic, sleep=sleep))
    sizes, requests, calls = [], threading.Semaphore(0), ModelCalls(embed_within_quota, 32, 4)
    all_jobs = [Job([f"{k} {n}" for n in range(texts)], is_suspect=False) for k in range(jobs)]
    with ThreadPoolExecutor(jobs) as threads:
        list(threads.map(calls.run, all_jobs))
    assert (sizes, [job.error for job in all_jobs]) == ([32] * 10, [None] * jobs)


def test_kept_vectors_are_bounded_and_the_furthest_collections_stay(monkeypatch):
    monkeypatch.setattr(_unwritten, "_MAX_BYTES", 100 * (4 * 8 + _unwritten._BYTES_PER_ENTRY))
    unwritten, texts = Unwritten(8), list(map(str, range(60)))
    counts = {"furthest": 60, "first": 10, "second": 30, "third": 20}
    for collection, count in counts.items():
        unwritten.keep(collection, dict.fromkeys(texts[:count], np.ones(8)))
    assert [len(unwritten.find(collection, texts)) for collection in counts] == [60, 0, 30, 0]


@pytest.mark.parametrize(
    ("limits", "expected"), [({}, [32] * 4), ({"max_texts": 7, "max_calls": 2}, [7] * 2)]
)
def test_backfill_has_a_few_calls_at_once_and_a_query_does_not_wait(create, limits, expected):
    def admit(texts):
        if texts[0].startswith("backfill"):
            running.append(len(texts))
            assert may_end.wait(TIMEOUT)

    running, may_end = [], threading.Event()
    store = create(embed=Model(Provider(admit), **limits))
    with Ingest.ephemeral() as ingest, ingest.feed(store, "cursor") as feed:
        feed.wait_for("small", ingest.collection("small").append(documents(1))[-1], TIMEOUT)
        last = ingest.collection("large").append(documents(256, "backfill"))[-1]
        try:
            wait_until(lambda: len(running) >= len(expected))
            assert [match.id for match in store.search("small", "query")] == ["0"]
            assert running == expected
        finally:
            may_end.set()
        feed.wait_for("large", last, TIMEOUT)


def test_small_job_takes_turns_with_a_backfill():
    def embed_in_order(texts):
        if not order:
            threading.Thread(target=calls.run, args=[small]).start()
            wait_until(lambda: small in calls._jobs)
        order.append(texts[0])
        return texts

    order, calls, small = [], ModelCalls(embed_in_order, 2, 1), Job(["small"], is_suspect=False)
    calls.run(Job(list("abcdefgh"), is_suspect=False))
    assert order == ["a", "c", "small", "e", "g"]


def test_queries_have_a_function_of_their_own(create):
    model = Model(embed, embed_query=lambda text: embed([text.removeprefix("query: ")])[0])
    store = create(embed=model)
    with Ingest.ephemeral() as ingest, ingest.feed(store, "cursor") as feed:
        feed.wait_for("acme", ingest.collection("acme").append(documents(5))[-1], TIMEOUT)
    [match] = store.search("acme", "query: text 2 word word", 1)
    assert (match.id, match.distance) == ("2", 0)
    with pytest.raises(InvalidArgumentError, match="receives one text"):
        create(embed=Model(embed, embed_query=embed)).search("acme", "text")


@pytest.mark.parametrize(
    "argument", [{"max_texts": 0}, {"max_calls": 1.5}, {"embed_query": "query: "}], ids=str
)
def test_invalid_model_is_refused(argument):
    with pytest.raises(InvalidArgumentError, match=f"^{next(iter(argument))}: "):
        Model(embed, **argument)
