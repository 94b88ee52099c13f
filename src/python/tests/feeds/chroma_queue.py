"""Writes that wait in Chroma's queue because their client was killed. ``.ci/run stores`` runs this."""

import json
import sqlite3
from contextlib import closing

import chromadb
import numpy as np
import pytest
from stratalog import Row
from stratalog.stores.chroma import _to_metadata

from ..conftest import TIMEOUT
from .pipeline import embedding
from .stores import on_chroma
from .test_stores import catch_up

UPSERT = 2
OLD = {"id": "old", "embedding": embedding(1), "metadata": {"team": "web"}}


def open_database(pipeline):
    path = pipeline.chroma.directory / "chroma.sqlite3"
    return closing(sqlite3.connect(path, timeout=TIMEOUT, isolation_level=None))


def queue_upsert(pipeline, collection, row):
    """Leave what Chroma does if it has committed an upsert to its queue when the connection closes."""
    found = chromadb.HttpClient(pipeline.store).get_collection(f"items-{collection.id}")
    metadata = json.dumps(_to_metadata(row) | {"chroma:document": "", "chroma:uri": ""})
    with open_database(pipeline) as database:
        database.execute(
            "insert into embeddings_queue (topic, id, operation, vector, encoding, metadata)"
            " values (?, ?, ?, ?, 'FLOAT32', ?)",
            [f"persistent://default/default/{found.id}", row.id, UPSERT, row.embedding.tobytes(), metadata],
        )


@on_chroma
@pytest.mark.parametrize(
    ("id", "later"),
    [
        pytest.param("new", [{"id": "new", "operation": "delete"}], id="deleted"),
        pytest.param("new", [{"id": "new", "metadata": {"reader": None}}], id="revoked"),
        pytest.param("old", [{"id": "old", "metadata": {"reader": None}}], id="changed back"),
    ],
)
def test_a_queued_upsert_does_not_outlive_later_records(pipeline, create, ingest, id, later):
    acme = ingest.collection("acme")
    acme.append([OLD])
    with ingest.feed(create(), "cursor") as feed:
        catch_up(ingest, feed)

    granted = {"id": id, "embedding": embedding(1), "metadata": {"team": "web", "reader": "guest"}}
    [seq_id] = acme.append([granted])
    queue_upsert(pipeline, acme, Row(id, seq_id, np.float32(embedding(1)), None, None, granted["metadata"]))
    acme.append(later)
    with ingest.feed(create(), "cursor") as feed:
        catch_up(ingest, feed)
        feed.wait_for("acme", acme.append([{"id": "last"}])[-1], TIMEOUT)

    pipeline.expect("acme", [OLD, granted, *later, {"id": "last"}])
    assert pipeline.rows() == pipeline.model


@on_chroma
def test_readers_do_not_write(pipeline, create, ingest):
    def last_write():
        with open_database(pipeline) as database:
            return database.execute("select max(seq_id) from embeddings_queue").fetchone()

    ingest.collection("acme").append([OLD])
    with ingest.feed(create(), "cursor") as feed:
        catch_up(ingest, feed)
    before = last_write()
    assert [row.id for row in create().get("acme", ["old"])] == ["old"]
    assert not create()._is_split()  # This reads the label's position, and then a row.
    assert [match.id for match in create().search("acme", embedding(1))] == ["old"]
    with ingest.feed(create(), "cursor") as feed:
        catch_up(ingest, feed)
    assert last_write() == before
