"""Filters, ``get``, ``drop``, the queries of the guide, and pgvector's view. ``.ci/run stores`` runs these tests."""

import re
import sqlite3
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from uuid import uuid4

import chromadb
import lancedb
import numpy as np
import psycopg
import pytest
from psycopg.conninfo import make_conninfo
from stratalog.stores import chroma
from stratalog.stores.pgvector import PgVector

from ..conftest import TIMEOUT
from . import test_tables, test_views, test_where
from .pipeline import ROOT, embedding
from .stores import KINDS, each_store, on_chroma, on_pgvector, row, through_service, write
from .test_frozen import extract
from .test_labels import model
from .test_stores import catch_up
from .test_views import execute, fill, searchable
from .test_where import find, write_line

TEAM = """o'neil "é" \\ %"""
EXPECTED = [("memo", "tax"), ("memo", "tea")]
"""The ID and the text of each chunk that the team may read, starting with the nearest to the question "tax"."""


def example(heading, language="python"):
    """Return the code in a section of the guide."""
    page = (ROOT / "docs/guide/queries.md").read_text()
    return re.search(rf"(?ims)^#+ {heading}\n.*?^```{language}\n(.*?)^```", page)[1]


def fill_teams(create, ingest):
    def of(team):
        return {"team": team, "owner": team and {"team": team}}

    records = [
        {"id": "memo", "document": "tea tax", "metadata": of(TEAM)},
        {"id": "other", "document": "tax", "metadata": of(f"{TEAM}2") | {"note": f'"team": "{TEAM}"'}},
        {"id": "revoked", "document": "tax", "metadata": of(TEAM)},
        {"id": "revoked", "metadata": of(None)},
    ]
    with ingest.feed(store := create(embed=model("any"), split=str.split), "cursor") as feed:
        ingest.collection("acme").append(records)
        ingest.collection("zenith").append([records[0] | {"id": "foreign"}])
        catch_up(ingest, feed)
    return store


@each_store
class TestWhere(test_where.TestWhere):
    pass


@each_store
class TestGet(test_tables.TestGet):
    pass


@each_store
class TestDrop(test_tables.TestDrop):
    pass


@each_store
class TestStart(test_tables.TestStart):
    pass


@through_service
@pytest.mark.parametrize("kind", ["sqlite", *KINDS])
def test_workers_that_start_at_once_log_no_conflict(pipeline, create, caplog):
    def work(store):
        with pipeline.open_log() as ingest:
            barrier.wait(TIMEOUT)
            with ingest.feed(store, store._table) as feed:
                feed.wait_for("acme", ingest.collection("acme").append([{"id": "a"}])[-1], TIMEOUT)
                barrier.wait(TIMEOUT)

    barrier = threading.Barrier(2)
    with ThreadPoolExecutor() as threads:
        for table in ("first", "second", "third"):
            list(threads.map(work, [create(table=table), create(table=table)]))
    assert "Traceback" not in caplog.text


@pytest.mark.parametrize("kind", ["lancedb"])
def test_lancedb_is_fed_after_two_workers_have_added_its_guard(pipeline, create):
    write(store := create(), collection := str(uuid4()), [row("a")], "first")
    table = lancedb.connect(pipeline.store).open_table("items")
    table.add([{"key": "version", "seq_id": 0}], on_bad_vectors="null")
    write(store, collection, [row("b")], "second")
    assert store.positions() == {collection: "second"}


@pytest.mark.parametrize("kind", ["sqlite", *KINDS])
def test_life_of_a_search_service_needs_no_client_of_the_database(create, ingest):
    def search(store):
        return [match.id for match in store.search("acme", "tax", where={"readers": ["ann", "staff"]})]

    acme, readers = ingest.collection("acme"), {"memo": ["ann"], "plan": ["bob"], "note#1": ["staff"]}
    documents = [{"id": id, "document": "tax", "readers": names} for id, names in readers.items()]
    with ingest.feed(old := create(embed=model("old"), split=str.split), "old") as feed:
        feed.wait_for("acme", acme.replace(documents).last_seq_id, TIMEOUT)
        assert sorted(search(old)) == ["memo", "note#1"]
        assert [found.id for found in old.get("acme", (listed.id for listed in acme.rows()))] == list(readers)
        feed.wait_for("acme", acme.replace(documents[1:]).last_seq_id, TIMEOUT)
        acme.squash()
    with ingest.feed(new := create(table="new", embed=model("new"), split=str.split), "new") as feed:
        catch_up(ingest, feed)
    ingest.retire_cursor("old")
    old.drop()
    assert (search(new), new.get("acme", ["memo"]), old.positions()) == (["note#1"], [], {})


def test_documented_filter_finds_what_the_reader_may_see(create, ingest):
    def record(id, readers, language):
        return {"id": id, "document": "holiday policy", "readers": readers, "language": language}

    records = record("a", ["staff"], "en"), record("b", ["bob"], "en"), record("c", ["ann"], "de")
    fill(ingest, store := create(embed=model("any"), split=str.split), *records)
    exec(example("Search with a filter"), names := {"store": store})  # noqa: S102
    assert [(found.id, found.document) for found in names["documents"]] == [("a", "holiday policy")]


