"""Tests that asynchronous calls neither block the event loop nor need a thread each."""

import asyncio
import subprocess
import sys
import threading
from pathlib import Path

import stratalog
from stratalog import Ingest


def test_concurrent_submits_spawn_no_threads(tmp_path: Path) -> None:
    async def submit_all(ingest: Ingest) -> list[range]:
        return await asyncio.gather(*(ingest.submit_async("notes", [{"id": str(k)}]) for k in range(500)))

    with Ingest.open(tmp_path) as ingest:
        before = threading.active_count()
        ranges = asyncio.run(submit_all(ingest))
        assert sorted(seq_id for seq_ids in ranges for seq_id in seq_ids) == list(range(1, 501))
        assert threading.active_count() == before


def test_submit_waits_when_queue_is_full(tmp_path: Path) -> None:
    async def submit_all(ingest: Ingest) -> list[range]:
        records = [{"id": "a", "document": "x" * 100_000}]
        return await asyncio.gather(*(ingest.submit_async("notes", records) for _ in range(200)))  # type: ignore[arg-type]

    with Ingest.open(tmp_path, queue_bytes=1 << 20, max_batch_bytes=1 << 20) as ingest:
        assert len({seq_ids[0] for seq_ids in asyncio.run(submit_all(ingest))}) == 200


def test_follow_yields_existing_then_new_records(ingest: Ingest) -> None:
    async def run() -> list[str]:
        await ingest.submit_async("notes", [{"id": "a"}])

        async def submit_later() -> None:
            await asyncio.sleep(0.02)
            await ingest.submit_columns_async("notes", ["b", "c"])

        task = asyncio.create_task(submit_later())
        seen: list[str] = []
        async for records in ingest.follow("notes"):
            seen += records.ids
            if len(seen) == 3:
                break
        await task
        return seen

    assert asyncio.run(run()) == ["a", "b", "c"]


def test_cancelled_follow_loses_no_records(ingest: Ingest) -> None:
    async def run() -> list[str]:
        follow = ingest.follow("notes", max_batch_records=1)
        try:
            await asyncio.wait_for(anext(follow), 0.02)
        except TimeoutError:
            pass
        await ingest.submit_async("notes", [{"id": "a"}])
        return (await anext(ingest.follow("notes"))).ids

    assert asyncio.run(run()) == ["a"]


def test_await_works_in_forked_child() -> None:
    program = """if True:
        import asyncio, os, sys, stratalog
        async def wait():
            with stratalog.Ingest.ephemeral() as ingest:
                await asyncio.gather(anext(ingest.follow("c")), ingest.submit_async("c", [{"id": "a"}]))
        asyncio.run(wait())
        child = os.fork()
        asyncio.run(asyncio.wait_for(wait(), 30))
        if child:
            sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
    """
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


def test_append_async(tmp_path: Path) -> None:
    async def run(log: stratalog.Log) -> range:
        return await log.append_async("events", [b"a", b"b"])

    with stratalog.Log.open(tmp_path) as log:
        assert asyncio.run(run(log)) == range(1, 3)
