"""Runs ``stratalog-chroma serve``."""

import os
import socket
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

import chromadb
import httpx
import psutil
import pytest
from stratalog.chroma.cli import main

from ..wrapper import conftest as wrapper
from ..wrapper.conftest import TIMEOUT, wait_until

patient_rebuild, server, spawn = wrapper.patient_rebuild, wrapper.server, wrapper.spawn

COLLECTIONS = "/api/v2/tenants/default_tenant/databases/default_database/collections"


def command(arguments: list[str]) -> None:
    os.environ["CHROMA_ALLOW_RESET"] = "true"
    sys.exit(main(arguments))


@pytest.fixture
def run(capsys, tmp_path):
    """Return a function that runs a subcommand and returns its output, or its error if ``status`` is set."""

    def run(command, *arguments, log=tmp_path / "log", status=0):
        found = main([command, "--log", str(log), *map(str, arguments)])
        output = capsys.readouterr()
        assert found == status, output.err
        return output.err if status else output.out

    return run


class Front:
    """A server that can be restarted on the same port. By default, writes wait until a read needs them."""

    def __init__(self, spawn: Callable[..., Any], port: int, options: dict[str, Any]) -> None:
        self.port = port
        self.http = httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=TIMEOUT)
        if "token_file" in options:
            self.http.headers["x-chroma-token"] = options["token_file"].read_text().strip()
        self._spawn = spawn
        self._options = {"port": port, "linger": 3600, "max_lag": "inf", "timeout": TIMEOUT} | options

    def launch(self) -> None:
        flags = {f"--{name.replace('_', '-')}": value for name, value in self._options.items()}
        arguments = [flag if value is True else f"{flag}={value}" for flag, value in flags.items()]
        self.process = self._spawn(command, ["serve", *arguments])

    def start(self) -> None:
        self.launch()
        wait_until(lambda: self.status().get("chroma_up"))

    def stop(self) -> int:
        self.process.terminate()
        self.process.join(TIMEOUT)
        return self.process.exitcode

    def status(self) -> dict[str, Any]:
        assert self.process.is_alive()
        with suppress(httpx.TransportError):
            return self.http.get("/healthz").json()
        return {}

    def client(self, **options: Any) -> Any:
        return chromadb.HttpClient("127.0.0.1", self.port, **options)

    def chroma(self) -> psutil.Process:
        (child,) = psutil.Process(self.process.pid).children()
        return child


@pytest.fixture
def serve(spawn: Callable[..., Any], tmp_path: Path) -> Iterator[Callable[..., Front]]:
    """Yield a function that starts a server. Without ``upstream``, it runs Chroma on ``tmp_path/chroma``."""
    with ExitStack() as stack:

        def start(wait: bool = True, through: Iterable[Any] = (), **options: Any) -> Front:
            reservation = stack.enter_context(socket.socket())
            reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            reservation.bind(("127.0.0.1", 0))
            defaults = {"log": tmp_path / "log"} | (
                {} if "upstream" in options else {"path": tmp_path / "chroma"}
            )
            front = Front(partial(spawn, *through), reservation.getsockname()[1], defaults | options)
            stack.enter_context(front.http)
            front.start() if wait else front.launch()
            return front

        yield start