@pytest.mark.parametrize("kind", ["sqlite", "pgvector"])
def test_documented_query_finds_only_what_the_team_may_read(pipeline, create, ingest, kind):
    fill_teams(create, ingest)
    vector = model("any")(["tax"])[0].tolist()
    names = {"collection": str(ingest.collection("acme").id), "team": TEAM, "vector": vector}
    path = Path(pipeline.store, "store.db")
    with closing(
        sqlite3.connect(path) if kind == "sqlite" else psycopg.connect(pipeline.store)
    ) as connection:
        exec(example(kind), names := names | {"connection": connection})  # noqa: S102
    assert (sorted(names["found"]) if kind == "sqlite" else names["found"]) == EXPECTED


@on_pgvector
def test_documented_settings_need_no_superuser(pipeline):
    execute(pipeline, "create extension vector; create role reader login")
    pipeline.store = make_conninfo(pipeline.store, user="reader")
    execute(pipeline, example("pgvector", "sql"))
    assert execute(pipeline, "show hnsw.iterative_scan") == [("strict_order",)]


@on_pgvector
@pytest.mark.parametrize("every", [1, 5, 200])
def test_filter_finds_the_nearest_rows_of_a_large_collection(pipeline, create, every, monkeypatch):
    monkeypatch.setattr("stratalog.stores.pgvector._MAX_EXACT_ROWS", 0)
    vectors = np.random.default_rng(1).normal(size=(3000, 8)).astype(np.float32)
    rows = [row(str(n), passes=n % every == 0)._replace(embedding=vector) for n, vector in enumerate(vectors)]
    store, collection = create(dimensions=8, distance="l2"), str(uuid4())
    write(store, collection, rows)
    execute(pipeline, "analyze items")
    for query in vectors[:10]:
        nearest = every * np.argsort(np.linalg.norm(vectors[::every] - query, axis=1))[:10]
        found = store.search(collection, query, where={"passes": True})
        assert [int(match.id) for match in found] == nearest.tolist()


@on_pgvector
def test_tenant_behind_row_level_security_may_have_no_rows(pipeline, create, ingest):
    def connect_as(tenant):
        options = f"-c role=reader -c app.tenant={ingest.collection(tenant).id}"
        return PgVector(make_conninfo(pipeline.store, options=options), dimensions=384, **arguments)

    arguments = {"embed": model("any"), "split": str.split}
    fill(ingest, create(**arguments), {"id": "a#1", "document": "one two"})
    execute(
        pipeline,
        """create role reader; grant select on items to reader; alter table items enable row level security;
        create policy own on items using (collection = current_setting('app.tenant')::uuid)""",
    )
    with connect_as("zenith") as store:
        assert (
            store.search("zenith", "one") == store.search("acme", "one") == store.get("acme", ["a#1"]) == []
        )
    with connect_as("acme") as store:
        assert [match.document for match in store.search("acme", "one")] == ["one", "two"]
        assert [found.document for found in store.get("acme", ["a#1"])] == ["one two"]


@on_pgvector
def test_get_works_on_a_standby_and_beside_a_writer(pipeline, postgres, create, ingest):
    fill(ingest, store := create(embed=model("any"), split=str.split), {"id": "a", "document": "one two"})
    with psycopg.connect(pipeline.store) as writer:
        writer.execute("lock table items in exclusive mode")
        assert [found.document for found in store.get("acme", ["a"])] == ["one two"]
    subprocess.run([postgres[1], "stop", "1"], check=True)
    Path(postgres[1]).with_name("node1").joinpath("data/standby.signal").touch()
    subprocess.run([postgres[1], "start", "1"], check=True)
    assert execute(pipeline, "select pg_is_in_recovery()") == [(True,)]
    assert [found.document for found in create().get("acme", ["a"])] == ["one two"]


@on_chroma
def test_chroma_filters_more_rows_than_one_query_can_return(create, monkeypatch):
    def refuse_many(self, **options):
        assert options["n_results"] <= 20, "too many SQL variables"
        return query(self, **options)

    query = chromadb.Collection.query
    monkeypatch.setattr(chromadb.Collection, "query", refuse_many)
    monkeypatch.setattr(chroma, "_MAX_RESULTS", 20)
    monkeypatch.setattr(chroma, "_PAGE_SIZE", 7)
    store = create(dimensions=2, distance="l2")
    collection = write_line(store, [{"#k": n, "team": 1 if n > 90 else 1.0} for n in range(100)])
    write(store, collection, [row("no embedding", team=1)._replace(embedding=None)])
    assert find(store, collection, {"#k": [99, 5, 50]}) == [5, 50, 99]
    assert find(store, collection, {"team": 1}) == list(range(91, 100))


def fill_chroma_after_a_deleted_collection(pipeline, store):
    """Return a collection whose rows have the places of deleted ones that had lists."""
    write_line(store, [{"readers": ["ann"], "tags": ["old"]}] * 3)
    client = chromadb.HttpClient(pipeline.store)
    for found in client.list_collections():
        client.delete_collection(found.name)
    return write_line(store, [{}, {"readers": ["bob"]}, {"readers": []}])


