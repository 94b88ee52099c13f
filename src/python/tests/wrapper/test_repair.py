"""What a repair checks, and what can happen while it runs. The server's tests cover crashes."""

from contextlib import nullcontext
from itertools import islice
from shutil import copytree
from threading import Event
from unittest.mock import Mock

import numpy as np
import pytest
from chromadb.errors import InternalError, NotFoundError
from stratalog.chroma import IncompleteHistoryError, RejectedError
from stratalog.chroma.wrapper import checkpoint, database, files, repair, triage
from stratalog.chroma.wrapper.fingerprint import Fingerprint
from stratalog.chroma.wrapper.repair import Repairer
from stratalog.chroma.wrapper.replica import Replica
from stratalog.errors import ConflictError, InvalidArgumentError, RetryError

from .conftest import TIMEOUT, kill, persistent, rebuild, unapplied, wait_until, wrap
from .test_bypass import CHANGES
from .test_history import WEEK, fold, ordered, size  # noqa: F401
from .workload import contents, execute, operations, predict

SAVED = {"hnsw": {"sync_threshold": 2}}


@pytest.fixture(autouse=True)
def no_delays(monkeypatch):
    monkeypatch.setattr(repair, "RETRY_SECONDS", 0.001)
    monkeypatch.setattr(triage, "VERDICT_SECONDS", TIMEOUT)


@pytest.fixture
def damaged(tmp_path, log):
    """Yield a database whose collection "bad" has a history and cannot be loaded."""
    with persistent(tmp_path / "chroma") as stock, wrap(stock, log, history=WEEK) as client:
        client.create_collection("bad", configuration=SAVED).add(list("abc"), np.eye(3), [{"old": [1]}] * 3)
    (index,) = tmp_path.glob("chroma/*/index_metadata.pickle")
    index.rename(tmp_path / "intact")
    index.write_bytes(b"damaged")
    with persistent(tmp_path / "chroma") as stock:
        yield stock


def after_filling(monkeypatch, action, step="_fill"):
    """Run ``action`` once, when a replacement has been verified, or after a later step."""
    method = getattr(Repairer, step)

    def step_and_act(*arguments):
        monkeypatch.setattr(Repairer, step, method)
        return method(*arguments), action()

    monkeypatch.setattr(Repairer, step, lambda *arguments: step_and_act(*arguments)[0])


def test_work_continues_during_a_repair(damaged, log, monkeypatch):
    filled, proceed = Event(), Event()
    after_filling(monkeypatch, lambda: (filled.set(), proceed.wait(TIMEOUT)))
    with wrap(damaged, log) as client:
        bad, good = client.get_collection("bad"), client.create_collection("good")
        bad.add(["d", "e"], np.ones((2, 3)), [{"k": 1}, {"k": 2}])
        assert filled.wait(TIMEOUT)
        assert bad.delete(where={"k": 1}) == {"deleted": None}
        bad.delete("a")
        bad.modify(name="renamed", metadata={"new": 1})
        good.add("a", [1])
        assert good.count() == 1
        assert client.count_collections() == len(client.list_collections()) == 2 < damaged.count_collections()
        with pytest.raises(RetryError, match="'renamed'.*being repaired"):
            client.flush(0)
        proceed.set()
        assert bad.get()["ids"] == ["b", "c", "e"]
        found = client.get_collection_by_id(bad.id)
        assert (found.id, found.name, found.metadata) == (bad.id, "renamed", {"new": 1})
    assert contents(damaged).keys() == {"renamed", "good"}


def test_catching_up_equals_applying(stock, log, monkeypatch):
    def write(part):
        for operation in part:
            execute(client, operation)
        return ordered(client)

    history, expected = list(islice(operations(3), 40)), []
    again = [operation for operation in reversed(history) if "where" not in operation[2]]
    with wrap(stock, log, history=True) as client:
        client.create_collection("main")
        write(history)
        after_filling(monkeypatch, lambda: expected.append(write(again)))
        client.repair("main")
    assert [ordered(stock)] == expected and contents(stock) == predict({}, history + again)


def test_lists_of_the_damaged_collection_are_not_revived(damaged, log):
    with wrap(damaged, log) as client:
        assert client.get_collection("bad").count() == 3
    with wrap(damaged, log) as client:
        client.get_collection("bad").delete(list("abc"))
        client.get_collection("bad").add("new", [1, 2, 3])
        assert client.get_collection("bad").get()["metadatas"] == [None]


