"""A writer stops once another has opened its log without seeing the lock."""

import pytest
import stratalog
from stratalog.chroma.store.directory import Directory
from stratalog.chroma.store.ownership import OwnerInfo
from stratalog.errors import TakenOverError

from ..conftest import store_other_token, wait_until
from .conftest import connect, refilled, store_of


def test_log_reports_the_second_writer(tmp_path):
    log = stratalog.Ingest(tmp_path)
    store_other_token(tmp_path)
    with pytest.raises(TakenOverError, match="two writers"):
        log.collection("notes").append([{"id": "a", "operation": "delete"}])
    with pytest.raises(TakenOverError):
        log.close()


def test_client_leaves_the_log_and_the_cache_to_the_second_writer(data):
    def read_files():
        paths = [data / "log/LOCK", *data.glob("cache/**/*")]
        return {path: path.read_bytes() for path in paths if path.is_file()}

    client = connect(data)
    main = client.create_collection("main")
    wait_until(lambda: not store_of(client)._unfinished_work())
    main.add(["in the backlog"], [[1.0]])
    with store_of(client).cache.locked():
        store_other_token(data / "log")
        before = read_files()
    calls = [lambda: main.add(["late"], [[2.0]]), main.count, client.flush, lambda: connect(data), client.close]
    for call in calls:
        with pytest.raises(TakenOverError, match="two writers"):
            call()
    assert read_files() == before
    assert list(refilled(data)["main"]) == ["in the backlog"]


def test_backup_does_not_stop_an_owner_in_a_sandbox(data, run, tmp_path):
    with connect(data) as client:
        client.create_collection("main").add(["a"], [[1.0]])
    lock = (data / "log/LOCK").read_bytes()
    with OwnerInfo(pid=1, network="net:[1]").published(Directory(data)):
        run("backup", tmp_path / "backup")
    assert (data / "log/LOCK").read_bytes() == lock
    assert list(refilled(tmp_path / "backup")["main"]) == ["a"]