@on_chroma
@pytest.mark.parametrize("is_cut_short", [False, True])
def test_chroma_gives_no_row_the_list_of_a_deleted_one(pipeline, create, is_cut_short, monkeypatch):
    if is_cut_short:
        monkeypatch.setattr(chroma._Collection, "_remove_foreign_lists", lambda self, ids: None)
    store = create(dimensions=2, distance="l2")
    collection = fill_chroma_after_a_deleted_collection(pipeline, store)
    expected = [{}, {"readers": ["bob"]}, {"readers": []}]
    assert [match.metadata for match in store.search(collection, [0.0, 0.0])] == expected
    assert [found.metadata for found in store.get(collection, ["0", "1", "2"])] == expected
    assert find(store, collection, {"readers": "ann"}) == find(store, collection, {"tags": "old"}) == []
    direct = chromadb.HttpClient(pipeline.store).get_collection(f"items-{collection}")
    assert len(direct.get(where={"tags": {"$contains": "old"}})["ids"]) == 3 * is_cut_short


@on_chroma
def test_drop_leaves_no_list_for_another_collection_of_chroma(pipeline, create):
    write(store := create(), str(uuid4()), [row("a", readers=["ann"])])
    store.drop()
    own = chromadb.HttpClient(pipeline.store).create_collection("own", embedding_function=None)
    own.add(["b"], [embedding(1)], [{"n": 1}])
    assert own.get()["metadatas"] == [{"n": 1}]


def list_objects(pipeline):
    select = """select relname from pg_class where relname ilike 'items%'
        union all select proname || '()' from pg_proc where proname ilike 'items%'"""
    return sorted(name for (name,) in execute(pipeline, select))


@on_pgvector
@pytest.mark.parametrize("table", ["items", "search.Items"])
@pytest.mark.parametrize("is_table_gone", [False, True])
def test_drop_removes_the_view_and_its_function(pipeline, create, ingest, table, is_table_gone):
    execute(pipeline, "create schema search")
    fill(ingest, store := create(table=table), {"id": "a"})
    if is_table_gone:
        execute(pipeline, f"drop table {store._name}")
    assert f"{table.rpartition('.')[2]}_searchable()" in list_objects(pipeline)
    store.drop()
    assert list_objects(pipeline) == []


@on_pgvector
def test_drop_spares_the_objects_of_the_application(pipeline, create, ingest):
    fill(ingest, store := create(), {"id": "a"})
    execute(pipeline, "create view own as select id from items_searchable")
    before = list_objects(pipeline)
    with pytest.raises(psycopg.errors.DependentObjectsStillExist, match="view own"):
        store.drop()
    assert list_objects(pipeline) == before
    execute(pipeline, "drop view own, items_searchable; create view items_searchable as select 1")
    store.drop()
    assert list_objects(pipeline) == ["items_searchable"]


@on_pgvector
@pytest.mark.parametrize("select", ["* from items_searchable() where id = 'b'", "id from items_searchable()"])
def test_view_that_the_application_has_narrowed_is_left_alone(pipeline, create, ingest, select):
    fill(ingest, create(dimensions=1), {"id": "a", "embedding": [1.0]})
    execute(pipeline, f"drop view items_searchable; create view items_searchable as select {select}")
    before = execute(pipeline, definition := "select pg_get_viewdef('items_searchable')")
    fill(ingest, create(dimensions=1), {"id": "b", "embedding": [1.0]})
    assert execute(pipeline, definition) == before


@on_pgvector
def test_start_of_a_feed_does_not_wait_for_a_reader_of_the_view(pipeline, create, ingest):
    fill(ingest, create(dimensions=1), {"id": "a", "embedding": [1.0]})
    with psycopg.connect(pipeline.store) as reader:
        reader.execute("select from items_searchable")
        fill(ingest, create(dimensions=1), {"id": "b", "embedding": [1.0]})
    assert len(searchable(pipeline)) == 2


@on_pgvector
@pytest.mark.parametrize("is_old", [False, True])
def test_view_of_a_renamed_schema_never_reads_the_next_table(pipeline, create, ingest, is_old):
    if is_old:
        extract(pipeline, "81ef2433")
        execute(pipeline, "drop table if exists items")
        assert "items_searchable" in list_objects(pipeline)
    fill(ingest, create(dimensions=1), {"id": "a", "embedding": [1.0]})
    execute(pipeline, "alter schema public rename to old; create schema public")
    execute(pipeline, "alter extension vector set schema public")
    ingest.collection("acme").append([{"id": "b", "embedding": [1.0]}])
    fill(ingest, create(dimensions=1), {"id": "a", "operation": "delete"}, cursor="new")
    with pytest.raises(psycopg.DataError, match="has been renamed; start the feed"):
        searchable(pipeline, 'old"."items')
    fill(ingest, create(table="old.items", dimensions=1), {"id": "c", "embedding": [1.0]})
    assert searchable(pipeline, 'old"."items') == [("b", None, None), ("c", None, None)]
    assert searchable(pipeline) == [("b", None, None)]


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
