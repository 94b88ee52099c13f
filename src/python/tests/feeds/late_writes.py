"""Writes that reach a store after newer ones. ``.ci/run stores`` runs these tests."""

import itertools
import os
import signal
import threading
from contextlib import ExitStack, contextmanager

import pytest

from ..conftest import TIMEOUT, wait_until
from .pipeline import embedding
from .stores import QDRANT_SERVER, feeding, on_each_qdrant, through_service

PAUSES = 10


@contextmanager
def busy_producer(pipeline, ingest):
    """Append to two tenants until the block ends."""

    def produce():
        for n in itertools.count():
            if is_done.wait(0.02):
                return
            tenant, records = ["acme", "zenith"][n % 2], [{"id": str(n % 14), "embedding": embedding(n)}]
            with lock:
                ingest.collection(tenant).append(records)
                pipeline.expect(tenant, records)

    is_done, lock = threading.Event(), threading.Lock()
    (thread := threading.Thread(target=produce)).start()
    try:
        yield lock
    finally:
        is_done.set()
        thread.join()


def is_stopped(process):
    return os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WNOHANG) is not None


def pause_and_overtake(pipeline, directory, pauses, *flags):
    """Pause the process that writes a row, let another one delete the row or its tenant, and resume the first."""
    with ExitStack() as stack:
        ingest = stack.enter_context(pipeline.open_log())
        processes = [
            stack.enter_context(pipeline.consumer(f"--victims={directory}", *flags)) for _ in range(2)
        ]
        acme = ingest.collection("acme")
        with busy_producer(pipeline, ingest) as lock:
            for n in range(1, pauses + 1):
                acme.append([{"id": f"victim {n}"}])
                paused = wait_until(lambda: next(filter(is_stopped, processes), None))
                with lock:
                    if n == pauses // 2:
                        pipeline.delete("acme")
                    last = acme.append([{"id": f"victim {n}", "operation": "delete"}])[-1]
                acme.cursor(pipeline.kind).wait_for(last, TIMEOUT)
                paused.send_signal(signal.SIGCONT)
                wait_until((directory / f"{n} has ended").exists)
        for process in processes:
            process.terminate()
            process.wait(TIMEOUT)
    pipeline.drain()


@through_service
@pytest.mark.parametrize("kind", ["sqlite", "pgvector", "lancedb", "chroma", "plain", *QDRANT_SERVER])
def test_store_is_right_after_pauses(pipeline, tmp_path):
    pause_and_overtake(pipeline, tmp_path, PAUSES)
    assert pipeline.rows() == pipeline.model


@through_service
@pytest.mark.parametrize("kind", ["chroma", "plain"])
def test_store_is_wrong_if_the_paused_process_cannot_report_its_write(pipeline, tmp_path):
    pause_and_overtake(pipeline, tmp_path, 1, "--die-after-pause")
    assert pipeline.rows().keys() - pipeline.model.keys() == {("acme", "victim 1")}


@on_each_qdrant
@pytest.mark.parametrize("event", ["row", "row after a purge", "tenant", "tenant that is created again"])
def test_qdrant_repairs_requests_that_arrive_after_their_timeout(pipeline, event):
    delayed = []

    def time_out(*arguments, **options):
        if "deleted" not in repr(arguments):
            return send(*arguments, **options)
        store._client.batch_update_points = send
        delayed.append(lambda: send(*arguments, **options))
        raise TimeoutError

    def append(*records):
        feed.wait_for("acme", ingest.collection("acme").append(records)[-1], TIMEOUT)
        pipeline.expect("acme", records)

    with pipeline.connect() as create:
        store = create()
        send = store._client.batch_update_points
        with feeding(pipeline, store) as (ingest, feed):
            append({"id": "kept"})
            if event == "row after a purge":
                ingest.collection("acme").purge_consumed()
            for id in ("deleted first", "deleted second"):
                store._client.batch_update_points = time_out
                append({"id": id})
                append({"id": id, "operation": "delete"})
            if event.startswith("tenant"):
                ingest.collection("acme").delete()
                pipeline.model.clear()
                if event != "tenant":
                    append({"id": "new"})
                wait_until(lambda: not feed.status)
        for request in delayed:
            request()
    assert len(pipeline.rows()) == len(pipeline.model) + 2
    pipeline.drain()
    assert pipeline.rows() == pipeline.model
