"""A deleted document leaves the files of each database by the step that the guide gives. ``.ci/run stores`` runs this."""

import logging
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from uuid import uuid4

import lancedb
import pytest
from stratalog.stores.lancedb import _files

from ..conftest import TIMEOUT, wait_until
from .pipeline import embedding
from .stores import before_call, on_chroma, on_pgvector, row, write
from .test_erasure import erase_a_document, has_secret
from .test_stores import catch_up

on_lancedb = pytest.mark.parametrize("kind", ["lancedb"])


@pytest.fixture
def hurry(monkeypatch):
    """Return a function after which each comparison sweeps a table of LanceDB. Comparisons are frequent."""

    def hurry():
        monkeypatch.setattr(_files, "_SWEEP_SECONDS", 0)
        monkeypatch.setattr(_files, "_RETRY_SECONDS", 0)
        monkeypatch.setattr(_files, "_KEPT_VERSIONS", timedelta(seconds=1))

    monkeypatch.setattr("stratalog.feed._INTERVALS", (0.2, 0.2))
    return hurry


@on_lancedb
def test_idle_lancedb_removes_deleted_rows_and_old_versions(pipeline, create, ingest, hurry):
    with ingest.feed(store := create(), "cursor") as feed:
        erase_a_document(ingest, feed, lambda: has_secret(pipeline.store))
        assert has_secret(pipeline.store)
        hurry()
        wait_until(lambda: not has_secret(pipeline.store))
    assert len(store.search("acme", embedding(0), 100)) == 50


@on_lancedb
def test_lancedb_is_swept_when_a_feed_starts(pipeline, create, ingest, monkeypatch):
    with ingest.feed(create(), "cursor") as feed:
        erase_a_document(ingest, feed, lambda: has_secret(pipeline.store))
    monkeypatch.setattr(_files, "_KEPT_VERSIONS", timedelta(milliseconds=1))
    with ingest.feed(create(), "cursor") as feed:
        catch_up(ingest, feed)
        assert not has_secret(pipeline.store)


@on_lancedb
def test_lancedb_reports_a_sweep_that_fails_and_is_still_fed(pipeline, create, ingest, hurry, caplog):
    def count_warnings():
        warnings = [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]
        return sum("cannot remove the deleted rows" in text and "disk is full" in text for text in warnings)

    def fail(*arguments, **options):
        raise OSError("the disk is full")

    with ingest.feed(create(), "cursor") as feed, pytest.MonkeyPatch.context() as fault:
        erase_a_document(ingest, feed, lambda: has_secret(pipeline.store))
        fault.setattr(lancedb.table.LanceTable, "optimize", fail)
        hurry()
        wait_until(lambda: count_warnings() >= 2)
        feed.wait_for("acme", ingest.collection("acme").append([{"id": "new"}])[-1], TIMEOUT)
        assert feed.diverged() == []
        fault.undo()
        wait_until(lambda: not has_secret(pipeline.store))


@on_lancedb
def test_search_of_lancedb_outlasts_the_removal_of_its_version(create, monkeypatch):
    def open_and_sweep():
        table = open_table()
        before_call(table, "search", sweep)
        monkeypatch.setattr(store, "_open_table", open_table)
        return table

    def sweep():
        with ThreadPoolExecutor() as threads:
            threads.submit(create()._maintain).result()

    store, collection = create(), str(uuid4())
    write(store, collection, [row("a", 1), row("b", 2)])
    write(store, collection, [row("a", 3)])
    open_table = store._open_table
    monkeypatch.setattr(_files, "_KEPT_VERSIONS", timedelta(milliseconds=1))
    monkeypatch.setattr(store, "_open_table", open_and_sweep)
    assert [match.id for match in store.search(collection, embedding(3))] == ["a", "b"]


@on_pgvector
def test_vacuum_full_removes_deleted_rows_from_the_tables_of_postgresql(pipeline, postgres, create, ingest):
    def is_stored(directory="base"):
        pipeline.psql("--command=checkpoint")
        return has_secret(Path(postgres[1]).parent / "node1/data" / directory)

    def analyze():
        pipeline.psql("--command=analyze items")  # This copies some values, as autovacuum would.
        return is_stored()

    with ingest.feed(store := create(), "cursor") as feed:
        erase_a_document(ingest, feed, analyze)
        assert is_stored()
        pipeline.psql("--command=vacuum (full, analyze) items")
        assert is_stored()
        pipeline.psql("--command=vacuum full pg_statistic")
        assert not is_stored()
        assert is_stored("pg_wal")
    assert len(store.search("acme", embedding(0), 100)) == 50


@on_chroma
def test_only_a_new_directory_removes_deleted_rows_from_chroma(pipeline, create, ingest):
    directory = pipeline.chroma.directory
    with ingest.feed(create(), "cursor") as feed:
        erase_a_document(ingest, feed, lambda: has_secret(directory))
    with pipeline.stopped_store():
        vacuum = [Path(sys.executable).with_name("chroma"), "vacuum", "--force", f"--path={directory}"]
        subprocess.run(vacuum, check=True)
        assert has_secret(directory)
        shutil.rmtree(directory)
    with ingest.feed(store := create(), "cursor") as feed:
        catch_up(ingest, feed)
    assert not has_secret(directory)
    assert len(store.search("acme", embedding(0), 100)) == 50
