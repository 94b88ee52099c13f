"""Writes that wait in Chroma's queue because their client was killed. ``.ci/run stores`` runs this."""

import json
import sqlite3
import threading
from contextlib import closing
from unittest.mock import patch

import pytest
from chromadb import Collection

from ..conftest import TIMEOUT
from .pipeline import DIMENSIONS, embedding
from .stores import on_chroma
from .test_stores import catch_up, model

UPSERT = 2
OLD = {"id": "old", "document": "one two", "embedding": embedding(1), "metadata": {"team": "web"}}
GRANTED = {"team": "web", "reader": "guest"}

each_layout = pytest.mark.parametrize(
    "layout",
    [
        pytest.param({}, id="vectors"),
        pytest.param({"embed": model(DIMENSIONS)}, id="model"),
        pytest.param({"embed": model(DIMENSIONS), "split": str.split}, id="chunks"),
    ],
)


def query(pipeline, statement, *values):
    path = pipeline.chroma.directory / "chroma.sqlite3"
    with closing(sqlite3.connect(path, timeout=TIMEOUT, isolation_level=None)) as database:
        return database.execute(statement, values).fetchall()


def feed_all(ingest, store):
    with ingest.feed(store, "cursor") as feed:
        catch_up(ingest, feed)


def enqueue(pipeline, found, ids, embeddings, metadatas, documents, uris):
    """Leave what Chroma does if it has committed an upsert to its queue when the connection closes."""
    query(pipeline, "update collections set dimension = ? where id = ?", DIMENSIONS, str(found.id))
    for id, vector, metadata, document, uri in zip(ids, embeddings, metadatas, documents, uris, strict=True):
        query(
            pipeline,
            "insert into embeddings_queue (topic, id, operation, vector, encoding, metadata)"
            " values (?, ?, ?, ?, 'FLOAT32', ?)",
            f"persistent://default/default/{found.id}",
            id,
            UPSERT,
            vector.tobytes(),
            json.dumps(metadata | {"chroma:document": document, "chroma:uri": uri}),
        )


def queue_grant(pipeline, ingest, store, name, record):
    """Append a row with a reader, and run a feed that makes no further write once that is in Chroma's queue."""
    killed = threading.Event()

    def unless_killed(method):
        def write(found, *arguments, **columns):
            if not killed.is_set() and any(row.get("reader") for row in columns.get("metadatas", ())):
                enqueue(pipeline, found, *arguments, **columns)
                killed.set()
            if killed.is_set():
                raise ConnectionError("killed")
            return method(found, *arguments, **columns)

        return write

    ingest.collection(name).append([record | {"metadata": GRANTED}])
    writes = {method: unless_killed(getattr(Collection, method)) for method in ("upsert", "delete", "modify")}
    with patch.multiple(Collection, **writes), ingest.feed(store, "cursor"):
        assert killed.wait(TIMEOUT)


def stored_readers(pipeline):
    return query(pipeline, "select string_value from embedding_metadata where key = 'reader'")


@on_chroma
@each_layout
@pytest.mark.parametrize(
    ("name", "id", "later"),
    [
        pytest.param("acme", "new", {"operation": "delete"}, id="deleted"),
        pytest.param("acme", "new", {"metadata": {"reader": None}}, id="revoked"),
        pytest.param("acme", "old", {"metadata": {"reader": None}}, id="changed back"),
        pytest.param("zenith", "first", {"operation": "delete"}, id="first deleted"),
        pytest.param("zenith", "first", {"metadata": {"reader": None}}, id="first revoked"),
    ],
)
def test_a_queued_upsert_does_not_outlive_later_records(pipeline, create, ingest, layout, name, id, later):
    store, collection = create(**layout), ingest.collection(name)
    ingest.collection("acme").append([OLD])
    feed_all(ingest, store)

    queue_grant(pipeline, ingest, store, name, OLD | {"id": id})
    collection.append([{"id": id} | later])
    feed_all(ingest, store)
    collection.append([{"id": "last"}])
    feed_all(ingest, store)

    expected = [] if "operation" in later else [{"team": "web"}]
    assert [row.metadata for row in store.get(name, [id])] == expected
    assert stored_readers(pipeline) == []


@on_chroma
def test_a_queued_upsert_does_not_outlive_the_first_document_of_a_table(pipeline, create, ingest):
    store, acme = create(embed=model(DIMENSIONS)), ingest.collection("acme")
    acme.append([{"id": "old"}])
    feed_all(ingest, store)

    queue_grant(pipeline, ingest, store, "acme", {"id": "new"})
    acme.append([{"id": "new", "document": "text", "metadata": {"reader": None}}])
    feed_all(ingest, store)

    assert [row.metadata for row in store.get("acme", ["new"])] == [{"team": "web"}]


@on_chroma
def test_a_queued_upsert_is_erased_with_its_collection(pipeline, create, ingest):
    store = create()
    queue_grant(pipeline, ingest, store, "acme", OLD | {"document": "secret"})

    with store.open(str(ingest.collection("acme").id)) as stored:
        stored.erase()

    assert query(pipeline, "select id from embeddings_queue where metadata like '%secret%'") == []
    assert stored_readers(pipeline) == []


@on_chroma
@each_layout
def test_readers_do_not_write(pipeline, create, ingest, layout):
    acme = ingest.collection("acme")
    acme.append([OLD])
    feed_all(ingest, create(**layout))
    before = query(pipeline, "select max(seq_id) from embeddings_queue")

    assert [row.id for row in create(**layout).get("acme", ["old"])] == ["old"]
    matches = create(**layout).search("acme", "one" if layout else embedding(1))
    assert {match.id for match in matches} == {"old"}
    with create(**layout).open(str(acme.id)) as stored:
        assert [row.id for row in stored.read(["old"])] == ["old"]
    # Without a fingerprint, this reads the label's position and then a row.
    assert create()._is_split() == ("split" in layout)
    feed_all(ingest, create(**layout))

    assert query(pipeline, "select max(seq_id) from embeddings_queue") == before
