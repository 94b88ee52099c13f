"""Points Chroma's integration fixtures at ``stratalog-chroma serve``, or at a stock server."""

import os
import socket
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import httpx


def pytest_configure(config):
    with socket.create_server(("127.0.0.1", 0)) as reservation:
        port = str(reservation.getsockname()[1])
    if "SUITE_STOCK" in os.environ:
        command = [Path(sys.executable).with_name("chroma"), "run", "--path", "stock", "--host", "127.0.0.1"]
    else:
        command = [sys.executable, "-m", "stratalog.chroma", "serve", "--path", "data"]
        # Stock Chroma has no timeout, and a read after the largest tests' writes waits for minutes of indexing.
        command += ["--timeout", "600"]
    environment = os.environ | {"CHROMA_ALLOW_RESET": "true"}
    server = subprocess.Popen([*command, "--port", port], env=environment, stdout=subprocess.DEVNULL)
    config.add_cleanup(lambda: (server.terminate(), server.wait()))
    os.environ.update(CHROMA_SERVER_HOST="127.0.0.1", CHROMA_SERVER_HTTP_PORT=port)
    while server.poll() is None:
        with suppress(httpx.HTTPError):
            httpx.get(f"http://127.0.0.1:{port}/api/v2/heartbeat").raise_for_status()
            return
        time.sleep(0.1)
    raise RuntimeError(f"{command} exited with status {server.returncode}")
