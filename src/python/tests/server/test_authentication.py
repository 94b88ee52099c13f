"""Nothing from the network is trusted, least of all before the token has been checked."""

import os
import socket
from contextlib import ExitStack, suppress
from itertools import product
from random import Random
from unittest.mock import patch

import aiohttp
import psutil
import pytest
from chromadb import Settings
from chromadb.errors import AuthorizationError
from stratalog.chroma.cli import main
from stratalog.chroma.store.child import Child

from ..conftest import wait_until
from ..store.conftest import PROCESSES, TIMEOUT
from .conftest import COLLECTIONS


def test_token(serve, token, run, capsys):
    front = serve(token_file=token)
    for header in ("Authorization", "X-Chroma-Token"):
        settings = Settings(
            chroma_client_auth_provider="chromadb.auth.token_authn.TokenAuthClientProvider",
            chroma_client_auth_credentials="hunter2",
            chroma_auth_token_transport_header=header,
        )
        notes = front.client(settings=settings).get_or_create_collection("notes")
        notes.add(header, [1])
    with pytest.raises(AuthorizationError):
        front.client()
    del front.http.headers["x-chroma-token"]
    for value in ("", "Bearer", "hunter", "Bearer hunter22", "Basic hunter2", b"\xff"):
        headers = {"authorization": value, "x-chroma-token": value, "access-control-request-method": "GET"}
        for method in ("GET", "HEAD", "POST", "DELETE"):
            for path in (f"{COLLECTIONS}/notes", f"{COLLECTIONS}/{notes.id}/add", "/metrics", "/unknown"):
                body = {"ids": ["refused"], "embeddings": [[1]]}
                assert front.http.request(method, path, headers=headers, json=body).status_code == 401
    assert notes.count() == 2
    remote = ["repair", "notes", "--url", str(front.http.base_url)]
    assert main(remote) == 1 and "pass --token-file" in capsys.readouterr().err
    assert main([*remote, "--token-file", str(token)]) == 0
    assert run("repair", "notes") == "Repaired notes.\n"


def with_witness(forwarded, command, arguments):
    """Run a server that counts the requests that it makes for clients, and those that repeat a marker."""

    def watch(owner, name):
        def request(self, *call, **options):
            forwarded[0] += 1
            forwarded[1] += "marker" in str((call, options)).lower()
            return original(self, *call, **options)

        original = getattr(owner, name)
        setattr(owner, name, request)

    watch(aiohttp.ClientSession, "request")
    watch(Child, "request")
    command(arguments)


def exchange(port, request):
    """Send raw bytes, and return the status."""
    with socket.create_connection(("127.0.0.1", port), TIMEOUT) as connection, suppress(ConnectionError):
        connection.sendall(request)
        return int(connection.makefile("rb").readline()[9:12] or 400)
    return 400


def test_no_request_chooses_where_the_server_connects(serve, token):
    forwarded, random = PROCESSES.RawArray("q", 2), Random(0)
    front = serve(through=[with_witness, forwarded], token_file=token)
    notes = front.client(headers={"x-chroma-token": "hunter2"}).create_collection("notes")
    with socket.create_server(("127.0.0.1", 0)) as victim:
        host = f"127.0.0.1:{victim.getsockname()[1]}"
        prefixes = [
            "",
            "*",
            "*@~",
            "@~",
            "//~",
            "http://~",
            "/..",
            "/\\~",
            ":1@~",
            "~",
            "/%2f%2f~",
            "?@~",
            "#@~",
        ]
        read = f"/api/v2/tenants/marker@~/databases/..%2fmarker/collections/{notes.id}"
        paths = ["/marker", "/api/v2/version?marker", f"{read}/count?marker=@~", f"{read}/get", f"{read}/add"]
        fields = [
            "Access-Control-Request-Method: GET",
            "Origin: http://marker",
            "X-Forwarded-Host: ~",
            "Cookie: marker",
        ]
        fields += [
            "Forwarded: host=~",
            "Upgrade: h2c",
            "Location: //~",
            "Content-Type: application/marker+json",
        ]
        cases = list(product(["OPTIONS", "GET", "POST", "CONNECT"], prefixes, paths))
        for secret in ("wrong", "hunter2"):
            forwarded[0] = 0
            for method, prefix, path in cases:
                lines = [
                    f"{method} {prefix}{path} HTTP/1.1",
                    "Host: ~",
                    *random.sample(fields, 4),
                    "Content-Length: 2",
                ]
                text = "\r\n".join(lines).replace("~", host)
                status = exchange(front.port, f"{text}\r\nX-Chroma-Token: {secret}\r\n\r\n{{}}".encode())
                assert secret == "hunter2" or status in ((200, 400) if method == "OPTIONS" else (400, 401))
            assert bool(forwarded[0]) == (secret == "hunter2") and not forwarded[1]
        victim.setblocking(False)
        with pytest.raises(BlockingIOError):
            victim.accept()
    before = (server := psutil.Process(front.process.pid)).memory_info().rss
    for start in (
        b"OPTIONS /",
        b"GET / HTTP/1.1\r\nx: ",
        b"OPTIONS / HTTP/1.1\r\nhost: h\r\ncontent-length: 99999999\r\n\r\n",
    ):
        assert exchange(front.port, start + b"x" * (64 << 20)) in (200, 400)
    assert server.memory_info().rss - before < 16 << 20


