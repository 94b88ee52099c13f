"""A copy of the log is enough to rebuild every database."""

from concurrent.futures import ThreadPoolExecutor
from shutil import copytree, rmtree
from threading import Event

import chromadb
import pytest

from ..wrapper.conftest import kill, persistent, wait_until, wrap
from ..wrapper.workload import contents


def add(collection, numbers):
    collection.add(list(map(str, numbers)), [[number] for number in numbers])


def fill(stock, tenant, database):
    """Create a database with seven records, without the log."""
    stock._server.create_database(database, tenant)
    stock.set_tenant(tenant, database)
    add(stock.create_collection("main"), range(7))
    stock.set_tenant(chromadb.DEFAULT_TENANT, chromadb.DEFAULT_DATABASE)


def test_backup_under_load_has_every_tenant(serve, run, tmp_path):
    def write(tenant, database):
        collection = front.client(tenant=tenant, database=database).create_collection("main")
        while not stop.is_set():
            add(collection, [acknowledged[tenant, database]])
            acknowledged[tenant, database] += 1

    with persistent(tmp_path / "chroma") as stock:
        stock._server.create_tenant("acme")
        stock._server.create_tenant("unused")
        stock._server.create_database("empty", "acme")
        fill(stock, "acme", "production")
    front = serve(history=True, linger=0.05, max_lag=0.3)
    admin = front.client()._admin_client
    admin.create_tenant("later")
    admin.create_tenant("later-unused")
    admin.create_database("staging", "later")
    acknowledged, stop = {("default_tenant", "default_database"): 0, ("later", "staging"): 0}, Event()
    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(write, *scope) for scope in acknowledged]
        try:
            wait_until(lambda: min(acknowledged.values()) >= 20 or any(w.done() for w in writers))
            expected = acknowledged | {("acme", "production"): 7}
            run("backup", tmp_path / "backup")
        finally:
            stop.set()
    assert not any(writer.exception() for writer in writers)
    assert "backup" in run("backup", tmp_path / "backup", status=1)
    front.chroma().kill()
    kill(front.process)
    log = copytree(tmp_path / "backup", tmp_path / "elsewhere")
    for name in ("chroma", "log", "backup"):
        (tmp_path / name).rename(tmp_path / f"lost-{name}")

    run("rebuild", "--path", tmp_path / "rebuilt", log=log)
    client = serve(path=tmp_path / "rebuilt", log=log).client()
    for scope, count in expected.items():
        client.set_tenant(*scope)
        found = {int(id): fields[0] for id, fields in contents(client)["main"].items()}
        assert found == {number: [number] for number in range(max(count, len(found)))}
    client.set_tenant("acme", "empty")
    assert all(client._admin_client.get_tenant(name) for name in ("unused", "later-unused"))


def test_backup_in_front_of_a_server(serve, server, run, tmp_path):
    fill(server.client, "default_tenant", "unused")
    main = serve(upstream=f"http://127.0.0.1:{server.port}", history=True).client().create_collection("main")
    add(main, range(10))
    run("backup", tmp_path / "backup")
    add(main, range(10, 15))
    assert main.count() == 15
    output = run("rebuild", "--path", tmp_path / "rebuilt", log=tmp_path / "backup")
    assert "main: 10 record(s)" in output and "main: 7 record(s)" in output


@pytest.mark.parametrize("in_place", [False, True])
def test_rebuild_from_an_older_copy(in_place, run, tmp_path):
    with persistent(tmp_path / "chroma") as stock:
        with wrap(stock, tmp_path / "log", history=True) as client:
            add(client.create_collection("main"), range(10))
        copy = copytree(tmp_path / "log", tmp_path / "copy")
        stock._server.create_database("later")
        with wrap(stock, tmp_path / "log") as client:
            add(client.get_collection("main"), range(10, 15))
            client.set_database("later")
            add(client.create_collection("main"), range(1))
    if in_place:  # Like a rollback of the volume, this leaves no sign that the files are copies.
        (tmp_path / "log/LOCK").replace(copy / "LOCK")
    assert "main: 10 record(s)" in run("rebuild", "--path", tmp_path / "rebuilt", log=copy)


def test_database_that_the_log_lacks_is_refused(run, tmp_path):
    target = ("--path", tmp_path / "rebuilt")
    with persistent(tmp_path / "chroma") as stock:
        with wrap(stock, tmp_path / "log") as client:
            add(client.create_collection("main"), range(1))
        assert "no history" in run("backup", tmp_path / "useless", status=1)
        wrap(stock, tmp_path / "log", history=True).close()
        stock._server.create_tenant("acme")
        fill(stock, "acme", "production")
        assert "acme/production" in run("rebuild", *target, status=1)
        wrap(stock, tmp_path / "log").close()
    rmtree(tmp_path / "chroma")
    assert "acme/production" in run("rebuild", *target, status=1)
    assert "acme/production" in run("backup", tmp_path / "partial", status=1)
    assert "main: 1 record(s)" in run("rebuild", *target, "--allow-incomplete", log=tmp_path / "partial")
    assert "main: 1 record(s)" in run("rebuild", "--path", tmp_path / "one", "--tenant", "default_tenant")
