"""Cuts the power beneath each store, on a real ext4 file system. The log is on another one. ``.ci/run stores`` runs this."""

import fcntl
import os
import random
import re
import struct
import subprocess
import tempfile
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import psutil
import pytest
from stratalog.errors import RepairError

from ..conftest import service, wait_until
from ..store.power_cuts import SHUTDOWN, WITHOUT_FLUSHING_THE_JOURNAL
from .conftest import postgres_server
from .pipeline import TENANTS, ChromaServer, Pipeline, embedding

AFTER_FLUSHING_THE_JOURNAL = 1
"""New files then keep their names, but not their contents."""
CUTS = int(os.environ.get("CUTS", "2"))


class Machine:
    """A store whose files, and server if it has one, lose their power together."""

    def __init__(self, stack, kind, directory):
        # PostgreSQL's user cannot enter pytest's directories.
        self.volume = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.image = directory / "image"
        self.image.touch()
        os.truncate(self.image, 512 << 20)
        try:
            subprocess.run(["mkfs.ext4", "-q", self.image], check=True)
            self.mount()
        except (OSError, subprocess.CalledProcessError):
            pytest.skip("power cuts need root, mkfs.ext4 and a loop device")
        stack.callback(subprocess.run, ["umount", "--lazy", self.volume], check=True)
        log = stack.enter_context(service(directory / "log"))
        self.pipeline = pipeline = Pipeline(kind, log, str(self.volume / "store"), directory / "backup")
        if kind == "pgvector":
            self.volume.chmod(0o777)
            pipeline.store, self.node, programs = stack.enter_context(
                postgres_server(f"TMPDIR={self.volume}")
            )
            pipeline.postgres_bin = Path(programs)
            assert Path(self.node).is_relative_to(self.volume)
            for setting in ["fsync = on", "synchronous_commit = off", "wal_writer_delay = '10s'"]:
                pipeline.psql(f"--command=alter system set {setting}")
            pipeline.psql("--command=select pg_reload_conf()")
        elif kind == "chroma":
            pipeline.chroma = stack.enter_context(closing(ChromaServer(self.volume / "store")))
            pipeline.store = pipeline.chroma.url
        os.sync()

    def mount(self):
        subprocess.run(["mount", "-o", "loop", self.image, self.volume], check=True)

    def servers(self):
        if self.pipeline.kind == "pgvector":
            pid = (Path(self.node).parent / "node1/data/postmaster.pid").read_text().split()[0]
            return [server := psutil.Process(int(pid)), *server.children()]
        return [psutil.Process(self.pipeline.chroma.process.pid)] if self.pipeline.chroma else []

    def cut(self, consumer, mode):
        processes = [psutil.Process(consumer.pid), *self.servers()]
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.suspend()
        descriptor = os.open(self.volume, os.O_RDONLY)
        fcntl.ioctl(descriptor, SHUTDOWN, struct.pack("I", mode))
        os.close(descriptor)
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        wait_until(
            lambda: not subprocess.run(["umount", self.volume], check=False, capture_output=True).returncode
        )
        self.mount()
        if self.pipeline.kind == "pgvector":
            # The server refuses to start while its predecessor's process ID exists.
            wait_until(lambda: not any(process.is_running() for process in processes[1:]))
            subprocess.run([self.node, "start", "1"], check=True)
        elif self.pipeline.chroma:
            self.pipeline.chroma.process.wait()
            self.pipeline.chroma.start()


@pytest.fixture
def machine(kind, tmp_path):
    with ExitStack() as stack:
        yield Machine(stack, kind, tmp_path)


@pytest.mark.parametrize("kind", ["sqlite", "pgvector", "qdrant", "lancedb"])
def test_store_keeps_what_the_log_has_purged(machine):
    pipeline, rng = machine.pipeline, random.Random(1)
    for round in range(CUTS):
        with pipeline.consumer() as consumer, pipeline.open_log() as ingest:
            pipeline.produce(rng, round)
            pipeline.wait_until_consumed(consumer)
            for tenant in TENANTS:
                ingest.collection(tenant).purge_consumed()
            machine.cut(consumer, WITHOUT_FLUSHING_THE_JOURNAL)
        assert pipeline.rows() == pipeline.model
    pipeline.drain()


def follow_remedy(pipeline):
    """Do what the store's error says, if it has one, and return whether it had."""
    try:
        with pipeline.connect() as create:
            store = create()
            for tenant in TENANTS:
                store.search(tenant, embedding(1))
    except RepairError as error:
        if pipeline.kind == "chroma":
            assert "start it with an empty one" in str(error)
            pipeline.lose_store()
        else:
            for path in re.findall(r"'([^']*manifest)'", str(error)):
                os.remove(path)
        return True
    return False


@pytest.mark.parametrize("kind", ["sqlite", "pgvector", "qdrant", "lancedb", "chroma"])
def test_busy_store_is_right_or_names_the_remedy(machine):
    pipeline, rng = machine.pipeline, random.Random(2)
    for round in range(CUTS):
        with pipeline.consumer() as consumer, pipeline.open_log() as ingest:
            pipeline.produce(rng, round)
            pipeline.wait_until_consumed(consumer)
            records = [{"id": str(n), "embedding": embedding(n + round)} for n in range(300)]
            for record in records[: rng.randrange(20, 300)]:
                ingest.collection("acme").append([record])
                pipeline.expect("acme", [record])
            machine.cut(consumer, rng.choice([AFTER_FLUSHING_THE_JOURNAL, WITHOUT_FLUSHING_THE_JOURNAL]))
        follow_remedy(pipeline)
        pipeline.drain()
        assert pipeline.rows() == pipeline.model


@pytest.mark.parametrize("kind", ["lancedb", "chroma"])
def test_remedy_repairs_a_database_that_has_not_synced_its_files(machine):
    pipeline = machine.pipeline
    pipeline.run_with_kills(0)
    # Chroma writes its index once it has a thousand rows.
    records = [{"id": str(n), "embedding": embedding(n)} for n in range(1100)]
    with pipeline.open_log() as ingest:
        ingest.collection("acme").append(records)
    pipeline.expect("acme", records)
    with pipeline.consumer(*["--pause=sync"] * (pipeline.kind == "lancedb")) as consumer:
        if pipeline.kind == "lancedb":
            os.waitid(os.P_PID, consumer.pid, os.WSTOPPED)
        else:
            pipeline.wait_until_consumed(consumer)
        machine.cut(consumer, AFTER_FLUSHING_THE_JOURNAL)
    assert follow_remedy(pipeline)
    pipeline.drain()
    assert pipeline.rows() == pipeline.model
