"""The routes of Chroma's REST API v2.

No part of a request's target or headers reaches Chroma. Its paths are built from constants and from IDs that
Chroma has issued.
"""

from __future__ import annotations

import asyncio
import logging
import re
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar
from urllib.parse import parse_qsl, unquote
from uuid import UUID, uuid4

import aiohttp
import httpx
import orjson
from chromadb.config import DEFAULT_DATABASE, DEFAULT_TENANT
from chromadb.errors import ChromaError, NotFoundError
from chromadb.types import Collection as Model

from ...errors import ClosedError, Error, InvalidArgumentError, ReopenError, RetryError
from ...records import Operation
from ..store.applier import MAX_RECORDS
from ..store.cache import Interrupted, Read
from ..store.catalog import AlreadyExistsError, Entry, Scope, page
from ..store.child import Child
from ..store.engine import DATABASE as CACHE
from ..store.locks import POLL_SECONDS
from ..store.store import Store
from ..store.validation import MAX_FILTER_DEPTH, check_collection_metadata, check_filters, check_name
from .config import Policy
from .http import Bodies, Call, Message, Receive, RefusalError, Reply, ReplyError
from .payloads import Delete, Filters, Modification, Named, Payload, PayloadError, Write, parse

logger = logging.getLogger("stratalog.requests")

T = TypeVar("T")
Handler = Callable[..., Awaitable[Reply]]
Send = Callable[[Message], Awaitable[None]]

THREADS = 64
"""The number of threads in each pool. Concurrent writers share a sync of the log."""
WORK_SHARE = 0.9
"""The share of the timeout after which a thread gives up, in time to report why. It cannot be cancelled."""
TENANT = "/api/v2/tenants/{tenant}"
DATABASE = TENANT + "/databases/{database}"
COLLECTION = DATABASE + "/collections/{collection}"
REPAIR = "/stratalog/repair"
CONSTANTS = {
    "/api/v2/version": "1.0.0",
    "/api/v2/pre-flight-checks": {"max_batch_size": MAX_RECORDS, "supports_base64_encoding": True},
    "/api/v2/auth/identity": {"user_id": "", "tenant": DEFAULT_TENANT, "databases": [DEFAULT_DATABASE]},
    "/api/v2/healthcheck": {"is_executor_ready": True, "is_log_client_ready": True},
}
"""The replies of Chroma 1.5.9 that never change."""
METRICS = {
    "chroma_up": ("up", "Whether Chroma is running."),
    "backlog": ("backlog_records", "Acknowledged records that Chroma has not applied."),
    "dead_letters": ("dead_letters", "Acknowledged records that Chroma rejected."),
    "filling": ("filling_collections", "Collections that are unreadable until they have been filled."),
    "failing": ("failing_collections", "Collections on which Chroma's last attempt has failed."),
    "failed": ("failed_collections", "Collections on which Chroma keeps failing."),
    "repairs": ("repairs_total", "Collections that were filled from the log."),
    "repair_failures": ("repair_failures_total", "Attempts to do so that failed."),
}


