"""Tests ``stratalogd`` behind Chroma's unmodified distributed frontend from the ``chromadb`` wheel.

    STRATALOGD=target/debug/stratalogd src/postgres/cluster --one pytest src/service/tests/chroma_frontend.py

The daemons run with the environment from the Helm values in docs/deploy/chroma. Kubernetes and Chroma's
system database, query nodes and compactor are simulated. Needs Linux, ``chromadb`` and ``grpcio-tools``.
With ``FULL_SIZE=1``, the compactor runs as many jobs as Chroma's, which needs 4 GB of disk space.
"""

import copy
import gzip
import json
import os
import socket
import subprocess
import sys
import threading
import time
import uuid
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import cycle, islice, product
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from urllib.parse import parse_qs, urlsplit

import chromadb
import grpc
import httpx
import numpy as np
import pytest
import yaml
from chromadb.utils.rendezvous_hash import assign, murmur3hasher
from google.protobuf.descriptor_pb2 import FileDescriptorSet
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message_factory import GetMessageClass
from grpc_tools import protoc

ROOT = Path(__file__).resolve().parents[3]
FULL_SIZE = "FULL_SIZE" in os.environ
TIMEOUT = 600 if FULL_SIZE else 120
MAX_BACKLOG = 200
MAX_JOBS, MAX_FAILURES = 50, 5
ADD, UPDATE, UPSERT, DELETE = range(4)
TENANT, DATABASE, DATABASE_ID = "default_tenant", "default_database", str(uuid.uuid4())


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.1)


class Kubernetes(ThreadingHTTPServer):
    """Serves the member lists through which the frontend discovers other services."""

    def __init__(self, members: dict[str, list[str]]) -> None:
        super().__init__(("127.0.0.1", 0), MemberListHandler)
        self.members = members
        threading.Thread(target=self.serve_forever, daemon=True).start()


class MemberListHandler(BaseHTTPRequestHandler):
    server: Kubernetes

    def do_GET(self) -> None:
        query = parse_qs(urlsplit(self.path).query)
        name = query["fieldSelector"][0].removeprefix("metadata.name=")
        self.send_response(200)
        self.end_headers()
        if "watch" in query:
            # The lists never change, so a watch only has to stay open until the client leaves.
            self.rfile.read()
            return
        keys = ["member_id", "member_ip", "member_node_name"]
        resource = {
            "apiVersion": "chroma.cluster/v1",
            "kind": "MemberList",
            "metadata": {"name": name, "namespace": "chroma", "resourceVersion": "1"},
            "spec": {"members": [dict.fromkeys(keys, host) for host in self.server.members[name]]},
        }
        self.wfile.write(json.dumps({"metadata": {"resourceVersion": "1"}, "items": [resource]}).encode())