@pytest.mark.parametrize(("failure", "attempts"), [(None, repair.MAX_FAILURES), (RetryError("restart"), 4)])
def test_attempts_are_limited(failure, attempts, damaged, log, fresh, monkeypatch):
    monkeypatch.setattr(repair, "MAX_ATTEMPTS", 4)
    with unapplied(damaged, log) as client, monkeypatch.context() as patch:
        patch.setattr(client._session()._triage, "note_use", Mock())
        (bad := client.get_collection("bad")).add("d", [1, 2, 3])
    with monkeypatch.context() as patch:
        patch.setattr(Replica, "_add", add := Mock(side_effect=failure))  # Only verification notices.
        with pytest.raises(InternalError, match="'bad'.*repair failed"):
            wrap(damaged, log).close()
        assert add.call_count == attempts
    assert [collection.id for collection in damaged.list_collections()] == [bad.id]
    with pytest.raises(ConflictError, match="only the history has its records"):
        wrap(damaged, log, history=False)
    assert rebuild(fresh, log).collections == {"bad": 4}
    wrap(damaged, log, resync=True).close()
    assert contents(damaged) == contents(fresh)


def test_resync_with_only_a_damaged_collection(damaged, log):
    wrap(damaged, log, resync=True).close()
    assert damaged.get_collection("bad").count() == 3


def test_fold_keeps_the_skipped_writes(damaged, log, fold, monkeypatch):  # noqa: F811
    monkeypatch.setattr(Repairer, "resume", Mock())
    with wrap(damaged, log) as client:
        client.get_collection("bad").add("d", [1, 2, 3])
        session = client._session()
        monkeypatch.setattr(client, "flush", lambda: session.wait_for(session.newest()))
        fold(client)
        assert len(session._streams.writes.collection.stats().log_offsets) == 1
        client.repair("bad")
        fold(client)
        assert not session._streams.writes.collection.stats().log_offsets
    assert damaged.get_collection("bad").count() == 4


@pytest.mark.parametrize("shortage", ["disk", "memory", "unknown"])
def test_shortage_is_not_damage(shortage, damaged, log, monkeypatch):
    if shortage == "disk":
        monkeypatch.setattr("stratalog.chroma.wrapper.database.MIN_FREE_BYTES", float("inf"))
    elif shortage == "unknown":
        monkeypatch.setattr(damaged._server, "_add", Mock(side_effect=InternalError("nothing works")))
    with wrap(damaged, log) as client:
        if shortage == "memory":
            child = Mock(directory=log.with_name("chroma"), free_memory=lambda: 1)
            monkeypatch.setattr(client._session().database, "child", child)
        with pytest.raises(InternalError, match="^Error.*hnsw"):
            client.get_collection("bad").count()
        assert not client._session().totals()["quarantined"]


def test_repair_waits_for_disk_space(stock, log, monkeypatch, caplog):
    monkeypatch.setattr(repair, "DISK_SECONDS", 0.001)
    with wrap(stock, log, history=True) as client:
        client.create_collection("main")
        monkeypatch.setattr(database, "MIN_FREE_BYTES", float("inf"))
        result = client._session().repair("main")
        wait_until(lambda: result.done() or caplog.text.count("waiting for disk space") > repair.MAX_ATTEMPTS)
        assert not result.done() and stock.count_collections() == 1
        monkeypatch.setattr(database, "MIN_FREE_BYTES", 0)
        result.result(TIMEOUT)


def test_quarantine_without_history_ends_on_request(damaged, log, tmp_path):
    with wrap(damaged, log, history=False) as client:
        (bad := client.get_collection("bad")).add("d", [1, 2, 3])
        with pytest.raises(RejectedError, match="damaged.*hnsw"):
            client.flush()
        with pytest.raises(InternalError, match="'bad'.*no history"):
            client.repair("bad")
        (tmp_path / "intact").rename(*tmp_path.glob("chroma/*/index_metadata.pickle"))
        client.repair("bad")
        bad.add("e", [1, 2, 3])
        assert bad.get(["a", "e"])["ids"] == ["a", "e"]
        with pytest.raises(InvalidArgumentError, match="no history"):
            client.repair("bad")


