"""Cuts the power beneath a database on a real ext4 file system, in the server and in an embedding process.

This needs root and a loop device, so pytest collects the file only if it is named on the command line.
"""

import fcntl
import os
import struct
import subprocess
import time
from contextlib import suppress
from datetime import timedelta
from functools import partial
from itertools import count
from random import Random
from shutil import rmtree

import chromadb
import numpy as np
import psutil
import pytest
from stratalog.chroma import PersistentClient

from ..conftest import wait_until
from ..server import conftest as server
from .conftest import PROCESSES, TIMEOUT, connect, kill
from .workload import FULL_SIZE

serve = server.serve

SHUTDOWN, WITHOUT_FLUSHING_THE_JOURNAL = 0x8004587D, 2
RECORDS, BATCH = 400, 20
BLOCK_BYTES = 4096


@pytest.fixture
def cut(tmp_path, data):
    """Mount a volume at ``data``, and return a function that stops a process by cutting its power."""

    def mount():
        subprocess.run(["mount", "-o", "loop", image, data], check=True)

    def unmount():
        wait_until(lambda: not subprocess.run(["umount", data], capture_output=True).returncode)

    def cut(process, random):
        (parent := psutil.Process(process.pid)).suspend()
        for child in (children := parent.children(recursive=True)):
            with suppress(psutil.NoSuchProcess):
                child.suspend()
        # The kernel may have written back any part of a file, without the file's size and time.
        for path in data.glob("cache/*/*"):
            with suppress(OSError), path.open("rb") as file:
                for start in range(0, path.stat().st_size, BLOCK_BYTES):
                    if random.random() < 0.5:
                        os.posix_fadvise(file.fileno(), start, BLOCK_BYTES, os.POSIX_FADV_DONTNEED)
        volume = os.open(data, os.O_RDONLY)
        fcntl.ioctl(volume, SHUTDOWN, struct.pack("I", WITHOUT_FLUSHING_THE_JOURNAL))
        os.close(volume)
        for child in children:
            with suppress(psutil.NoSuchProcess):
                child.kill()
        kill(process)
        unmount()
        mount()

    data.mkdir()
    (image := tmp_path / "image").touch()
    os.truncate(image, 512 << 20)
    try:
        subprocess.run(["mkfs.ext4", "-q", image], check=True)
        mount()
    except (OSError, subprocess.CalledProcessError):
        pytest.skip("power cuts need root, mkfs.ext4 and a loop device")
    yield cut
    subprocess.run(["umount", "--lazy", data], check=True)


def batch(number):
    """Return the IDs and vectors of an upsert. A vector starts with the number of its batch."""
    ids = [str((number * BATCH + index) % RECORDS) for index in range(BATCH)]
    vectors = np.random.default_rng(number).integers(99, size=(BATCH, 64)).astype("f")
    vectors[:, 0] = number
    return ids, vectors


def write(open_client, acknowledged):
    with suppress(Exception):  # The server loses its power.
        collection = open_client().get_collection("main")
        for number in count(acknowledged.value):
            collection.upsert(*batch(number), [{"batch": number}] * BATCH)
            acknowledged.value = number + 1


def create(data):
    with connect(data) as client:
        client.create_collection("main", configuration={"hnsw": {"sync_threshold": 50}})


def check(data, acknowledged):
    with connect(data) as client:
        found = client.get_collection("main").get(include=["embeddings", "metadatas"])
    last = max(metadata["batch"] for metadata in found["metadatas"])
    assert last in (acknowledged - 1, acknowledged)  # The last upsert was in flight.
    expected = {}
    for number in range(max(last - RECORDS // BATCH, 0), last + 1):
        expected |= {id: (vector.tolist(), {"batch": number}) for id, vector in zip(*batch(number))}
    assert dict(zip(found["ids"], zip(found["embeddings"].tolist(), found["metadatas"]))) == expected


@pytest.mark.parametrize("entry", ["server", "embedded"])
def test_power_cuts(entry, cut, data, spawn, serve):
    def call(*arguments):
        # A closed Chroma keeps its files open, which would prevent unmounting.
        (process := spawn(*arguments)).join(TIMEOUT)
        assert process.exitcode == 0

    call(create, data)
    acknowledged, random = PROCESSES.RawValue("q"), Random(0)
    for round in range(50 if FULL_SIZE else 8):
        if round % 5 == 4:  # The cut interrupts a fill.
            rmtree(data / "cache")
        if entry == "server":
            front = serve(linger=0.5, max_lag=0.3, history_window="1s")
            writer = spawn(write, partial(chromadb.HttpClient, "127.0.0.1", front.port), acknowledged)
        else:
            writer = spawn(write, partial(PersistentClient, data, history=timedelta(seconds=1)), acknowledged)
        target = acknowledged.value + random.randint(1, 30)
        wait_until(lambda: acknowledged.value >= target or not writer.is_alive())
        time.sleep(random.random() / 5)
        assert writer.is_alive()
        cut(front.process if entry == "server" else writer, random)
        writer.join(TIMEOUT)
        call(check, data, acknowledged.value)
