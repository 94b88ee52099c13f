"""Stores across forks and crashes, and within the limits of hosted services. ``.ci/run stores`` runs this."""

import json
import subprocess
import sys
import threading
import traceback
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from uuid import uuid4

import chromadb
import httpx
import numpy as np
import pytest
from psycopg.conninfo import make_conninfo
from qdrant_client import QdrantClient, models
from stratalog.errors import InvalidArgumentError
from stratalog.stores.chroma import Chroma
from stratalog.stores.pgvector import PgVector
from stratalog.stores.qdrant import _INDEXES, Qdrant
from stratalog.testing import check_store

from ..conftest import TIMEOUT, wait_until
from .pipeline import embedding, free_port
from .stores import feeding, on_chroma, on_pgvector, row, write
from .test_stores import catch_up

FORKED_SEARCHES = """
import os, sys, uuid
from contextlib import ExitStack
import stratalog
from stratalog.errors import WrongProcessError
from program import connect

kind, location, mode = sys.argv[1:]
stack = ExitStack()
if mode == "own pool":
    from psycopg_pool import ConnectionPool
    from stratalog.stores.pgvector import PgVector
    store = PgVector(stack.enter_context(ConnectionPool(location)), dimensions=2)
else:
    store = stack.enter_context(connect(kind, location))(dimensions=2)
tenants = [uuid.uuid4() for _ in range(3)]
for tenant in tenants:
    with store.open(str(tenant)) as stored:
        stored.write(stratalog.Changes([stratalog.Row(str(tenant), 1, [1.0, 0.0], None, None, {})], []), "1")

def search(tenant):
    for _ in range(100):
        assert [match.id for match in store.search(tenant, [1.0, 0.0])] == [str(tenant)]
    return len(store.positions())

if mode == "in a call":
    stack.enter_context(store._read())
for tenant in tenants[1:]:
    if os.fork() == 0:
        for call in [lambda: search(tenant), store.positions, store.open(str(tenant)).__enter__]:
            try:
                call()
                os.write(1, b"works ")
                break
            except WrongProcessError as error:
                assert error.opened_by == os.getppid()
        else:
            os.write(1, b"refuses ")
        # A normal exit runs the finalizers, which must spare the parent's connections.
        sys.exit() if mode == "" and kind == "pgvector" else os._exit(0)
search(tenants[0])
assert [os.wait()[1] for _ in tenants[1:]] == [0, 0]
search(tenants[0])
stack.close()
"""


@pytest.mark.parametrize(
    ("kind", "mode", "expected"),
    [
        ("sqlite", "", "works"),
        ("sqlite", "in a call", "refuses"),
        ("pgvector", "", "works"),
        ("pgvector", "own pool", "refuses"),
        ("qdrant", "", "refuses"),
        ("lancedb", "", "refuses"),
        ("chroma", "", "refuses"),
    ],
)
def test_forked_child_searches_its_own_tenant_or_fails(pipeline, mode, expected):
    command = [sys.executable, "-c", FORKED_SEARCHES, pipeline.kind, pipeline.store, mode]
    output = subprocess.check_output(command, cwd=Path(__file__).parent, text=True, timeout=TIMEOUT)
    assert output.split() == [expected] * 2


@pytest.mark.parametrize(
    "template",
    [
        "postgresql+psycopg://app:{}@127.0.0.1:PORT/db",
        "postgresql://app:{}%@127.0.0.1:PORT/db",
        "postgresql://app:x@{}@127.0.0.1:PORT/db",
        "postgresql://127.0.0.1:{}/x@127.0.0.1:PORT/db",
        "host=127.0.0.1 port=PORT password=x {}",
    ],
)
def test_pgvector_keeps_the_password_out_of_its_errors(template):
    database = template.format("hunter" + "2").replace("PORT", str(free_port()))
    with pytest.raises(InvalidArgumentError, match="percent-encoded") as excinfo:
        PgVector(database, dimensions=2)
    assert "hunter2" not in "".join(traceback.format_exception(excinfo.value))
    assert excinfo.value.__context__ is None


@on_pgvector
def test_pgvector_keeps_its_rows_and_searches_at_once_after_a_crash(pipeline, postgres):
    # An asynchronous commit would stay in the server's memory for ten seconds.
    settings = ["synchronous_commit = off", "wal_writer_delay = '10s'"]
    pipeline.psql(*(f"--command=alter system set {setting}" for setting in settings))
    data = Path(postgres[1]).parent / "node1/data"
    user = data.stat().st_uid

    def restart(mode):
        stop = [pipeline.postgres_bin / "pg_ctl", "stop", f"--mode={mode}", f"--pgdata={data}"]
        subprocess.run(stop, user=user, cwd="/", check=True)
        subprocess.run([postgres[1], "start", "1"], check=True)

    restart("fast")
    collection = str(uuid4())
    with PgVector(pipeline.store, dimensions=384) as store:
        for n in range(1, 4):
            write(store, collection, [row(str(n), n)], str(n))
            restart("immediate")
            assert len(store.search(collection, embedding(1))) == n
            assert store.positions() == {collection: str(n)}


