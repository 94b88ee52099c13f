"""Tests that asynchronous calls neither block the event loop nor need a thread each."""

import asyncio
import os
import subprocess
import sys
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from urllib.parse import urlsplit
from uuid import uuid4

import pytest
import stratalog
from stratalog import Ingest
from stratalog.errors import OffsetConflictError, RetryError

from .conftest import service


async def start_proxy(
    address: Callable[[], str], forwards: Callable[[bytes, bool], Awaitable[bool]]
) -> tuple[asyncio.Server, str]:
    """Return a TCP proxy and its URL. ``forwards(data, is_response)`` can delay data or end its connection."""

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, is_response: bool) -> None:
        with suppress(ConnectionError), closing(writer):
            while (data := await reader.read(1 << 16)) and await forwards(data, is_response):
                writer.write(data)

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(ConnectionError), closing(writer):
            url = urlsplit(address())
            server_reader, server_writer = await asyncio.open_connection(url.hostname, url.port)
            await asyncio.gather(copy(reader, server_writer, False), copy(server_reader, writer, True))

    proxy = await asyncio.start_server(relay, "127.0.0.1", 0)
    return proxy, f"http://127.0.0.1:{proxy.sockets[0].getsockname()[1]}"


@pytest.mark.skipif(sys.platform != "linux", reason="counts native threads in /proc")
def test_appends_wait_for_a_full_queue_without_a_thread_each(tmp_path: Path) -> None:
    async def run(notes: stratalog.Collection) -> None:
        before = len(os.listdir("/proc/self/task"))
        appends = asyncio.gather(
            *(notes.append_async([{"id": "a", "document": "x" * 100_000}]) for _ in range(200))
        )
        await asyncio.sleep(0)
        assert len(os.listdir("/proc/self/task")) < before + 20
        assert len({seq_ids[0] for seq_ids in await appends}) == 200

    with Ingest.open(tmp_path, queue_bytes=1 << 20, max_batch_bytes=1 << 20) as ingest:
        asyncio.run(run(ingest.collection("notes")))


def test_follow_yields_existing_then_new_records(ingest: Ingest) -> None:
    async def run() -> list[str]:
        await ingest.collection("notes").append_async([{"id": "a"}])

        async def submit_later() -> None:
            await asyncio.sleep(0.02)
            await ingest.collection("notes").append_columns_async(["b", "c"])

        task = asyncio.create_task(submit_later())
        seen: list[str] = []
        async for records in ingest.collection("notes").follow():
            seen += records.ids
            if len(seen) == 3:
                break
        await task
        return seen

    assert asyncio.run(run()) == ["a", "b", "c"]


def test_await_works_in_forked_child() -> None:
    program = """if True:
        import asyncio, os, sys, stratalog
        async def wait():
            with stratalog.Ingest.ephemeral() as ingest:
                await asyncio.gather(anext(ingest.collection("c").follow()), ingest.collection("c").append_async([{"id": "a"}]))
        asyncio.run(wait())
        child = os.fork()
        asyncio.run(asyncio.wait_for(wait(), 30))
        if child:
            sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
    """
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


def test_append_async(tmp_path: Path) -> None:
    async def run(log: stratalog.Log) -> range:
        return await log.stream("events").append_async([b"a", b"b"])

    with stratalog.Log.open(tmp_path) as log:
        assert list(asyncio.run(run(log))) == [log.committed - 1, log.committed]


def test_appends_keep_their_order_under_backpressure(tmp_path: Path) -> None:
    async def run() -> list[range]:
        async with stratalog.Log.open(tmp_path, queue_bytes=1 << 16) as log:
            # A small batch could overtake a large one that is waiting for capacity.
            events = log.stream("events")
            appends = asyncio.gather(*(events.append_async(bytes(k % 2 << 14)) for k in range(199)))
            await asyncio.sleep(0)
            blocking = events.append(b"last")
            return [*await appends, blocking]

    # The SeqIds need not be consecutive, because the log may write a control record between two batches.
    firsts = [seq_ids[0] for seq_ids in asyncio.run(run())]
    assert firsts == sorted(set(firsts))


