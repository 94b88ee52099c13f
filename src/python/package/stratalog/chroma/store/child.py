"""Chroma as a child process, whose crashes and hangs this process survives."""

from __future__ import annotations

import logging
import math
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import Any, cast

import chromadb
import httpx
from chromadb.config import Settings

from ...errors import RetryError
from ..messages import RateLimit, printable
from .engine import Engine, Fault, status_number
from .files import SQLITE
from .locks import POLL_SECONDS
from .tasks import warn

logger = logging.getLogger("stratalog")
chroma_logger = logging.getLogger("stratalog.chroma")
chroma_logger.addFilter(RateLimit())  # Any user of the machine can make Chroma print errors.

HEARTBEAT_SECONDS = 1.0
EXIT_SECONDS = 5.0
"""How long Chroma may take to exit after a lost connection."""
HANG_SECONDS = 60.0
"""The time without an answer that counts as a hang, apart from what a slow disk needs for Chroma's files."""
READ_BYTES_PER_SECOND = 10_000_000
MAX_PATIENCE = 16
TCP_LISTEN = "0A"

FIXED_SETTINGS = {"ALLOW_RESET": "false", "CORS_ALLOW_ORIGINS": "[]", "MAX_PAYLOAD_SIZE_BYTES": 2**31}
"""Only the store uses this server, and it must be able to send any record that the log has."""

# PR_SET_PDEATHSIG (1) stops Chroma when the thread that started it dies. It is SIGTERM, because Chroma
# overwrites its indexes in place.
PROGRAM = """
import ctypes, os, signal, sys
sys.path.append(sys.argv[3])
import chromadb_rust_bindings
if sys.platform == "linux":
    ctypes.CDLL(None).prctl(1, ctypes.c_ulong(signal.SIGTERM))
if os.getppid() == int(sys.argv[1]):
    chromadb_rust_bindings.cli(["chroma", "run", sys.argv[2]])
"""


def _command(config: Path | None) -> list[str]:
    python = Path(sys.executable)
    if not python.name.startswith("python"):  # A program such as uWSGI embeds the interpreter.
        python = Path(sys.base_exec_prefix, "bin", "python{}.{}".format(*sys.version_info))
    packages = Path(chromadb.__file__).parents[1]
    return list(map(str, [python, "-P", "-c", PROGRAM, os.getpid(), config or os.devnull, packages]))


def _relay(lines: Iterable[bytes]) -> None:
    """Log Chroma's standard error, without the notice that it prints on every start."""
    for line in lines:
        if (text := line.decode(errors="replace").strip("=\n ")) not in ("", "No telemetry is configured."):
            warn(f"Chroma: {printable(text)}", chroma_logger)


def _is_our_listener(port: int) -> bool:
    """Return whether this user listens on a port, or true if the system does not tell. See proc_net(5).

    Another user can take the port before Chroma does, and would learn the tenant from our requests.
    """
    with suppress(OSError), open("/proc/net/tcp") as table:
        sockets = (line.split() for line in table)
        return any(
            address.endswith(f":{port:04X}") and state == TCP_LISTEN and int(uid) == os.geteuid()
            for _, address, _, state, _, _, _, uid, *_ in sockets
        )
    return True


class _Http(httpx.Client):
    """Has no timeout, because only a restart ensures that a request has ended, and uses no proxy."""

    def __init__(self, url: str, watched: Callable[[], AbstractContextManager[None]]) -> None:
        headers = {"content-type": "application/json"}
        super().__init__(base_url=url, headers=headers, timeout=None, trust_env=False, verify=False)
        self._watched = watched

    def send(self, request: httpx.Request, **options: Any) -> httpx.Response:
        try:
            with self._watched():
                return super().send(request, **options)
        except RuntimeError as error:  # The client is closed.
            raise httpx.ConnectError(str(error)) from None


