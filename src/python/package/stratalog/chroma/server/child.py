"""A stock Chroma server that runs as a child process."""

from __future__ import annotations

import fcntl
import glob
import logging
import math
import os
import re
import socket
import stat
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from http.client import HTTPException
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import httpx

from ...errors import InvalidArgumentError, LockedError
from ..wrapper.background import POLL_SECONDS
from ..wrapper.database import ServerClient
from ..wrapper.files import longest_queue

logger = logging.getLogger("stratalog")

MAX_RESTART_DELAY = 5.0
HEARTBEAT_SECONDS = 1.0
HANG_SECONDS = 10.0
"""Chroma hangs if it leaves a request unanswered for this long, or for ``timeout``, without using the CPU."""
IDLE_LOAD = 0.02
READ_BYTES_PER_SECOND = 10_000_000
INDEX_BYTES_PER_SECOND = 200_000
"""A busy Chroma also gets the time that a slow machine needs to read its files and index its queue."""
MAX_BUSY_SECONDS = 600.0

# PR_SET_PDEATHSIG (1) stops Chroma when the thread that started it dies. It is SIGTERM, because Chroma
# overwrites its indexes in place.
PROGRAM = """
import ctypes, os, signal, sys, chromadb_rust_bindings
if sys.platform == "linux":
    ctypes.CDLL(None).prctl(1, ctypes.c_ulong(signal.SIGTERM))
if os.getppid() == int(sys.argv[1]):
    chromadb_rust_bindings.cli(["chroma", "run", sys.argv[2]])
"""


@contextmanager
def run_chroma(directory: Path, config: Path | None, timeout: float) -> Iterator[Child]:
    """Run Chroma on ``directory``, restart it whenever it exits or hangs, and yield it once it listens.

    ``timeout`` bounds the waits for this process to stop, and for an earlier one to release the directory.
    """
    with ExitStack() as stack:
        directory.mkdir(parents=True, exist_ok=True)
        lock = os.open(directory, os.O_RDONLY)
        stack.callback(os.close, lock)
        _lock(lock, directory, timeout)
        _check_unused(directory)
        # A bound socket that does not listen keeps the port from being assigned to others during a restart.
        reservation = stack.enter_context(socket.socket())
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        host, port = reservation.getsockname()
        child = Child(directory, host, port, config, lock, timeout)
        running = stack.enter_context(ThreadPoolExecutor(1, "stratalog-chroma")).submit(child.run)
        stack.callback(child.stopping.set)
        while not child.started:
            if running.done():
                running.result()
            with suppress(ConnectionError), socket.create_connection((host, port)):
                child.started = True
            time.sleep(POLL_SECONDS)
        yield child


def _lock(descriptor: int, directory: Path, timeout: float) -> None:
    """Take the lock of ``lock_directory``. The child inherits it, and so holds it if it outlives its parent.

    Waiting for that child also ensures that its last request cannot overwrite later writes.
    """
    deadline, warned = time.monotonic() + timeout, False
    while True:
        with suppress(BlockingIOError):
            return fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if time.monotonic() > deadline:
            raise LockedError(
                f"another process is using the database in {directory}; `fuser {directory}` lists it",
                {"directory": str(directory), "pid": None},
            )
        if not warned:
            logger.warning("waiting for another process to release the database in %s", directory)
            warned = True
        time.sleep(POLL_SECONDS)


def _check_unused(directory: Path) -> None:
    """Raise if a process that we may inspect has the database open for writing. Chroma takes no lock."""
    files = [*directory.glob("chroma.sqlite3"), *directory.glob("*/header.bin")]
    names = {file.name for file in files}
    for link in glob.iglob("/proc/[0-9]*/fd/*") if files else ():
        with suppress(OSError):
            # A link's permissions show the descriptor's mode. In a container, the file has another path.
            is_candidate = Path(os.readlink(link)).name in names and os.lstat(link).st_mode & stat.S_IWUSR
            if is_candidate and any(file.samefile(link) for file in files):
                pid = int(link.split("/")[2])
                break
    else:
        return
    raise LockedError(
        f"process {pid} is using the database in {directory}, and two Chromas would corrupt its indexes; "
        "stop that process, or pass its URL as --upstream",
        {"directory": str(directory), "pid": pid},
    )


def _number(path: str, label: str = "") -> float:
    """Return the number after ``label`` in one of Linux's status files, or infinity."""
    with suppress(OSError):
        if match := re.search(rf"^{label}\s*(\d+)", Path(path).read_text(), re.MULTILINE):
            return int(match[1])
    return math.inf