@pytest.mark.parametrize("backend", ["directory", "postgres"])
def test_appends_without_a_deadline_wait_out_an_outage(backend: str, tmp_path: Path) -> None:
    """Responses are lost, and then the service stops. More batches wait than the client can hold."""
    if backend == "postgres" and "TEST_POSTGRES" not in os.environ:
        pytest.skip("set TEST_POSTGRES to the URL of a server")
    log = tmp_path if backend == "directory" else f"{os.environ['TEST_POSTGRES']}?schema=s{uuid4().hex}"

    async def run(services: ExitStack) -> list[str]:
        address, is_lossy, has_lost = services.enter_context(service(log)), False, asyncio.Event()

        async def forwards(_: bytes, is_response: bool) -> bool:
            if is_lost := is_response and is_lossy:
                has_lost.set()
            return not is_lost

        proxy, proxied = await start_proxy(lambda: address, forwards)
        async with await asyncio.to_thread(stratalog.connect, proxied, deadline=None) as ingest:
            notes = ingest.collection("notes")
            await notes.append_async([{"id": "0"}])
            is_lossy = True
            async with asyncio.timeout(120), asyncio.TaskGroup() as tasks:
                for n in range(1, 1500):
                    tasks.create_task(notes.append_async([{"id": str(n)}]))
                await has_lost.wait()
                await asyncio.to_thread(services.close)
                address, is_lossy = await asyncio.to_thread(services.enter_context, service(log)), False
            ids = await asyncio.to_thread(lambda: [record.id for record in notes.read()])
        proxy.close()
        return ids

    with ExitStack() as services:
        assert asyncio.run(run(services)) == [str(n) for n in range(1500)]


def test_cancelled_submits_do_not_reorder_others(ingest: Ingest) -> None:
    async def run() -> None:
        submits = (ingest.collection("notes").append_async([{"id": str(k)}]) for k in range(100))
        tasks = list(map(asyncio.create_task, submits))
        await asyncio.sleep(0)
        for task in tasks[::2]:
            task.cancel()
        await asyncio.gather(*tasks[1::2])

    asyncio.run(run())
    written = [int(record.id) for record in ingest.collection("notes").read()]
    assert written == sorted({*written, *range(1, 100, 2)})


@pytest.mark.parametrize("deletes", [False, True])
def test_cancelled_submit_does_not_follow_a_later_write(deletes: bool, tmp_path: Path) -> None:
    async def run(address: str) -> list[str]:
        is_held, resume = asyncio.Event(), asyncio.Event()

        async def forwards(data: bytes, _: bool) -> bool:
            if b"abandoned" in data:
                is_held.set()
                await resume.wait()
            return True

        proxy, proxied = await start_proxy(lambda: address, forwards)
        with stratalog.connect(address) as direct:
            async with await asyncio.to_thread(stratalog.connect, proxied) as delayed:
                submit = asyncio.create_task(delayed.collection("notes").append_async([{"id": "abandoned"}]))
                await is_held.wait()
                with pytest.raises(TimeoutError):
                    async with asyncio.timeout(0):
                        await submit
                direct.collection("notes").append([{"id": "later"}])
                if deletes:
                    direct.collection("notes").delete()
                resume.set()
            proxy.close()
            return [record.id for record in direct.collection("notes").read()]

    with service(tmp_path) as address:
        written = asyncio.run(run(address))
    assert written == ([] if deletes else ["later"])


@pytest.mark.parametrize("barrier", ["delete", "close"])
def test_barriers_cover_submits_that_have_started(ingest: Ingest, barrier: str) -> None:
    async def run() -> None:
        tasks = [
            asyncio.create_task(ingest.collection("notes").append_async([{"id": str(k)}])) for k in range(300)
        ]
        await asyncio.sleep(0)
        if barrier == "close":
            ingest.close()
        else:
            ingest.collection("notes").delete()
        await asyncio.gather(*tasks)

    asyncio.run(run())
    assert barrier == "close" or list(ingest.collection("notes").read()) == []


def test_follow_continues_after_timeouts(ingest: Ingest) -> None:
    async def run() -> list[str]:
        follow, seen = ingest.collection("notes").follow(end=last, max_batch_records=1), []
        while len(seen) < 20:
            try:
                async with asyncio.timeout(0):
                    seen += (await anext(follow)).ids
            except TimeoutError:
                await asyncio.sleep(0.001)
        assert await anext(follow, None) is None
        return seen

    ids = [str(k) for k in range(20)]
    last = ingest.collection("notes").append_columns(ids)[-1]
    assert asyncio.run(run()) == ids


def test_follow_from_now_sees_the_next_submit(ingest: Ingest) -> None:
    async def run() -> list[str]:
        first = anext(ingest.collection("notes").follow(stratalog.Start.NOW))
        return (await asyncio.gather(first, ingest.collection("notes").append_async([{"id": "new"}])))[0].ids

    ingest.collection("notes").append([{"id": "old"}])
    assert asyncio.run(run()) == ["new"]


