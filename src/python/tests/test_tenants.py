"""What ``subscribe_all`` does about deletions, forks, rollbacks and a second process."""

import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from uuid import uuid4

import pytest
from stratalog import CollectionKey, Ingest, Records, connect, errors

from .conftest import TIMEOUT, service, wait_until


class Index(dict[CollectionKey, list[str]]):
    def consume(self, tenant: CollectionKey, records: Records) -> None:
        self.setdefault(tenant, []).extend(records.ids)

    def erase(self, tenant: CollectionKey) -> None:
        self.pop(tenant, None)


def append(ingest: Ingest, tenant: str, *ids: str) -> int:
    return ingest.collection(tenant).append([{"id": id} for id in ids])[-1]


def test_key_is_its_id() -> None:
    id = uuid4()
    key = CollectionKey(id, "acme", 5)
    assert key == CollectionKey(id) == id and key != CollectionKey(uuid4(), "acme", 5) and key != "acme"
    assert {key: 1}[id] == {id: 1}[key] == 1 and str(key) == str(id)


def test_key_stays_the_same_when_the_log_learns_a_name(ingest: Ingest) -> None:
    index = Index()
    acme = ingest.collection("acme")
    for handle in (ingest.collection(acme.id), acme):
        with ingest.subscribe_all(index.consume, "c") as indexer:
            indexer.wait_for("acme", handle.append([{"id": "a"}])[0], TIMEOUT)
    [(key, rows)] = index.items()
    assert (key.name, rows) == (None, ["a", "a"])
    assert ingest.collection(key).stats() == ingest.collection(CollectionKey(acme.id, "other")).stats() == acme.stats()


def test_index_follows_deletions_and_forks(ingest: Ingest, caplog: pytest.LogCaptureFixture) -> None:
    index = Index()
    with ingest.subscribe_all(index.consume, "c", on_delete=index.erase) as indexer:
        for tenant in ("gone", "reused"):
            indexer.wait_for(tenant, append(ingest, tenant, "old", "older"), TIMEOUT)
    for tenant in ("gone", "reused"):
        ingest.collection(tenant).delete()
    append(ingest, "reused", "new")
    ingest.collection("reused").fork("copy")

    with ingest.subscribe_all(index.consume, "c", on_delete=index.erase) as indexer:
        wait_until(lambda: not indexer.status)
    assert {(key.name, key.last_deleted): rows for key, rows in index.items()} == {
        ("reused", 2): ["new"],
        ("copy", 2): ["new"],
    }
    assert caplog.text == ""


def test_hook_must_be_synchronous(ingest: Ingest) -> None:
    async def erase(tenant: CollectionKey) -> None:
        pass

    with pytest.raises(errors.InvalidArgumentError, match="coroutine"):
        ingest.subscribe_all(lambda *_: None, "c", on_delete=erase)


@pytest.mark.parametrize("remote", [False, True])
def test_hook_runs_again_after_a_kill(tmp_path: Path, remote: bool) -> None:
    script = """if True:
        import os, signal, stratalog, sys, time
        ingest = stratalog.connect(sys.argv[1]) if "://" in sys.argv[1] else stratalog.Ingest.open(sys.argv[1])
        die = lambda _: os.kill(os.getpid(), signal.SIGKILL)
        indexer = ingest.subscribe_all(lambda *_: None, "c", on_delete=die, lease_timeout=1)
        indexer.wait_for("acme", ingest.collection("acme").append([{"id": "a"}])[0])
        ingest.collection("acme").delete()
        time.sleep(600)
    """
    with ExitStack() as stack:
        location = stack.enter_context(service(tmp_path)) if remote else str(tmp_path)
        assert subprocess.run([sys.executable, "-c", script, location], timeout=TIMEOUT).returncode == -signal.SIGKILL
        ingest = stack.enter_context(connect(location) if remote else Ingest.open(location))
        index = Index({CollectionKey(ingest.collection("acme").id): ["a"]})
        with ingest.subscribe_all(index.consume, "c", on_delete=index.erase):
            wait_until(lambda: not index)


def test_second_process_stands_by(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    first, second = Index(), Index()
    with service(tmp_path) as address, connect(address) as old, connect(address) as new:
        old.subscribe_all(first.consume, "c", lease_timeout=3600)
        with new.subscribe_all(second.consume, "c", id="new") as standby:
            standby.wait_for("acme", append(new, "acme", "a"), TIMEOUT)
            assert standby.is_standby and "subscription new stands by" in caplog.text
            old.close()
            standby.wait_for("acme", append(new, "acme", "b"), TIMEOUT)
            assert not standby.is_standby and "subscription new has taken the lease" in caplog.text
    assert (list(first.values()), list(second.values())) == ([["a"]], [["b"]])


def test_program_releases_its_lease_at_exit(tmp_path: Path) -> None:
    script = "import stratalog, sys; stratalog.connect(sys.argv[1]).subscribe_all(print, 'c', lease_timeout=3600)"
    with service(tmp_path) as address, connect(address) as ingest:
        subprocess.run([sys.executable, "-c", script, address], check=True, timeout=TIMEOUT)
        with ingest.subscribe_all(print, "c") as indexer:
            assert not indexer.is_standby


def test_producer_waits_for_a_cursor(ingest: Ingest) -> None:
    index = Index()
    cursor = ingest.collection("acme").cursor("c")
    last = append(ingest, "acme", "a")
    with pytest.raises(errors.TimedOutError):
        cursor.wait_for(last, 0.15)
    with ingest.subscribe_all(index.consume, "c"):
        cursor.wait_for(last)
        cursor.rollback(0)
        cursor.wait_for(last, TIMEOUT)
    assert list(index.values()) == [["a", "a"]]
    ingest.collection("acme").delete()
    with pytest.raises(errors.DeletedError):
        cursor.wait_for(last)
