"""The routes of Chroma's REST API v2."""

from __future__ import annotations

import asyncio
import hmac
import logging
import math
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, asynccontextmanager, suppress
from functools import partial
from typing import Any, TypeVar
from urllib.parse import parse_qsl
from uuid import UUID, uuid4

import aiohttp
import httpx
import orjson
from chromadb.errors import ChromaError, InternalError
from chromadb.types import Collection as Model

from ...errors import Error, InvalidArgumentError, ReopenError, RetryError
from ...records import Operation
from ..wrapper.background import POLL_SECONDS
from ..wrapper.session import Session
from .backend import Backend, Scope
from .payloads import Delete, PayloadError, Write, parse
from .upstream import GATEWAY_ERRORS, Call, Headers, Reply, ReplyError, Upstream, end_to_end

logger = logging.getLogger("stratalog")

T = TypeVar("T")
Handler = Callable[..., Awaitable[Reply]]
Message = dict[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]

THREADS = 64
"""The size of each thread pool. Concurrent writers share a sync of the log."""
MAX_BODIES = 8
"""The bodies of all requests in progress are limited to this many times the limit for one."""
WORK_SHARE = 0.9
"""Threads cannot be cancelled, so they give up after this share of the timeout, in time to report why."""
TOKEN_HEADERS = ("authorization", "x-chroma-token")
TENANT = "/api/v2/tenants/{tenant}"
DATABASE = TENANT + "/databases/{database}"
COLLECTION = DATABASE + "/collections/{collection}"


