"""Outages, crashes and shutdown."""

import json
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from random import Random
from shutil import copytree
from threading import Event

import chromadb
import httpx
import pytest
from chromadb.errors import ChromaError, NotFoundError
from stratalog.chroma.store import child
from stratalog.chroma.store.child import Child

from ..conftest import store_other_token, wait_until
from ..store.conftest import PROCESSES, TIMEOUT, connect, kill, refilled
from ..store.workload import FULL_SIZE, contents, execute, operations, predict
from .conftest import COLLECTIONS

pytestmark = pytest.mark.long

CLIENTS = 8


def statuses(front, *requests):
    """Send requests together, so that they wait for the server's timeout only once."""

    def send(request):
        method, path, body = request
        return front.http.request(method, path, json=body).status_code

    with ThreadPoolExecutor(len(requests)) as pool:
        return set(pool.map(send, requests))


def without_watchdog(command, arguments):
    Child._watch = lambda self, process: wait_until(
        lambda: process.poll() is not None or self._stopping.is_set()
    )
    command(arguments)


def test_outage(serve, data):
    with connect(data) as client:
        (notes := client.create_collection("notes")).add("a", [1], {"k": 1})
    front = serve(through=[without_watchdog], timeout=2, max_backlog=3)
    path, client = f"{COLLECTIONS}/{notes.id}", front.client()
    wait_until(lambda: front.http.get(f"{path}/count").is_success)
    notes = client.get_collection("notes")
    (chroma := front.chroma()).suspend()
    try:
        front.client().get_or_create_collection("notes").add(["b", "c", "d"], [[2], [3], [4]])
        with socket.create_connection(("127.0.0.1", front.port), TIMEOUT) as upload:
            upload.sendall(f"POST {path}/add HTTP/1.1\r\nhost: h\r\ncontent-length: 2\r\n\r\n{{".encode())
            assert {503} == statuses(
                front,
                ("GET", f"{path}/count", None),
                ("POST", f"{path}/add", {"ids": ["refused"], "embeddings": [[1]]}),
                ("POST", f"{path}/delete", {"where": {"k": 1}}),
            )
            assert upload.recv(100).startswith(b"HTTP/1.1 503")
        assert {503} == statuses(front, ("POST", COLLECTIONS, {"name": "late"}))
        assert "stratalog_chroma_backlog_records 3" in front.http.get("/metrics").text.splitlines()
    finally:
        chroma.resume()
    wait_until(lambda: front.http.get(f"{path}/count").is_success)
    assert notes.get()["ids"] == list("abcd") and client.count_collections() == 1


def test_child_process(serve, run, data):
    front = serve()
    notes = front.client().create_collection("notes")
    front.chroma().kill()
    notes.add("a", [[1]])
    assert notes.count() == 1

    # A Chroma that outlives its server keeps the next one out, until it has stopped by itself.
    notes.add("b", [[2]])
    status = json.loads(run("status", "--json"))
    assert (status["owner"]["pid"], status["collections"][0]["backlog"]) == (front.process.pid, 1)
    (orphan := front.chroma()).suspend()
    try:
        kill(front.process)
        second = serve(wait=False, timeout=0.2)
        second.process.join(TIMEOUT)
        assert second.process.exitcode == 1
    finally:
        orphan.resume()
    wait_until(lambda: "Owner:        none" in run("status"))
    front.start()

    notes.add("c", [[3]])
    chroma = front.chroma()
    assert not front.status()["repairs"] and front.stop() == 0 and not chroma.is_running()
    assert run("status").endswith("notes: ready\n")
    with connect(data) as client:
        assert client.get_collection("notes").get()["ids"] == ["a", "b", "c"]


def test_embedded_client_uses_the_server_and_outlives_it(serve, data):
    front = serve()
    with connect(data) as client:
        (notes := client.create_collection("notes", configuration={"hnsw": {"space": "ip"}})).add("a", [1])
        notes.modify(metadata={"k": 1}, configuration={"hnsw": {"ef_search": 7}})
        front.client().get_collection("notes").add("b", [2])
        assert notes.query([1])["ids"] == [["b", "a"]] and notes.peek(1)["ids"] == ["a"]
        assert front.stop() == 0
        assert notes.delete("a") == {"deleted": 1} and notes.count() == 1


def with_short_patience(command, arguments):
    child.HANG_SECONDS = 2
    command(arguments)


def test_hung_chroma_is_restarted(serve):
    front = serve(through=[with_short_patience])
    (notes := front.client().create_collection("notes")).add("a", [1])
    assert notes.count() == 1
    front.chroma().suspend()
    assert notes.count() == 1