class Workers:
    """Simulates the system database, a query node and the compactor. All records come from the log."""

    def __init__(self, directory: Path, members: dict[str, grpc.Channel]) -> None:
        descriptors = directory / "descriptors"
        includes = [f"-I{ROOT}/src/proto/proto", f"-I{ROOT}/src/service/tests/data", "--include_imports"]
        files = ["chromadb/proto/logservice.proto", "chroma_cluster.proto"]
        assert protoc.main(["protoc", *includes, f"--descriptor_set_out={descriptors}", *files]) == 0
        self.pool, self.members = DescriptorPool(), members
        for file in FileDescriptorSet.FromString(descriptors.read_bytes()).file:
            self.pool.Add(file)
        self.collections: dict[str, dict[str, Any]] = {}
        self.compacted: dict[str, dict[str, Any]] = {}
        self.failures: Counter[str] = Counter()
        self.versions: Counter[str] = Counter()
        self.dead: set[str] = set()
        # By default, gRPC cancels a call that a busy interpreter does not accept within 30 seconds.
        options = [("grpc.server_max_unrequested_time_in_server", TIMEOUT)]
        self.server = grpc.server(ThreadPoolExecutor(4), options=options)
        for name in ["chroma.SysDB", "chroma.QueryExecutor"]:
            methods = {
                method.name: self.handler(method) for method in self.pool.FindServiceByName(name).methods
            }
            self.server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(name, methods)])
        self.port = self.server.add_insecure_port("127.0.0.1:0")
        self.server.start()

    def handler(self, method: Any) -> grpc.RpcMethodHandler:
        return grpc.unary_unary_rpc_method_handler(
            lambda request, _: getattr(self, method.name)(request),
            GetMessageClass(method.input_type).FromString,
            lambda fields: GetMessageClass(method.output_type)(**fields).SerializeToString(),
        )

    def call_log(self, name: str, host: str | None = None, **fields: Any) -> Any:
        """Call ``host``, or else the member that Chroma assigns to the collection."""
        host = host or assign(fields["collection_id"], list(self.members), murmur3hasher, 1)[0]
        method = self.pool.FindMethodByName(f"chroma.LogService.{name}")
        request = GetMessageClass(method.input_type)(**fields).SerializeToString()
        call = self.members[host].unary_unary(f"/chroma.LogService/{name}")
        response = call(request, TIMEOUT, wait_for_ready=host not in self.dead)
        return GetMessageClass(method.output_type).FromString(response)

    def position(self, id: str) -> int:
        return int(self.collections[id]["collection"]["log_position"])

    def replay(self, id: str) -> tuple[dict[str, Any], int]:
        """Apply the log to the compacted records. Return the result and the last offset."""
        key = {"collection_id": id, "database_name": DATABASE}
        start = self.position(id) + 1
        end = max(start, self.call_log("ScoutLogs", **key).first_uninserted_record_offset)
        entries = self.call_log("PullLogs", start_from_offset=start, batch_size=end - start, **key).records
        assert [entry.log_offset for entry in entries] == list(range(start, end))
        records = copy.deepcopy(self.compacted[id])
        for record in (entry.record for entry in entries):
            if record.operation == DELETE:
                del records[record.id]
            elif record.id in records:
                assert record.operation in (UPDATE, UPSERT)
                records[record.id].MergeFrom(record)
            else:
                assert record.operation in (ADD, UPSERT)
                records[record.id] = record
        return records, end - 1

    def schedule(self) -> list[str]:
        """Choose jobs by the rules of Chroma 1.5.9's ``rust/worker/src/compactor/scheduler.rs``."""
        offsets: dict[str, int] = {}
        for host in self.members:
            with suppress(grpc.RpcError):
                response = self.call_log("GetAllCollectionInfoToCompact", host, min_compaction_size=1)
                for info in response.all_collection_info:
                    id, offset = info.collection_id, info.first_log_offset
                    offsets[id] = min(offset, offsets.get(id, offset))
        # The system database returns the oldest collections first.
        listed = (id for id in self.collections if id in offsets and self.failures[id] < MAX_FAILURES)
        return [id for id in listed if offsets[id] <= self.position(id) + 1][:MAX_JOBS]

    def compact(self, rounds: int = 1) -> None:
        """Run the compactor, which in a real cluster starts a round every ten seconds."""
        for _ in range(rounds):
            repairs = []
            for id in self.schedule():
                try:
                    version, (records, position) = self.versions[id], self.replay(id)
                    if position == self.position(id):
                        repairs.append(id)
                        continue
                    assert self.flush(id, version, records, position)
                    self.report(id)
                except grpc.RpcError:
                    self.failures[id] += 1
            # The first error abandons the remaining repairs.
            with suppress(grpc.RpcError):
                for id, host in product(repairs, self.members):
                    self.report(id, host)

    def flush(self, id: str, version: int, records: dict[str, Any], position: int) -> bool:
        """Register a compaction, unless the collection's version has changed since it began."""
        if version != self.versions[id]:
            return False
        self.compacted[id], self.collections[id]["collection"]["log_position"] = records, position
        self.versions[id], self.failures[id] = version + 1, 0
        return True

    def report(self, id: str, host: str | None = None) -> None:
        self.call_log("UpdateCollectionLogOffset", host, collection_id=id, log_offset=self.position(id))

    def GetTenant(self, request: Any) -> dict[str, Any]:
        return {"tenant": request}

    def GetDatabase(self, _: Any) -> dict[str, Any]:
        return {"database": {"id": DATABASE_ID, "name": DATABASE, "tenant": TENANT}}

    def CreateCollection(self, request: Any) -> dict[str, Any]:
        collection = {key: getattr(request, key) or None for key in ["id", "name", "configuration", "schema"]}
        collection.update(tenant=TENANT, database=DATABASE, database_id=DATABASE_ID, log_position=0)
        self.collections[request.id] = {"collection": collection, "segments": list(request.segments)}
        self.compacted[request.id] = {}
        return {"collection": collection}

    def GetCollections(self, request: Any) -> dict[str, Any]:
        ids = (id for id in request.ids_filter.ids if id in self.collections)
        rows = ({"id": id, "log_position": self.position(id), "version": self.versions[id]} for id in ids)
        return {"collections": [row | {"compaction_failure_count": self.failures[row["id"]]} for row in rows]}

    def FlushCollectionCompaction(self, request: Any) -> dict[str, Any]:
        assert self.flush(request.id, request.version, self.compacted[request.id], request.log_position)
        return {}

    def GetCollectionWithSegments(self, request: Any) -> dict[str, Any]:
        return self.collections[request.value]

    def UpdateCollection(self, request: Any) -> dict[str, Any]:
        self.collections[request.id]["collection"]["dimension"] = request.dimension
        return {}

    def ForkCollection(self, request: Any) -> dict[str, Any]:
        fork = self.collections[request.target] = copy.deepcopy(self.collections[request.source])
        assert request.compaction_offset <= fork["collection"]["log_position"] <= request.enumeration_offset
        fork["collection"].update(id=request.target, name=request.name)
        self.compacted[request.target] = self.compacted[request.source]
        return fork

    def Count(self, plan: Any) -> dict[str, Any]:
        return {"count": len(self.replay(plan.scan.collection.id)[0])}

    def Get(self, plan: Any) -> dict[str, Any]:
        rows, where = [], plan.filter.where.comparison
        for id, record in self.replay(plan.scan.collection.id)[0].items():
            # A value without a type deletes its key.
            values = {key: value for key, value in record.metadata.metadata.items() if value.ListFields()}
            row = {
                "id": id,
                "embedding": record.vector,
                "document": values.pop("chroma:document").string_value,
            }
            if not where.key or values[where.key].string_value == where.string_operand.value:
                rows.append(row | {"metadata": {"metadata": values}})
        return {"rows": rows}


