"""The routes of Chroma's REST API v2."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import AbstractContextManager, asynccontextmanager, suppress
from functools import partial
from typing import Any, TypeVar
from uuid import UUID, uuid4

import httpx
import orjson
from chromadb.errors import ChromaError
from chromadb.types import Collection as Model
from starlette.applications import Starlette
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.routing import Route

from ...errors import Error, InvalidArgumentError, ReopenError, RetryError
from ...records import Operation
from .backend import Backend, Scope
from .payloads import Delete, PayloadError, Write, parse
from .upstream import PROBE_SECONDS, Call, Reply, ReplyError, Upstream, end_to_end

logger = logging.getLogger("stratalog")

T = TypeVar("T")
Handler = Callable[..., Awaitable[Reply]]

THREADS = 64
"""The size of each thread pool. Concurrent writers share a sync of the log."""
MAX_BODIES = 8
"""The bodies of all requests in progress are limited to this many times the limit for one."""
UPLOAD_STALL_SECONDS = 60.0
"""Without this limit, abandoned uploads would keep their share of ``MAX_BODIES`` forever."""
READ_METHODS = ["GET", "HEAD", "OPTIONS"]
TENANT = "/api/v2/tenants/{tenant}"
DATABASE = TENANT + "/databases/{database}"
COLLECTION = DATABASE + "/collections/{collection}"


class Api:
    """Logs writes to records, records changes to collections, and forwards everything else.

    ``on_failure`` is called if the log can no longer be written.
    """

    def __init__(
        self, backend: Backend, url: str, max_body_bytes: int, on_failure: Callable[[ReopenError], None]
    ) -> None:
        self._backend = backend
        self._connect = partial(Upstream, url, public=not backend.credentials)
        self._max_body_bytes = max_body_bytes
        self._on_failure = on_failure
        self._buffered = 0
        self._catalog_lock = asyncio.Lock()
        # Calls that wait for Chroma must not occupy the threads that accept writes during an outage.
        self._writers = ThreadPoolExecutor(THREADS, "stratalog-write")
        self._waiters = ThreadPoolExecutor(THREADS, "stratalog-wait")

    def application(self) -> Starlette:
        routes: list[tuple[list[str], str, Handler]] = [
            (["POST"], COLLECTION + "/add", partial(self._write, "add")),
            (["POST"], COLLECTION + "/update", partial(self._write, "update")),
            (["POST"], COLLECTION + "/upsert", partial(self._write, "upsert")),
            (["POST"], COLLECTION + "/delete", self._delete),
            *((["POST"], f"{COLLECTION}/{name}", self._read) for name in ("query", "get", "search")),
            *((["GET"], f"{COLLECTION}/{name}", self._read) for name in ("count", "indexing_status")),
            (["POST"], COLLECTION + "/fork", self._fork),
            (["GET"], COLLECTION, self._get_collection),
            (["PUT"], COLLECTION, partial(self._change, self._backend.modifying)),
            (["DELETE"], COLLECTION, partial(self._change, self._backend.deleting_collection)),
            (["POST"], DATABASE + "/collections", self._create_collection),
            (["GET"], DATABASE + "/collections", self._describe),
            (["GET"], DATABASE + "/collections/by-id/{collection}", self._describe),
            (["DELETE"], DATABASE, partial(self._change, self._backend.deleting_database)),
            (["POST"], "/api/v2/reset", partial(self._change, self._backend.resetting)),
            (["POST"], TENANT + "/databases", self._create_database),
            (["POST"], "/api/v2/tenants", self._forward),
            (["PATCH"], TENANT, self._forward),
            # Clients make these requests before their first write.
            *((["GET"], path, self._recall) for path in (DATABASE, TENANT, "/api/v2/auth/identity")),
            (["GET"], "/api/v2/version", self._recall),
            (["GET"], "/api/v2/pre-flight-checks", self._pre_flight_checks),
            (["GET"], "/api/v2/heartbeat", self._heartbeat),
            (["OPTIONS"], "/{path:path}", self._recall),
            (["GET"], "/healthz", self._health),
            (["GET"], "/metrics", self._metrics),
            (READ_METHODS, "/{path:path}", self._forward),
            (["POST", "PUT", "PATCH", "DELETE"], "/{path:path}", self._refuse),
        ]
        endpoints = [Route(path, self._endpoint(handler), methods=verbs) for verbs, path, handler in routes]
        return Starlette(routes=endpoints, lifespan=self._lifespan)

    @asynccontextmanager
    async def _lifespan(self, _: Starlette) -> AsyncIterator[None]:
        self._upstream = self._connect()
        yield
        await self._upstream.close()

    def _endpoint(self, handler: Handler) -> Callable[[Request], Awaitable[Response]]:
        async def endpoint(request: Request) -> Response:
            path, query = request.scope["raw_path"], request.scope["query_string"]
            target = (path + b"?" + query if query else path).decode("latin-1")
            call = Call(request.method, target, end_to_end(request.scope["headers"]), b"")
            try:
                async with self._body(request) as body:
                    reply = await handler(call._replace(body=body), **request.path_params)
            except Exception as error:
                reply = self._explain(error)
            headers = reply.headers
            if call.header("origin") and "access-control-allow-origin" not in dict(headers):
                headers += await self._upstream.cors_headers(call)
            response = Response(reply.body, reply.status)
            response.raw_headers += [(name.encode(), value.encode("latin-1")) for name, value in headers]
            return response

        return endpoint

    @asynccontextmanager
    async def _body(self, request: Request) -> AsyncIterator[bytes]:
        """Read a body, and count it against the limit for all requests until the block ends."""
        chunks, size = [], 0
        try:
            async for chunk in _chunks(request):
                chunks.append(chunk)
                size += len(chunk)
                self._buffered += len(chunk)
                if size > self._max_body_bytes:
                    message = "Failed to buffer the request body: length limit exceeded"
                    raise ReplyError(Reply.error(413, message))
                if self._buffered > MAX_BODIES * self._max_body_bytes:
                    raise ReplyError(Reply.error(503, "Too many large requests are in progress; retry later"))
            body = b"".join(chunks)
            chunks.clear()
            yield body
        finally:
            self._buffered -= size

    def _explain(self, error: Exception) -> Reply:
        match error:
            case ReplyError():
                return error.reply
            case ChromaError():
                return Reply.error(error.code(), error.message())
            case PayloadError() | InvalidArgumentError() | ClientDisconnect():
                return Reply.error(400, error)
            case RetryError():
                return Reply.error(503, error)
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
                session.write(id, records)

        async with self._admit(call):
            await _run(self._writers, write)
        return Reply.json({}, 201 if operation == "add" else 200)

    async def _delete(self, call: Call, collection: str, **scope: str) -> Reply:
        def delete() -> int | None:
            session = self._backend.session(Scope(**scope), id)
            payload.check(session.database, id)
            return session.delete(id, **dict(payload))

        async with self._admit(call):
            payload, id = parse(Delete, call), _uuid(collection)
            count = await _run(self._waiters if payload.has_filter else self._writers, delete)
        return Reply.json({} if count is None else {"deleted": count})

    @asynccontextmanager
    async def _admit(self, write: Call) -> AsyncIterator[None]:
        """Authorize a write. If the block finds its body malformed, raise Chroma's description of that."""
        if not self._backend.directory:  # The child process has no authentication.
            await self._upstream.authorize(write)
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

    async def _read(self, call: Call, collection: str, **scope: str) -> Reply:
        await self._catch_up(Scope(**scope), collection)
        return await self._upstream.send(call)

    async def _catch_up(self, scope: Scope, collection: str) -> None:
        """Wait until Chroma has the acknowledged writes to a collection."""
        with suppress(PayloadError):
            id = _uuid(collection)
            if (session := self._backend.find(scope, id)) and not session.is_applied(id):
                await _run(self._waiters, session.before_read, id, True)

    async def _fork(self, call: Call, collection: str, **scope: str) -> Reply:
        await self._catch_up(Scope(**scope), collection)
        async with self._catalog_lock:
            return await self._describe(call)

    async def _describe(self, call: Call, **_: str) -> Reply:
        """Forward a request that returns collections, and add them to the catalog."""
        return await self._track(await self._upstream.send(call))

    async def _get_collection(self, call: Call, collection: str, **scope: str) -> Reply:
        return await self._open(call, Scope(**scope), collection)

    async def _create_collection(self, call: Call, **scope: str) -> Reply:
        name = _field(call, "name") if _field(call, "get_or_create") else None
        async with self._catalog_lock:
            return await self._open(call, Scope(**scope), name)

    async def _open(self, call: Call, scope: Scope, name: str | None) -> Reply:
        """Like ``_describe``, but use the catalog during an outage. Clients do this before each write."""

        async def look_up() -> Reply | None:
            model = await _run(self._writers, self._backend.look_up, scope, name)
            return Reply.json(model) if model else None

        return await self._track(await self._upstream.recall(call, look_up))

    async def _track(self, reply: Reply) -> Reply:
        def track() -> bytes:
            found = orjson.loads(reply.body)
            for fields in found if isinstance(found, list) else [found]:
                fields["dimension"] = self._backend.track(Model.from_json(fields))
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
            with recording(**names):
                reply = asyncio.run_coroutine_threadsafe(self._upstream.send(call), loop).result()
                if not reply.ok:
                    raise ReplyError(reply)
            return reply

        # The lock keeps the names in a request from changing their meaning before Chroma has it.
        async with self._catalog_lock:
            return await _run(None, change)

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

    async def _refuse(self, call: Call, path: str) -> Reply:
        return Reply.error(501, f"stratalog-chroma refuses {call.method} /{path}, which could bypass the log")

    async def _health(self, _: Call) -> Reply:
        return Reply.json(await self._status())

    async def _metrics(self, _: Call) -> Reply:
        status = await self._status()
        metrics = {
            "up": ("Whether Chroma responds.", status["chroma_up"]),
            "backlog_records": ("Acknowledged records that Chroma has not applied.", status["backlog"]),
            "dead_letters": ("Acknowledged records that Chroma rejected.", status["dead_letters"]),
        }
        text = "".join(
            f"# HELP {name} {description}\n# TYPE {name} gauge\n{name} {value:d}\n"
            for suffix, (description, value) in metrics.items()
            for name in [f"stratalog_chroma_{suffix}"]
        )
        return Reply(200, text.encode(), (("content-type", "text/plain; version=0.0.4"),))

    async def _status(self) -> dict[str, Any]:
        up = False
        with suppress(ReplyError):
            heartbeat = Call("GET", "/api/v2/heartbeat", self._backend.credentials, b"")
            up = (await self._upstream.send(heartbeat, PROBE_SECONDS)).ok
        # The default pool stays free when the others are occupied.
        return {"chroma_up": up, **await _run(None, self._backend.totals)}


async def _chunks(request: Request) -> AsyncIterator[bytes]:
    stream = request.stream()
    while True:
        try:
            async with asyncio.timeout(UPLOAD_STALL_SECONDS):
                chunk = await anext(stream)
        except TimeoutError:
            raise ReplyError(Reply.error(408, "Timed out waiting for the request body")) from None
        if not chunk:
            return
        yield chunk


async def _run(pool: Executor | None, function: Callable[..., T], *arguments: Any) -> T:
    return await asyncio.get_running_loop().run_in_executor(pool, function, *arguments)


def _field(call: Call, name: str) -> Any:
    """Return a field of a body that Chroma validates."""
    with suppress(ValueError, AttributeError):
        return orjson.loads(call.body).get(name)
    return None


def _uuid(collection: str) -> UUID:
    try:
        return UUID(collection)
    except ValueError:
        raise PayloadError("Collection ID is not a valid UUIDv4") from None
