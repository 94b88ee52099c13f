"""A database and a log that do not match: after restoring one, a wrong path, or using Chroma alone."""

import os
import re
import signal
import time
from contextlib import contextmanager
from shutil import copytree, rmtree

import chromadb
import pytest
import stratalog.chroma
from stratalog.chroma.wrapper.replica import Replica
from stratalog.errors import ConflictError, DivergedError, InvalidArgumentError

from .conftest import persistent, rebuild, unapplied, wrap
from .workload import contents


@contextmanager
def opened(directory, log, **options):
    with persistent(directory) as stock, wrap(stock, log, **options) as client:
        yield client


@pytest.mark.parametrize("change", ["update", "delete_collection", "rebuild"])
def test_older_database_is_refused_until_resync(change, tmp_path, log, fresh):
    with opened(tmp_path / "chroma", log, history=change == "rebuild") as client:
        client.create_collection("main").add("a", [1])
    backup = copytree(tmp_path / "chroma", tmp_path / "backup")
    if change == "rebuild":
        with persistent(tmp_path / "rebuilt") as rebuilt:
            rebuild(rebuilt, log)
            wrap(rebuilt, log).close()
    else:
        with opened(tmp_path / "chroma", log) as client:
            client.get_collection("main").update("a", [2])
            if change == "delete_collection":
                client.delete_collection("main")
    with persistent(backup) as stock:
        with pytest.raises(ConflictError, match="resync"):
            wrap(stock, log)
        wrap(stock, log, resync=True, history=True).close()
        with wrap(stock, log) as client:
            client.get_collection("main").add("b", [3])
        assert stock.get_collection("main").peek()["embeddings"].tolist() == [[1], [3]]
        rebuild(fresh, log)
        assert contents(fresh) == contents(stock)


@pytest.mark.parametrize("history", [False, True])
def test_older_log_does_not_overwrite_newer_records(history, stock, tmp_path, log):
    def upsert(log, id, value, open=wrap, **options):
        with open(stock, log, **options) as client:
            client.get_or_create_collection("main").upsert(id, [value])

    upsert(log, "a", 1, history=history)
    upsert(log, "a", 2, unapplied)
    backup = copytree(log, tmp_path / "backup")
    upsert(log, "a", 3)
    if history:
        with pytest.raises(ConflictError, match="log is older"):
            wrap(stock, backup)
        upsert(backup, "b", 4, resync=True)
    else:
        upsert(backup, "b", 4, unapplied)
        wrap(stock, backup).close()
    assert stock.get_collection("main").peek()["embeddings"].tolist() == [[3], [4]]
    upsert(tmp_path / "new", "c", 5, resync=True)
    with pytest.raises(ConflictError):
        wrap(stock, backup)


@pytest.mark.parametrize(("restore", "history"), [(stratalog.restore, True), (copytree, False)])
def test_restored_backlog_does_not_overwrite_a_server(restore, history, server, tmp_path, log, fresh):
    def upsert(day, open=wrap):
        with open(server.client, log, history=history) as client:
            client.get_or_create_collection("main").upsert("day", [1], documents=day)

    def documents():
        return server.client.get_collection("main").get()["documents"]

    upsert("monday", unapplied)
    if restore is copytree:
        copytree(log, tmp_path / "backup")
    else:
        with stratalog.Ingest.open(log) as ingest:
            ingest.snapshot(tmp_path / "backup")
    upsert("tuesday")
    rmtree(log)
    restore(tmp_path / "backup", log)
    for _ in range(2):
        with pytest.raises(ConflictError, match="restored or copied.*resync"):
            wrap(server.client, log)
    with wrap(server.client, log, resync=True) as client:
        assert [letter.record["document"] for letter in client.dead_letters()] == ["monday"]
    assert documents() == ["tuesday"]
    if history:
        rebuild(fresh, log)
        assert contents(fresh) == contents(server.client)

    # Neither a renamed log nor a copy without a backlog needs a resync.
    upsert("wednesday", unapplied)
    wrap(server.client, log.rename(tmp_path / "renamed")).close()
    wrap(server.client, copytree(tmp_path / "renamed", log)).close()
    assert documents() == ["wednesday"]


def test_rebuild_until_a_lost_position_is_refused(stock, tmp_path, log, fresh):
    with wrap(stock, log, history=True) as client:
        client.create_collection("main")
    backup = copytree(log, tmp_path / "backup")
    with wrap(stock, log) as client:
        client.get_collection("main").add("a", [1])
        lost = client.flush()
    wrap(stock, backup, resync=True).close()
    with pytest.raises(DivergedError):
        rebuild(fresh, backup, until=lost)


