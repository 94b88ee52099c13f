"""Fixtures that provide each backend."""

import os
import re
import subprocess
import sys
import tempfile
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
import stratalog

TIMEOUT = 300

LINUX = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2])) if sys.platform == "linux" else ()
"""The version of the kernel, or nothing on another system."""

FEATURES = {
    "/proc/self/mem": os.path.exists("/proc/self/mem"),
    "RssAnon": bool(LINUX) and "RssAnon:" in Path("/proc/self/status").read_text(),
    "unique mount IDs": LINUX >= (6, 8),
}
"""What tests can use only in some environments. The answers must not come from the code under test."""


def allows(feature: str, assertion: str) -> bool:
    """Return whether an assertion can be checked here. If not, warn, or fail if ``ALL_ASSERTIONS`` is set."""
    if not FEATURES[feature]:
        message = f"a test does not check {assertion}, because this system lacks {feature}"
        assert "ALL_ASSERTIONS" not in os.environ, message
        warnings.warn(f"LEFT OUT: {message}", stacklevel=2)
    return FEATURES[feature]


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


def store_other_token(log: Path) -> None:
    """Overwrite ``LOCK`` in place, as a second writer does if it cannot see the first one's lock."""
    with tempfile.TemporaryDirectory() as other, stratalog.Ingest(other), (log / "LOCK").open("r+b") as lock:
        lock.write(Path(other, "LOCK").read_bytes())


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
    options = {"STRATALOG_ALLOW_RESET": "true", "STRATALOG_CREATE_LOG": "true", "STRATALOG_DRAIN_MS": "0"}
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
