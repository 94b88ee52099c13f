import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from uuid import uuid4

import pytest
import stratalog


@contextmanager
def service(directory: Path, listen: str = "127.0.0.1:0") -> Iterator[str]:
    """The address of a log service, which ends with the block."""
    if "STRATALOGD" not in os.environ:
        pytest.skip("expected the path of stratalogd in STRATALOGD, found none")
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


@pytest.fixture(params=["in memory", "in a directory", "of a service", "in PostgreSQL"])
def ingest(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[stratalog.Ingest]:
    """All forms keep the same promises."""
    if request.param == "of a service":
        with service(tmp_path / "log") as address, stratalog.connect(address) as connected:
            yield connected
        return
    if request.param == "in PostgreSQL":
        if "TEST_POSTGRES" not in os.environ:
            pytest.skip("expected a server's address in TEST_POSTGRES, found none; src/postgres/cluster gives it")
        schema = f"test_{uuid4().hex}"
        address = os.environ["TEST_POSTGRES"]
        with stratalog.connect(address, schema=schema, connections=4, allow_single_node=True) as connected:
            yield connected
        return
    in_memory = request.param == "in memory"
    with stratalog.Ingest.ephemeral() if in_memory else stratalog.Ingest.open(tmp_path / "log") as opened:
        yield opened
