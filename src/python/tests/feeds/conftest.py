"""Fixtures that provide a log and a database. A test selects them with the parameters ``log`` and ``kind``."""

import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from stratalog import Ingest

from ..conftest import service
from .pipeline import ROOT, ChromaServer, Pipeline
from .program import connect


@pytest.fixture
def kind() -> str:
    return "sqlite"


@pytest.fixture
def log() -> str:
    return "directory"


@contextmanager
def postgres_server(*variables: str) -> Iterator[list[str]]:
    """Start a server with pgvector, and yield its URL, the script that stops and starts it, and its programs."""
    script = 'echo "$TEST_POSTGRES"; echo "$TEST_CLUSTER/node"; echo "$TEST_POSTGRES_BIN"; exec cat'
    command = ["env", "TEST_SERVER=pgvector", *variables, ROOT / "src/postgres/cluster", "--one", "sh", "-c", script]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as cluster:
        yield [cluster.stdout.readline().strip() for _ in range(3)]


@pytest.fixture
def postgres() -> Iterator[list[str]]:
    with postgres_server() as server:
        yield server


@pytest.fixture
def pipeline(kind: str, log: str, request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Pipeline]:
    with ExitStack() as stack:
        location = stack.enter_context(service(tmp_path / "log")) if log == "service" else str(tmp_path / "log")
        pipeline = Pipeline(kind, location, str(tmp_path / "store"), tmp_path / "backup")
        if kind == "pgvector":
            pipeline.store, _, programs = request.getfixturevalue("postgres")
            pipeline.postgres_bin = Path(programs)
        elif kind == "chroma":
            pipeline.chroma = stack.enter_context(closing(ChromaServer(tmp_path / "store")))
            pipeline.store = pipeline.chroma.url
        elif kind == "qdrant-server":
            pipeline.store = f"stratalog-test-{uuid4().hex[:8]}"  # The names of the test's collections start with this.
            stack.callback(pipeline.lose_store)
        yield pipeline


@pytest.fixture
def ingest() -> Iterator[Ingest]:
    with Ingest.ephemeral() as ingest:
        yield ingest


@pytest.fixture
def create(pipeline: Pipeline) -> Iterator[Callable[..., Any]]:
    """Yield a function that creates a store in the pipeline's database."""
    with connect(pipeline.kind, pipeline.store) as create:
        yield create