class Child(Engine):
    """A stock Chroma server on a loopback port, which is killed if it hangs.

    It inherits the descriptor ``lock``, so that the next owner waits for it if it outlives this process.
    """

    remote = True

    def __init__(self, directory: Path, lock: int, timeout: float, config: Path | None = None) -> None:
        super().__init__(directory, Settings(anonymized_telemetry=False))
        self.url = ""
        self._command = _command(config)
        self._lock = lock
        self._timeout = timeout
        self._reservation: socket.socket | None = None
        """A socket that is bound to Chroma's port without listening, which keeps the port from others."""
        self._process: subprocess.Popen[bytes] | None = None
        """Chroma's process, or ``None`` once it is being stopped."""
        self._stopping = threading.Event()
        self._ending: Future[Fault] = Future()
        self._ending.set_result(Fault("Chroma has not started", False))
        self._patience = 1
        """The factor on the time that counts as a hang. Each hang doubles it, in case Chroma was only slow."""
        self._requests: list[object] = []
        """The unanswered requests, oldest first."""

    def start(self) -> None:
        self._reservation = reservation = socket.socket()
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        host, port = reservation.getsockname()
        self.url = f"http://{host}:{port}"
        self._http = _Http(self.url, self.watched)
        self._stopping, self._ending = threading.Event(), Future()
        threading.Thread(target=self._run, args=[host, port], name="stratalog-chroma", daemon=True).start()
        with self.watched():
            while not (_is_our_listener(port) and self._answers()):
                if self._ending.done():
                    raise RetryError(
                        f"{self._ending.result().reason} while starting; check its configuration"
                    )
                time.sleep(POLL_SECONDS)
        # From now on nobody can bind the port, to receive the requests for a Chroma that has crashed.
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)
        super().start()
        cast(Any, self.server)._session = self._http

    def stop(self) -> None:
        self._stopping.set()
        self._ending.result()
        if self._reservation:
            self._reservation.close()
        super().stop()

    def is_running(self) -> bool:
        return super().is_running() and (process := self._process) is not None and process.poll() is None

    def crash(self, error: BaseException) -> Fault | None:
        if not isinstance(error, httpx.TransportError):
            return None
        with suppress(TimeoutError):
            return self._ending.result(EXIT_SECONDS)
        self.stop()  # Chroma might still execute the request.
        return Fault("Chroma did not answer a request", True)

    @contextmanager
    def watched(self) -> Iterator[None]:
        """Restart Chroma if the block, which waits for it, takes too long."""
        self._requests.append(request := object())
        try:
            yield
        finally:
            self._requests.remove(request)

    def request(self, method: str, path: str, body: bytes, headers: dict[str, str]) -> httpx.Response:
        return self._http.request(method, path, content=body, headers=headers)

    def free_memory(self) -> float:
        status, limits = f"/proc/{self._pid}/status", f"/proc/{self._pid}/limits"
        budgets = [
            (1024 * status_number("/proc/meminfo", "MemAvailable:"), 0.0),
            (status_number("/sys/fs/cgroup/memory.max"), status_number("/sys/fs/cgroup/memory.stat", "anon")),
            (status_number(limits, "Max address space"), 1024 * status_number(status, "VmSize:")),
        ]
        return min(limit - used for limit, used in budgets if math.isfinite(used))

    def _connection_settings(self) -> Settings:
        return Settings(
            chroma_api_impl="chromadb.api.fastapi.FastAPI",
            chroma_server_host=f"{self.url}/api/v2",
            chroma_server_http_port=0,  # It is required, but a URL takes precedence.
            anonymized_telemetry=False,
        )

    def _run(self, host: str, port: int) -> None:
        settings = {"PERSIST_PATH": self.directory, "LISTEN_ADDRESS": host, "PORT": port, **FIXED_SETTINGS}
        environment = os.environ | {f"CHROMA_{name}": str(value) for name, value in settings.items()}
        try:
            ending = self._supervise(environment)
        except Exception as error:
            ending = Fault(f"Chroma could not be started ({error})", False)
        if not self._stopping.is_set():
            logger.error("%s", ending.reason)
        self._ending.set_result(ending)
        self.on_exit()

    def _supervise(self, environment: dict[str, str]) -> Fault:
        # In its own session, Chroma does not receive the terminal's Ctrl-C before the backlog is applied.
        with subprocess.Popen(
            self._command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            env=environment,
            pass_fds=[self._lock],
            start_new_session=True,
        ) as process:
            self._pid, self._process = process.pid, process
            (relay := threading.Thread(target=_relay, args=[process.stderr], daemon=True)).start()
            try:
                self._watch(process)
            finally:
                self._process, status = None, process.poll()
                process.terminate()
                with suppress(subprocess.TimeoutExpired):
                    process.wait(self._timeout if self._stopping.is_set() else HEARTBEAT_SECONDS)
                process.kill()
                relay.join()
        if status is None:
            return Fault("Chroma stopped responding", True)
        if status == -signal.SIGKILL:
            return Fault("Chroma was killed, probably for lack of memory", False)
        if status < 0:
            return Fault(f"Chroma crashed ({signal.strsignal(-status)})", True)
        return Fault(f"Chroma exited with status {status}", False)

    def _watch(self, process: subprocess.Popen[bytes]) -> None:
        """Return when Chroma exits or hangs, or has to stop."""
        oldest: list[object] = []
        waited = 0.0  # Counting the polls leaves out any time for which this process was suspended too.
        while process.poll() is None and not self._stopping.wait(POLL_SECONDS):
            previous, oldest = oldest, self._requests[:1]
            waited = waited + POLL_SECONDS if oldest and oldest == previous else 0
            if waited > HANG_SECONDS and waited > self._patience * (HANG_SECONDS + self._reading_seconds()):
                self._patience = min(2 * self._patience, MAX_PATIENCE)
                return logger.error("Chroma has not answered for %.0f s", waited)

    def _answers(self) -> bool:
        with suppress(httpx.HTTPError):
            return self._http.get("/api/v2/heartbeat", timeout=HEARTBEAT_SECONDS).is_success
        return False

    def _reading_seconds(self) -> float:
        size = 0
        for path in (self.directory / SQLITE, *self.directory.glob("*/data_level0.bin")):
            with suppress(OSError):
                size += path.stat().st_size
        return size / READ_BYTES_PER_SECOND
