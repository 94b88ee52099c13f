"""Chroma databases, servers and child processes for the wrapper's tests."""

import multiprocessing
import os
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from math import inf
from pathlib import Path
from typing import Any
from unittest.mock import patch

import chromadb
import chromadb_rust_bindings
import pytest
import stratalog.chroma
from stratalog.chroma.wrapper.applier import Applier
from stratalog.chroma.wrapper.session import Session
from stratalog.errors import RetryError

TIMEOUT = 300

# Writes stay in the backlog until a test waits for them.
wrap = partial(stratalog.chroma.wrap, linger=3600, max_lag=inf, timeout=TIMEOUT)
rebuild = partial(stratalog.chroma.rebuild, progress=False)

# A fork server imports chromadb once for all child processes.
PROCESSES = multiprocessing.get_context("forkserver")
PROCESSES.set_forkserver_preload(["pytest", "stratalog.chroma", "chromadb.api.rust", "chromadb.api.fastapi"])


@contextmanager
def unapplied(stock: Any, log: Any, **options: Any) -> Iterator[Any]:
    """Yield a client that leaves all writes in the backlog, like one that crashes during an outage."""
    with (
        patch.object(Applier, "_apply"),
        patch.object(Session, "wait_for", side_effect=RetryError("outage")),
        patch.object(Session, "drain"),
        wrap(stock, log, **options) as client,
    ):
        yield client


def wait_until(condition: Callable[[], Any]) -> Any:
    deadline = time.monotonic() + TIMEOUT
    while not (result := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.02)
    return result


def persistent(path: Path) -> Any:
    return chromadb.PersistentClient(str(path), chromadb.Settings(allow_reset=True))


@pytest.fixture(autouse=True)
def patient_rebuild(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("stratalog.chroma.wrapper.original.SILENCE_SECONDS", TIMEOUT)


@pytest.fixture
def stock(tmp_path: Path) -> Iterator[Any]:
    with persistent(tmp_path / "chroma") as client:
        yield client


@pytest.fixture
def fresh(tmp_path: Path) -> Iterator[Any]:
    with persistent(tmp_path / "fresh") as client:
        yield client


@pytest.fixture
def log(tmp_path: Path) -> Path:
    return tmp_path / "log"


@pytest.fixture
def ingest(log: Path) -> Iterator[stratalog.Ingest]:
    with stratalog.Ingest(log) as ingest:
        yield ingest


@pytest.fixture
def spawn(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Any]]:
    """Yield a function that starts a process, which is killed when the test ends."""
    monkeypatch.syspath_prepend(Path(__file__).parents[__name__.count(".")])
    with ExitStack() as stack:

        def start(function: Callable[..., None], *arguments: Any) -> Any:
            process = PROCESSES.Process(target=function, args=arguments)
            process.start()
            stack.callback(kill, process)
            return process

        yield start


def kill(process: Any) -> None:
    if process.is_alive():
        process.kill()
    process.join()


def serve(path: Path, port: int) -> None:
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
    chromadb_rust_bindings.cli(
        ["chroma", "run", "--path", str(path), "--host", "127.0.0.1", "--port", str(port)]
    )


class Server:
    """A stock Chroma server that can be killed and restarted on the same port."""

    def __init__(self, spawn: Callable[..., Any], path: Path, port: int) -> None:
        self.port = port
        self._spawn = partial(spawn, serve, path, port)
        self.start()

    def start(self) -> None:
        self.process = self._spawn()
        self.client = wait_until(self._connect)

    def _connect(self) -> Any:
        assert self.process.is_alive()
        with suppress(OSError, ValueError), socket.create_connection(("127.0.0.1", self.port)):
            return chromadb.HttpClient("127.0.0.1", self.port)


@pytest.fixture
def server(spawn: Callable[..., Any], tmp_path: Path) -> Iterator[Server]:
    # A bound socket that does not listen keeps the kernel from assigning the port to anyone else.
    with socket.socket() as reservation:
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        yield Server(spawn, tmp_path / "server", reservation.getsockname()[1])
