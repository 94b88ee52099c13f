"""A peer without the token can make neither memory nor the log grow without a bound."""

import logging
import os
import socket
import struct
from contextlib import ExitStack, suppress
from random import Random
from unittest.mock import Mock

import pytest
from stratalog.chroma import messages
from stratalog.chroma.server import connection
from stratalog.chroma.store import child
from stratalog.chroma.store.catalog import Entry

from ..conftest import wait_until
from ..store.conftest import PROCESSES, TIMEOUT
from .conftest import COLLECTIONS

pytestmark = pytest.mark.long

GET = b"GET /healthz HTTP/1.1\r\nhost: h\r\n\r\n"
WITH_TOKEN = GET.replace(b"host", b"x-chroma-token: hunter2\r\nhost")
CHUNKED = b"POST / HTTP/1.1\r\nhost: h\r\ntransfer-encoding: chunked\r\n\r\n"


def connect(front):
    return socket.create_connection(("127.0.0.1", front.port), TIMEOUT)


def read_to_end(peer):
    received = b""
    with suppress(ConnectionError):
        while data := peer.recv(1 << 16):
            received += data
    return received


def status_of(peer, request):
    peer.sendall(request)
    reply = b""
    while not reply.endswith(b"}"):
        assert (data := peer.recv(1000))
        reply += data
    return int(reply[9:12])


def with_gauges(gauges, command, arguments):
    """Run a server that reports its largest input buffer, and the connections that it has not freed."""
    original = connection.Connection.data_received

    def data_received(self, data):
        original(self, data)
        gauges[0] = max(gauges[0], len(self.conn.trailing_data[0]))

    def count(self, *arguments, **options):
        gauges[1] += 1
        connection.H11Protocol.__init__(self, *arguments, **options)

    def uncount(self):
        gauges[1] -= 1

    connection.Connection.data_received = data_received
    connection.Connection.__init__, connection.Connection.__del__ = count, uncount
    command(arguments)


def test_anonymous_flood_is_cut_off(serve, token):
    gauges = PROCESSES.RawArray("q", 2)
    front = serve(through=[with_gauges, gauges], token_file=token)
    for start, part in [(b"", GET), (CHUNKED, b"1\r\nx\r\n"), (GET[:-2], b"x:\r\n"), (b"GET /", b"x" * 100)]:
        for count in (400, 100_000):
            with connect(front) as peer:
                with suppress(ConnectionError):
                    peer.sendall(start + part * count)
                assert read_to_end(peer).count(b"HTTP/1.1") < 400
    assert gauges[0] <= 2 * connection.MAX_HEAD_BYTES
    assert front.status()["chroma_up"]


def test_pipelined_requests_are_read_as_they_are_answered(serve):
    gauges = PROCESSES.RawArray("q", 2)
    front = serve(through=[with_gauges, gauges])
    request = GET.replace(b"host", b"padding: " + b"x" * 10_000 + b"\r\nhost")
    with connect(front) as peer:
        peer.sendall(request * 300 + GET.replace(b"host", b"connection: close\r\nhost"))
        assert read_to_end(peer).count(b"HTTP/1.1 200") == 301
    assert gauges[0] < 1 << 20


def test_first_request_can_be_large(serve, token):
    front = serve(token_file=token)
    body = b'{"name": "notes"}'.ljust(1 << 20, b"\n")
    head = f"POST {COLLECTIONS} HTTP/1.1\r\nhost: h\r\nx-chroma-token: hunter2\r\ncontent-length: {len(body)}"
    with connect(front) as peer:
        assert status_of(peer, head.encode() + b"\r\n\r\n" + body) == 200


def with_few_connections(command, arguments):
    connection.MAX_ANONYMOUS_CONNECTIONS = 4
    command(arguments)


def test_oldest_anonymous_connections_give_way(serve, token):
    front = serve(through=[with_few_connections], token_file=token)
    with ExitStack() as stack:
        established = stack.enter_context(connect(front))
        assert status_of(established, WITH_TOKEN) == 200
        peers = []
        for _ in range(20):
            peers.append(stack.enter_context(connect(front)))
            assert status_of(peers[-1], GET) == 401
        assert [read_to_end(peer) for peer in peers[:-4]] == [b""] * 16
        assert [status_of(peer, GET) for peer in peers[-4:]] == [401] * 4
        assert status_of(established, WITH_TOKEN) == 200
        assert status_of(stack.enter_context(connect(front)), WITH_TOKEN) == 200