class Cluster:
    """The frontend, and one daemon on a directory or three on PostgreSQL."""

    def __init__(self, backend: str, directory: Path, stack: ExitStack, settings: dict[str, str]) -> None:
        self.backend, self.directory, self.stack, self.settings = backend, directory, stack, settings
        self.hosts = ["127.0.0.1", "127.0.0.2", "127.0.0.3"] if backend == "postgres" else ["127.0.0.1"]
        self.log_port = self.reserve_port()
        self.use_new_log()
        self.daemons: dict[str, subprocess.Popen[str]] = {}
        self.workers = Workers(directory, {host: self.connect(host) for host in self.hosts})
        stack.callback(self.workers.server.stop, None)
        self.start_daemons()
        port = self.reserve_port()
        self.api = f"http://127.0.0.1:{port}/api/v2"
        self.http = stack.enter_context(httpx.Client(timeout=TIMEOUT, trust_env=False))
        self.frontend = self.start_frontend(port)
        wait_until(self.is_healthy)
        settings = chromadb.Settings(anonymized_telemetry=False)
        self.client = chromadb.HttpClient("127.0.0.1", port, settings=settings)

    def connect(self, host: str) -> grpc.Channel:
        options = [
            ("grpc.max_reconnect_backoff_ms", 100),
            ("grpc.enable_http_proxy", 0),
            # The limit of Chroma's workers.
            ("grpc.max_receive_message_length", 32_000_000),
        ]
        return self.stack.enter_context(grpc.insecure_channel(f"{host}:{self.log_port}", options))

    def reserve_port(self) -> int:
        """Bind a port without listening, so that a server can use it but the kernel does not reassign it."""
        placeholder = self.stack.enter_context(socket.socket())
        placeholder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        placeholder.bind(("127.0.0.1", 0))
        return int(placeholder.getsockname()[1])

    def spawn(self, command: list[Any], env: dict[str, str], **options: Any) -> subprocess.Popen[str]:
        process = subprocess.Popen(command, env=os.environ | env, text=True, **options)
        self.stack.enter_context(process)
        self.stack.callback(process.kill)
        return process

    def use_new_log(self) -> None:
        prefix = (
            f"{os.environ['TEST_POSTGRES']}?schema=" if self.backend == "postgres" else f"{self.directory}/"
        )
        self.location = f"{prefix}test_{uuid.uuid4().hex}"
        arguments = ["create", "--allow-single-node", "--log", self.location]
        subprocess.run([os.environ["STRATALOGD"], *arguments], check=True)

    def start_daemons(self, *hosts: str) -> None:
        values = yaml.safe_load((ROOT / f"docs/deploy/chroma/values-{self.backend}.yaml").read_text())
        variables = yaml.safe_load(values["rustLogService"]["otherEnvConfig"])
        for host in hosts or self.hosts:
            local = {
                "STRATALOG_BACKEND": self.location,
                "STRATALOG_DIRECTORY": self.location,
                "STRATALOG_CHROMA_LISTEN": f"{host}:{self.log_port}",
                "STRATALOG_CHROMA_SYSDB": f"127.0.0.1:{self.workers.port}",
                "STRATALOG_LISTEN": "127.0.0.1:0",
                "STRATALOG_STATUS_LISTEN": "127.0.0.1:0",
            }
            env = {entry["name"]: local.get(entry["name"]) or entry["value"] for entry in variables}
            env |= self.settings
            self.memory_limit = int(env["STRATALOG_LIMITS__MAX_MEMORY_BYTES"])
            flags = ["--allow-single-node"] if self.backend == "postgres" else []
            daemon = self.spawn([os.environ["STRATALOGD"], *flags], env, stdout=subprocess.PIPE)
            assert any("listening on" in line for line in daemon.stdout or [])
            self.daemons[host] = daemon
            self.workers.dead.discard(host)

    def kill_daemons(self, *hosts: str) -> None:
        for host in hosts or self.hosts:
            self.daemons[host].kill()
            self.daemons[host].wait()
            self.workers.dead.add(host)

    def register(self, count: int) -> list[str]:
        """Create collections that bypass the frontend. Their IDs, and so their replicas, are reproducible."""
        first = len(self.workers.collections)
        hashes = [uuid.uuid5(uuid.NAMESPACE_OID, str(first + n)) for n in range(count)]
        ids = [str(uuid.UUID(int=digest.int, version=4)) for digest in hashes]
        for id in ids:
            self.workers.collections[id] = {"collection": {"id": id, "log_position": 0}}
            self.workers.compacted[id] = {}
        return ids

    def push(self, ids: list[str], count: int) -> None:
        records = [{"id": "a", "operation": UPSERT}] * count
        for id in ids:
            self.workers.call_log("PushLogs", collection_id=id, database_name=DATABASE, records=records)

    def anonymous_memory(self) -> int:
        """Return the bytes of anonymous memory in the daemon that has the most."""
        statuses = (Path(f"/proc/{daemon.pid}/status").read_text() for daemon in self.daemons.values())
        return max(int(status.split("RssAnon:")[1].split()[0]) for status in statuses) << 10

    def start_frontend(self, port: int) -> subprocess.Popen[str]:
        kubernetes = Kubernetes({"rust-log-service-memberlist": self.hosts, "query": ["127.0.0.1"]})
        self.stack.enter_context(kubernetes)
        self.stack.callback(kubernetes.shutdown)
        kubeconfig = {
            "current-context": "test",
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "clusters": [
                {"name": "test", "cluster": {"server": f"http://127.0.0.1:{kubernetes.server_port}"}}
            ],
            "users": [{"name": "test", "user": {}}],
        }
        timeouts = {"connect_timeout_ms": TIMEOUT * 1000, "request_timeout_ms": TIMEOUT * 1000}
        executor = {
            "port": self.workers.port,
            "connections_per_node": 1,
            "replication_factor": 1,
            "assignment": {"rendezvous_hashing": {"hasher": "Murmur3"}},
            "memberlist_provider": {"custom_resource": {"memberlist_name": "query"}},
        }
        config = {
            "listen_address": "127.0.0.1",
            "port": port,
            "persist_path": str(self.directory / "frontend"),
            "enable_log_scouting": True,
            "log": {"grpc": {"port": self.log_port} | timeouts},
            "sysdb": {"grpc": {"host": "127.0.0.1", "port": self.workers.port} | timeouts},
            "executor": {"distributed": executor | timeouts},
        }
        (self.directory / "kube.yaml").write_text(yaml.safe_dump(kubeconfig))
        (self.directory / "frontend.yaml").write_text(yaml.safe_dump(config))
        command = [Path(sys.executable).with_name("chroma"), "run", "frontend.yaml"]
        return self.spawn(command, {"KUBECONFIG": "kube.yaml"}, cwd=self.directory)

    def is_healthy(self) -> bool:
        assert self.frontend.poll() is None, "the frontend exited"
        with suppress(httpx.TransportError):
            return self.http.get(f"{self.api}/healthcheck").is_success
        return False