@on_pgvector
def test_pgvector_searches_a_small_collection_exactly(pipeline):
    # These settings make the server use the index, and let it give up as early as it does in a large table.
    database = make_conninfo(pipeline.store, options="-c enable_sort=off -c hnsw.max_scan_tuples=100")
    vectors = np.random.default_rng(1).normal(size=(5, 400, 128)).astype(np.float32)
    collections = [str(uuid4()) for _ in vectors]
    with PgVector(database, dimensions=128, distance="inner_product") as store:
        for collection, embeddings in zip(collections, vectors, strict=True):
            write(
                store,
                collection,
                [row(str(n))._replace(embedding=vector) for n, vector in enumerate(embeddings)],
            )
        for query in vectors[1, :20]:
            nearest = np.argsort(-vectors[0] @ query)[:10]
            assert [int(match.id) for match in store.search(collections[0], query)] == nearest.tolist()


def filtered_fields(value):
    """Yield the fields on which a request filters."""
    if isinstance(value, (models.FieldCondition, models.PayloadField)):
        yield value.key
    elif isinstance(value, (list, tuple)):
        for item in value:
            yield from filtered_fields(item)
    elif hasattr(type(value), "model_fields"):
        yield from filtered_fields(list(vars(value).values()))


def test_qdrant_filters_only_on_indexed_fields():
    """Strict mode refuses any other filter. The local mode has neither that nor indexes."""
    client, fields = QdrantClient(":memory:"), set()

    def recording(method):
        def call(*arguments, **options):
            fields.update(filtered_fields([arguments, list(options.values())]))
            return method(*arguments, **options)

        return call

    for name in ["scroll", "delete", "set_payload", "batch_update_points", "query_points"]:
        setattr(client, name, recording(getattr(client, name)))
    vector = models.VectorParams(size=3, distance=models.Distance.COSINE)
    client.create_collection("items", {"embedding": vector}, shard_number=3)
    store = Qdrant(client, dimensions=3)
    assert fields == set(), "a collection that the user has created has no indexes yet"
    check_store(store, 3)
    write(store, str(uuid4()), [])
    store.search("acme", [1.0, 0.0, 0.0])
    assert fields == _INDEXES.keys()


@contextmanager
def chroma_cloud(url, limits):
    """Yield the URL of a proxy that enforces quotas, and refuses a request as Chroma's frontend does."""

    class Handler(BaseHTTPRequestHandler):
        def forward(self):
            content = self.rfile.read(int(self.headers.get("content-length", 0)))
            body = json.loads(content or "{}") or {}
            usage = {
                "Limit value": body.get("limit") or 0,
                "Number of records": len(body.get("ids") or []),
                "Document size (bytes)": max(map(len, body.get("documents") or [""])),
                "ID size (bytes)": max(map(len, body.get("ids") or [""])),
                "Collection size (records)": self.path.endswith("/upsert"),
            }
            if exceeded := [name for name in limits if usage[name] > limits[name]]:
                message = f"Quota exceeded: '{exceeded[0]}' exceeded quota limit for action 'Upsert'"
                response = httpx.Response(422, json={"error": "ChromaError", "message": message})
            else:
                headers = {"content-type": "application/json"}
                response = upstream.request(self.command, self.path, content=content, headers=headers)
            self.send_response(response.status_code)
            self.send_header("content-length", str(len(response.content)))
            self.end_headers()
            self.wfile.write(response.content)

        do_GET = do_POST = do_PUT = do_DELETE = forward

        def log_message(self, *arguments):
            pass

    with (
        httpx.Client(base_url=url, timeout=TIMEOUT) as upstream,
        ThreadingHTTPServer(("127.0.0.1", 0), Handler) as proxy,
    ):
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{proxy.server_port}"
        finally:
            proxy.shutdown()


@on_chroma
def test_chroma_works_within_the_quotas_of_its_cloud(pipeline):
    limits = {
        "Limit value": 300,
        "Number of records": 300,
        "Document size (bytes)": 16_384,
        "ID size (bytes)": 128,
    }
    with chroma_cloud(pipeline.store, limits) as url:
        store = Chroma(chromadb.HttpClient(url), dimensions=384)
        with feeding(pipeline, store) as (ingest, feed):
            acme = ingest.collection("acme")
            ingest.collection("zenith").append({"id": str(n)} for n in range(700))
            refused = acme.append([{"id": "long", "document": "x" * 20_000}, {"id": "x" * 200}])
            catch_up(ingest, feed)

            limits["Collection size (records)"] = 0
            last = acme.append([{"id": "fine"}])[-1]
            wait_until(lambda: any(progress.state == "retrying" for progress in feed.status))
            limits["Collection size (records)"] = 1
            feed.wait_for("acme", last, TIMEOUT)

            ingest.collection("zenith").delete()
            wait_until(lambda: not feed.status)
    pipeline.expect("acme", [{"id": "fine"}])
    assert pipeline.dead_letters() == [f"chroma/acme/{seq_id}" for seq_id in refused]
    assert pipeline.rows() == pipeline.model
