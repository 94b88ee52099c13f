"""Tests for interpreter exit and signals."""

import asyncio
import signal
import subprocess
import sys
import threading
import weakref
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
import stratalog
from stratalog import Ingest
from stratalog.errors import TimedOutError

from .conftest import TIMEOUT, service

BUSY_DAEMONS = """if True:
    import asyncio, os, sys, threading, time, numpy, stratalog

    for _ in range(int(os.environ.get("EXITS", "3")) - 1):
        if not os.fork():
            break
        assert os.wait()[1] == 0

    class SlowFinalization:
        def __del__(self, sleep=time.sleep):
            sleep(0.1)  # Lets every daemon thread ask for the GIL.

    class SlowVector:
        def __array__(self, dtype=None, copy=None):
            time.sleep(0.01)
            return numpy.ones(2)

    def slow_records():
        time.sleep(0.01)
        yield {"id": "a"}

    async def follow():
        async for _ in ingest.collection("notes").follow():
            pass

    async def gather(*coroutines):
        await asyncio.gather(*coroutines)

    def repeat(call, ignored):
        started.release()
        while True:
            try:
                call()
            except ignored:
                pass

    sys.modules["slow"] = SlowFinalization()
    ingest = stratalog.connect(sys.argv[1]) if sys.argv[1:] else stratalog.Ingest.ephemeral()
    log, started = stratalog.Log.ephemeral(), threading.Semaphore(0)
    ingest.collection("inline").subscribe(lambda _: time.sleep(0.01), stratalog.Start.NOW, inline=True)
    for call in (
        lambda: ingest.collection("notes").append(slow_records()),
        lambda: ingest.collection("inline").append([{"id": "a"}]),
        lambda: ingest.collection("notes").append([{"id": "a", "embedding": SlowVector()}]),
        lambda: ingest.collection("notes").append_columns(["a"], embeddings=[SlowVector()]),
        lambda: list(log.read(wait=True)),
        lambda: asyncio.run(gather(follow(), follow())),
        lambda: asyncio.run(ingest.collection("notes").append_async(slow_records())),
    ):
        for ignored in ((), BaseException):
            threading.Thread(target=repeat, args=(call, ignored), daemon=True).start()
            started.acquire()
    time.sleep(0.03)
"""

BLOCKED_CALLBACKS = """if True:
    import queue, sys, threading, time, stratalog

    def poll(_):
        polling.set()
        while True:
            time.sleep(0.001)

    ingest = stratalog.Ingest.open(sys.argv[1], durability="buffered")
    ingest.collection("notes").append_columns(["a", "b", "c"])
    bounded, polling = queue.Queue(1), threading.Event()
    ingest.collection("notes").subscribe(bounded.put, "queue", advance_cursor=True, max_batch_records=1).wait_for(1)
    ingest.collection("notes").subscribe(poll)
    polling.wait()
    sys.exit(7)
"""

NO_THREADS = """if True:
    import asyncio, os, resource, stratalog

    async def main(stream):
        await stream.append_async(b"first")
        if not os.fork():
            # The child has none of the threads that the first append started.
            stream = stratalog.Log.ephemeral().stream("notes")
            stream.append(b"first")
            if os.geteuid() == 0:
                os.setuid(65534)
            resource.setrlimit(resource.RLIMIT_NPROC, (0, 0))
            failed = asyncio.run(append_all(stream))
            print(len(list(stream.read())) + failed, flush=True)
            os._exit(0)
        os.wait()

    async def append_all(stream):
        results = await asyncio.gather(*(stream.append_async(b"record") for _ in range(100)), return_exceptions=True)
        errors = [result for result in results if isinstance(result, BaseException)]
        assert all("start thread" in str(error) for error in errors), errors
        return len(errors)

    asyncio.run(main(stratalog.Log.ephemeral().stream("notes")))
"""


def run(script: str, *args: object) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-W", "ignore", "-c", script, *map(str, args)]
    return subprocess.run(command, capture_output=True, text=True, timeout=600)


@contextmanager
def interrupted() -> Iterator[None]:
    """Deliver a signal while the block is running, and expect it to raise ``KeyboardInterrupt``."""
    # A timer thread that sends SIGINT could fire before the block has started.
    previous = signal.signal(signal.SIGALRM, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            signal.setitimer(signal.ITIMER_REAL, 0.1)
            yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, previous)


