"""Fixtures that provide each backend."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
import stratalog


def files_containing(directory: Path, text: bytes) -> list[Path]:
    """Return the files under ``directory`` that contain ``text``."""
    found = []
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError, IsADirectoryError):  # An open log renames files in the background.
            if text in path.read_bytes():
                found.append(path)
    return found


@contextmanager
def service(directory: Path, listen: str = "127.0.0.1:0") -> Iterator[str]:
    """Run ``stratalogd`` for the duration of the block and yield its URL."""
    if "STRATALOGD" not in os.environ:
        pytest.skip("set STRATALOGD to the path of the stratalogd binary")
    command = [os.environ["STRATALOGD"], "--listen", listen, "--dir", str(directory)]
    options = {"STRATALOG_ALLOW_RESET": "true", "STRATALOG_DRAIN_MS": "0"}
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=os.environ | options) as server:
        assert server.stdout is not None
        port = int(server.stdout.readline().split("127.0.0.1:")[1].split(",")[0])
        try:
            yield f"http://127.0.0.1:{port}"
        finally:
            server.terminate()
            assert server.wait(20) == 0


def postgres(**options: Any) -> stratalog.Ingest:
    """Connect to a new schema in the test server."""
    if "TEST_POSTGRES" not in os.environ:
        pytest.skip("TEST_POSTGRES is not set; run the tests under src/postgres/cluster")
    address, schema = os.environ["TEST_POSTGRES"], f"test_{uuid4().hex}"
    return stratalog.connect(address, schema=schema, connections=4, allow_single_node=True, **options)


@pytest.fixture(params=["memory", "disk", "service", "postgres"])
def ingest(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[stratalog.Ingest]:
    """Yield an empty log on each backend."""
    if request.param == "service":
        with service(tmp_path / "log") as address, stratalog.connect(address) as ingest:
            yield ingest
    elif request.param == "postgres":
        with postgres() as ingest:
            yield ingest
    else:
        with stratalog.Ingest(tmp_path / "log" if request.param == "disk" else None) as ingest:
            yield ingest
