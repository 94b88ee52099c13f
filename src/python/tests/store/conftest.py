"""Databases, stock Chromas and child processes for the tests of the store."""

import multiprocessing
import os
import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import count
from math import inf
from pathlib import Path
from shutil import rmtree
from typing import Any
from unittest.mock import patch

import chromadb
import pytest
import stratalog.chroma
from stratalog.chroma.cli import main
from stratalog.chroma.store.applier import Applier
from stratalog.chroma.store.store import Store

from ..conftest import TIMEOUT
from .workload import contents

RESETTABLE = chromadb.Settings(allow_reset=True)

# Writes stay in the backlog until a test waits for them.
connect = partial(
    stratalog.chroma.PersistentClient, settings=RESETTABLE, linger=3600, max_lag=inf, timeout=TIMEOUT
)

# A fork server imports chromadb once for all child processes.
PROCESSES = multiprocessing.get_context("forkserver")
PROCESSES.set_forkserver_preload(
    ["pytest", "stratalog.chroma.cli", "chromadb.api.rust", "chromadb.api.fastapi"]
)


@contextmanager
def unapplied(data: Path, **options: Any) -> Iterator[Any]:
    """Yield a client that leaves all writes in the backlog, like one that crashes."""
    with patch.object(Applier, "run"), patch.object(Store, "_unfinished_work", return_value=None):
        with connect(data, **options) as client:
            yield client


def store_of(client: Any) -> Store:
    return client._link.owner.store


def state_of(client: Any, collection: Any) -> Any:
    return store_of(client).cache.state(str(collection.id))


def refilled(data: Path) -> Any:
    """Return what the log alone has."""
    rmtree(data / "cache", ignore_errors=True)
    with connect(data) as client:
        return contents(client)


def size(directory: Path, pattern: str = "**/*") -> int:
    return sum(path.stat().st_blocks * 512 for path in directory.glob(pattern))


def die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def fail(
    monkeypatch: Any, owner: Any, method: str, error: BaseException, condition: Any = lambda *_: True
) -> list:
    """Make those calls of a method fail whose arguments satisfy ``condition``, and return a list of them."""
    original, failed = getattr(owner, method), []

    def call(self, *arguments, **keywords):
        if condition(*arguments):
            failed.append(arguments)
            raise error
        return original(self, *arguments, **keywords)

    monkeypatch.setattr(owner, method, call)
    return failed


def persistent(path: Path) -> Any:
    return chromadb.PersistentClient(str(path), chromadb.Settings(allow_reset=True))


@pytest.fixture
def stock(tmp_path: Path) -> Iterator[Any]:
    with persistent(tmp_path / "chroma") as client:
        yield client


@pytest.fixture
def data(tmp_path: Path) -> Path:
    return tmp_path / "data"


@pytest.fixture
def run(capsys: Any, data: Path) -> Callable[..., str]:
    """Return a function that runs a subcommand and returns its output, or its error if it fails."""

    def run(command: str, *arguments: Any, path: Any = data, status: int = 0) -> str:
        capsys.readouterr()
        found = main([command, "--path", str(path), *map(str, arguments)])
        output = capsys.readouterr()
        assert found == status, output
        return output.out if status in (0, 3) else output.err

    return run


@pytest.fixture
def exported(run: Callable[..., str], tmp_path: Path) -> Callable[..., Any]:
    """Return a function that exports the database, and returns what stock Chroma finds in the result."""
    numbers = count()

    def export(*arguments: Any, observe: Any = contents, **options: Any) -> Any:
        run("export", target := tmp_path / f"export-{next(numbers)}", *arguments, **options)
        with persistent(target) as client:
            return observe(client)

    return export


@pytest.fixture
def no_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("cache.RETRY_SECONDS", "cache.OUTAGE_SECONDS", "filler.OUTAGE_SECONDS"):
        monkeypatch.setattr(f"stratalog.chroma.store.{name}", 0.001)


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
