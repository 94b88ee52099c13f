"""A gateway between the server and Chroma authenticates each request."""

import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx
import pytest

from ..wrapper.conftest import TIMEOUT, kill
from .conftest import COLLECTIONS


class Handler(BaseHTTPRequestHandler):
    """Accepts a token in a custom header or in the cookie that it sets. ``reader`` cannot change anything."""

    def handle_any(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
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
