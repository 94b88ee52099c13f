"""Limits what a peer can make the server hold before it has shown the token."""

from __future__ import annotations

import asyncio
import resource
import sys
from contextlib import suppress
from typing import Any, ClassVar

import h11
from uvicorn.protocols.http.h11_impl import H11Protocol

MAX_HEAD_BYTES = 16 << 10
MAX_HEAD_LINES = 128
"""Parsing takes time for each header and each chunk, however short."""
MAX_ANONYMOUS_CONNECTIONS = 1024


class _Allowance:
    """What an anonymous connection may still send before its next reply."""

    def __init__(self) -> None:
        self._bytes = MAX_HEAD_BYTES + 1  # The additional byte makes h11 report a head that is too long.
        self._lines = MAX_HEAD_LINES

    def take(self, data: bytes) -> tuple[bytes, bytes]:
        """Split ``data`` into what is allowed and the rest."""
        allowed = data[: self._bytes]
        *lines, tail = allowed.split(b"\n", self._lines)
        if len(lines) == self._lines:
            allowed = allowed.removesuffix(tail)
        self._bytes -= len(allowed)
        self._lines -= len(lines)
        return allowed, data[len(allowed) :]


class Connection(H11Protocol):
    """A connection, which is *anonymous* until the application has checked a token and asks for a body.

    An anonymous connection is closed if it sends more than one head's worth of data between two replies, or if
    it is the oldest of too many. uvicorn's other parser, httptools, drops the body of a request that offers an
    upgrade, and queues pipelined requests without a bound.
    """

    _anonymous: ClassVar[dict[Connection, _Allowance]] = {}
    """The anonymous connections, oldest first."""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self.app = self._run
        self._unparsed = b""
        # Most descriptors must remain for the log, and for the connections that have a token.
        descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)[0] % sys.maxsize  # -1 means unlimited.
        if len(self._anonymous) >= min(MAX_ANONYMOUS_CONNECTIONS, descriptors // 4):
            oldest = next(iter(self._anonymous))
            del self._anonymous[oldest]
            oldest.transport.abort()
        self._anonymous[self] = _Allowance()

    def connection_lost(self, error: Exception | None) -> None:
        # After an error, uvicorn would leave the keep-alive timer running, which refers to the connection.
        super().connection_lost(None)
        self._anonymous.pop(self, None)
        self.app = self.config.loaded_app  # This breaks a reference cycle.

    def data_received(self, data: bytes) -> None:
        if allowance := self._anonymous.get(self):
            data, self._unparsed = allowance.take(data)
        if data:
            super().data_received(data)
        if self._unparsed:
            self.flow.pause_reading()
            # A request that has just been parsed runs first, and takes the rest if it has the token.
            self.loop.call_soon(self._close_if_refused)

    def on_response_complete(self) -> None:
        if self in self._anonymous:
            self._anonymous[self] = _Allowance()
        super().on_response_complete()

    def send_400_response(self, message: str) -> None:
        """Answer malformed input. uvicorn would log a traceback if the application has answered, or does later."""
        if self.cycle:
            self.cycle.disconnected = True
        with suppress(h11.LocalProtocolError):
            super().send_400_response(message)
        self.transport.close()

    def _close_if_refused(self) -> None:
        if self._unparsed:
            self._unparsed = b""
            self.transport.close()

    async def _run(self, scope: Any, receive: Any, send: Any) -> None:
        async def receive_with_token() -> Any:
            self._anonymous.pop(self, None)
            rest, self._unparsed = self._unparsed, b""
            self.data_received(rest)
            message = await receive()
            if message["type"] == "http.request" and not message["more_body"]:
                self.flow.pause_reading()  # Each pipelined request would let another buffer's worth in.
            return message

        await self.config.loaded_app(scope, receive_with_token, send)
