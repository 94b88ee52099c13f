"""Requests and replies, and the rules that apply before a request is routed."""

from __future__ import annotations

import asyncio
import hmac
import math
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import asynccontextmanager
from typing import Any, NamedTuple

import orjson

Headers = tuple[tuple[str, str], ...]
Message = dict[str, Any]
Receive = Callable[[], Awaitable[Message]]

ERRORS = {400: "InvalidArgumentError", 401: "AuthorizationError", 404: "NotFoundError", 500: "InternalError"}
TOKEN_HEADERS = ("authorization", "x-chroma-token")
MAX_BODIES = 8
"""The limit on the bodies of all requests in progress, as a multiple of the limit for one."""


class Call(NamedTuple):
    """A request. ``path`` and ``query`` are as the client encoded them."""

    method: str
    path: str
    query: str
    headers: dict[str, str]
    body: bytes = b""
    deadline: float = math.inf
    """The monotonic time after which the request must not start to write records or set up a collection."""

    @property
    def content_type(self) -> dict[str, str]:
        """Return the only header that Chroma receives, reduced to whether it announces JSON."""
        is_json = self.announces_json or "content-type" not in self.headers
        return {"content-type": "application/json" if is_json else "text/plain"}

    @property
    def announces_json(self) -> bool:
        """Return whether the request has a JSON type, which a web page cannot send without permission."""
        media_type = self.headers.get("content-type", "").partition(";")[0].strip().lower()
        return media_type.startswith("application/") and media_type.endswith(("/json", "+json"))

    def check_token(self, token: str) -> None:
        offered = (re.sub("(?i)^bearer +", "", self.headers.get(name, "")) for name in TOKEN_HEADERS)
        if not any(hmac.compare_digest(value.encode(), token.encode()) for value in offered):
            reply = Reply.error(401, "Expected the server's token in Authorization or X-Chroma-Token")
            raise ReplyError(reply._replace(headers=(*reply.headers, ("www-authenticate", "Bearer"))))

    def cors_headers(self, origins: Collection[str]) -> Headers:
        """Return the headers that Chroma would add for its setting ``cors_allow_origins``."""
        if not origins:
            return ()
        headers: Headers = (
            ("vary", "origin, access-control-request-method, access-control-request-headers"),
        )
        if (origin := "*" if "*" in origins else self.headers.get("origin", "")) in origins:
            headers += (("access-control-allow-origin", origin),)
        if self.method == "OPTIONS":
            # The wildcard does not cover Authorization.
            headers += (
                ("access-control-allow-methods", "*"),
                ("access-control-allow-headers", "*, authorization"),
            )
        return headers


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
        text = str(message).encode(errors="replace").decode()
        return cls.json({"error": ERRORS.get(status, "ChromaError"), "message": text}, status)


class ReplyError(Exception):
    """Ends a request with ``reply``."""

    def __init__(self, reply: Reply) -> None:
        super().__init__(reply.body.decode(errors="replace"))
        self.reply = reply


class RefusalError(ReplyError, ValueError):
    """Chroma has found fault with the request itself."""


class Bodies:
    """Receives request bodies within a shared budget. If that runs out, the oldest upload is cancelled."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._used = 0
        self._uploads: dict[asyncio.Timeout, bytearray] = {}

    @asynccontextmanager
    async def received(self, receive: Receive) -> AsyncIterator[bytes]:
        """Yield a body, which counts against the budget until the block ends."""
        body = await self._upload(receive)
        self._used += len(body)
        try:
            yield body
        finally:
            self._used -= len(body)

    async def _upload(self, receive: Receive) -> bytes:
        try:
            async with asyncio.timeout(None) as upload:
                self._uploads[upload] = buffer = bytearray()
                while (message := await receive())["type"] == "http.request" and upload in self._uploads:
                    buffer += message["body"]
                    self._used += len(message["body"])
                    if len(buffer) > self._limit:
                        raise ReplyError(
                            Reply.error(413, "Failed to buffer the request body: length limit exceeded")
                        )
                    self._make_room(upload)
                    if not message["more_body"]:
                        return bytes(buffer)
        except TimeoutError:
            pass
        finally:
            self._used -= len(self._uploads.pop(upload, b""))
        raise ReplyError(
            Reply.error(503, "The upload was too slow while the server was short of memory; retry")
        )

    def _make_room(self, own: asyncio.Timeout) -> None:
        while self._uploads[own] and self._used > MAX_BODIES * self._limit:
            others = (upload for upload, buffer in self._uploads.items() if buffer and upload is not own)
            if not (oldest := next(others, None)):
                raise ReplyError(Reply.error(503, "Too many large requests are in progress; retry later"))
            self._used -= len(self._uploads.pop(oldest))
            oldest.reschedule(0)