class Api:
    """An ASGI application that logs writes, records changes to collections, and forwards everything else.

    ``on_failure`` is called if the log can no longer be written.
    """

    def __init__(
        self,
        backend: Backend,
        url: str,
        token: str | None,
        timeout: float,
        max_body_bytes: int,
        on_failure: Callable[[ReopenError], None],
    ) -> None:
        self._backend = backend
        self._connect = partial(Upstream, url, timeout, public=not backend.credentials)
        self._token = token
        self._timeout = timeout
        self._max_body_bytes = max_body_bytes
        self._on_failure = on_failure
        self._buffered = 0
        self._repairs: dict[UUID, Future[None]] = {}
        self._catalog_lock = asyncio.Lock()
        # Calls that wait for Chroma must not occupy the threads that accept writes during an outage.
        self._writers = ThreadPoolExecutor(THREADS, "stratalog-write")
        self._waiters = ThreadPoolExecutor(THREADS, "stratalog-wait")
        self._patterns = [
            (methods, re.compile(re.sub(r"{(\w+)}", r"(?P<\1>[^/]+)", path)), handler)
            for methods, path, handler in self._routes()
        ]

    def _routes(self) -> list[tuple[list[str], str, Handler]]:
        read = partial(self._read, self._forward)
        return [
            (["POST"], COLLECTION + "/add", partial(self._write, "add")),
            (["POST"], COLLECTION + "/update", partial(self._write, "update")),
            (["POST"], COLLECTION + "/upsert", partial(self._write, "upsert")),
            (["POST"], COLLECTION + "/delete", self._delete),
            *((["POST"], f"{COLLECTION}/{name}", read) for name in ("query", "get", "search")),
            *((["GET"], f"{COLLECTION}/{name}", read) for name in ("count", "indexing_status")),
            (["POST"], COLLECTION + "/fork", self._fork),
            (["GET", "POST"], COLLECTION + "/repair", self._repair),
            (["GET"], COLLECTION, self._get_collection),
            (["PUT"], COLLECTION, partial(self._change, self._backend.modifying)),
            (["DELETE"], COLLECTION, partial(self._change, self._backend.deleting_collection)),
            (["POST"], DATABASE + "/collections", self._create_collection),
            (["GET"], DATABASE + "/collections", self._list),
            (["GET"], DATABASE + "/collections_count", self._count),
            (["GET"], DATABASE + "/collections/by-id/{collection}", self._get_by_id),
            (["DELETE"], DATABASE, partial(self._change, self._backend.dropping)),
            (["POST"], "/api/v2/reset", partial(self._change, self._backend.dropping)),
            (["POST"], TENANT + "/databases", self._create_database),
            (["POST"], "/api/v2/tenants", self._create_tenant),
            (["PATCH"], TENANT, self._forward),
            # Clients make these requests before their first write.
            *((["GET"], path, self._recall) for path in (DATABASE, TENANT, "/api/v2/auth/identity")),
            (["GET"], "/api/v2/version", self._recall),
            (["GET"], "/api/v2/pre-flight-checks", self._pre_flight_checks),
            (["GET"], "/api/v2/heartbeat", self._heartbeat),
            (["GET"], "/healthz", self._health),
            (["GET"], "/metrics", self._metrics),
            (["GET", "OPTIONS"], "/.*", self._forward),
        ]

    async def __call__(self, request: Message, receive: Receive, send: Send) -> None:
        if request["type"] == "lifespan":
            return await self._lifespan(receive, send)
        path, query = request["raw_path"], request["query_string"]
        target = (path + b"?" + query if query else path).decode("latin-1")
        deadline = time.monotonic() + WORK_SHARE * self._timeout
        call = Call(request["method"], target, end_to_end(request["headers"]), b"", deadline)
        status, body, headers = await self._respond(call, request["path"], receive)
        encoded = [(name.encode(), value.encode("latin-1")) for name, value in headers]
        if status not in (204, 304):
            encoded.append((b"content-length", b"%d" % len(body)))
        await send({"type": "http.response.start", "status": status, "headers": encoded})
        await send({"type": "http.response.body", "body": body})

    async def _lifespan(self, receive: Receive, send: Send) -> None:
        await receive()
        self._upstream = self._connect()
        await send({"type": "lifespan.startup.complete"})
        await receive()
        await self._upstream.close()
        await send({"type": "lifespan.shutdown.complete"})

    async def _respond(self, call: Call, path: str, receive: Receive) -> Reply:
        chunks: list[bytes] = []
        cors: Headers = ()
        try:
            async with asyncio.timeout(self._timeout):
                if call.method == "OPTIONS" and call.header("access-control-request-method"):
                    return await self._recall(call)  # Browsers never send a token with a preflight request.
                call = self._authenticate(call)
                if call.header("origin"):
                    cors = await self._upstream.cors_headers(call)
                reply = await self._route(call._replace(body=await self._receive(receive, chunks)), path)
        except Exception as error:
            reply = self._explain(error)
        finally:
            self._buffered -= sum(map(len, chunks))
        if cors and "access-control-allow-origin" not in dict(reply.headers):
            return reply._replace(headers=reply.headers + cors)
        return reply

    def _authenticate(self, call: Call) -> Call:
        """Raise unless a request has the token. It then continues with the server's own credentials."""
        if self._token is None:
            return call
        offered = (re.sub("(?i)^bearer +", "", call.header(name) or "") for name in TOKEN_HEADERS)
        if not any(hmac.compare_digest(token.encode(), self._token.encode()) for token in offered):
            reply = Reply.error(401, "Expected the server's token in Authorization or X-Chroma-Token")
            raise ReplyError(reply._replace(headers=(*reply.headers, ("www-authenticate", "Bearer"))))
        own = self._backend.credentials
        replaced = {*TOKEN_HEADERS, *(name.lower() for name, _ in own)}
        return call._replace(headers=(*(h for h in call.headers if h[0] not in replaced), *own))

    async def _receive(self, receive: Receive, chunks: list[bytes]) -> bytes:
        """Read a body into ``chunks``, whose size counts against the limit for all requests."""
        size = 0
        while (message := await receive())["type"] == "http.request":
            chunks.append(chunk := message["body"])
            size += len(chunk)
            self._buffered += len(chunk)
            if size > self._max_body_bytes:
                raise ReplyError(Reply.error(413, "Failed to buffer the request body: length limit exceeded"))
            if size and self._buffered > MAX_BODIES * self._max_body_bytes:
                raise ReplyError(Reply.error(503, "Too many large requests are in progress; retry later"))
            if not message["more_body"]:
                chunks[:] = [b"".join(chunks)]
                return chunks[0]
        raise PayloadError("The client disconnected")

    async def _route(self, call: Call, path: str) -> Reply:
        method = "GET" if call.method == "HEAD" else call.method
        for methods, pattern, handler in self._patterns:
            if method in methods and (match := pattern.fullmatch(path)):
                return await handler(call, **match.groupdict())
        return Reply.error(501, f"stratalog-chroma refuses {method} {path}, which could bypass the log")

    def _explain(self, error: Exception) -> Reply:
        match error:
            case ReplyError():
                return error.reply
            case ChromaError():
                return Reply.error(error.code(), error.message())
            case PayloadError() | InvalidArgumentError():
                return Reply.error(400, error)
            case RetryError():
                return Reply.error(503, error)
            case TimeoutError():
                return Reply.error(503, f"The request did not finish within {self._timeout:g} seconds")
            case httpx.TransportError():
                return Reply.error(503, f"Chroma did not respond ({type(error).__name__})")
            case ReopenError():
                self._on_failure(error)
        logger.error("a request failed: %r", error, exc_info=not isinstance(error, Error) and error)
        return Reply.error(500, error)

    async def _write(self, operation: Operation, call: Call, collection: str, **scope: str) -> Reply:
        def write() -> None:
            payload, id = parse(Write, call), _uuid(collection)
            session = self._backend.session(Scope(**scope), id)
            if records := payload.records(session.database, operation):
                session.write(id, records, deadline=call.deadline)

        async with self._admit(call, collection, **scope):
            await _run(self._writers, write)
        return Reply.json({}, 201 if operation == "add" else 200)

    async def _delete(self, call: Call, collection: str, **scope: str) -> Reply:
        def delete() -> int | None:
            session = self._backend.session(Scope(**scope), id)
            payload.check(session, id, call.deadline)
            return session.delete(id, deadline=call.deadline, **dict(payload))

        async with self._admit(call, collection, **scope):
            payload, id = parse(Delete, call), _uuid(collection)
            count = await _run(self._waiters if payload.has_filter else self._writers, delete)
        return Reply.json({} if count is None else {"deleted": count})

    @asynccontextmanager
    async def _admit(self, write: Call, collection: str, **scope: str) -> AsyncIterator[None]:
        """Authorize a write. If the block finds its body malformed, raise Chroma's description of that."""
        if not self._backend.directory:  # The child process has no authentication.
            await self._authorize(write, collection, **scope)
        try:
            yield
        except PayloadError:
            # Chroma parses a body before it looks up the collection, and an unused ID makes that harmless.
            *prefix, _, operation = write.target.partition("?")[0].split("/")
            target = "/".join([*prefix, str(uuid4()), operation])
            reply = None
            with suppress(ReplyError):
                reply = await self._upstream.send(write._replace(target=target))
            if reply and reply.status in (400, 415, 422):
                raise ReplyError(reply) from None
            raise

    async def _authorize(self, write: Call, collection: str, **scope: str) -> None:
        if not (session := self._find(collection, **scope)):
            return await self._upstream.authorize(write)
        try:
            await self._upstream.authorize(_redirect(write, target := session.locate(UUID(collection)), -2))
        except ReplyError:
            if session.locate(target) == target:
                raise
            await self._authorize(write, collection, **scope)

    async def _read(self, send: Handler, call: Call, collection: str, **scope: str) -> Reply:
        """Like ``Session.read``, but wait for a repair without occupying a thread."""
        if not (session := self._find(collection, **scope)):
            return await send(call)
        if not session.is_applied(id := UUID(collection)):
            await _run(self._waiters, session.before_read, id, call.deadline)
        while True:
            await _until_readable(session, id, call.deadline)
            target = session.locate(id)
            try:
                reply = await send(_redirect(call, target, -2))
            except ReplyError as error:
                if isinstance(error.__cause__, aiohttp.ClientConnectorError):
                    raise
                reply = error.reply
            except asyncio.CancelledError:
                session.report(id, TimeoutError())
                raise
            if reply.status == 500:
                session.report(id, InternalError(_field(reply, "message")))
            elif reply.status in GATEWAY_ERRORS:
                session.report(id, ConnectionError())
            if reply.status == 500 or (reply.status in GATEWAY_ERRORS and self._backend.directory):
                await _until_readable(session, id, call.deadline, failed_at=time.monotonic())
            if session.locate(id) == target:
                return reply

    def _find(self, collection: str, **scope: str) -> Session | None:
        with suppress(PayloadError):
            return self._backend.find(Scope(**scope), _uuid(collection))
        return None

    def _locate(self, call: Call, collection: str, **scope: str) -> Call:
        """Replace the ID that ends a request's path with the one that the collection has in Chroma."""
        session = self._find(collection, **scope)
        return _redirect(call, session.locate(UUID(collection)), -1) if session else call

    @asynccontextmanager
    async def _using_names(self) -> AsyncIterator[None]:
        while not self._backend.names.enter(0):
            await asyncio.sleep(POLL_SECONDS)
        try:
            yield
        finally:
            self._backend.names.leave()

    async def _repair(self, call: Call, collection: str, **scope: str) -> Reply:
        """``POST`` starts a repair of the collection with this name, and ``GET`` tells whether it is done."""
        path = call.target.partition("?")[0].removesuffix("/repair")
        if not (found := await self._open(call.get(path), Scope(**scope), collection)).ok:
            return found
        id = UUID(_field(found, "id"))
        session = await _run(self._waiters, self._backend.session, Scope(**scope), id)
        if call.method == "POST":
            # Whoever may delete the collection's records may also have them rewritten.
            async with self._admit(call._replace(target=f"{path}/delete"), str(id), **scope):
                self._repairs[id] = await _run(self._waiters, session.repair, collection)
        if not (result := self._repairs.get(id)):
            return Reply.error(404, "No repair has been requested since the server started")
        if (done := result.done()) and (error := result.exception()):
            return Reply.error(500, error)
        return Reply.json({"done": done})

    async def _fork(self, call: Call, collection: str, **scope: str) -> Reply:
        async def send(call: Call) -> Reply:
            async with self._catalog_lock, self._using_names():
                return await self._upstream.send(call)

        return await self._track(await self._read(send, call, collection, **scope))

    async def _before_lookup(self, scope: Scope) -> None:
        if (session := self._backend.opened(*scope)) and session.delays_lookups():
            await _run(self._waiters, session.before_lookup)

    async def _get_by_id(self, call: Call, collection: str, **scope: str) -> Reply:
        await self._before_lookup(Scope(**scope))
        async with self._using_names():
            reply = await self._upstream.send(self._locate(call, collection, **scope))
        return await self._track(reply)

    async def _list(self, call: Call, **scope: str) -> Reply:
        def page(found: list[Any]) -> list[Any]:
            query = dict(parse_qsl(call.target.partition("?")[2]))
            return found[int(query.get("offset", 0)) :][: int(query.get("limit", len(found)))]

        await self._before_lookup(Scope(**scope))
        return await self._track(await self._without_temporaries(call, Scope(**scope), page))

    async def _count(self, call: Call, **scope: str) -> Reply:
        return await self._without_temporaries(call, Scope(**scope), len)

    async def _without_temporaries(self, call: Call, scope: Scope, answer: Callable[[list[Any]], Any]) -> Reply:
        """Forward a request. If temporary collections may have affected it, ``answer`` it from the others."""
        async with self._using_names():
            reply, session = await self._upstream.send(call), self._backend.opened(*scope)
            if reply.ok and session and session.database.had_temporaries:
                path = call.target.partition("?")[0].removesuffix("_count")
                reply = await self._upstream.send(call.get(path))
                if reply.ok:
                    found = [c for c in orjson.loads(reply.body) if not session.is_hidden(c["id"], c["name"])]
                    return reply._replace(body=orjson.dumps(answer(found)))
        return reply

    async def _get_collection(self, call: Call, collection: str, **scope: str) -> Reply:
        await self._before_lookup(Scope(**scope))
        return await self._open(call, Scope(**scope), collection)

    async def _create_collection(self, call: Call, **scope: str) -> Reply:
        name = _field(call, "name") if _field(call, "get_or_create") else None
        if name:
            await self._before_lookup(Scope(**scope))
        async with self._catalog_lock:
            return await self._open(call, Scope(**scope), name)

    async def _open(self, call: Call, scope: Scope, name: str | None) -> Reply:
        """Look up a collection, in the catalog during an outage. Clients do this before each write."""

        async def look_up() -> Reply | None:
            model = await _run(self._writers, self._backend.look_up, scope, name)
            return Reply.json(model) if model else None

        async with self._using_names():
            reply = await self._upstream.recall(call, look_up)
        return await self._track(reply)

    async def _track(self, reply: Reply) -> Reply:
        def track() -> bytes:
            found = orjson.loads(reply.body)
            for fields in found if isinstance(found, list) else [found]:
                fields |= self._backend.track(Model.from_json(fields))
            return orjson.dumps(found)

        return reply._replace(body=await _run(self._writers, track)) if reply.ok and reply.body else reply

    async def _change(
        self, recording: Callable[..., AbstractContextManager[None]], call: Call, **names: str
    ) -> Reply:
        """Forward a change to collections or databases inside ``recording``, which updates the catalog."""
        if not self._upstream.public:
            # Recording a change writes to the log and pauses the applier, which strangers must not cause.
            identity = await self._upstream.send(call.get("/api/v2/auth/identity"))
            if identity.status == 401:
                return identity
        loop = asyncio.get_running_loop()

        def change() -> Reply:
            with self._backend.names.entered(self._timeout), recording(**names):
                if time.monotonic() > call.deadline:
                    raise TimeoutError
                located = self._locate(call, **names) if call.method == "PUT" else call
                reply = asyncio.run_coroutine_threadsafe(self._upstream.send(located), loop).result()
                if not reply.ok:
                    raise ReplyError(reply)
            return reply

        # The lock keeps the names in a request from changing their meaning before Chroma has it.
        await self._catalog_lock.acquire()
        # Once a change has been sent, its outcome must be recorded even if the request times out.
        outcome = loop.run_in_executor(None, change)
        outcome.add_done_callback(lambda _: self._catalog_lock.release())
        return await asyncio.shield(outcome)

    async def _create_tenant(self, call: Call) -> Reply:
        return await self._change(self._backend.creating_tenant, call, tenant=_field(call, "name"))

    async def _create_database(self, call: Call, tenant: str) -> Reply:
        database = _field(call, "name")
        return await self._change(self._backend.creating_database, call, tenant=tenant, database=database)

    async def _forward(self, call: Call, **_: str) -> Reply:
        return await self._upstream.send(call)

    async def _recall(self, call: Call, **_: str) -> Reply:
        return await self._upstream.recall(call)

    async def _pre_flight_checks(self, call: Call) -> Reply:
        async def limits() -> Reply:
            return Reply.json(self._backend.pre_flight_checks)

        # A client asks this during its first write, which must not wait for a Chroma that hangs.
        return await self._upstream.recall(call, limits, self._upstream.probe_timeout)

    async def _heartbeat(self, call: Call) -> Reply:
        async def now() -> Reply:
            return Reply.json({"nanosecond heartbeat": time.time_ns()})

        return await self._upstream.recall(call, now, self._upstream.probe_timeout)

    async def _health(self, _: Call) -> Reply:
        return Reply.json(await self._status())

    async def _metrics(self, _: Call) -> Reply:
        status = await self._status()
        metrics = {
            "up": ("Whether Chroma responds.", status["chroma_up"]),
            "backlog_records": ("Acknowledged records that Chroma has not applied.", status["backlog"]),
            "dead_letters": ("Acknowledged records that Chroma rejected.", status["dead_letters"]),
            "quarantined_collections": ("Collections that are damaged.", status["quarantined"]),
            "repairs_total": ("Collections that were rebuilt in place.", status["repairs"]),
            "repair_failures_total": ("Attempts to do so that failed.", status["repair_failures"]),
        }
        text = "".join(
            f"# HELP {name} {description}\n# TYPE {name} {kind}\n{name} {value:d}\n"
            for suffix, (description, value) in metrics.items()
            for name, kind in [(f"stratalog_chroma_{suffix}", "counter" if "_total" in suffix else "gauge")]
        )
        return Reply(200, text.encode(), (("content-type", "text/plain; version=0.0.4"),))

    async def _status(self) -> dict[str, Any]:
        up = False
        with suppress(ReplyError):
            heartbeat = Call("GET", "/api/v2/heartbeat", self._backend.credentials, b"")
            up = (await self._upstream.send(heartbeat, self._upstream.probe_seconds)).ok
        # The default pool stays free when the others are occupied.
        return {"chroma_up": up, **await _run(None, self._backend.totals)}


