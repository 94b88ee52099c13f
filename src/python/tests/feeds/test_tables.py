"""``get``, ``drop`` and the start of a new table, in SQLite. ``queries.py`` runs the classes on the other stores."""

import pickle
import threading
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import pytest
from stratalog import Changes
from stratalog.errors import InvalidArgumentError
from stratalog.stores import Match

from ..conftest import TIMEOUT
from .pipeline import LABEL, embedding
from .test_labels import down, model
from .test_views import fill


class TestGet:
    def test_get_returns_rows_in_the_order_of_their_ids(self, create, ingest):
        store = create()
        with pytest.raises(InvalidArgumentError, match="no feed has used"):
            store.get("acme", ["a"])
        metadata = {"stratalog_id": "a", "stratalog_chunks": 1, "tags": ["x"]}
        first = {"id": "a", "embedding": embedding(1), "document": "text", "uri": "uri", "metadata": metadata}
        fill(ingest, store, first, {"id": "b#1#"}, {"id": "gone"}, {"id": "gone", "operation": "delete"})
        seq_ids = [record.seq_id for record in ingest.collection("acme").read()]

        b, a = store.get("acme", iter(["b#1#", "b#1", "gone", "", "\0", "a", "b#1#"]))
        assert b == ("b#1#", seq_ids[1], None, None, None, {})
        assert a._replace(embedding=None) == ("a", seq_ids[0], None, "text", "uri", metadata)
        assert (a.embedding.dtype, a.embedding.tolist()) == (np.float32, embedding(1))
        assert store.get("acme", []) == store.get("acme", ["b#1"]) == store.get("zenith", ["a"]) == []

    def test_get_returns_whole_documents_without_the_model(self, create, ingest):
        documents = {"a": "one two", "a#0": "three", "a#": "four", "empty#1": None, "blank": " "}
        records = [{"id": id, "document": text, "metadata": {"n": 1}} for id, text in documents.items()]
        fill(ingest, create(embed=model("any"), split=str.split), *records)
        log = ingest.collection("acme").read()
        expected = [(record.id, record.seq_id, None, record.document, None, {"n": 1}) for record in log]
        for store in (create(embed=down, split=str.split), create(embed=down), create()):
            assert store.get("acme", documents) == expected
            assert [row for id in documents for row in store.get("acme", [id])] == expected
            assert store.get("acme", ["a#1", "a#0#", "a##", "empty#1#"]) == []


class TestDrop:
    def test_drop_removes_only_its_own_table(self, pipeline, create, ingest):
        record = {"id": "a", "document": "one two"}
        fill(ingest, kept := create(table="items-2", embed=model("any")), record, cursor="kept")
        before = pipeline.tables()
        fill(ingest, store := create(embed=model("first"), split=str.split), record)
        for _ in range(2):
            store.drop()
            assert pipeline.tables() == before
        with pytest.raises(InvalidArgumentError, match="no feed has used"):
            store.search("acme", embedding(1))
        assert [match.id for match in kept.search("acme", "one two")] == ["a"]

        fill(ingest, store, {"id": "b", "document": "three"})
        assert len(store.search("acme", "one")) == 3
        with pytest.raises(InvalidArgumentError, match="another model"):
            create(embed=model("second"), split=str.split).search("acme", "one")

    def test_drop_spares_a_table_of_another_shape(self, create, ingest):
        other = create(dimensions=3)
        fill(ingest, store := create(dimensions=2), {"id": "a", "embedding": [1.0, 0.0]})
        with pytest.raises(InvalidArgumentError, match="needs a table of its own"):
            other.drop()
        assert len(store.search("acme", [1.0, 0.0])) == 1


class Overtaken:
    """A store whose first label meets one that another process has written since the block began."""

    def __init__(self, store, rival, rival_label):
        self.store, self.rival, self.rival_label = store, rival, rival_label
        self.check, self.positions = store.check, store.positions
        self.has_lost = threading.Event()

    @contextmanager
    def open(self, collection):
        def lose_and_write(changes, label):
            self.has_lost.set()
            with self.rival.open(LABEL) as rival:
                rival.write(Changes([], []), self.rival_label(label))
            write(changes, label)

        with self.store.open(collection) as stored:
            if collection == LABEL and not self.has_lost.is_set():
                write, stored.write = stored.write, lose_and_write
            yield stored


class TestStart:
    def test_workers_that_start_a_new_table_log_nothing(self, create, ingest, caplog):
        store = Overtaken(create(), create(), lambda label: f"{label[:-16]}{0:016}")
        fill(ingest, store, {"id": "a"})
        assert store.has_lost.is_set()
        assert caplog.text == ""


def test_label_of_another_cursor_is_not_overwritten_after_a_conflict(create, ingest):
    fill(ingest, other := create(table="other"), {"id": "a"}, cursor="other")
    store = Overtaken(create(), create(), lambda label: other.positions()[LABEL])
    with pytest.raises(InvalidArgumentError, match="belongs to cursor"), ingest.feed(store, "cursor") as feed:
        feed.wait_for("acme", ingest.collection("acme").stats().last_seq_id, TIMEOUT)
        feed.join()
    assert store.positions() == {LABEL: other.positions()[LABEL]}


def test_drop_creates_no_file(pipeline, create):
    create().drop()
    assert list(Path(pipeline.store).iterdir()) == []


@pytest.mark.parametrize("ids", ["a", None, [1], [b"a"], ["\ud800"]], ids=ascii)
def test_get_needs_a_list_of_texts(create, ids):
    with pytest.raises(InvalidArgumentError, match="^ids: expected a list of texts"):
        create().get("acme", ids)


def test_copies_of_a_match_keep_its_chunk(create, ingest):
    fill(ingest, store := create(embed=model("any"), split=str.split), {"id": "a", "document": "one two"})
    [match] = store.search("acme", "two", 1)
    copies = [match._replace(uri="uri"), Match(**match._asdict()), pickle.loads(pickle.dumps(match))]
    assert [(copy.id, copy.chunk) for copy in copies] == [("a", 1)] * 3
    assert (match._asdict()["chunk"], match._replace(chunk=2).chunk, copies[0].uri) == (1, 2, "uri")