@pytest.mark.skipif(sys.platform != "linux", reason="RLIMIT_NPROC limits threads only on Linux")
def test_append_without_threads_is_stored_or_fails() -> None:
    result = run(NO_THREADS)
    assert result.stdout == "101\n", result.stderr


@pytest.mark.parametrize("role", ["waker", "callback"])
def test_background_thread_releases_a_function_under_the_gil(role: str) -> None:
    """Otherwise the next native call does, and a forked child can inherit the lock of the queue for that."""
    may_return, released = threading.Event(), threading.Event()

    def function(*_: object) -> None:
        may_return.wait(TIMEOUT)

    weakref.finalize(function, released.set)
    with Ingest.ephemeral() as ingest:
        notes = ingest.collection("notes")
        end = notes.append_columns(["a"])[-1]
        if role == "callback":
            notes.subscribe(function, end=end)
        else:
            follower = notes.follow()
            asyncio.run(anext(follower))
            pending = follower._pull.next(None)
            assert pending.poll(function) is None
            notes.append_columns(["b"])
        del function
        may_return.set()
        assert released.wait(TIMEOUT)


def test_daemon_threads_end_silently_at_exit(tmp_path: Path) -> None:
    def check(*args: str) -> None:
        result = run(BUSY_DAEMONS, *args)
        # An overloaded machine may reach the exit timeout.
        output = [line for line in result.stderr.splitlines() if "stopped waiting" not in line]
        assert (result.returncode, output) == (0, []), result.stderr

    check()
    with service(tmp_path) as address:
        check(address)


def test_blocked_callbacks_do_not_prevent_exit(tmp_path: Path) -> None:
    result = run(BLOCKED_CALLBACKS, tmp_path)
    assert result.returncode == 7 and "stopped waiting" in result.stderr, result.stderr
    with Ingest.open(tmp_path) as ingest:
        assert [record.id for record in ingest.collection("notes").read("queue")][-2:] == ["b", "c"]


@pytest.mark.parametrize("method", ["unsubscribe", "reset", "close"])
def test_signal_interrupts_wait_for_callback(tmp_path: Path, method: str) -> None:
    running, release = threading.Event(), threading.Event()
    ingest = Ingest.open(tmp_path)
    ingest.collection("notes").append([{"id": "a"}])
    subscription = ingest.collection("notes").subscribe(lambda _: (running.set(), release.wait(600)))
    assert running.wait(60)
    with interrupted():
        getattr(subscription if method == "unsubscribe" else ingest, method)()
    with pytest.raises(TimedOutError):
        ingest.close(timeout=0)
    Ingest.open(tmp_path).close()
    release.set()


def test_signal_interrupts_remote_calls_during_outage(tmp_path: Path) -> None:
    with service(tmp_path) as address:
        ingest = stratalog.connect(address, deadline=3600)
    for call in (
        lambda: ingest.collection("notes").append([{"id": "a"}]),
        lambda: ingest.collection("notes").subscribe(print),
        lambda: ingest.collection("notes").cursors(),
        lambda: list(ingest.collection("notes").read()),
    ):
        with interrupted():
            call()
    with suppress(TimedOutError):
        ingest.close(timeout=0)


def test_system_exit_propagates_from_inline_callback(ingest: Ingest) -> None:
    submits = {
        "blocking": lambda: ingest.collection("blocking").append([{"id": "a"}]),
        "async": lambda: asyncio.run(ingest.collection("async").append_async([{"id": "a"}])),
    }
    for name, submit in submits.items():
        with ingest.collection(name).subscribe(
            lambda _: sys.exit(3), "index", inline=True, advance_cursor=True
        ):
            with pytest.raises(SystemExit, match="3"):
                submit()
        assert ingest.collection(name).cursor("index").backlog() == 1
    with pytest.raises(SystemExit, match="4"):
        ingest.collection("blocking").subscribe(lambda _: sys.exit(4), id="backfill", inline=True)
    ingest.collection("blocking").subscribe(len, id="backfill")  # The failed call left no subscription.
