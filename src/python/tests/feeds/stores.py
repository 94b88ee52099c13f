"""The example programs that feed pgvector, Qdrant and LanceDB. ``.ci/run stores`` runs these tests."""

import math
import os
import random
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from uuid import uuid4

import pytest
from stratalog import SparseVector

from ..conftest import TIMEOUT, service, wait_until
from .pipeline import EXAMPLES, READERS, ROOT, TENANTS, Pipeline, embedding

KILLS = int(os.environ.get("KILLS", 30))

each_store = pytest.mark.parametrize("kind", READERS)
each_log = pytest.mark.parametrize("log", ["directory", "service"])
through_service = pytest.mark.parametrize("log", ["service"])


@pytest.fixture
def postgres() -> Iterator[list[str]]:
    """Start a server with pgvector, and yield its URL and the script that stops and starts it."""
    script = 'echo "$TEST_POSTGRES" "$TEST_CLUSTER/node"; exec cat'
    command = ["env", "TEST_SERVER=pgvector", ROOT / "src/postgres/cluster", "--one", "sh", "-c", script]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as cluster:
        yield cluster.stdout.readline().strip().split(" ", 1)


@pytest.fixture
def pipeline(kind: str, log: str, request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Pipeline]:
    store = request.getfixturevalue("postgres")[0] if kind == "pgvector" else str(tmp_path / "store")
    with ExitStack() as stack:
        location = stack.enter_context(service(tmp_path / "log")) if log == "service" else str(tmp_path / "log")
        yield Pipeline(kind, location, store)


@each_store
@each_log
def test_sample_is_loaded_and_searched(pipeline: Pipeline) -> None:
    sample = ROOT / "tests/data/debian-packages-minilm-1000.jsonl.gz"
    command = [sys.executable, EXAMPLES / f"feed_{pipeline.kind}.py", pipeline.log, pipeline.store, sample]
    for _ in range(2):
        result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT)
        assert (result.returncode, result.stderr) == (0, "")
        assert result.stdout.startswith("libkf5i18n-dev is similar to ['libkf5i18n-dev', '")
    assert len(pipeline.rows()) == 1000


@each_store
@each_log
def test_store_is_right_after_kills(pipeline: Pipeline) -> None:
    pipeline.run_with_kills(KILLS)
    assert pipeline.rows() == pipeline.model
    assert pipeline.dead_letters() == []


@each_store
@each_log
def test_store_without_seq_ids_is_wrong_after_kills(pipeline: Pipeline) -> None:
    pipeline.run_with_kills(4, "--forget-seq-ids")
    assert pipeline.rows() != pipeline.model


@each_store
@pytest.mark.parametrize("log", ["directory"])
def test_unusual_records_are_stored_or_become_dead_letters(pipeline: Pipeline) -> None:
    everywhere = list(READERS)
    # Each case has a record's fields, and the stores that must refuse it.
    cases: list[tuple[dict[str, Any], list[str]]] = [
        ({"embedding": [math.nan, *embedding(1)[1:]]}, everywhere),
        ({"embedding": [math.inf, *embedding(1)[1:]]}, everywhere),
        ({"embedding": [1.0]}, everywhere),
        ({"embedding": []}, everywhere),
        ({"embedding": [0.0] * len(embedding(1))}, []),
        ({"metadata": {"x": math.inf}}, ["pgvector", "qdrant"]),
        ({"document": "a\0"}, ["pgvector"]),
        ({"metadata": {"\\\0": 1}}, ["pgvector"]),
        ({"id": "\0"}, ["pgvector"]),
        ({"id": random.Random(1).randbytes(2000).hex()}, ["pgvector"]),
        ({"id": "'\"\\u0000%s\n", "document": r"\u0000", "metadata": {"": 2**63 - 1}}, []),
    ]
    refused = []
    with pipeline.open_log() as ingest:
        acme = ingest.collection("acme")
        for n, (fields, stores) in enumerate(cases):
            # The next record overwrites a bad field, which must not make this one acceptable.
            records = [{"id": str(n), "uri": "first"} | fields, {"id": str(n), "embedding": embedding(n)}]
            seq_ids = acme.append(records)
            if pipeline.kind in stores:
                refused.append(f"{pipeline.kind}/acme/{seq_ids[0]}")
                del records[0]
            pipeline.expect("acme", records)
        deletion = [{"id": "gone"}, {"id": "gone", "operation": "delete", "embedding": [], "document": "\0"}]
        acme.append(deletion)
        acme.append([{"id": "sparse", "metadata": {"x": SparseVector([1], [0.5])}}])
        pipeline.expect("acme", [{"id": "sparse", "metadata": {"x": vars(SparseVector([1], [0.5]))}}])
    pipeline.drain()
    assert pipeline.dead_letters() == refused
    assert pipeline.rows() == pipeline.model


@each_store
@pytest.mark.parametrize("log", ["directory"])
def test_rows_keep_their_key_when_the_log_learns_a_name(pipeline: Pipeline) -> None:
    by_id = [{"id": "a"}, {"id": "b", "document": "old"}]
    by_name = [{"id": "a", "operation": "delete"}, {"id": "b", "document": "new"}]
    for records in (by_id, by_name):
        with pipeline.open_log() as ingest:
            acme = ingest.collection("acme")
            (ingest.collection(acme.id) if records is by_id else acme).append(records)
        pipeline.expect("acme", records)
        pipeline.drain()
    assert pipeline.rows() == pipeline.model