def test_connections_that_are_reset_are_freed(serve, token):
    gauges = PROCESSES.RawArray("q", 2)
    front = serve(through=[with_gauges, gauges], token_file=token)
    before = gauges[1]
    for _ in range(20):
        with connect(front) as peer:
            assert status_of(peer, GET) == 401
            peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    wait_until(lambda: gauges[1] <= before)


def with_output(path, command, arguments):
    os.dup2(os.open(path, os.O_WRONLY | os.O_CREAT), 2)
    command(arguments)


def test_malformed_requests_are_not_logged(serve, token, tmp_path):
    front, random = serve(through=[with_output, output := tmp_path / "output"], token_file=token), Random(0)
    parts = [
        GET,
        CHUNKED,
        b"1\r\nx\r\n",
        b"0\r\n\r\n",
        b"\xff\0\r\n\r\n",
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        b"CONNECT h:1 HTTP/1.1\r\nhost: h\r\n\r\n",
        GET.replace(b"GET", b"HEAD"),
        GET.replace(b"GET", b"OPTIONS"),
        GET.replace(b"host", b"connection: close\r\nhost"),
        GET.replace(b"host", b"connection: upgrade\r\nupgrade: websocket\r\nhost"),
        CHUNKED.replace(b"POST", b"HEAD"),
        CHUNKED.replace(b"host", b"expect: 100-continue\r\nhost"),
    ]
    for _ in range(300):
        with connect(front) as peer, suppress(OSError):
            for part in random.choices(parts, k=4):
                peer.sendall(part)
            peer.shutdown(socket.SHUT_WR)
            read_to_end(peer)
    assert front.status()["chroma_up"] and front.stop() == 0
    assert output.read_text() == ""


def test_chromas_output_is_limited(caplog, monkeypatch):
    monkeypatch.setattr(messages, "time", Mock(monotonic=lambda: now))
    now = 0
    monkeypatch.setattr(
        child.chroma_logger, "filters", [type(limit)() for limit in child.chroma_logger.filters]
    )
    for now in (0, 60):
        caplog.clear()
        child._relay(b"panic %d %d\r\x1b" % (now, number) for number in range(1000))
        assert len(caplog.messages) == messages.MESSAGES_PER_MINUTE
        assert caplog.messages[0] == rf"Chroma: panic {now} 0\r\x1b" and "dropped" in caplog.messages[-1]


def test_names_cannot_forge_a_line(serve, run, tmp_path):
    front = serve(through=[with_output, output := tmp_path / "output"])
    tenant = "acme\nERROR forged"
    front.http.post("/api/v2/tenants", json={"name": tenant}).raise_for_status()
    databases = "/api/v2/tenants/acme%0AERROR%20forged/databases"
    front.http.post(databases, json={"name": "main"}).raise_for_status()
    id = front.http.post(f"{databases}/main/collections", json={"name": "notes"}).json()["id"]
    front.http.post(f"{COLLECTIONS}/{id}/add", json={"ids": ["a"], "embeddings": [[1]]}).raise_for_status()
    run("repair", "--all")
    for text in (run("status"), run("export", tmp_path / "plain"), output.read_text()):
        assert r"acme\nERROR forged/main" in text and tenant not in text


def test_label_is_printable():
    entry = Entry("a\nb", "c\x1b\u2028é", "notes", None, {}, None, None)
    assert entry.label == r"collection 'notes' in a\nb/c\x1b\u2028é"


def test_errors_cannot_forge_a_line():
    error = ValueError("first\nsecond\rthird")
    record = logging.LogRecord("", logging.ERROR, "", 0, "failed: %s", (error,), (ValueError, error, None))
    lines = messages.Formatter().format(record).splitlines()
    assert lines == [r"failed: first\nsecond\rthird", "    ValueError: first", r"    second\rthird"]