async def _run(pool: Executor | None, function: Callable[..., T], *arguments: Any) -> T:
    work = [partial(function, *arguments)]
    try:
        return await asyncio.get_running_loop().run_in_executor(pool, lambda: work.pop()())
    finally:
        work.clear()  # A cancelled call stays in the pool's queue, where it must not keep a request's body.


async def _until_readable(session: Session, id: UUID, deadline: float, failed_at: float = -math.inf) -> None:
    while obstacle := session.obstacle(id, failed_at):
        if time.monotonic() >= deadline:
            raise RetryError(obstacle)
        await asyncio.sleep(POLL_SECONDS)


def _redirect(call: Call, id: UUID, index: int) -> Call:
    """Replace one segment of a request's path with ``id``."""
    path, separator, query = call.target.partition("?")
    segments = path.split("/")
    segments[index] = str(id)
    return call._replace(target="/".join(segments) + separator + query)


def _field(message: Call | Reply, name: str) -> Any:
    """Return a field of a body that Chroma validates."""
    with suppress(ValueError, AttributeError):
        return orjson.loads(message.body).get(name)
    return None


def _uuid(collection: str) -> UUID:
    try:
        return UUID(collection)
    except ValueError:
        raise PayloadError("Collection ID is not a valid UUIDv4") from None
