"""Requests are authenticated by the server, or by a gateway between it and Chroma."""

import os
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from unittest.mock import patch

import httpx
import pytest
from chromadb import Settings
from chromadb.errors import AuthorizationError
from stratalog.chroma.cli import main

from ..wrapper.conftest import TIMEOUT, kill
from .conftest import COLLECTIONS


class Handler(BaseHTTPRequestHandler):
    """Accepts a token in a custom header or in the cookie that it sets. ``reader`` cannot change anything."""

    def handle_any(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        self.server.seen.update(self.headers.values())
        token = self.headers.get("x-key") or self.headers.get("cookie", "").removeprefix("key=")
        status, content = 401, b"{}"
        if token == "reader" and self.command != "GET":
            status = 403
        elif token in self.server.tokens:
            try:
                reply = self.server.chroma.request(self.command, self.path, content=body)
                status, content = reply.status_code, reply.content
            except httpx.TransportError:
                status = 502
        self.send_response(status)
        self.send_header("set-cookie", f"key={token}; Path=/")
        self.send_header("content-length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    do_GET = do_POST = do_PUT = do_DELETE = handle_any

    def log_message(self, *_):
        pass


@pytest.fixture
def gateway(server):
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as gateway:
        gateway.seen = set()
        gateway.tokens = {"applier", "writer", "revoked", "idle", "reader"}
        gateway.chroma = httpx.Client(base_url=f"http://127.0.0.1:{server.port}", timeout=None)
        gateway.url = f"http://localhost:{gateway.server_port}"
        threading.Thread(target=gateway.serve_forever, args=[0.05]).start()
        yield gateway
        gateway.shutdown()


def test_each_request_is_authenticated(serve, server, gateway, tmp_path):
    refused = serve(wait=False, upstream=gateway.url).process
    refused.join(TIMEOUT)
    assert refused.exitcode == 1
    (credentials := tmp_path / "credentials").write_text("X-Key: applier\n")
    front = serve(upstream=gateway.url, credentials=credentials)
    notes = front.client(headers={"x-key": "writer"}).create_collection("notes")
    path = f"{COLLECTIONS}/{notes.id}"

    def status(token, method, target, **body):
        headers = {"x-key": token} if token else {}
        front.http.cookies.clear()
        return front.http.request(method, target, headers=headers, json=body or None).status_code

    def add(token, id="refused"):
        return status(token, "POST", f"{path}/add", ids=[id], embeddings=[[1]])

    assert (add("writer", "a"), add("revoked", "b"), status("writer", "GET", f"{COLLECTIONS}/notes")) == (
        (201, 201, 200)
    )
    gateway.tokens.remove("revoked")
    for token, expected in ((None, 401), ("wrong", 401), ("revoked", 401), ("reader", 403)):
        assert add(token) == expected
        assert status(token, "POST", f"{path}/delete", ids=["a"]) == expected
        assert status(token, "PUT", path, new_name="other") == expected
        assert status(token, "DELETE", f"{COLLECTIONS}/notes") == expected
        assert status(token, "POST", "/api/v2/reset") == expected
    assert (status(None, "GET", f"{path}/count"), status("reader", "GET", f"{path}/count")) == (401, 200)

    # While Chroma is down, only a request that the gateway has accepted before is acknowledged.
    kill(server.process)
    assert [add("writer", "c"), add("idle"), add("revoked"), add(None)] == [201, 502, 401, 401]
    assert [status(token, "GET", f"{COLLECTIONS}/notes") for token in ("writer", "idle")] == [200, 502]
    server.start()
    assert notes.get()["ids"] == ["a", "b", "c"]

    # Without the gateway, nobody can tell whether a token is still valid.
    gateway.shutdown()
    gateway.server_close()
    assert add("writer") == 503
    assert front.status()["backlog"] == 0


def test_token(serve, gateway, tmp_path):
    (credentials := tmp_path / "credentials").write_text("X-Key: applier\n")
    (token := tmp_path / "token").write_text("hunter2\n")
    front = serve(upstream=gateway.url, credentials=credentials, token_file=token)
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
    assert not any("hunter2" in value for value in gateway.seen)


def test_missing_token_is_reported(tmp_path, caplog, capsys):
    def start(*options):
        caplog.clear()
        # The log cannot be opened, so the server ends before it listens.
        with patch("signal.signal"), patch.dict(os.environ):
            assert main(["serve", f"--path={tmp_path}", f"--log={token}", "--port=0", *options]) == 1
        return caplog.text + capsys.readouterr().err

    (token := tmp_path / "token").write_text("hunter2")
    assert "--token-file" in start("--host=0.0.0.0")
    assert "--token-file" not in start("--host=localhost") + start("--host=0.0.0.0", f"--token-file={token}")
    token.write_text("\n")
    assert "must have one token" in start(f"--token-file={token}")
