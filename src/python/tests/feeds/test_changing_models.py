"""A model that changes beneath a running process, and one that a feed has to trust."""

import numpy as np
import pytest
from stratalog.errors import InvalidArgumentError
from stratalog.stores import Model, WithEmbeddings
from stratalog.stores._embedding import model_check

from ..conftest import TIMEOUT, wait_until
from .pipeline import FINGERPRINT
from .test_check_store import Memory, Rows
from .test_labels import fill, model, refusal, remove_fingerprint


class Server:
    """Serves whichever model was deployed last."""

    def __init__(self):
        self.model, self.calls = model("first"), 0

    def __call__(self, texts):
        self.calls += 1
        return self.model(texts)


@pytest.mark.parametrize("split", [None, str.splitlines])
@pytest.mark.parametrize("max_texts", [1, 32])
def test_feed_stores_no_vector_of_a_redeployed_model(create, ingest, split, max_texts):
    acme, server = ingest.collection("acme"), Server()
    store = create(embed=Model(server, max_texts=max_texts), split=split)
    with ingest.feed(store, "cursor", dead_letters="letters") as feed:
        feed.wait_for("acme", acme.append([{"id": "old", "document": "old"}])[-1], TIMEOUT)
        server.model = model("second")
        last = acme.append([{"id": str(n), "document": str(n)} for n in range(5)])[-1]
        assert "another model" in wait_until(lambda: feed.status and feed.status[0].last_error)
        assert [match.id for match in store.search("acme", np.ones(384))] == ["old"]
        with pytest.raises(InvalidArgumentError, match="another model"):
            store.search("acme", "old")
        server.model = model("first")
        feed.wait_for("acme", last, TIMEOUT)
        assert feed.dead_letters == 0
    for id in ["old", *"01234"]:
        [match] = store.search("acme", id, 1)
        assert (match.id, match.distance) == (id, pytest.approx(0, abs=1e-5))


@pytest.mark.parametrize("has_fingerprint", [True, False])
def test_search_notices_a_redeployed_model_within_a_minute(create, ingest, monkeypatch, has_fingerprint):
    class Clock:
        now = 0.0

        def monotonic(self):
            self.now += 0.001
            return self.now

    fill(ingest, create(embed=model("first")))
    if not has_fingerprint:
        remove_fingerprint(create())
    monkeypatch.setattr(model_check, "time", clock := Clock())
    searcher = create(embed=(server := Server()))
    searcher.search("acme", "text 1")
    calls = server.calls
    searcher.search("acme", "text 1")
    assert server.calls == calls + 1
    server.model = model("second")
    clock.now += 59
    with pytest.raises(InvalidArgumentError, match="another model"):
        searcher.search("acme", "text 1")
    server.model = model("first")
    assert searcher.search("acme", "text 1")[0].id == "1"


@pytest.mark.parametrize("names", [("first", "second"), ("second", "first")], ids=" to ".join)
@pytest.mark.parametrize("requests", [1, 2])
def test_table_never_gets_the_fingerprint_of_a_model_that_has_not_filled_it(create, ingest, names, requests):
    def embed(texts):
        sent.append(texts)
        return model(names[len(sent) > requests])(texts)

    sent = []
    fill(ingest, create(embed=model("first")))
    remove_fingerprint(create())
    with pytest.raises(InvalidArgumentError, match="another model has computed"):
        ingest.feed(create(embed=embed), "cursor").unsubscribe()
    fill(ingest, create(embed=model("first")), "zenith")


def with_model(plain, name):
    return WithEmbeddings(plain, model(name, dimensions=3), dimensions=3)


def test_feed_says_that_it_has_trusted_its_model_and_one_start_is_enough(ingest, caplog):
    fill(ingest, with_model(plain := Memory(), "first"))
    assert caplog.text == ""
    remove_fingerprint(plain)
    ingest.collection("acme").purge_consumed()
    with ingest.feed(with_model(plain, "first"), "cursor"):
        wait_until(lambda: FINGERPRINT in plain.saved)
    assert caplog.text.count("has trusted its model") == 1
    assert "another model" in refusal(ingest, with_model(plain, "second"))


def test_store_that_accepts_only_its_own_ids_knows_its_model_after_a_purge(ingest):
    class Digits(Rows):
        def key(self, id):
            if len(id) != 1:
                raise ValueError("expected one character")
            return id

    fill(ingest, with_model(plain := Memory(Digits), "first"))
    ingest.collection("acme").purge_consumed()
    with pytest.raises(InvalidArgumentError, match="another model"):
        with_model(plain, "second").embed_query("text")
    for other in (plain, with_model(plain, "second")):
        assert "pass the embed" in refusal(ingest, other)


@pytest.mark.parametrize("split", [None, str.split])
def test_store_of_the_users_may_wrap_one_with_a_model(create, ingest, split):
    class Proxy:
        def __init__(self, store):
            self.store, self.opened = store, set()

        def __getattr__(self, name):
            return getattr(self.store, name)

        def open(self, collection):
            self.opened.add(collection)
            return self.store.open(collection)

    for tenant in ("acme", "zenith"):
        fill(ingest, proxy := Proxy(create(embed=model("first"), split=split)), tenant)
        assert str(ingest.collection(tenant).id) in proxy.opened
        assert {match.id for match in proxy.search(tenant, "text")} == set("012")
    assert "another model" in refusal(ingest, Proxy(create(embed=model("second"), split=split)))
    assert "pass the embed" in refusal(ingest, create())