class Api:
    """An ASGI application. ``on_failure`` is called if the log can no longer be written."""

    def __init__(
        self, store: Store, chroma: Child, policy: Policy, on_failure: Callable[[ReopenError], None]
    ) -> None:
        self._store = store
        self._catalog = store.catalog
        self._chroma = chroma
        self._policy = policy
        self._timeout = store.options.timeout
        self._on_failure = on_failure
        self._bodies = Bodies(policy.max_body_bytes)
        self._repairs: dict[str | None, Future[None]] = {}
        # Calls that wait for Chroma must not occupy the threads that accept writes during an outage.
        self._writers = ThreadPoolExecutor(THREADS, "stratalog-write")
        self._waiters = ThreadPoolExecutor(THREADS, "stratalog-wait")
        self._patterns = [
            (method, re.compile(re.sub(r"{(\w+)}", r"(?P<\1>[^/]+)", path)), handler)
            for method, path, handler in self._routes()
        ]

    def _routes(self) -> list[tuple[str, str, Handler]]:
        reads = [("POST", "query"), ("POST", "get"), ("GET", "count"), ("POST", "search")]
        return [
            ("POST", COLLECTION + "/add", partial(self._write, "add")),
            ("POST", COLLECTION + "/update", partial(self._write, "update")),
            ("POST", COLLECTION + "/upsert", partial(self._write, "upsert")),
            ("POST", COLLECTION + "/delete", self._delete),
            *((method, f"{COLLECTION}/{name}", partial(self._read, method, name)) for method, name in reads),
            ("GET", DATABASE + "/collections/by-id/{collection}", self._get_by_id),
            ("GET", COLLECTION, self._get_collection),
            ("PUT", COLLECTION, self._modify_collection),
            ("DELETE", COLLECTION, self._delete_collection),
            ("POST", DATABASE + "/collections", self._create_collection),
            ("GET", DATABASE + "/collections", self._list_collections),
            ("GET", DATABASE + "/collections_count", self._count_collections),
            ("GET", DATABASE, self._get_database),
            ("DELETE", DATABASE, self._delete_database),
            ("POST", TENANT + "/databases", self._create_database),
            ("GET", TENANT + "/databases", self._list_databases),
            ("POST", "/api/v2/tenants", self._create_tenant),
            ("GET", TENANT, self._get_tenant),
            ("POST", "/api/v2/reset", self._reset),
            ("GET", "/api/v2(?:/heartbeat)?", self._heartbeat),
            *(("GET", path, partial(_constant, Reply.json(value))) for path, value in CONSTANTS.items()),
            ("GET", "/healthz", self._health),
            ("GET", "/metrics", self._metrics),
            *((method, REPAIR, self._repair) for method in ("GET", "POST")),
            # A single Chroma has no use for a tenant's resource name either.
            ("PATCH", TENANT, partial(_constant, Reply.json({}))),
            (
                "POST",
                COLLECTION + "/fork",
                _refusal(501, "Collection forking is unsupported for local chroma"),
            ),
            ("GET", COLLECTION + "/fork_count", _refusal(501, "Count forks is unsupported for local chroma")),
            ("GET", COLLECTION + "/indexing_status", _refusal(500, "Method scout_logs is not implemented")),
            ("GET", "/api/v1/.*", _refusal(410, "The v1 API is deprecated. Please use /v2 apis")),
            ("GET", ".*", _refusal(404, "There is no such route")),
        ]

    async def __call__(self, request: Message, receive: Receive, send: Send) -> None:
        if request["type"] == "lifespan":
            return await self._lifespan(receive, send)
        headers = {name.decode("latin-1"): value.decode("latin-1") for name, value in request["headers"]}
        path, query = (request[part].decode("latin-1") for part in ("raw_path", "query_string"))
        call = Call(
            request["method"], path, query, headers, b"", time.monotonic() + WORK_SHARE * self._timeout
        )
        status, body, fields = await self._respond(call, receive)
        fields += (*call.cors_headers(self._policy.cors_origins), ("content-length", str(len(body))))
        encoded = [(name.encode(), value.encode("latin-1")) for name, value in fields]
        await send({"type": "http.response.start", "status": status, "headers": encoded})
        await send({"type": "http.response.body", "body": body})

    async def _lifespan(self, receive: Receive, send: Send) -> None:
        await receive()
        connector, timeout = aiohttp.TCPConnector(limit=0), aiohttp.ClientTimeout(total=None)
        async with aiohttp.ClientSession(connector=connector, timeout=timeout) as self._session:
            await send({"type": "lifespan.startup.complete"})
            await receive()
        await send({"type": "lifespan.shutdown.complete"})

    async def _respond(self, call: Call, receive: Receive) -> Reply:
        if call.method == "OPTIONS":  # Browsers never send a token with a preflight request.
            return Reply(200, b"", ())
        try:
            if self._policy.token:
                call.check_token(self._policy.token)
            self._store.directory.check_in_place()
            # Liveness probes must keep passing, because a restart would take the log back.
            if call.path.startswith(("/api/v2/tenants", "/api/v2/healthcheck")):
                self._store.cache.check_takeover()
            # Receiving the body also lifts the limits of an anonymous `Connection`.
            async with asyncio.timeout(self._timeout), self._bodies.received(receive) as body:
                return await self._route(call._replace(body=body))
        except Exception as error:
            return self._explain(error)

    async def _route(self, call: Call) -> Reply:
        wanted = "GET" if call.method == "HEAD" else call.method
        for method, pattern, handler in self._patterns:
            if method == wanted and (match := pattern.fullmatch(call.path)):
                return await handler(
                    call, **{name: unquote(text) for name, text in match.groupdict().items()}
                )
        return Reply.error(501, "stratalog-chroma does not support this request")

    def _explain(self, error: Exception) -> Reply:
        match error:
            case ReplyError():
                return error.reply
            case AlreadyExistsError():
                return Reply.error(409, error.message())
            case ChromaError():
                return Reply.error(error.code(), error.message())
            case PayloadError() | InvalidArgumentError():
                return Reply.error(400, error)
            case RetryError() | ClosedError():
                return Reply.error(503, error)
            case TimeoutError():
                return Reply.error(503, f"The request did not finish within {self._timeout:g} seconds")
            case httpx.TransportError():
                return Reply.error(503, f"Chroma did not respond ({type(error).__name__})")
            case ReopenError():
                self._on_failure(error)
        logger.error("a request failed: %r", error, exc_info=not isinstance(error, Error) and error)
        return Reply.error(500, error)

    # Records. Like Chroma, these find a collection by its ID alone.

    async def _write(self, operation: Operation, call: Call, collection: str, **_: str) -> Reply:
        def write() -> None:
            records = self._parse(Write, call, operation, lambda payload: payload.records(operation))
            self._store.write(_key(collection), records, call.deadline)

        with suppress(PayloadError, NotFoundError):  # Errors in the body take precedence.
            await self._until(partial(self._store.write_obstacle, _key(collection), 1), call.deadline)
        await _run(self._writers, write)
        return Reply.json({}, 201 if operation == "add" else 200)

    async def _delete(self, call: Call, collection: str, **_: str) -> Reply:
        payload = await _run(self._writers, self._parse, Delete, call, "delete", Delete.checked)
        key = _key(collection)
        if payload.has_filter:
            await self._check_filters(call)
            await self._until(partial(self._store.read_obstacle, key, 0), call.deadline)
        delete = partial(self._store.delete, key, deadline=call.deadline, **dict(payload))
        return Reply.json(
            {"deleted": await _run(self._waiters if payload.has_filter else self._writers, delete)}
        )

    async def _check_filters(self, call: Call) -> None:
        """Refuse a filter that could crash Chroma. Each condition is an object, so few bodies need parsing."""
        if call.body.count(b"{") > MAX_FILTER_DEPTH:
            await _run(self._waiters, lambda: check_filters(dict(parse(Filters, call))))

    def _parse(self, kind: type[Payload], call: Call, route: str, convert: Callable[[Payload], T]) -> T:
        """Parse the body of a write. If it is malformed, raise Chroma's description of that."""
        try:
            return convert(parse(kind, call))
        except PayloadError:
            # Chroma parses a body before it looks up the collection, and an unused ID makes that harmless.
            try:
                self._ask("POST", f"/{uuid4()}/{route}", call)
            except RefusalError:
                raise
            except (ReplyError, ChromaError, httpx.TransportError):
                pass
            raise

    async def _read(self, method: str, route: str, call: Call, collection: str, **_: str) -> Reply:
        """Read as ``Store.read`` does, but occupy no thread during a long wait or a leased read."""
        await self._check_filters(call)
        read = Read(lambda id: self._ask(method, f"/{id}/{route}", call), partial(_ids, call))
        store, key = self._store, _key(collection)
        seq_id = store.visible(key)
        while True:
            if store.cache.state(key).id and store.cache.state(key).position < seq_id:
                await _run(self._waiters, store.applier.wait_for, key, seq_id)
            await self._until(partial(store.read_obstacle, key, seq_id), call.deadline)
            if lease := store.cache.lease(key):
                url = self._chroma.url + self._path(f"/{lease[0]}/{route}")
                try:
                    with self._chroma.watched():
                        async with self._session.request(
                            method, url, data=call.body, headers=call.content_type
                        ) as got:
                            reply = Reply(got.status, await got.read())
                    if (reply.status == 200 or _is_refusal(reply)) and store.cache.is_valid(key, lease):
                        return reply
                except aiohttp.ClientError:
                    pass
                except asyncio.CancelledError:
                    store.cache.revoke(key)  # Chroma may hang, and the store's own request waits to find out.
                    raise
            with suppress(Interrupted):
                return await _run(self._waiters, store.read_alone, key, read, call.deadline)

    async def _until(self, obstacle: Callable[[], str | None], deadline: float) -> None:
        while reason := obstacle():
            if time.monotonic() >= deadline:
                raise RetryError(reason)
            self._store.applier.hurry()
            await asyncio.sleep(POLL_SECONDS / 5)

    def _ask(self, method: str, path: str, call: Call) -> Reply:
        """Send a call's body to a path below the cache's collections. This blocks."""
        response = self._chroma.request(method, self._path(path), call.body, call.content_type)
        reply = Reply(response.status_code, response.content)
        if response.is_success:
            return reply
        if reply.status == 404:
            raise NotFoundError("Chroma has lost the collection")
        raise RefusalError(reply) if _is_refusal(reply) else ReplyError(reply)

    def _path(self, path: str) -> str:
        return f"/api/v2/tenants/{self._chroma.tenant}/databases/{CACHE}/collections{path}"

    # Collections.

    async def _describe(self, entries: dict[str, Entry]) -> list[dict[str, Any]]:
        return list(map(_fields, await _run(self._waiters, self._store.describe, entries)))

    async def _get_collection(self, _: Call, collection: str, **scope: str) -> Reply:
        return Reply.json((await self._describe(self._catalog.by_name(Scope(**scope), collection)))[0])

    async def _get_by_id(self, _: Call, collection: str, **scope: str) -> Reply:
        return Reply.json((await self._describe(self._catalog.by_id(Scope(**scope), _key(collection))))[0])

    async def _list_collections(self, call: Call, **scope: str) -> Reply:
        entries = self._catalog.list_collections(Scope(**scope))
        return Reply.json(await self._describe(dict(page(entries.items(), *_paging(call)))))

    async def _count_collections(self, _: Call, **scope: str) -> Reply:
        return Reply.json(len(self._catalog.list_collections(Scope(**scope))))

    async def _create_collection(self, call: Call, **scope: str) -> Reply:
        def create(name: str) -> Model:
            body = orjson.dumps({**(payload.model_extra or {}), "name": name})
            return Model.from_json(orjson.loads(self._ask("POST", "", call._replace(body=body)).body))

        payload = parse(Named, call)
        if payload.get_or_create:
            check_collection_metadata((payload.model_extra or {}).get("metadata"))
        arguments = Scope(**scope), payload.name, payload.get_or_create, create, call.deadline
        return Reply.json(_fields(await _run(self._waiters, self._store.create_collection, *arguments)))

    async def _modify_collection(self, call: Call, collection: str, **_: str) -> Reply:
        def modify(id: str) -> None:
            self._ask("PUT", f"/{id}", call._replace(body=orjson.dumps(changes)))

        payload = parse(Modification, call)
        changes = {name: value for name, value in (payload.model_extra or {}).items() if value is not None}
        arguments = _key(collection), payload.new_name, modify if changes else None, call.deadline
        return await self._change(self._waiters, self._store.modify_collection, *arguments)

    async def _delete_collection(self, _: Call, collection: str, **scope: str) -> Reply:
        return await self._change(None, self._store.delete_collection, Scope(**scope), collection)

    async def _change(self, pool: Executor | None, function: Callable[..., None], *arguments: Any) -> Reply:
        await _run(pool, function, *arguments)
        return Reply.json({})

    # Databases and tenants.

    async def _create_database(self, call: Call, tenant: str) -> Reply:
        check_name(name := parse(Named, call).name)  # An embedded Chroma accepts more.
        return await self._change(None, self._catalog.create_database, Scope(tenant, name))

    async def _get_database(self, _: Call, **scope: str) -> Reply:
        return Reply.json(self._catalog.get_database(Scope(**scope)))

    async def _list_databases(self, call: Call, tenant: str) -> Reply:
        return Reply.json(await _run(None, self._catalog.list_databases, tenant, *_paging(call)))

    async def _delete_database(self, _: Call, **scope: str) -> Reply:
        return await self._change(None, self._store.delete_database, Scope(**scope))

    async def _create_tenant(self, call: Call) -> Reply:
        return await self._change(None, self._catalog.create_tenant, parse(Named, call).name)

    async def _get_tenant(self, _: Call, tenant: str) -> Reply:
        return Reply.json(self._catalog.get_tenant(tenant) | {"resource_name": None})

    async def _reset(self, _: Call) -> Reply:
        if not self._policy.allow_reset:
            return Reply.error(403, "Reset is disabled by config")
        await _run(None, self._store.reset)
        return Reply.json(True)

    # Operations.

    async def _repair(self, call: Call) -> Reply:
        """``POST`` starts to repair a collection or the whole cache, and ``GET`` tells how far that is."""
        query = dict(parse_qsl(call.query))
        scope = Scope(query.get("tenant", DEFAULT_TENANT), query.get("database", DEFAULT_DATABASE))
        key = self._catalog.key(scope, query["collection"]) if "collection" in query else None
        if call.method == "POST":
            if not call.announces_json:
                raise PayloadError("Expected request with `Content-Type: application/json`")
            self._repairs = {
                k: v for k, v in self._repairs.items() if k is None or k in self._catalog.entries
            }
            if key not in self._repairs or self._repairs[key].done():
                self._repairs[key] = self._store.repair(key)
        if not (result := self._repairs.get(key)):
            raise NotFoundError("The server has been restarted, and fills what it lacks by itself")
        if result.done() and (error := result.exception()):
            return Reply.error(503 if isinstance(error, RetryError) else 409, error)
        return Reply.json({"done": result.done(), "progress": self._store.filler.describe(key)})

    async def _heartbeat(self, _: Call) -> Reply:
        return Reply.json({"nanosecond heartbeat": time.time_ns()})

    async def _health(self, _: Call) -> Reply:
        return Reply.json(await self._status())

    async def _metrics(self, _: Call) -> Reply:
        lines = []
        for field, value in (await self._status()).items():
            name, description = f"stratalog_chroma_{METRICS[field][0]}", METRICS[field][1]
            kind = "counter" if name.endswith("_total") else "gauge"
            lines.append(f"# HELP {name} {description}\n# TYPE {name} {kind}\n{name} {value:d}\n")
        return Reply(200, "".join(lines).encode(), (("content-type", "text/plain; version=0.0.4"),))

    async def _status(self) -> dict[str, int]:
        # The default pool stays free when the others are occupied.
        return {"chroma_up": self._chroma.is_running(), **await _run(None, self._store.totals)}