@contextmanager
def outage(pipeline: Pipeline, request: pytest.FixtureRequest) -> Iterator[None]:
    if pipeline.kind == "pgvector":
        _, node = request.getfixturevalue("postgres")
        subprocess.run([node, "stop", "1"], check=True)
        yield
        subprocess.run([node, "start", "1"], check=True)
    else:
        store = Path(pipeline.store)
        moved = store.rename(store.with_name("moved"))
        store.touch()
        yield
        store.unlink()
        moved.rename(store)


@each_store
@through_service
def test_outage_adds_no_dead_letters(pipeline: Pipeline, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    records = [{"id": str(n), "embedding": embedding(n), "document": str(n)} for n in range(1000)]
    bad = {
        100: {"document": "a\0b"} if pipeline.kind == "pgvector" else {"embedding": []},
        550: {"embedding": [math.nan, *embedding(1)[1:]]},
        900: {"embedding": [1.0, 2.0]},
    }
    pipeline.expect("acme", [record for n, record in enumerate(records) if n not in bad])
    records = [record | bad.get(n, {}) for n, record in enumerate(records)]
    errors = tmp_path / "errors"
    with pipeline.open_log() as ingest, errors.open("w") as stderr, pipeline.consumer(stderr=stderr) as consumer:
        seq_ids = list(ingest.collection("acme").append(records[:500]))
        pipeline.wait_until_consumed(consumer)
        with outage(pipeline, request):
            seq_ids += ingest.collection("acme").append(records[500:])
            # The logger has already reported the other tenant, and omits its failures for a while.
            ingest.collection("zenith").append(records[:1])
            pipeline.expect("zenith", records[:1])
            wait_until(lambda: 'failed for collection "zenith"' in errors.read_text())
        pipeline.wait_until_consumed(consumer)
    assert pipeline.dead_letters() == [f"{pipeline.kind}/acme/{seq_ids[n]}" for n in bad]
    assert pipeline.rows() == pipeline.model


def edited_example(kind: str, old: str, new: str) -> Any:
    """Return the functions of an example in which a user has changed a constant."""
    names: dict[str, Any] = {"__name__": "example"}
    exec((EXAMPLES / f"feed_{kind}.py").read_text().replace(old, new), names)
    return SimpleNamespace(**names)


@each_store
@pytest.mark.parametrize("log", ["directory"])
def test_table_of_another_dimension_adds_no_dead_letters(pipeline: Pipeline) -> None:
    pipeline.produce(random.Random(1), 0)
    pipeline.drain()
    example = edited_example(pipeline.kind, "DIMENSIONS = 384", "DIMENSIONS = 2")
    store = example.open_store(pipeline.store)
    with pipeline.open_log() as ingest, example.subscribe(ingest, store) as consumer:
        ingest.collection("acme").append([{"id": "new", "embedding": [1.0, 0.0]}])
        wait_until(lambda: any(progress.state == "retrying" for progress in consumer.status))
    if pipeline.kind != "lancedb":
        store.close()
    assert pipeline.dead_letters() == []


@pytest.mark.parametrize(("kind", "log"), [("qdrant", "directory")])
def test_full_qdrant_adds_no_dead_letters(pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch) -> None:
    from httpx import Headers
    from qdrant_client.http.exceptions import UnexpectedResponse

    def refuse(*arguments: object, **options: object) -> None:
        """Answer as a server in strict mode does when a collection has reached its size limit."""
        raise UnexpectedResponse(400, "Bad Request", b"the storage limit has been reached", Headers())

    example = edited_example("qdrant", "", "")
    client = example.open_store(pipeline.store)
    monkeypatch.setattr(client, "upsert", refuse)
    pipeline.produce(random.Random(1), 0)
    with closing(client), pipeline.open_log() as ingest, example.subscribe(ingest, client) as consumer:
        wait_until(lambda: any(progress.state == "retrying" for progress in consumer.status))
    pipeline.drain()
    assert pipeline.dead_letters() == []
    assert pipeline.rows() == pipeline.model


@pytest.mark.parametrize(("kind", "log"), [("qdrant", "directory")])
def test_batch_that_is_too_large_for_qdrant_is_split(pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch) -> None:
    from httpx import Headers
    from qdrant_client.http.exceptions import UnexpectedResponse

    example = edited_example("qdrant", "", "")
    client = example.open_store(pipeline.store)
    upsert = client.upsert

    def upsert_few(name: str, points: list[Any], **options: object) -> None:
        if len(points) > 4:
            raise UnexpectedResponse(400, "Bad Request", b"JSON payload is larger than allowed", Headers())
        upsert(name, points, **options)

    monkeypatch.setattr(client, "upsert", upsert_few)
    pipeline.produce(random.Random(1), 0)
    with closing(client), pipeline.open_log() as ingest, example.subscribe(ingest, client):
        wait_until(lambda: not any(ingest.collection(name).cursor("qdrant").backlog() for name in TENANTS))
    assert pipeline.dead_letters() == []
    assert pipeline.rows() == pipeline.model


def test_call_to_a_frozen_postgresql_times_out(postgres: list[str]) -> None:
    import psycopg

    example = edited_example("pgvector", "TIMEOUT_SECONDS = 30", "TIMEOUT_SECONDS = 2")
    with example.open_store(postgres[0]) as pool, ExitStack() as stack:
        pool.wait()
        with pytest.raises(psycopg.OperationalError), example.transaction(pool) as connection:
            stack.callback(os.kill, connection.info.backend_pid, signal.SIGCONT)
            os.kill(connection.info.backend_pid, signal.SIGSTOP)
            connection.execute("select 1")
        assert example.search(pool, str(uuid4()), embedding(1)) == []