class CheckedCollection:
    """A collection and the records that it should contain."""

    def __init__(self, cluster: Cluster, collection: Any = None) -> None:
        self.cluster = cluster
        self.collection = collection or cluster.client.create_collection("packages", embedding_function=None)
        self.url = f"{cluster.api}/tenants/{TENANT}/databases/{DATABASE}/collections/{self.collection.id}"
        self.expected: dict[str, Any] = {}
        self.operations = 0

    def write(self, method: str, records: list[Any]) -> None:
        getattr(self.collection, method)(**columns(records))
        self.expected.update({record["id"]: copy.deepcopy(record) for record in records})
        self.operations += len(records)

    def delete(self, expected_ids: list[str], **arguments: Any) -> None:
        self.collection.delete(**arguments)
        self.expected = {id: record for id, record in self.expected.items() if id not in expected_ids}
        self.operations += len(expected_ids)

    def fork(self) -> "CheckedCollection":
        fork = CheckedCollection(self.cluster, self.collection.fork("fork"))
        fork.expected, fork.operations = dict(self.expected), self.operations
        return fork

    def add_status(self, records: list[Any]) -> int:
        return self.cluster.http.post(f"{self.url}/add", json=columns(records)).status_code

    def check(self) -> None:
        wait_until(lambda: self.cluster.http.get(f"{self.url}/indexing_status").is_success)
        assert self.collection.get_indexing_status().total_ops == self.operations
        assert self.collection.count() == len(self.expected)
        expected = columns(list(self.expected.values()))
        actual = self.collection.get(include=["embeddings", "documents", "metadatas"])
        assert np.array_equal(np.float32(actual["embeddings"]), np.float32(expected.pop("embeddings")))
        assert {key: actual[key] for key in expected} == expected


