"""Tests ``stratalogd`` with Chroma's unmodified Python ``LogService`` client.

    STRATALOGD=target/debug/stratalogd pytest src/service/tests/chroma_python.py

Requires ``chromadb`` and ``grpcio-tools``. Chroma's wheel omits its gRPC stubs, so they are generated from
our .proto files.
"""

import os
import socket
import subprocess
import sys
import threading
import types
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import chromadb
import chromadb.proto
import grpc
import pytest
from chromadb.config import Settings
from grpc_tools import protoc

PROTO = Path(__file__).parents[2] / "proto" / "proto"
DATA, HEADERS = 0, 1


@pytest.fixture(scope="session")
def grpc_stubs(tmp_path_factory: pytest.TempPathFactory) -> None:
    out = tmp_path_factory.mktemp("stubs")
    files = [f"chromadb/proto/{name}.proto" for name in ("chroma", "coordinator", "logservice")]
    assert (
        protoc.main(["protoc", f"-I{PROTO}", f"--python_out={out}", f"--grpc_python_out={out}", *files]) == 0
    )
    chromadb.proto.__path__.append(str(out / "chromadb/proto"))
    # Chroma's type annotations refer to messages of its other services, so those need placeholders.
    placeholder = lambda name: type(name, (), {})  # noqa: E731
    module = types.ModuleType("chromadb.proto.query_executor_pb2")
    module.__getattr__ = placeholder  # type: ignore[method-assign]
    sys.modules[module.__name__] = module
    import chromadb.proto.chroma_pb2 as messages

    messages.__getattr__ = placeholder


def has_response(data: bytes) -> bool:
    """Return whether any of the HTTP/2 frames in ``data`` is part of a response."""
    # A frame header has nine bytes, and starts with a three-byte length and the type.
    while len(data) >= 9:
        if data[3] in (DATA, HEADERS):
            return True
        data = data[9 + int.from_bytes(data[:3], "big") :]
    return False


class Proxy:
    """A TCP proxy that can drop a response by closing the connection."""

    def __init__(self, port: int) -> None:
        self.target, self.drop_next_response, self.dropped = port, False, 0
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.port = self.listener.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        while True:
            client, _ = self.listener.accept()
            server = socket.create_connection(("127.0.0.1", self.target))
            threading.Thread(target=self._forward, args=(client, server, False), daemon=True).start()
            threading.Thread(target=self._forward, args=(server, client, True), daemon=True).start()

    def _forward(self, source: socket.socket, target: socket.socket, from_server: bool) -> None:
        with suppress(OSError):
            while data := source.recv(1 << 16):
                if from_server and self.drop_next_response and has_response(data):
                    self.drop_next_response = False
                    self.dropped += 1
                    break
                target.sendall(data)
        for connection in (source, target):
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)


@pytest.fixture
def sysdb(grpc_stubs: None) -> Iterator[str]:
    """Yield the address of a system database that knows every collection, and has compacted none."""
    from chromadb.proto import coordinator_pb2 as messages
    from chromadb.proto.coordinator_pb2_grpc import add_SysDBServicer_to_server

    servicer = types.SimpleNamespace(
        GetCollections=lambda request, _: messages.GetCollectionsResponse(
            collections=[{"id": id} for id in request.ids_filter.ids]
        ),
        FlushCollectionCompaction=lambda *_: messages.FlushCollectionCompactionResponse(),
    )
    server = grpc.server(ThreadPoolExecutor(2))
    add_SysDBServicer_to_server(servicer, server)
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    yield f"127.0.0.1:{port}"
    server.stop(None)


@pytest.fixture
def proxy(sysdb: str, tmp_path: Path) -> Iterator[Proxy]:
    command = [os.environ["STRATALOGD"], "--listen", "127.0.0.1:0", "--dir", str(tmp_path / "log")]
    env = os.environ | {"STRATALOG_CHROMA_SYSDB": sysdb, "STRATALOG_CREATE_LOG": "true"}
    server = subprocess.Popen(command, env=env, stdout=subprocess.PIPE, text=True)
    assert server.stdout is not None
    port = int(server.stdout.readline().split("127.0.0.1:")[1].split(",")[0])
    yield Proxy(port)
    server.terminate()
    assert server.wait(10) == 0


def client(port: int) -> "chromadb.api.ClientAPI":
    service = "chromadb.logservice.logservice.LogService"
    return chromadb.EphemeralClient(
        Settings(
            chroma_api_impl="chromadb.api.segment.SegmentAPI",
            chroma_producer_impl=service,
            chroma_consumer_impl=service,
            chroma_logservice_host="127.0.0.1",
            chroma_logservice_port=port,
            anonymized_telemetry=False,
        )
    )


def test_writes_are_stored_exactly_once(proxy: Proxy) -> None:
    chroma = client(proxy.port)
    collection = chroma.create_collection(f"c-{uuid.uuid4()}", embedding_function=None)
    log = chroma._server._producer  # type: ignore[attr-defined]
    collection.add(
        ids=["a", "b"], embeddings=[[1, 2], [3, 4]], metadatas=[{"n": 1}, {"n": 2}], documents=["x", "y"]
    )
    collection.upsert(ids=["c"], embeddings=[[5, 6]])
    records = log.pull_logs(collection.id, 1, 100)
    assert [(entry.log_offset, entry.record.id, entry.record.operation) for entry in records] == [
        (1, "a", 0),
        (2, "b", 0),
        (3, "c", 2),
    ]
    assert records[0].record.metadata.metadata["chroma:document"].string_value == "x"

    from chromadb.proto.convert import to_proto_submit
    from chromadb.types import Operation, OperationRecord

    for n, operation in enumerate([Operation.UPDATE, Operation.DELETE, Operation.UPSERT]):
        record = OperationRecord(
            id=f"r{n}", embedding=None, encoding=None, metadata={"n": n}, operation=operation
        )
        proxy.drop_next_response = True
        assert log.push_logs(collection.id, [to_proto_submit(record)]) == 1
        assert proxy.dropped == n + 1
        assert [entry.record.id for entry in log.pull_logs(collection.id, 4, 100)] == [
            f"r{k}" for k in range(n + 1)
        ]
