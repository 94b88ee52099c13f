"""The queries of the guide, and pgvector's view. ``.ci/run stores`` runs these tests."""

import re
import sqlite3
from contextlib import ExitStack, closing
from pathlib import Path

import chromadb
import lancedb
import psycopg
import pytest
from psycopg.conninfo import make_conninfo
from qdrant_client import models
from stratalog.stores.pgvector import PgVector

from . import test_views
from .pipeline import ROOT
from .stores import KINDS, QDRANT_SERVER, on_pgvector
from .test_labels import model
from .test_stores import catch_up
from .test_views import execute, fill, searchable

TEAM = """o'neil "é" \\ %"""
EXPECTED = [("memo", "tax"), ("memo", "tea")]
"""The ID and the text of each chunk that the team may read, starting with the nearest to the question "tax"."""


def example(heading):
    """Return the code in a section of the guide."""
    page = (ROOT / "docs/guide/queries.md").read_text()
    return re.search(rf"(?ims)^## {heading}\n.*?^```python\n(.*?)^```", page)[1]


def fill_teams(create, ingest):
    records = [
        {"id": "memo", "document": "tea tax", "metadata": {"team": TEAM}},
        {"id": "other", "document": "tax", "metadata": {"team": f"{TEAM}2", "note": f'"team": "{TEAM}"'}},
        {"id": "revoked", "document": "tax", "metadata": {"team": TEAM}},
        {"id": "revoked", "metadata": {"team": None}},
    ]
    with ingest.feed(store := create(embed=model("any"), split=str.split), "cursor") as feed:
        ingest.collection("acme").append(records)
        ingest.collection("zenith").append([records[0] | {"id": "foreign"}])
        catch_up(ingest, feed)
    return store


@pytest.mark.parametrize("kind", ["sqlite", *KINDS, *QDRANT_SERVER])
def test_documented_query_finds_only_what_the_team_may_read(pipeline, create, ingest, kind):
    store, vector = fill_teams(create, ingest), model("any")(["tax"])[0]
    names = {"collection": str(ingest.collection("acme").id), "team": TEAM, "vector": vector.tolist()}

    def run(**more):
        scope = names | more
        exec(example(kind.removesuffix("-server")).replace('"items"', repr(store._table)), scope)  # noqa: S102
        return scope["found"]

    with ExitStack() as stack:
        match kind:
            case "sqlite":
                connection = stack.enter_context(closing(sqlite3.connect(Path(pipeline.store, "store.db"))))
                found = list(run(connection=connection))
            case "pgvector":
                found = list(run(connection=stack.enter_context(psycopg.connect(pipeline.store))))
            case "lancedb":
                rows = run(database=lancedb.connect(pipeline.store))
                found = [(row["id"].partition("#")[0], row["document"]) for row in rows]
            case "chroma":
                result = run(client=chromadb.HttpClient(pipeline.store))
                ids = [metadata["stratalog_id"] for metadata in result["metadatas"][0]]
                found = list(zip(ids, result["documents"][0], strict=True))
            case _:
                points = run(client=store._client, models=models).points
                found = [
                    (point.payload["metadata"]["stratalog_id"], point.payload["document"]) for point in points
                ]
    assert found == EXPECTED


@on_pgvector
class TestView(test_views.TestView):
    pass


@on_pgvector
def test_query_of_the_view_uses_the_indexes(pipeline, create, ingest):
    fill(ingest, create(dimensions=2), {"id": "a", "embedding": [1.0, 0.0]})
    pipeline.store = make_conninfo(pipeline.store, options="-c enable_seqscan=off -c enable_sort=off")
    queries = {
        "order by embedding <=> '[1,0]' limit 1": "items_embedding_idx",
        f"where collection = '{ingest.collection('acme').id}'": "items_collection_id_key",
    }
    for clause, index in queries.items():
        assert index in str(execute(pipeline, f"explain select id from items_searchable {clause}"))


@on_pgvector
def test_renamed_view_is_repaired(pipeline, create, ingest):
    fill(ingest, create(dimensions=1), {"id": "a", "embedding": [1.0]})
    execute(pipeline, "alter table items rename to old; alter view items_searchable rename to old_searchable")
    fill(ingest, create(table="old", dimensions=1), {"id": "b", "embedding": [1.0]})
    assert searchable(pipeline, "old") == [("a", None, None), ("b", None, None)]


@on_pgvector
def test_view_reads_its_own_schema_with_the_rights_of_its_reader(pipeline, create, ingest):
    execute(pipeline, "create schema search; create role reader; grant usage on schema search to reader")
    fill(ingest, create(table="search.Items", dimensions=1), {"id": "a", "embedding": [1.0]})
    execute(pipeline, 'grant select on search."Items_searchable" to reader')
    assert searchable(pipeline, 'search"."Items') == [("a", None, None)]
    pipeline.store = make_conninfo(pipeline.store, options="-c role=reader")
    with pytest.raises(psycopg.errors.InsufficientPrivilege, match="table Items"):
        searchable(pipeline, 'search"."Items')


@on_pgvector
@pytest.mark.parametrize("table", ["items", "i" * 53])
def test_feed_works_without_a_view(pipeline, create, ingest, table):
    fill(ingest, create(table=table, dimensions=1), {"id": "a", "embedding": [1.0]})
    execute(
        pipeline,
        f"drop function if exists items_searchable cascade; create role feed; grant all on {table} to feed",
    )
    with PgVector(make_conninfo(pipeline.store, options="-c role=feed"), table=table, dimensions=1) as store:
        fill(ingest, store, {"id": "b", "embedding": [1.0]})
        assert len(store.search("acme", [1.0])) == 2
    assert execute(pipeline, "select viewname from pg_views where schemaname = 'public'") == []