def test_new_log_does_not_replace_one_with_a_backlog(stock, tmp_path, log):
    with unapplied(stock, log) as client:
        client.create_collection("main").add("a", [1])
    for _ in range(2):
        with pytest.raises(ConflictError, match="has been used with a log"):
            wrap(stock, tmp_path / "mistyped")
    wrap(stock, log).close()
    assert stock.get_collection("main").count() == 1


def test_log_without_writes_is_not_new(stock, log):
    for _ in range(2):
        wrap(stock, log).close()


def test_rolled_back_cursor_advances_after_a_restart(stock, log):
    name = "chroma/default_tenant/default_database/writes"
    with wrap(stock, log, history=False) as client:
        client.create_collection("main").add("a", [1])
    with stratalog.Ingest.open(log) as ingest:
        applied = ingest.collection(name).cursor("applied")
        applied.rollback(applied.open().seq_id)
    with wrap(stock, log) as client:
        client.get_collection("main").add("b", [1])
    with stratalog.Ingest.open(log) as ingest:
        assert ingest.collection(name).cursor("applied").backlog() == 0


def test_wrong_database_names_the_right_one(stock, fresh, tmp_path, log):
    with wrap(stock, log) as client:
        client.create_collection("main")
    with pytest.raises(ConflictError, match=f"last applied to {tmp_path / 'chroma'}"):
        wrap(fresh, log)


def rebuild_and_die(directory, log):
    Replica._add = lambda *_: os.kill(os.getpid(), signal.SIGKILL)
    rebuild(persistent(directory), log)


def test_unfinished_rebuild_is_refused(stock, tmp_path, log, spawn):
    with wrap(stock, log, history=True) as client:
        client.create_collection("main").add("a", [1])
    spawn(rebuild_and_die, tmp_path / "partial", log).join()
    with persistent(tmp_path / "partial") as partial:
        with pytest.raises(InvalidArgumentError, match="has collections"):
            rebuild(partial, log)
        with pytest.raises(ConflictError, match="did not finish"):
            wrap(partial, log, resync=True)


def test_directory_of_the_plugin_is_refused(tmp_path, log):
    with chromadb.PersistentClient(tmp_path / "plugin", stratalog.chroma.settings()) as client:
        client.create_collection("main").add("a", [1])
    with pytest.raises(ConflictError, match="plug-in"), opened(tmp_path / "plugin", log, resync=True):
        pass


WRITES = {
    "upsert": lambda main: main.upsert("a", [0.1], {"k": 0.1}, "old \0 \N{SNOWMAN}"),
    "update": lambda main: main.update("a", metadatas={"k": 1}),
    "update_missing": lambda main: main.update("missing", [1]),
    "delete": lambda main: main.delete("a"),
    "filter": lambda main: main.delete(where={"k": 0}),
}


def crash(stock, log, interrupted):
    """Leave each of ``WRITES`` in a collection's backlog. If ``interrupted``, Chroma already has them."""
    with unapplied(stock, log) as client:
        session = client._session()
        collections = [client.get_collection(name) for name in WRITES]
        time.sleep(1)  # Chroma's times have a resolution of one second.
        for collection in collections:
            WRITES[collection.name](collection)
            if interrupted:
                *_, record = session._streams.writes.records(session._progress.state.position)
                with session._progress.lock(sending=record.seq_id):
                    session.database.write(str(collection.id), [record])
                    if collection.name == "update":
                        session.database.probe(str(collection.id), "delete")


@pytest.mark.parametrize("interrupted", [False, True])
def test_backlog_does_not_overwrite_later_direct_writes(interrupted, stock, log):
    for name in [*WRITES, "idle"]:
        stock.create_collection(name).add("a", [1], {"k": 0})
    crash(stock, log, interrupted)
    stock.get_collection("idle").delete("a")
    wrap(stock, log).close()

    crash(stock, log, interrupted)
    for name in WRITES:
        stock.get_collection(name).upsert("a", [0.1], {"k": 0}, "new")
    before = contents(stock)
    for _ in range(2):
        with pytest.raises(ConflictError, match=re.escape(str(sorted(WRITES)))):
            wrap(stock, log)
    assert contents(stock) == before
    wrap(stock, log, resync=True).close()
    assert stock.get_collection("delete").count() == 0