def test_stalled_uploads_do_not_block_others(serve):
    front = serve(max_body_bytes=1000)
    (notes := front.client().create_collection("notes")).add("a", [1])
    head = f"POST {COLLECTIONS}/{notes.id}/add HTTP/1.1\r\nhost: h\r\ncontent-length: 1000\r\n\r\n".encode()
    with ExitStack() as stack:
        uploads = [
            stack.enter_context(socket.create_connection(("127.0.0.1", front.port))) for _ in range(20)
        ]
        for number, upload in enumerate(uploads):
            upload.sendall(head + b" " * 999)
            notes.add(str(number), [1], documents="d" * 500)
            assert notes.query([1], n_results=1)["ids"]
        assert wait_until(lambda: uploads[0].recv(100)).startswith(b"HTTP/1.1 503")


def test_chromas_own_port_reveals_nothing(serve):
    front = serve()
    front.client().create_collection("notes").add("a", [1])
    (port,) = (c.laddr.port for c in front.chroma().net_connections() if c.status == psutil.CONN_LISTEN)
    assert front.http.get(f"http://127.0.0.1:{port}{COLLECTIONS}").json() == []
    assert front.http.post(f"http://127.0.0.1:{port}/api/v2/reset").status_code == 403


def test_web_pages_cannot_start_a_repair(serve):
    front = serve()
    front.client().create_collection("notes")
    for value in ("text/plain;application/json", "multipart/form-data; boundary=application/json", "", None):
        headers = {} if value is None else {"content-type": value}
        assert front.http.post("/stratalog/repair", headers=headers).status_code == 400
    assert front.http.get("/stratalog/repair").status_code == 404
    headers = {"content-type": "Application/JSON; charset=utf-8"}
    assert front.http.post("/stratalog/repair", headers=headers).status_code == 200


def test_public_address_needs_a_token(token, caplog, capsys):
    def start(*options):
        caplog.clear()
        with (
            patch("signal.signal"),
            patch.dict(os.environ),
            patch("socket.socket.bind", side_effect=OSError("mock")),
        ):
            assert main(["serve", f"--path={token}", "--port=0", *options]) == 1
        return caplog.text + capsys.readouterr().err

    for host in ["0.0.0.0", "", "0", "::"]:
        error = start(f"--host={host}")
        assert "--token-file" in error and "--allow-anonymous" in error
        assert "mock" in start(f"--host={host}", f"--token-file={token}")
        assert "mock" in start(f"--host={host}", "--allow-anonymous")
    assert "mock" in start("--host=localhost")
    token.write_text("secret\r\n", "utf-8-sig")
    assert "mock" in start(f"--token-file={token}")
    token.write_text("secret", "utf-16")
    assert "UTF-16" in start(f"--token-file={token}")
    token.write_text("\n")
    assert "must have one token" in start(f"--token-file={token}")
