"""The view of a table's searchable rows. ``queries.py`` runs ``TestView`` on pgvector."""

import math
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from ..conftest import TIMEOUT
from .test_labels import model


def execute(pipeline, statement):
    if pipeline.kind == "pgvector":
        import psycopg

        connection = psycopg.connect(pipeline.store, autocommit=True)
    else:
        connection = sqlite3.connect(Path(pipeline.store, "store.db"), isolation_level=None)
    with closing(connection):
        cursor = connection.execute(statement)
        return cursor.fetchall() if cursor.description else []


def fill(ingest, store, *records, cursor="cursor"):
    with ingest.feed(store, cursor) as feed:
        feed.wait_for("acme", ingest.collection("acme").append(records)[-1], TIMEOUT)


def searchable(pipeline, table="items"):
    return sorted(execute(pipeline, f'select id, chunk, document from "{table}_searchable"'))


def test_infinity_is_valid_json_in_sqlite(pipeline, create, ingest):
    metadata = {"Infinity": '\\" Infinity', "range": [-math.inf, math.inf]}
    fill(ingest, store := create(dimensions=1), {"id": "a", "embedding": [1.0], "metadata": metadata})
    assert execute(pipeline, "select json_extract(metadata, '$.range[0]') from items_searchable") == [
        (-math.inf,)
    ]
    assert store.search("acme", [1.0])[0].metadata == metadata


def test_sqlite_view_is_right_for_an_id_with_nul(pipeline, create, ingest):
    fill(ingest, create(embed=model("any"), split=str.split), {"id": "a\0é#1", "document": "one two"})
    assert searchable(pipeline) == [("a\0é#1", 0, "one"), ("a\0é#1", 1, "two")]


class TestView:
    def test_view_has_the_chunks_with_the_ids_of_their_documents(self, pipeline, create, ingest):
        metadata = {"score": 1.0 if pipeline.kind == "pgvector" else math.inf}
        records = [{"id": "a#1", "document": "one two", "metadata": metadata}, {"id": "empty"}]
        fill(ingest, create(embed=model("any"), split=str.split), *records)
        assert searchable(pipeline) == [("a#1", 0, "one"), ("a#1", 1, "two")]

    def test_view_has_the_rows_with_an_embedding(self, pipeline, create, ingest):
        metadata = {"stratalog_id": "other", "stratalog_chunk": "no number"}
        records = [{"id": "a#1", "embedding": [1.0], "metadata": metadata}, {"id": "b", "document": "text"}]
        records.append({"id": "doc12", "embedding": [1.0], "metadata": {"stratalog_chunk": 12}})
        fill(ingest, create(table="My-items", dimensions=1), *records)
        assert searchable(pipeline, "My-items") == [("a#1", None, None), ("doc12", None, None)]

    @pytest.mark.parametrize(
        "statement", ["drop table items", "alter table items rename to former", "drop view items_searchable"]
    )
    def test_view_shows_the_new_table_after_the_old_one_is_gone(self, pipeline, create, ingest, statement):
        fill(ingest, create(dimensions=1), {"id": "a", "embedding": [1.0]})
        execute(pipeline, statement)
        fill(ingest, create(dimensions=1), {"id": "b", "embedding": [1.0]})
        assert searchable(pipeline) == [("a", None, None), ("b", None, None)]

    def test_table_takes_the_name_of_one_that_was_dropped(self, pipeline, create, ingest):
        fill(ingest, create(dimensions=1), {"id": "a", "embedding": [1.0], "document": "one"})
        fill(ingest, create(table="new", embed=model("any")), {"id": "b", "document": "two"}, cursor="new")
        execute(pipeline, "drop table items")
        fill(
            ingest, create(table="new", embed=model("any")), {"id": "a", "operation": "delete"}, cursor="new"
        )
        execute(pipeline, "alter table new rename to items")
        fill(ingest, create(embed=model("any")), {"id": "c", "document": "three"}, cursor="new")
        assert searchable(pipeline) == [("b", None, "two"), ("c", None, "three")]

    def test_view_of_the_application_is_left_alone(self, pipeline, create, ingest):
        execute(
            pipeline, "create view items_searchable as select 'own' as id, 0 as chunk, 'text' as document"
        )
        fill(ingest, create(dimensions=1), {"id": "a", "embedding": [1.0]})
        assert searchable(pipeline) == [("own", 0, "text")]
