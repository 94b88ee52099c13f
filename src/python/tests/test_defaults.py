"""What default settings must not expose or lose."""

import asyncio
import os
import stat
import subprocess
import sys
from pathlib import Path
from uuid import uuid4

import pytest
from stratalog import Ingest, Log
from stratalog.errors import DeletedError, InvalidArgumentError, UnconfirmedError
from stratalog.stores.sqlite import SQLite

from .conftest import TIMEOUT


def test_name_that_spells_a_derived_id_is_refused(ingest):
    victim = ingest.collection("victim")
    victim.append([{"id": "secret"}])
    for text in [str(victim.id), str(victim.id).upper()]:
        for call in [ingest.collection, victim.fork, ingest.collection(uuid4()).fork]:
            with pytest.raises(InvalidArgumentError, match="UUID"):
                call(text)
    assert [record.id for record in ingest.collection(victim.id).read()] == ["secret"]
    random = uuid4()
    assert ingest.collection(str(random)).id == random


def test_search_takes_a_name_or_an_id_but_not_its_text(ingest, tmp_path):
    store = SQLite(tmp_path / "store.db", dimensions=2)
    victim = ingest.collection("victim")
    with ingest.feed(store, "feed") as feed:
        feed.wait_for(victim.id, victim.append([{"id": "secret", "embedding": [1.0, 0.0]}])[-1], TIMEOUT)
    for collection in ["victim", victim.id]:
        assert [match.id for match in store.search(collection, [1.0, 0.0])] == ["secret"]
    with pytest.raises(InvalidArgumentError, match="UUID"):
        store.search(str(victim.id), [1.0, 0.0])


def test_absent_consumer_stops_at_a_deletion(ingest):
    async def follow():
        async with tenant.follow("index") as batches:
            await anext(batches)

    tenant = ingest.collection("tenant")
    cursor = tenant.cursor("index")
    cursor.advance(tenant.append([{"id": "old"}])[-1])
    tenant.delete()
    last = tenant.append([{"id": "new"}])[-1]
    for call in [
        lambda: tenant.subscribe(lambda records: None, "index"),
        lambda: asyncio.run(follow()),
        lambda: tenant.cursor("index").advance(last),
        lambda: list(tenant.read("index")),
        cursor.open,
    ]:
        with pytest.raises(DeletedError, match="skip_deletion"):
            call()
    cursor.skip_deletion()
    assert [record.id for record in tenant.read("index")] == ["new"]
    cursor.advance(last)


def test_new_log_and_store_are_private(tmp_path):
    store = SQLite(tmp_path / "store.db", dimensions=2)
    with Ingest.open(tmp_path / "log") as ingest, ingest.feed(store, "feed") as feed:
        feed.wait_for("a", ingest.collection("a").append([{"id": "x"}])[-1], TIMEOUT)
        ingest.snapshot(tmp_path / "snapshot")
        assert [path for path in tmp_path.rglob("*") if path.stat().st_mode & 0o077] == []


def test_existing_store_keeps_its_mode(tmp_path):
    (path := tmp_path / "store.db").touch()
    path.chmod(0o640)
    assert SQLite(path, dimensions=2).positions() == {}
    assert stat.S_IMODE(path.stat().st_mode) == 0o640


WRITER = """
import os, sys, stratalog
log = stratalog.Ingest.open(sys.argv[1])
for n in range(3):
    log.collection("a").append([{"id": str(n)}])
os.kill(os.getpid(), 9)
"""


def test_read_after_a_kill_is_complete_or_fails(tmp_path):
    assert subprocess.run([sys.executable, "-c", WRITER, tmp_path], check=False).returncode == -9
    for read in [
        lambda: list(Ingest.open(tmp_path, read_only=True).collection("a").read()),
        lambda: list(Log.open(tmp_path, read_only=True).read()),
        lambda: list(Log.open(tmp_path, read_only=True).stream("a").read()),
    ]:
        with pytest.raises(UnconfirmedError, match="recover") as excinfo:
            read()
        assert excinfo.value.records == 1
    Ingest.open(tmp_path).close()
    with Ingest.open(tmp_path, read_only=True) as ingest:
        assert [record.id for record in ingest.collection("a").read()] == ["0", "1", "2"]


def test_read_beside_a_live_writer_succeeds(tmp_path):
    with Ingest.open(tmp_path) as writer:
        for n in range(50):
            writer.collection("a").append([{"id": str(n)}])
            with Ingest.open(tmp_path, read_only=True) as reader:
                assert len(list(reader.collection("a").read())) >= n


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize("read_only", [False, True])
def test_closed_log_has_no_open_file(tmp_path, read_only):
    with Ingest.open(tmp_path) as ingest:
        ingest.collection("a").append([{"id": "x"}])
    ingest = Ingest.open(tmp_path, read_only=read_only)
    collection = ingest.collection("a")
    assert len(list(collection.read())) == 1
    ingest.close()
    targets = [os.path.realpath(link) for link in Path("/proc/self/fd").iterdir()]
    assert [target for target in targets if target.startswith(str(tmp_path))] == []
    assert str(tmp_path) not in Path("/proc/self/maps").read_text()


def test_name_is_escaped_in_repr(ingest):
    assert repr(ingest.collection("a\n\x1b[2J")) == "<Collection 'a\\n\\x1b[2J'>"