async def _run(pool: Executor | None, function: Callable[..., T], *arguments: Any) -> T:
    work = [partial(function, *arguments)]
    try:
        return await asyncio.get_running_loop().run_in_executor(pool, lambda: work.pop()())
    finally:
        work.clear()  # A cancelled call stays in the pool's queue, where it must not keep a request's body.


async def _constant(reply: Reply, call: Call, **_: str) -> Reply:
    return reply


def _refusal(status: int, message: str) -> Handler:
    return partial(_constant, Reply.error(status, message))


def _is_refusal(reply: Reply) -> bool:
    """Return whether a failure is due to the request. Chroma reports some storage failures as such."""
    is_storage = b"compaction" in reply.body or b"backfill" in reply.body
    return (reply.status == 501 or reply.status < 500) and reply.status != 404 and not is_storage


def _ids(call: Call) -> list[str] | None:
    """Return the IDs in a request that Chroma has parsed."""
    with suppress(ValueError, AttributeError):
        return list(orjson.loads(call.body).get("ids") or ())
    return None


def _fields(model: Model) -> dict[str, Any]:
    fields = model.model_dump()
    fields["schema"] = fields.pop("serialized_schema")
    return fields


def _paging(call: Call) -> tuple[int | None, int | None]:
    query = dict(parse_qsl(call.query))
    for name in ("limit", "offset"):
        if not re.fullmatch("[0-9]{1,10}", query.get(name, "0")):
            raise PayloadError(f"Failed to deserialize query string: {name}: invalid digit found in string")
    return int(query["limit"]) if "limit" in query else None, int(query.get("offset", 0))


def _key(collection: str) -> str:
    try:
        return str(UUID(collection))
    except ValueError:
        raise PayloadError("Collection ID is not a valid UUIDv4") from None