def test_bad_options(serve, tmp_path):
    (config := tmp_path / "config.yaml").write_text("max_payload_size_bytes: [\n")
    (other := tmp_path / "other.yaml").write_text("sqlitedb: many\n")
    cases = [({"chroma_config": config}, 1), ({"chroma_config": other}, 1), ({"history_window": "0d"}, 2)]
    for options, status in cases:
        process = serve(wait=False, **options).process
        process.join(TIMEOUT)
        assert process.exitcode == status


def workload(seed):
    """Two clients share each collection, with their own IDs and metadata keys."""
    for name, method, arguments in operations(seed, f"shared-{seed // 2}", manage_collections=seed < 2):
        for values in (*arguments.get("metadatas", ()), arguments.get("where", {})):
            values.update({f"{key}{seed}": values.pop(key) for key in list(values)})
        yield name, method, arguments


def write(port, seed, acknowledged, permitted):
    """Repeat each operation until it is acknowledged. That does not change its result."""
    client = None
    for number, operation in enumerate(workload(seed)):
        wait_until(lambda: number < permitted.value or permitted.value < 0)
        if permitted.value < 0:
            return
        deadline, repeated = time.monotonic() + TIMEOUT, False
        while True:
            try:
                client = client or chromadb.HttpClient("127.0.0.1", port)
                execute(client, operation)
                break
            except (ChromaError, httpx.TransportError, ValueError) as error:
                if repeated and operation[1] in ("create_collection", "modify", "delete_collection"):
                    if isinstance(error, NotFoundError) or "already exists" in str(error):
                        break
                assert time.monotonic() < deadline and not isinstance(error, NotFoundError)
                repeated = True
                time.sleep(0.3)
        acknowledged[seed] = number + 1


def test_kills(serve, spawn, data):
    front = serve(linger=0.05)
    for number in range(CLIENTS // 2):
        front.client().create_collection(f"shared-{number}", configuration={"hnsw": {"sync_threshold": 20}})
    acknowledged, permitted = PROCESSES.RawArray("q", CLIENTS), PROCESSES.RawValue("q", 0)
    clients = [spawn(write, front.port, seed, acknowledged, permitted) for seed in range(CLIENTS)]
    random = Random(1)
    for number in range(100 if FULL_SIZE else 3):
        # The limit bounds the work on a fast machine. The clients are still short of it at the kill.
        total = sum(acknowledged) + random.randrange(40, 120)
        permitted.value = max(acknowledged) + 40
        wait_until(lambda: sum(acknowledged) >= total or not all(client.is_alive() for client in clients))
        assert wait_until(lambda: front.status()["chroma_up"])
        if number % 3 != 0:
            front.chroma().kill()
        if number % 3 != 1:
            kill(front.process)
            front.start()
    permitted.value = -1
    for client in clients:
        client.join(TIMEOUT)
        assert client.exitcode == 0
    assert front.stop() == 0

    history = [step for seed in range(CLIENTS) for step in islice(workload(seed), acknowledged[seed])]
    expected = predict({}, history)
    with connect(data) as client:
        assert contents(client) == expected
    assert refilled(data) == expected


def test_backup_under_load(serve, run, tmp_path):
    def write(tenant, database):
        collection = front.client(tenant=tenant, database=database).create_collection("main")
        while not stop.is_set():
            collection.add(str(acknowledged[tenant, database]), [acknowledged[tenant, database]])
            acknowledged[tenant, database] += 1

    front = serve(linger=0.05, max_lag=0.3)
    front.client()._admin_client.create_database("staging", "acme")
    acknowledged, stop = {("default_tenant", "default_database"): 0, ("acme", "staging"): 0}, Event()
    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(write, *scope) for scope in acknowledged]
        try:
            wait_until(lambda: min(acknowledged.values()) >= 20 or any(w.done() for w in writers))
            expected = acknowledged.copy()
            run("backup", tmp_path / "backup")
        finally:
            stop.set()
    assert not any(writer.exception() for writer in writers)
    client = serve(path=copytree(tmp_path / "backup", tmp_path / "elsewhere")).client()
    for scope, count in expected.items():
        client.set_tenant(*scope)
        found = {int(id): fields[0] for id, fields in contents(client)["main"].items()}
        assert found == {number: [number] for number in range(max(count, len(found)))}


def test_server_that_is_taken_over_refuses_requests_but_stays_alive(serve, data):
    front = serve()
    main = front.client().create_collection("main")
    store_other_token(data / "log")
    for call in (lambda: main.add(["a"], [[1.0]]), main.count):
        with pytest.raises(ChromaError, match="two writers"):
            call()
    assert front.http.get("/healthz").status_code == 200
    assert front.http.get("/api/v2/healthcheck").status_code == 500
