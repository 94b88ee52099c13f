"""Outages, crashes and shutdown."""

import os
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from random import Random
from unittest.mock import patch

import chromadb
import httpx
import psutil
import pytest
from chromadb.errors import ChromaError, NotFoundError
from stratalog.chroma.cli import main
from stratalog.chroma.server.app import Api
from stratalog.chroma.server.upstream import Upstream

from ..wrapper.conftest import PROCESSES, TIMEOUT, kill, persistent, rebuild, wait_until
from ..wrapper.workload import FULL_SIZE, contents, execute, operations, predict
from .conftest import COLLECTIONS

CLIENTS = 8


def statuses(front, *requests):
    """Send requests together, so that they wait for the server's timeout only once."""

    def send(request):
        method, path, body = request
        return front.http.request(method, path, json=body).status_code

    with ThreadPoolExecutor(len(requests)) as pool:
        return set(pool.map(send, requests))


def test_requests_time_out_and_have_no_later_effect(serve, server):
    (notes := server.client.create_collection("notes")).add("a", [1], {"k": 1})
    front = serve(upstream=f"http://127.0.0.1:{server.port}", timeout=1)
    path = f"{COLLECTIONS}/{notes.id}"
    (chroma := psutil.Process(server.process.pid)).suspend()
    with socket.create_connection(("127.0.0.1", front.port), TIMEOUT) as upload:
        upload.sendall(f"POST {path}/add HTTP/1.1\r\nhost: h\r\ncontent-length: 2\r\n\r\n{{".encode())
        assert {503} == statuses(
            front,
            ("GET", COLLECTIONS, None),
            ("GET", f"{path}/count", None),
            ("POST", f"{path}/delete", {"where": {"k": 1}}),
            ("DELETE", f"{COLLECTIONS}/notes", None),
        )
        assert upload.recv(100).startswith(b"HTTP/1.1 503")
    chroma.resume()
    # This waits for the earlier change to a collection.
    wait_until(lambda: front.http.put(path, json={"new_name": "renamed"}).status_code != 503)
    wait_until(lambda: front.http.get(f"{path}/count").status_code != 503)
    assert notes.count() == 1


def with_patience(command, arguments):
    """Run a server whose requests have ample time, except that those marked ``?brief`` soon stop waiting."""

    class PatientApi(Api):
        def __init__(self, backend, url, token, _timeout, *others):
            super().__init__(backend, url, token, TIMEOUT, *others)

        async def _route(self, call, path):
            if call.target.endswith("?brief"):
                call = call._replace(deadline=time.monotonic() + 1)
            return await super()._route(call, path)

    with patch("stratalog.chroma.server.app.Api", PatientApi):
        command(arguments)


def test_outage(serve, server):
    known = server.client.create_collection("existing")
    server.client.create_collection("notes")
    upstream = f"http://127.0.0.1:{server.port}"
    front = serve(through=[with_patience], upstream=upstream, max_backlog=10, timeout=4)
    assert front.client().get_collection("notes").count() == 0
    kill(server.process)

    client = front.client()
    client.heartbeat()
    notes = client.get_or_create_collection("notes")
    notes.add(["a", "b"], [[1, 2], [3, 4]], [{"k": 1}, {"k": 2}])
    notes.delete(where={"k": 1})
    client.get_collection(known.name).add("c", [[1]])
    with pytest.raises(chromadb.errors.InvalidArgumentError):
        notes.add("d", [[1]])
    path = f"{COLLECTIONS}/{notes.id}"
    assert front.http.post(f"{path}/delete", json={"where": {"k": {"$bad": 1}}}).status_code == 503
    room = 10 - front.status()["backlog"]
    notes.delete([f"missing-{number}" for number in range(room)])
    assert {503} == statuses(
        front,
        ("POST", f"{path}/add?brief", {"ids": ["refused"], "embeddings": [[1, 2]]}),
        ("GET", f"{path}/count?brief", None),
        ("DELETE", f"{COLLECTIONS}/notes", None),
        ("POST", COLLECTIONS, {"name": "notes"}),
        ("GET", "/api/v2/healthcheck", None),
    )
    metrics = front.http.get("/metrics").text.splitlines()
    assert {"stratalog_chroma_up 0", "stratalog_chroma_backlog_records 10"} <= set(metrics)

    # The backlog outlives a shutdown, and the next server waits for Chroma.
    assert front.stop() == 1
    front = serve(wait=False, upstream=upstream)
    server.start()
    assert wait_until(front.status)["dead_letters"] == 0
    assert front.client().get_collection("notes").get()["ids"] == ["b"]
    assert known.count() == 1