class Child:
    """Supervises Chroma."""

    def __init__(
        self, directory: Path, host: str, port: int, config: Path | None, lock: int, timeout: float
    ) -> None:
        settings = {"PERSIST_PATH": str(directory), "LISTEN_ADDRESS": host, "PORT": str(port)}
        self.directory = directory
        self.url = f"http://{host}:{port}"
        self.starts = 0
        self.started = False
        self.stopping = threading.Event()
        self._command = [sys.executable, "-P", "-c", PROGRAM, str(os.getpid()), str(config or os.devnull)]
        self._environment = os.environ | {f"CHROMA_{name}": value for name, value in settings.items()}
        self._lock = lock
        self._timeout = timeout
        self._pid = 0
        self._hung_at = -math.inf
        self._slowness = 1.0
        """Doubles whenever a busy Chroma is restarted, in case its work was underestimated."""
        self._requests: dict[object, float] = {}
        """The monotonic time at which each unanswered request was sent."""

    def attach(self, client: ServerClient) -> None:
        """Restart Chroma if it leaves one of this client's requests unanswered."""
        server: Any = client._server
        client.child, server._make_request = self, partial(self._send, server._make_request)

    def _send(self, request: Callable[..., Any], method: str, path: str, **arguments: Any) -> Any:
        """Make a request without a timeout, because only a restart ensures that it has ended."""
        deadline = time.monotonic() + self._timeout
        while True:
            self._requests[token := object()] = time.monotonic()
            try:
                return request(method, path, **arguments)
            except httpx.TransportError:
                # A lookup loads no index, so it has not caused the restart.
                is_lookup = method == "get" and not path.endswith(("/count", "/heartbeat"))
                if not is_lookup or time.monotonic() > deadline or self.stopping.wait(POLL_SECONDS):
                    raise
            finally:
                del self._requests[token]

    def free_memory(self) -> float:
        """Estimate how many more bytes Chroma can allocate."""
        status, limits = f"/proc/{self._pid}/status", f"/proc/{self._pid}/limits"
        budgets = [
            (1024 * _number("/proc/meminfo", "MemAvailable:"), 0.0),
            (_number("/sys/fs/cgroup/memory.max"), _number("/sys/fs/cgroup/memory.stat", "anon")),
            (_number(limits, "Max address space"), 1024 * _number(status, "VmSize:")),
        ]
        return min(limit - used for limit, used in budgets if math.isfinite(used))

    def run(self) -> None:
        """Keep Chroma running until ``stopping`` is set. Raises if the first start fails."""
        delay = 0.0
        while not self.stopping.wait(delay):
            began = time.monotonic()
            try:
                outcome = f"exited with status {self._run_once()}"
            except OSError as error:
                outcome = f"could not be started: {error}"
            if self.stopping.is_set():
                return
            if not self.started:
                raise InvalidArgumentError(f"Chroma {outcome}; check its directory and configuration")
            logger.error("Chroma %s; restarting it", outcome)
            crashing = time.monotonic() - began < MAX_RESTART_DELAY
            delay = min(delay + 0.25, MAX_RESTART_DELAY) if crashing else 0.0

    def _run_once(self) -> int:
        # In its own session, Chroma does not receive the terminal's Ctrl-C before the backlog is applied.
        with subprocess.Popen(
            self._command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            env=self._environment,
            pass_fds=[self._lock],
            start_new_session=True,
        ) as process:
            self._pid = process.pid
            self.starts += 1
            try:
                self._watch(process)
            finally:
                process.terminate()
                with suppress(subprocess.TimeoutExpired):
                    process.wait(self._timeout if self.stopping.is_set() else HEARTBEAT_SECONDS)
                process.kill()
        return process.returncode

    def _watch(self, process: subprocess.Popen[bytes]) -> None:
        """Return when Chroma exits or hangs, or ``stopping`` is set."""
        checked = answered = worked = time.monotonic()
        used = waited = 0.0
        while process.poll() is None and not self.stopping.wait(POLL_SECONDS):
            if (now := time.monotonic()) < checked + HEARTBEAT_SECONDS:
                continue
            # Finding the collection that caused a hang repeats it, while the other collections wait.
            is_repeat = now < self._hung_at + 2 * HANG_SECONDS
            patience = max(0 if is_repeat else min(self._timeout, HANG_SECONDS), 2 * HEARTBEAT_SECONDS)
            before, used = used, self._cpu_seconds()
            # After a long gap, this process was suspended itself and has yet to read its replies.
            if used - before > IDLE_LOAD * (now - checked) or now - checked > patience + HEARTBEAT_SECONDS:
                worked = now
            # Time in which Chroma waits for a core is not held against it.
            waited += min(used - before, now - checked) if "R" in self._thread_states() else now - checked
            checked = now
            if not self.started or self._answers():
                answered = now
            silence = now - min([answered, *self._requests.copy().values()])
            waited, is_idle = min(waited, silence), now - worked > patience
            if now - silence > self._hung_at + MAX_BUSY_SECONDS:
                self._slowness = 1.0
            if silence > patience and (is_idle or waited > self._busy_seconds()):
                # A restart does not help with a slow disk, and could interrupt the saving of an index.
                if "D" not in self._thread_states():
                    self._hung_at = now
                    self._slowness *= 1 if is_idle else 2
                    return logger.error("Chroma has not answered for %.0f s", silence)

    def _answers(self) -> bool:
        with suppress(OSError, HTTPException), urlopen(f"{self.url}/api/v2/heartbeat", None, HEARTBEAT_SECONDS):
            return True
        return False

    def _thread_states(self) -> set[str]:
        """Return Linux's letters for the states of Chroma's threads: R is runnable, and D waits for a disk."""
        with suppress(OSError):
            paths = Path(f"/proc/{self._pid}/task").glob("*/stat")
            return {path.read_text().rpartition(") ")[2][:1] for path in paths}
        return set()

    def _cpu_seconds(self) -> float:
        try:
            fields = Path(f"/proc/{self._pid}/stat").read_text().rpartition(")")[2].split()
        except OSError:
            return time.monotonic()  # Chroma counts as busy.
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def _busy_seconds(self) -> float:
        size = 0
        for path in (self.directory / "chroma.sqlite3", *self.directory.glob("*/data_level0.bin")):
            with suppress(OSError):
                size += path.stat().st_size
        work = size / READ_BYTES_PER_SECOND + longest_queue(self.directory) / INDEX_BYTES_PER_SECOND
        return min(HANG_SECONDS + work * self._slowness, max(MAX_BUSY_SECONDS, self._timeout))
