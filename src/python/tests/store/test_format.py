"""What the store writes: version 1 stays readable, and newer versions are refused.

``python -m tests.store.test_format`` writes the golden archive of a new version. Keep the existing ones.
The frozen databases were written by releases, and must never be changed or written again.
"""

import json
import tarfile
from datetime import timedelta
from pathlib import Path
from shutil import rmtree, unpack_archive
from tempfile import TemporaryDirectory

import chromadb
import pytest
import stratalog
from chromadb.errors import InvalidArgumentError
from stratalog.chroma import RejectedError
from stratalog.chroma.store.catalog import Entry
from stratalog.chroma.store.engine import Engine
from stratalog.chroma.store.state import CollectionState
from stratalog.chroma.store.streams import FORMAT_VERSION, Stream
from stratalog.errors import UnsupportedVersionError

from .conftest import connect, fail, refilled, store_of, unapplied
from .test_failures import has_bad
from .test_history import fold
from .workload import contents

DATA = Path(__file__).with_name("data")
FROZEN = Path(__file__).parents[4] / "tests/data/frozen/0.1.0"
EXPECTED = {
    "main": {
        "folded": ([1.0], "text", {"k": 1, "list": [0.5]}, "file:///a"),
        "applied": ([3.0], None, {}, None),
        "pending": ([5.0], None, {}, None),
    }
}


def write_golden(data: Path, patch: pytest.MonkeyPatch) -> None:
    with connect(data) as client:
        main = client.create_collection("main")
        main.add("folded", [1], {"k": 1, "list": [0.5]}, "text", uris="file:///a")
        fold(client)
        client.admin.create_database("other", "acme")
        client.create_collection("deleted").add("a", [1])
        client.delete_collection("deleted")
        fail(patch, Engine, "_send", InvalidArgumentError("refused"), has_bad)
        main.add(["bad", "applied"], [[2], [3]])
        with pytest.raises(RejectedError):
            client.flush()
    with unapplied(data, history=timedelta(days=365_000)) as client:
        client.get_collection("main").add("pending", [5])


@pytest.fixture
def golden(data: Path) -> None:
    unpack_archive(DATA / "format-1.tar.xz", data)


def test_log_is_read(golden, data):
    with connect(data) as client:
        assert contents(client) == EXPECTED and client.admin.get_database("other", "acme")
        assert [(letter.collection, letter.record["id"]) for letter in client.dead_letters()] == [
            ("main", "bad")
        ]


def test_golden_log_has_every_field(golden, data):
    shapes = []
    with stratalog.Ingest(data / "log") as log:
        for name in ("chroma/catalog", "chroma/cache"):
            for record in log.collection(name).read():
                json.loads(record.document, object_hook=lambda value: shapes.append(set(value)))
    assert all(
        set(fields) in shapes
        for fields in (Entry._fields, CollectionState._fields, ["version", "start", "changes"])
    )


@pytest.mark.parametrize("name", ["chroma/catalog", "chroma/cache"])
def test_newer_version_is_refused(name, golden, data):
    with stratalog.Ingest(data / "log") as log:
        Stream(log, name).append([{"id": "#", "document": '{"version": 2}'}])
    with pytest.raises(UnsupportedVersionError, match=f"{name}.*found 2"):
        connect(data)


@pytest.fixture
def frozen(data):
    """Unpack the frozen database, and return what was written to it."""
    unpack_archive(FROZEN / "chroma.tar.xz", data)
    return json.loads((FROZEN / "chroma.json").read_bytes())


def as_json(value):
    return json.loads(json.dumps(value))


def describe(client):
    """Return the collections of all databases, in the form of ``chroma.json``."""
    found = {}
    for tenant in ("acme", "default_tenant"):
        for database in client.admin.list_databases(tenant=tenant):
            client.set_tenant(tenant, database["name"])
            records = contents(client)
            for collection in client.list_collections():
                found[f"{tenant}/{database['name']}/{collection.name}"] = {
                    "id": str(collection.id),
                    "metadata": collection.metadata,
                    "space": collection.configuration_json["hnsw"]["space"],
                    "records": records[collection.name],
                }
    return as_json(found)


@pytest.mark.parametrize("has_cache", [True, False])
def test_frozen_database_is_read_and_continued(has_cache, frozen, data):
    expected = frozen["collections"]
    records = expected["default_tenant/default_database/notes"]["records"]
    if not has_cache:
        rmtree(data / "cache")
    with connect(data) as client:
        assert describe(client) == expected
        is_reused = has_cache and chromadb.__version__ == "1.5.9"
        assert store_of(client).filler.totals["repairs"] == (0 if is_reused else len(expected))
        notes = client.get_collection("notes")
        assert notes.query([31, 3, 3], n_results=1)["ids"] == [["n3"]]
        notes.add("new", [1, 2, 3], documents="later")
        notes.update("n0", [4, 5, 6])
        notes.delete("n1")
    records["new"], records["n0"][0] = [[1, 2, 3], "later", {}, None], [4, 5, 6]
    del records["n1"]
    with connect(data) as client:
        assert describe(client) == expected
    assert as_json(refilled(data)["notes"]) == records


def test_frozen_history_is_exported(frozen, exported):
    assert as_json(exported("--until", frozen["earlier"]["seq_id"])) == {"notes": frozen["earlier"]["notes"]}


def test_frozen_cache_is_imported_without_its_log(frozen, data, run, tmp_path):
    rmtree(data / "log")
    run("import", data, path=tmp_path / "new", status=3)
    with connect(tmp_path / "new") as client:
        found = as_json(contents(client))
    expected = [collection["records"] for collection in frozen["collections"].values()]
    assert sorted(found.values(), key=sorted) == sorted(expected, key=sorted)


if __name__ == "__main__":
    with TemporaryDirectory() as temporary, pytest.MonkeyPatch.context() as monkeypatch:
        write_golden(root := Path(temporary), monkeypatch)
        with tarfile.open(DATA / f"format-{FORMAT_VERSION}.tar.xz", "x:xz") as output:
            for path in (root / "chroma.sqlite3", *root.glob("log/*")):
                if path.name not in ("spare", "stratalog.reserve", "LOCK"):
                    output.add(path, path.relative_to(root))
