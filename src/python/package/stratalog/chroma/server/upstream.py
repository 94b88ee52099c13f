"""Sends clients' requests to Chroma, with their own credentials."""

from __future__ import annotations

import hashlib
import math
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, NamedTuple

import aiohttp
import orjson
from yarl import URL

Headers = tuple[tuple[str, str], ...]

CONNECTION_HEADERS = {
    *("connection", "keep-alive", "proxy-connection", "te", "trailer", "transfer-encoding", "upgrade"),
    *("accept-encoding", "content-length", "date", "expect", "host"),
}
"""Headers that describe one hop (RFC 9110, section 7.6.1), or that are set again for the next one."""
TRACING_HEADERS = {"baggage", "sentry-trace", "traceparent", "tracestate", "x-amzn-trace-id", "x-request-id"}
"""These differ between the requests of one client. Any other header might be a credential."""
ERRORS = {400: "InvalidArgumentError", 401: "AuthorizationError", 404: "NotFoundError", 500: "InternalError"}
GATEWAY_ERRORS = (502, 503, 504)
MAX_REMEMBERED = 4096
CONNECT_SECONDS = 5.0
PROBE_SECONDS = 1.0
"""How long a write waits for an upstream without authentication to confirm that, and how often it asks."""


class Call(NamedTuple):
    """A request. ``target`` is the path and query, as the client encoded them."""

    method: str
    target: str
    headers: Headers
    body: bytes
    deadline: float = math.inf
    """The monotonic time after which the request must not start to change anything."""

    def header(self, name: str) -> str | None:
        return next((value for key, value in self.headers if key == name), None)

    def get(self, target: str) -> Call:
        """Return another request with the same credentials."""
        return Call("GET", target, self.headers, b"")


class Reply(NamedTuple):
    status: int
    body: bytes
    headers: Headers = (("content-type", "application/json"),)

    @classmethod
    def json(cls, value: Any, status: int = 200) -> Reply:
        return cls(status, orjson.dumps(value))

    @classmethod
    def error(cls, status: int, message: object) -> Reply:
        """Return an error with the body that Chroma uses for ``status``."""
        return cls.json({"error": ERRORS.get(status, "ChromaError"), "message": str(message)}, status)

    @property
    def ok(self) -> bool:
        return 200 <= self.status < 300


class ReplyError(Exception):
    """Ends a request with ``reply``."""

    def __init__(self, reply: Reply) -> None:
        self.reply = reply


class Upstream:
    """A Chroma server, or a gateway that authenticates requests for one. Create it in the event loop."""

    def __init__(self, url: str, timeout: float, public: bool) -> None:
        self.probe_seconds = min(PROBE_SECONDS, timeout / 4)
        self.public = public
        """Whether the log is applied without credentials, and no client has been refused."""
        self._url = url
        self._remembered: dict[bytes, Reply] = {}
        self._probed_at: dict[int, float] = {}
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0),
            cookie_jar=aiohttp.DummyCookieJar(),  # A jar would send one client's cookies for another.
            skip_auto_headers=["accept", "accept-encoding", "content-type", "user-agent"],
            auto_decompress=False,
        )

    @property
    def probe_timeout(self) -> float | None:
        """The timeout of a request that has a substitute. A gateway's verdict has to be awaited."""
        return self.probe_seconds if self.public else None

    async def close(self) -> None:
        await self._session.close()

    async def send(self, call: Call, timeout: float | None = None) -> Reply:
        """Return the upstream's reply. Raises ``ReplyError`` if there is none."""
        try:
            async with self._session.request(
                call.method,
                URL(self._url + call.target, encoded=True),
                headers=call.headers,
                data=call.body or None,
                allow_redirects=False,
                timeout=aiohttp.ClientTimeout(total=timeout, sock_connect=CONNECT_SECONDS),
            ) as response:
                headers = end_to_end(response.raw_headers)
                return Reply(response.status, await response.read(), headers)
        except (aiohttp.ClientError, TimeoutError) as error:
            raise ReplyError(Reply.error(503, f"Chroma did not respond ({type(error).__name__})")) from error

    async def recall(
        self,
        call: Call,
        substitute: Callable[[], Awaitable[Reply | None]] | None = None,
        timeout: float | None = None,
    ) -> Reply:
        """Like ``send``, but if Chroma is down, return the result of ``substitute`` or else the last reply.

        If the upstream has authentication, that requires two signs that the client would pass it: its gateway
        still answers without refusing the request, and has accepted the same one before.
        """
        key = self._key(call)
        try:
            reply = await self.send(call, timeout)
        except ReplyError as error:
            if not self.public:
                raise
            reply = error.reply
        previous = self._remembered.pop(key, None)
        if reply.status in (401, 403):
            self.public = False
        if reply.status in GATEWAY_ERRORS and (previous or self.public):
            if previous:
                self._remembered[key] = previous
            return (await substitute() if substitute else previous) or reply
        if reply.ok:
            headers = tuple(header for header in reply.headers if header[0] != "set-cookie")
            # A substitute only needs to know that the request was accepted.
            self._remembered[key] = reply._replace(headers=headers, body=b"" if substitute else reply.body)
            if len(self._remembered) > MAX_REMEMBERED:
                del self._remembered[next(iter(self._remembered))]
        return reply

    async def authorize(self, write: Call) -> None:
        """Raise the upstream's refusal of a write, by sending it the same request without any records."""
        client = hash((write.target, _credentials(write)))
        if self.public and time.monotonic() < self._probed_at.get(client, 0) + PROBE_SECONDS:
            return

        async def accept() -> Reply:
            return Reply.json({})

        empty = b"{}" if write.target.partition("?")[0].endswith("/delete") else b'{"ids":[],"embeddings":[]}'
        reply = await self.recall(write._replace(body=empty), accept, self.probe_timeout)
        if not reply.ok:
            raise ReplyError(reply)
        if len(self._probed_at) > MAX_REMEMBERED:
            self._probed_at.clear()
        self._probed_at[client] = time.monotonic()

    async def cors_headers(self, call: Call) -> Headers:
        """Return the CORS headers that Chroma would add to its reply."""
        with suppress(ReplyError):
            reply = await self.recall(call.get("/api/v2/version"), timeout=self.probe_seconds)
            return tuple(h for h in reply.headers if h[0] == "vary" or h[0].startswith("access-control-"))
        return ()

    def _key(self, call: Call) -> bytes:
        headers = _credentials(call)
        if self.public:
            headers = tuple(h for h in headers if h[0] == "origin" or h[0].startswith("access-control-"))
        return hashlib.sha256(repr((self.public, call.method, call.target, headers, call.body)).encode()).digest()


def _credentials(call: Call) -> Headers:
    return tuple(sorted(header for header in call.headers if header[0] not in TRACING_HEADERS))


def end_to_end(headers: Any) -> Headers:
    """Decode raw headers, and omit those that must not be forwarded."""
    decoded = ((name.decode("latin-1").lower(), value.decode("latin-1")) for name, value in headers)
    return tuple(header for header in decoded if header[0] not in CONNECTION_HEADERS)