def test_inline_callback_does_not_block_the_loop(ingest: Ingest) -> None:
    async def run() -> None:
        loop, seen = asyncio.get_running_loop(), []

        def consume(records: stratalog.Records) -> None:
            seen.extend(asyncio.run_coroutine_threadsafe(asyncio.sleep(0, records.ids), loop).result(60))

        ingest.collection("notes").subscribe(consume, inline=True)
        await ingest.collection("notes").append_async([{"id": "a"}])
        assert seen == ["a"]

    asyncio.run(run())


def test_outage_does_not_block_the_loop(tmp_path: Path) -> None:
    async def run() -> None:
        with service(tmp_path) as address:
            ingest = stratalog.connect(address, deadline=600)
            (first,) = ingest.collection("notes").append([{"id": "a"}])
            started, new = ingest.collection("notes").follow(), ingest.collection("notes").follow(first)
            await anext(started)
            ingest.collection("notes").append([{"id": "b"}])
        for call in (anext(started), anext(new), ingest.collection("other").append_async([{"id": "a"}])):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(call, 0.05)
        with service(tmp_path, address.removeprefix("http://")), ingest:
            assert (await anext(started)).ids == (await anext(new)).ids == ["b"]

    asyncio.run(run())


@pytest.mark.parametrize("durability", ["sync", "buffered"])
@pytest.mark.parametrize("barrier", ["log.sync(); os._exit(0)", "log.close(); os._exit(0)", "pass"])
def test_barrier_covers_queued_appends(barrier: str, durability: str, tmp_path: Path) -> None:
    program = f"""if True:
        import asyncio, os, stratalog
        log = stratalog.Log.open(".", queue_bytes=1 << 16, durability={durability!r})
        async def start():
            tasks = [asyncio.create_task(log.stream("events").append_async(bytes(1 << 14))) for _ in range(300)]
            await asyncio.sleep(0)
            {barrier}
            return tasks
        tasks = asyncio.new_event_loop().run_until_complete(start())
    """
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True, timeout=60)
    with stratalog.Log.open(tmp_path) as log:
        assert sum(1 for _ in log.stream("events").read()) == 300


@pytest.mark.parametrize("barrier", ["sync", "close", "async with"])
def test_barrier_fails_if_an_append_in_progress_fails(barrier: str, tmp_path: Path) -> None:
    async def run(log: stratalog.Log) -> bool:
        tasks = [asyncio.create_task(log.stream("events").append_async(bytes(1 << 14))) for _ in range(50)]
        tasks.append(asyncio.create_task(log.stream("events").append_async(b"late", next_offset=1)))
        failed_at_once, raised = [], True
        asyncio.get_running_loop().call_soon(lambda: failed_at_once.append(tasks[-1].done()))
        with suppress(OffsetConflictError):
            if barrier == "async with":
                await log.__aexit__(None, None, None)
            else:
                await asyncio.sleep(0)
                getattr(log, barrier)()
            raised = False
        assert failed_at_once == [not raised]
        *written, failed = await asyncio.gather(*tasks, return_exceptions=True)
        assert all(isinstance(seq_ids, range) for seq_ids in written)
        assert isinstance(failed, OffsetConflictError)
        return raised

    # If the queue happens to have room, the append fails before the barrier and is not in progress.
    for attempt in range(100):
        with stratalog.Log.open(tmp_path / str(attempt), queue_bytes=1 << 16) as log:
            if asyncio.run(run(log)):
                return
    pytest.fail("the append never had to wait")


@pytest.mark.parametrize("asynchronous", [False, True])
def test_leaving_a_block_finishes_its_submits(asynchronous: bool, ingest: Ingest) -> None:
    async def run() -> list[range]:
        submits = (ingest.collection("notes").append_async([{"id": str(k)}]) for k in range(100))
        if asynchronous:
            async with ingest:
                tasks = list(map(asyncio.create_task, submits))
        else:
            with ingest:
                tasks = list(map(asyncio.create_task, submits))
                await asyncio.sleep(0)
        return await asyncio.gather(*tasks)

    assert len({seq_ids[0] for seq_ids in asyncio.run(run())}) == 100


def test_close_fails_if_a_submit_is_stalled(tmp_path: Path) -> None:
    async def run() -> None:
        with service(tmp_path) as address:
            ingest = stratalog.connect(address, deadline=600)
        task = asyncio.create_task(ingest.collection("notes").append_async([{"id": "a"}]))
        await asyncio.sleep(0)
        with pytest.raises(stratalog.Error) as raised:
            ingest.close(0.05)
        assert not isinstance(raised.value, RetryError)
        task.cancel()

    asyncio.run(run())
