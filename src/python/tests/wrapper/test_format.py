"""What the wrapper stores: version 1 stays readable, and newer versions are refused.

``python -m tests.wrapper.test_format`` writes the golden archive of a new version. Keep the existing ones.
"""

import inspect
import json
import re
import tarfile
import time
from datetime import timedelta
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import is_typeddict

import pytest
import stratalog
from chromadb.errors import InvalidArgumentError
from stratalog.chroma import RejectedError
from stratalog.chroma.wrapper import catalog, window
from stratalog.chroma.wrapper.catalog import Base, Catalog, Entry, Fold, Folded, Quarantine, Rebuild
from stratalog.chroma.wrapper.fingerprint import Fingerprint
from stratalog.chroma.wrapper.progress import State
from stratalog.chroma.wrapper.streams import FORMAT_VERSION, Streams
from stratalog.chroma.wrapper.survey import Survey
from stratalog.errors import UnsupportedVersionError

from .conftest import persistent, rebuild, unapplied, wrap
from .test_failures import fail
from .test_history import WEEK, expire
from .workload import contents

DATA = Path(__file__).with_name("data")
SCOPE = "default_tenant", "default_database"
EXPECTED = {
    "legacy": {"x": ([1.0, 0.0], None, {}, None)},
    "main": {
        "copied": ([1.0], "text", {"k": 1, "list": [0.5]}, "file:///a"),
        "folded": ([2.0], None, {}, None),
        "applied": ([3.0], None, {}, None),
        "pending": ([5.0], None, {}, None),
    },
}


def write_golden(directory: Path, patch: pytest.MonkeyPatch) -> None:
    """Leave a database in ``chroma`` and its log in ``log``, with writes that have yet to be applied."""
    log = directory / "log"
    with persistent(directory / "chroma") as stock:
        stock.create_collection("main").add("copied", [1], {"k": 1, "list": [0.5]}, "text", uris="file:///a")
        with wrap(stock, log, history=WEEK) as client:
            main, session = client.get_collection("main"), client._session()
            main.add("folded", [2])
            client.flush()
            with patch.context() as later:
                later.setattr(window, "time", expire(time.time()))
                later.setattr(window, "FOLDS_PER_WINDOW", float("inf"))
                session._folder.run_once()
            client.create_collection("legacy").add("x", [1, 0])
            client.flush()
            # Only databases from Chroma 0.6 and the server would produce these events by themselves.
            key = str(client.get_collection("legacy").id)
            session.catalog.set_space(key, "ip")
            session.catalog.set_space(key, "l2")
            session.catalog.set_dropped(True)
            session.catalog.set_dropped(False)
            session.catalog.set_quarantine(key, Quarantine(reason="damaged", applied=client.flush(), sent=0))
            client.repair("legacy")
            fail(patch, stock, "_add", InvalidArgumentError("refused"), lambda call: "bad" in call["ids"])
            main.add("bad", [0])
            with pytest.raises(RejectedError):
                client.flush()
            main.add(["applied", "filtered"], [[3], [4]], [None, {"k": 2}])
        with persistent(directory / "rebuilt") as target:
            rebuild(target, log)
        wrap(stock, log, history=timedelta(days=365_000)).close()
        with unapplied(stock, log) as client:
            client.get_collection("main").delete(where={"k": 2})
            client.get_collection("main").add("pending", [5])


@pytest.fixture(autouse=True)
def golden(tmp_path: Path) -> None:
    with tarfile.open(DATA / "format-1.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")


def test_log_is_applied(stock, log):
    with wrap(stock, log) as client:
        assert contents(client) == EXPECTED
        (letter,) = client.dead_letters()
        assert (letter.collection, letter.record["id"], letter.in_history) == ("main", "bad", False)


def test_log_is_rebuilt(fresh, log):
    """This also compares the history with the stored fingerprints."""
    rebuild(fresh, log)
    assert contents(fresh) == EXPECTED


def test_golden_log_has_every_kind_of_record(log):
    shapes: set[frozenset[str]] = set()

    def note(value):
        shapes.add(frozenset(value) - {"version"})
        return value

    with stratalog.Ingest(log) as ingest:
        streams = Streams.of(ingest, *SCOPE)
        assert all(stream.positions().newest for stream in streams) and streams.list_folded()
        for stream in (streams.catalog, streams.progress, streams.surveys):
            for record in stream.collection.read():
                last = json.loads(record.document, object_hook=note)
        assert {len(fields) for fields in last["collections"].values()} == {len(Fingerprint._fields)}
    assert set(filter(is_typeddict, vars(catalog).values())) == {Base, Fold, Folded, Quarantine, Rebuild}
    for kind in (Base, Entry, Fold, Folded, Quarantine, Rebuild, State, Survey):
        assert frozenset(kind.__annotations__) in shapes, kind
    events = re.findall(r'"(\w+)" in event', inspect.getsource(Catalog._apply))
    assert events and all(frozenset([event, "position"]) in {s - {"key"} for s in shapes} for event in events)


@pytest.mark.parametrize("name", ["catalog", "progress", "checkpoint"])
def test_newer_version_is_refused(name, stock, fresh, log, tmp_path):
    before = contents(stock)
    if name == "checkpoint":
        (path,) = tmp_path.glob("chroma/*.checkpoint")
        path.write_bytes(b"\x02\0\0\0 and anything")
    else:
        with stratalog.Ingest(log) as ingest:
            stream = getattr(Streams.of(ingest, *SCOPE), name)
            stream.append([{"id": "#", "document": '{"version": 2}'}])
        with pytest.raises(UnsupportedVersionError, match=f"{name}.*found 2"):
            rebuild(fresh, log)
    for resync in (False, True):
        with pytest.raises(UnsupportedVersionError, match=f"{name}.*found 2"):
            wrap(stock, log, resync=resync)
    assert contents(stock) == before


if __name__ == "__main__":
    with TemporaryDirectory() as temporary, pytest.MonkeyPatch.context() as monkeypatch:
        write_golden(Path(temporary), monkeypatch)
        with tarfile.open(DATA / f"format-{FORMAT_VERSION}.tar.xz", "x:xz") as output:
            for path in (*Path(temporary).glob("chroma"), *Path(temporary).glob("log/*")):
                if path.name not in ("spare", "stratalog.reserve", "LOCK"):
                    output.add(path, path.relative_to(temporary))