def test_requested_repair_shrinks_the_index(stock, log, tmp_path, monkeypatch):
    def change():
        main.modify(configuration={"hnsw": {"ef_search": 77}})
        main.delete("0")
        assert main.count() == 9

    ids, vectors = list(map(str, range(1000))), np.random.default_rng(0).random((1000, 8))
    with wrap(stock, log, history=True) as client:
        (main := client.create_collection("main", configuration=SAVED)).add(ids, vectors)
        main.delete(ids[10:])
        client.flush()
        bloated = size(tmp_path / "chroma", "*/*.bin")
        after_filling(monkeypatch, change)
        client.repair("main")
        assert size(tmp_path / "chroma", "*/*.bin") < bloated / 5
        assert main.query(vectors[1:10], n_results=1)["ids"] == [[id] for id in ids[1:10]]
    assert stock.get_collection("main").configuration["hnsw"]["ef_search"] == 77


@pytest.mark.parametrize("step", ["_fill", "_compare"])
@pytest.mark.parametrize("event", ["bypassed add", "deletion"])
def test_repair_destroys_and_revives_nothing(event, step, stock, log, monkeypatch):
    with wrap(stock, log, history=True) as client:
        (main := client.create_collection("main")).add("a", [1])
        client.flush()
        if event == "deletion":
            after_filling(monkeypatch, lambda: client.delete_collection("main"), step)
            kept, refusal = [], pytest.raises(NotFoundError, match="deleted")
        else:
            after_filling(monkeypatch, lambda: stock.get_collection("main").add("b", [2]), step)
            kept, refusal = [main.id], pytest.raises(ConflictError, match="outside the log")
        with refusal:
            client.repair("main")
    assert [collection.id for collection in stock.list_collections()] == kept


def after_each_fingerprint(monkeypatch, action):
    of_pages = Fingerprint.of_pages

    def summarize_and_act(*arguments, **keywords):
        fingerprint = of_pages(*arguments, **keywords)
        action()
        return fingerprint

    monkeypatch.setattr(Fingerprint, "of_pages", summarize_and_act)


@pytest.mark.parametrize("change", [None, "replace", "metadata", "list", "embedding"])
@pytest.mark.parametrize("late", [False, True])
def test_logged_writes_do_not_hide_bypassed_ones(change, late, stock, log, monkeypatch):
    def bypass():
        change and CHANGES[change](stock.get_collection("main"))

    monkeypatch.setattr(repair, "PAGE_RECORDS", 2)
    with wrap(stock, log, history=True) as client, monkeypatch.context() as patch:
        # Deleting these moves the other records to earlier pages.
        (main := client.create_collection("main")).add(earlier := list("0123456789"), np.ones((10, 3)))
        main.add(list("abc"), np.eye(3))
        client.flush()
        after_filling(patch, bypass) if late else bypass()
        after_each_fingerprint(patch, lambda: earlier and (main.delete(earlier.pop()), client.flush()))
        with pytest.raises(ConflictError, match="outside the log") if change else nullcontext():
            client.repair("main")
    assert (stock.get_collection("main").id == main.id) == bool(change)


@pytest.mark.parametrize("deleted", ["", "a", "ab"])
def test_repair_while_a_write_to_another_collection_is_in_doubt(deleted, stock, log):
    with wrap(stock, log, history=True) as client:
        client.create_collection("main").add(["a", "b"], [[1], [2]])
    with unapplied(stock, log) as client:
        client.create_collection("other").add("a", [1])
        client._session()._progress.save(sent=client._session().newest())
        deleted and stock.get_collection("main").delete(list(deleted))
        with pytest.raises(ConflictError, match="outside the log") if deleted else nullcontext():
            client.repair("main")
    assert stock.get_collection("main").count() == 2 - len(deleted)


def test_repair_removes_the_lists_of_a_deleted_collection(stock, log):
    with wrap(stock, log, history=True) as client:
        client.create_collection("old").add("a", [1], {"tags": ["old"]})
        client.flush()
        client.delete_collection("old")
        (main := client.create_collection("main")).add("a", [1])
        assert main.get()["metadatas"] == [{"tags": ["old"]}]
        client.repair("main")
        assert main.get()["metadatas"] == [None]


