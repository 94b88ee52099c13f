"""Fixtures that provide each backend."""

import os
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
import stratalog

TIMEOUT = 300


def wait_until(condition: Callable[[], Any]) -> Any:
    deadline = time.monotonic() + TIMEOUT
    while not (result := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.02)
    return result


def files_containing(directory: Path, text: bytes) -> list[Path]:
    """Return the files under ``directory`` that contain ``text``."""
    found = []
    for path in (Path(parent, name) for parent, _, names in os.walk(directory) for name in names):
        with suppress(FileNotFoundError):  # An open log renames files in the background.
            if text in path.read_bytes():
                found.append(path)
    return found


@contextmanager
def service(log: Path | str, listen: str = "127.0.0.1:0") -> Iterator[str]:
    """Run ``stratalogd`` on a directory or a PostgreSQL URL for the duration of the block, and yield its URL."""
    with service_process(log, listen) as (address, _):
        yield address


@contextmanager
def service_process(log: Path | str, listen: str = "127.0.0.1:0") -> Iterator[tuple[str, subprocess.Popen[str]]]:
    """Like ``service``, but also yield the process."""
    if "STRATALOGD" not in os.environ:
        pytest.skip("set STRATALOGD to the path of the stratalogd binary")
    storage = ["--dir", str(log)] if isinstance(log, Path) else ["--backend", log, "--allow-single-node"]
    command = [os.environ["STRATALOGD"], "--listen", listen, *storage]
    options = {"STRATALOG_ALLOW_RESET": "true", "STRATALOG_DRAIN_MS": "0"}
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=os.environ | options) as server:
        assert server.stdout is not None
        port = int(server.stdout.readline().split("127.0.0.1:")[1].split(",")[0])
        try:
            yield f"http://127.0.0.1:{port}", server
        finally:
            server.terminate()
            assert server.wait(20) == 0


@pytest.fixture(params=["local", "service"])
def ingest(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[stratalog.Ingest]:
    """Yield an empty log on each backend."""
    if request.param == "service":
        with service(tmp_path / "log") as address, stratalog.connect(address) as ingest:
            yield ingest
    else:
        with stratalog.Ingest(tmp_path / "log") as ingest:
            yield ingest
