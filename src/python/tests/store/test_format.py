"""What the store writes: version 1 stays readable, and newer versions are refused.

``python -m tests.store.test_format`` writes the golden archive of a new version. Keep the existing ones.
"""

import json
import tarfile
from datetime import timedelta
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
import stratalog
from chromadb.errors import InvalidArgumentError
from stratalog.chroma import RejectedError
from stratalog.chroma.store.catalog import Entry
from stratalog.chroma.store.engine import Engine
from stratalog.chroma.store.state import Slot
from stratalog.chroma.store.streams import FORMAT_VERSION, Stream
from stratalog.errors import UnsupportedVersionError

from .conftest import connect, fail, unapplied
from .test_failures import has_bad
from .test_history import fold
from .workload import contents

DATA = Path(__file__).with_name("data")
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


@pytest.fixture(autouse=True)
def golden(data: Path) -> None:
    with tarfile.open(DATA / "format-1.tar.xz") as archive:
        archive.extractall(data, filter="data")


def test_log_is_read(data):
    with connect(data) as client:
        assert contents(client) == EXPECTED and client.admin.get_database("other", "acme")
        assert [(letter.collection, letter.record["id"]) for letter in client.dead_letters()] == [
            ("main", "bad")
        ]


def test_golden_log_has_every_field(data):
    shapes = []
    with stratalog.Ingest(data / "log") as log:
        for name in ("chroma/catalog", "chroma/cache"):
            for record in log.collection(name).read():
                json.loads(record.document, object_hook=lambda value: shapes.append(set(value)))
    assert all(
        set(fields) in shapes for fields in (Entry._fields, Slot._fields, ["version", "start", "changes"])
    )


@pytest.mark.parametrize("name", ["chroma/catalog", "chroma/cache"])
def test_newer_version_is_refused(name, data):
    with stratalog.Ingest(data / "log") as log:
        Stream(log, name).append([{"id": "#", "document": '{"version": 2}'}])
    with pytest.raises(UnsupportedVersionError, match=f"{name}.*found 2"):
        connect(data)


if __name__ == "__main__":
    with TemporaryDirectory() as temporary, pytest.MonkeyPatch.context() as monkeypatch:
        write_golden(root := Path(temporary), monkeypatch)
        with tarfile.open(DATA / f"format-{FORMAT_VERSION}.tar.xz", "x:xz") as output:
            for path in (root / "chroma.sqlite3", *root.glob("log/*")):
                if path.name not in ("spare", "stratalog.reserve", "LOCK"):
                    output.add(path, path.relative_to(root))