def test_collections_of_other_clients(serve, server):
    front = serve(upstream=f"http://127.0.0.1:{server.port}")
    front.client().create_collection("witness")
    path = f"{COLLECTIONS}/{server.client.create_collection('notes').id}"
    assert front.http.post(f"{path}/add", json={"ids": ["a"], "embeddings": [[1]]}).status_code == 201
    server.client.delete_collection("notes")
    assert front.http.get(f"{path}/count").status_code == 404
    assert "stratalog_chroma_dead_letters 1" in front.http.get("/metrics").text.splitlines()


def with_fatal_request(path, command, arguments):
    """Run a server that dies when Chroma has executed a change to ``path``."""
    send = Upstream.send

    async def send_and_die(self, call, *others):
        reply = await send(self, call, *others)
        return os._exit(1) if call.method != "GET" and call.target.endswith(path) else reply

    Upstream.send = send_and_die
    command(arguments)


@pytest.mark.parametrize("path", ["/other", "/reset"] if FULL_SIZE else ["/other"])
def test_kill_while_deleting_a_database(path, serve, run, tmp_path):
    front = serve(through=[with_fatal_request, path], history=True)
    (client := front.client())._admin_client.create_database("other")
    front.client(database="other").create_collection("notes").add("a", [1])
    with pytest.raises(httpx.TransportError):
        client.reset() if path == "/reset" else client._admin_client.delete_database("other")
    front.process.join(TIMEOUT)
    front.start()
    assert "other" not in run("rebuild", "--path", tmp_path / "rebuilt").partition("To continue")[0]


def test_child_process(serve, tmp_path):
    front = serve()
    notes = front.client().create_collection("notes")
    front.chroma().kill()
    notes.add("a", [[1]])
    assert notes.count() == 1

    # A Chroma that outlives its server keeps the next one out, until it has stopped by itself.
    notes.add("b", [[2]])
    (orphan := front.chroma()).suspend()
    try:
        assert front.http.get("/api/v2/pre-flight-checks").json()["max_batch_size"]
        kill(front.process)
        second = serve(wait=False, timeout=0.2)
        second.process.join(TIMEOUT)
        assert second.process.exitcode == 1
    finally:
        orphan.resume()
    front.start()

    notes.add("c", [[3]])
    child = front.chroma()
    assert front.stop() == 0
    assert not child.is_running()
    with persistent(tmp_path / "chroma") as stock:
        assert stock.get_collection("notes").get()["ids"] == ["a", "b", "c"]


def test_directory_of_a_running_chroma(server, tmp_path, capsys):
    server.client.create_collection("notes").add("a", [[1]])
    with patch("signal.signal"), patch.dict(os.environ), patch("uvicorn.Server.run"):
        assert main(["serve", f"--path={tmp_path / 'server'}", f"--log={tmp_path / 'log'}", "--port=0"]) == 1
    assert f"process {server.process.pid} is using" in capsys.readouterr().err


def test_connections_are_refused_until_the_server_is_ready(serve):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.settimeout(TIMEOUT)
        front = serve(wait=False, upstream=f"http://127.0.0.1:{silent.getsockname()[1]}")
        with silent.accept()[0], pytest.raises(ConnectionRefusedError):
            socket.create_connection(("127.0.0.1", front.port))


def test_bad_options(serve, tmp_path):
    (config := tmp_path / "config.yaml").write_text("max_payload_size_bytes: many\n")
    for options, status in [
        ({"chroma_config": config}, 1),
        ({"log": tmp_path / "chroma"}, 1),
        ({"credentials": config}, 1),
        ({"upstream": "localhost:8000"}, 2),
    ]:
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


def test_kills(serve, spawn, tmp_path):
    front = serve(history=True, linger=0.05)
    for number in range(CLIENTS // 2):
        front.client().create_collection(f"shared-{number}")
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
    with persistent(tmp_path / "rebuilt") as target:
        report = rebuild(target, tmp_path / "log", allow_incomplete=True)
        assert contents(target) == expected
    with persistent(tmp_path / "chroma") as stock:
        assert contents(stock) == expected
    assert not report.warnings