def columns(records: list[Any]) -> dict[str, list[Any]]:
    return {
        f"{key}s": [record[key] for record in records] for key in ["id", "embedding", "document", "metadata"]
    }


@pytest.fixture(scope="module", params=["directory", "postgres"])
def backend(request: pytest.FixtureRequest) -> str:
    if request.param == "postgres" and "TEST_POSTGRES" not in os.environ:
        pytest.skip("TEST_POSTGRES is not set; run the tests under src/postgres/cluster")
    return str(request.param)


@pytest.fixture(scope="module")
def cluster(backend: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    settings = {
        "STRATALOG_LIMITS__MAX_UNCOMPACTED_RECORDS": str(MAX_BACKLOG),
        "STRATALOG_RETENTION__COMPACTED_SECONDS": "0",
    }
    with ExitStack() as stack:
        yield Cluster(backend, tmp_path_factory.mktemp("cluster"), stack, settings)


@pytest.fixture
def unmodified_cluster(backend: str) -> Iterator[Cluster]:
    with ExitStack() as stack:
        yield Cluster(backend, Path(stack.enter_context(TemporaryDirectory())), stack, {})


@pytest.fixture(scope="module")
def sample() -> list[Any]:
    with gzip.open(ROOT / "tests/data/debian-packages-minilm-1000.jsonl.gz") as lines:
        records = (record for record in map(json.loads, lines) if record["operation"] == "ADD")
        return list(islice(records, MAX_BACKLOG + 1))


def test_every_operation_reaches_the_log(cluster: Cluster, sample: list[Any]) -> None:
    packages = CheckedCollection(cluster)
    packages.write("add", sample[:100])
    packages.write("update", [record | {"document": "naïve 文書"} for record in sample[:10]])
    packages.write("upsert", [record | {"embedding": sample[0]["embedding"]} for record in sample[90:110]])
    values = {"flag": False, "ratio": 0.25, "large": -(2**62), "tags": ["a", "b"], "sizes": [1, 2]}
    packages.write("add", [sample[110] | {"metadata": values | {"section": ""}}])
    packages.collection.update(sample[1]["id"], metadatas={"priority": None})
    del packages.expected[sample[1]["id"]]["metadata"]["priority"]
    packages.operations += 1
    packages.check()

    packages.delete([sample[2]["id"]], ids=[sample[2]["id"]])
    section = sample[0]["metadata"]["section"]
    matches = [id for id, record in packages.expected.items() if record["metadata"]["section"] == section]
    packages.delete(matches, where={"section": section})
    packages.check()


def test_backpressure_lasts_until_compaction(cluster: Cluster, sample: list[Any]) -> None:
    packages = CheckedCollection(cluster)
    packages.write("add", sample[:MAX_BACKLOG])
    assert packages.add_status(sample[MAX_BACKLOG:]) == 429
    cluster.workers.compact()
    packages.write("add", sample[MAX_BACKLOG:])
    packages.check()


def test_records_and_forks_survive_a_kill(cluster: Cluster, sample: list[Any]) -> None:
    packages = CheckedCollection(cluster)
    packages.write("add", sample[:10])
    cluster.workers.compact()
    packages.write("add", sample[10:20])
    fork = packages.fork()
    fork.write("add", sample[20:30])
    cluster.kill_daemons()
    assert packages.add_status(sample[30:40]) in (500, 503)
    cluster.start_daemons()
    for collection in (packages, fork):
        collection.check()
        collection.write("add", sample[40:50])
        collection.check()


def test_new_log_continues_at_chromas_positions(cluster: Cluster, sample: list[Any]) -> None:
    packages = CheckedCollection(cluster)
    packages.write("add", sample[:10])
    cluster.workers.compact()
    cluster.kill_daemons()
    cluster.use_new_log()
    cluster.start_daemons()
    packages.check()
    packages.write("add", sample[10:20])
    packages.check()


@pytest.mark.parametrize("adds_records", [True, False])
def test_late_report_does_not_stall_a_rollback(cluster: Cluster, sample: list[Any], adds_records: bool) -> None:
    packages, workers = CheckedCollection(cluster), cluster.workers
    id = str(packages.collection.id)
    packages.write("add", sample[:100])
    workers.compact()
    packages.write("add", sample[100:190])
    # A job compacted these records, but the system database was rolled back while its report was delayed.
    workers.call_log("RollbackCollectionLogOffset", collection_id=id, log_offset=100)
    workers.call_log("UpdateCollectionLogOffset", collection_id=id, log_offset=190)
    if adds_records:
        packages.write("upsert", sample[:50])
    fork = packages.fork()
    workers.compact()
    for collection in (packages, fork):
        assert workers.position(str(collection.collection.id)) == (240 if adds_records else 190)
        collection.check()


@pytest.mark.parametrize("backend", ["postgres"], indirect=True)
@pytest.mark.parametrize(
    ("rounds", "survivor_restarts", "returns"), [(100, False, True), (31, True, True), (7, True, False)]
)
def test_compaction_survives_a_dead_member(
    unmodified_cluster: Cluster, rounds: int, survivor_restarts: bool, returns: bool
) -> None:
    cluster, workers = unmodified_cluster, unmodified_cluster.workers
    ids, victim = cluster.register(18), cluster.hosts[0]
    cluster.push(ids, 10)
    cluster.kill_daemons(victim)
    workers.compact(rounds=3)
    if survivor_restarts:
        # From here on, the survivors count different rounds.
        cluster.kill_daemons(cluster.hosts[1])
        cluster.start_daemons(cluster.hosts[1])
    workers.compact(rounds=rounds - 3)
    assert {workers.position(id) for id in ids} == {0, 10}
    if returns:
        cluster.start_daemons(victim)
    else:
        # Without a request, the new owners would wait for up to a few minutes.
        del workers.members[victim]
        for id in ids:
            workers.call_log("ScoutLogs", collection_id=id, database_name=DATABASE)
    workers.compact()
    assert [workers.position(id) for id in ids] == [10] * len(ids)


@pytest.mark.parametrize("is_running", [False, True])
def test_add_is_readable_after_a_volume_rollback(
    cluster: Cluster, sample: list[Any], is_running: bool
) -> None:
    packages, earlier, workers = CheckedCollection(cluster), cluster.location, cluster.workers
    id = str(packages.collection.id)
    cluster.kill_daemons()
    cluster.use_new_log()
    cluster.start_daemons()
    packages.write("add", sample[:60])
    job = (id, workers.versions[id], *workers.replay(id))
    if is_running:
        packages.expected, packages.operations = {}, 0
    else:
        workers.compact()
    # Like a rolled back volume, the earlier log has fewer records and no sign of a restore.
    cluster.kill_daemons()
    cluster.location = earlier
    cluster.start_daemons()
    packages.write("add", sample[60:160])
    workers.flush(*job)
    packages.check()
    workers.compact()
    packages.check()


def test_compactor_and_writers_share_the_memory(unmodified_cluster: Cluster) -> None:
    """Chroma's compactor runs up to 50 jobs, each with ten concurrent pulls, and retries none of them."""
    cluster, call_log = unmodified_cluster, unmodified_cluster.workers.call_log
    jobs, writers = (50, 8) if FULL_SIZE else (4, 2)
    windows, batch = 10, 1000
    vectors = np.random.default_rng(0).random((batch, 1536), np.float32)
    ids = [str(row) for row in range(batch)]
    records = [{"id": id, "vector": {"dimension": 1536, "vector": vectors[int(id)].tobytes()}} for id in ids]
    # Like Chroma, use one connection per replica, and one replica per collection.
    keys = [
        {"collection_id": id, "database_name": DATABASE, "host": host}
        for id, host in zip(cluster.register(jobs), cycle(cluster.hosts))
    ]
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda key: call_log("PushLogs", records=records, **key), keys * windows))
    collections = [cluster.client.create_collection("load", embedding_function=None) for _ in range(writers)]
    # A first push asks the system database, which cannot answer in time once the jobs occupy this interpreter.
    for collection in collections:
        collection.upsert(ids, vectors)
    latencies: dict[str, list[float]] = {"pull": [], "push": []}
    done, peak = threading.Event(), 0

    def pull(key: dict[str, Any], start: int) -> None:
        started = time.monotonic()
        entries = call_log("PullLogs", start_from_offset=start, batch_size=batch, **key).records
        latencies["pull"].append(time.monotonic() - started)
        assert [entry.log_offset for entry in entries] == list(range(start, start + batch))
        assert entries[-1].record.vector.vector == vectors[-1].tobytes()

    def compact(key: dict[str, Any]) -> None:
        end = call_log("ScoutLogs", **key).first_uninserted_record_offset
        assert end == windows * batch + 1
        with ThreadPoolExecutor(windows) as pool:
            list(pool.map(pull, [key] * windows, range(1, end, batch)))
        call_log("UpdateCollectionLogOffset", log_offset=end - 1, **key)

    def write(collection: Any) -> None:
        total = batch
        while total == batch or not done.is_set():
            started = time.monotonic()
            collection.upsert(ids, vectors)
            latencies["push"].append(time.monotonic() - started)
            total += batch
        assert collection.get_indexing_status().total_ops == total

    with ThreadPoolExecutor(jobs + writers) as pool:
        writes = [pool.submit(write, collection) for collection in collections]
        try:
            # Repeat the jobs until they have overlapped with whole pushes.
            while len(latencies["push"]) < writers and not any(task.done() for task in writes):
                compactions = [pool.submit(compact, key) for key in keys]
                while wait(compactions, timeout=0.01).not_done:
                    peak = max(peak, cluster.anonymous_memory())
                for task in compactions:
                    task.result()
        finally:
            done.set()
    for task in writes:
        task.result()
    for name, seconds in latencies.items():
        print(f"{name}: {len(seconds)} calls, median {np.median(seconds):.1f} s, max {max(seconds):.1f} s")
    print(f"peak anonymous memory: {peak >> 20} MiB")
    # The bound that the guide gives.
    assert 0 < peak < 2 * cluster.memory_limit