@pytest.mark.parametrize("change", ["add", "replace", "document", "float"])
def test_damage_does_not_hide_bypassed_writes(change, tmp_path, log, fresh):
    with persistent(tmp_path / "chroma") as stock:
        with wrap(stock, log, history=True) as client:
            (bad := client.create_collection("bad", configuration=SAVED)).add(list("abc"), np.eye(3))
        with unapplied(stock, log) as client:
            client.get_collection("bad").add("logged", [1, 2, 3])
        CHANGES[change](stock.get_collection("bad"))
    next(tmp_path.glob("chroma/*/index_metadata.pickle")).write_bytes(b"damaged")
    with persistent(tmp_path / "chroma") as stock:
        with pytest.raises(InternalError, match="outside the log"):
            wrap(stock, log, resync=True).close()
        assert stock.get_collection("bad").id == bad.id
    if change == "add":
        with pytest.raises(IncompleteHistoryError, match="10 records instead of 3"):
            rebuild(fresh, log)
        assert rebuild(fresh, log, allow_incomplete=True).collections == {"bad": 4}


def quarantine(client, collection):
    client._session()._triage.examine(str(collection.id), Mock(side_effect=InternalError("Error finding id")))


@pytest.mark.parametrize("remote", [False, True])
def test_bypassed_write_to_a_collection_that_still_loads(remote, request, log, monkeypatch):
    def bypass():
        stock.get_collection("main").update("a", metadatas={"k": 1})

    stock = request.getfixturevalue("server").client if remote else request.getfixturevalue("stock")
    with pytest.raises(InternalError, match="outside the log"), wrap(stock, log, history=True) as client:
        (main := client.create_collection("main")).add("a", [1])
        client.flush()
        bypass() if remote else after_filling(monkeypatch, bypass)
        quarantine(client, main)
    assert stock.get_collection("main").get()["metadatas"] == [{"k": 1}]


def test_server_keeps_a_collection_that_cannot_be_compared(server, log, tmp_path):
    with wrap(server.client, log, history=True) as client:
        (bad := client.create_collection("bad", configuration=SAVED)).add(list("abc"), np.eye(3))
        client.flush()
        kill(server.process)
        next(tmp_path.glob("server/*/index_metadata.pickle")).write_bytes(b"damaged")
        server.start()
        assert (bad.count(), client.count_collections()) == (3, 1)
    assert server.client.count_collections() == 2
    with wrap(server.client, log) as client:
        client.delete_collection("bad")
        wait_until(lambda: not server.client.count_collections())


@pytest.mark.parametrize("arrived", [False, True])
@pytest.mark.parametrize("selection", [{"ids": "b"}, {"where": {"k": 1}}], ids=str)
def test_interrupted_write_is_not_a_bypassed_one(selection, arrived, stock, log, monkeypatch):
    def interrupted(*arguments):
        monkeypatch.setattr(database.Database, "write", write)
        arrived and write(*arguments)
        quarantine(client, main)

    write, values = database.Database.write, [True, 1, [1], 1.0, "\0'", None]
    monkeypatch.setattr(files, "PAGE_RECORDS", 2)
    with wrap(stock, log, history=True) as client:
        (main := client.create_collection("main")).add(list("cba"), np.eye(3), [None, {"k": 1}, None])
        for _ in range(2):  # Each key changes its type.
            main.update("a", [1, 2, 3], dict(zip("uvwxyz", values := values[::-1])), "text", uris="uri")
    with unapplied(stock, log) as client:
        client.get_collection("main").delete(**selection)
    with wrap(stock, log) as client:
        monkeypatch.setattr(database.Database, "write", interrupted)
        client.flush()
    assert (found := stock.get_collection("main")).id != main.id and found.get()["ids"] == ["c", "a"]


def test_backlog_is_applied_to_a_replacement_after_a_crash(stock, log, monkeypatch):
    monkeypatch.setattr(checkpoint, "time", Mock(time=lambda: 1))
    with wrap(stock, log, history=True) as client:
        client.create_collection("main").add("a", [1])
    with unapplied(stock, log) as client:
        client.get_collection("main").add("b", [2])
        client.repair("main")
    wrap(stock, log).close()
    assert stock.get_collection("main").get()["ids"] == ["a", "b"]


def test_backup_from_before_a_repair(stock, log, tmp_path):
    with wrap(stock, log, history=True) as client:
        (main := client.create_collection("main")).add("a", [1])
        client.create_collection("other")
        client.repair("main")
        client.flush()
        copytree(tmp_path / "chroma", tmp_path / "backup")
        client.repair("main")
    with persistent(tmp_path / "backup") as backup:
        with pytest.raises(ConflictError, match="'main' has since been deleted or replaced"):
            wrap(backup, log)
        with wrap(backup, log, resync=True) as client:
            assert client.get_collection_by_id(main.id).count() == 1
