"""Tests for closing, reconnecting, and logs that are never closed explicitly."""

import gc
import subprocess
import sys
from pathlib import Path

import pytest
import stratalog
from stratalog import Ingest, errors

from .conftest import service

UNREFERENCED_LOG_SCRIPT = """if True:
    import gc, sys, time, stratalog
    seen = []
    def index(records):
        time.sleep(0.001)
        seen.extend(records.ids)
    def start(name):
        ingest = stratalog.Ingest.open(sys.argv[1] + name)
        ingest.collection("notes").append_columns([str(k) for k in range(200)])
        return ingest.collection("notes").subscribe(index, max_batch_records=1)
    start("a")
    gc.collect()
    deadline = time.monotonic() + 60
    while len(seen) < 200 and time.monotonic() < deadline:
        time.sleep(0.01)
    assert seen == [str(k) for k in range(200)], len(seen)
    subscription = start("b")  # Still delivering when the process exits.
"""


def test_subscription_keeps_log_open_until_exit(tmp_path: Path) -> None:
    result = subprocess.run(
        [sys.executable, "-c", UNREFERENCED_LOG_SCRIPT, str(tmp_path / "log")], capture_output=True, text=True
    )
    assert (result.returncode, result.stderr) == (0, "")


def test_unreferenced_log_closes_after_last_unsubscribe(tmp_path: Path) -> None:
    ingest = Ingest.open(tmp_path)
    with ingest.collection("notes").subscribe(lambda _: None):
        pass
    del ingest
    gc.collect()
    Ingest.open(tmp_path).close()


def test_connection_survives_restart_but_rejects_different_log(tmp_path: Path) -> None:
    with service(tmp_path / "log") as address:
        ingest = stratalog.connect(address)
        (saved,) = ingest.collection("notes").append([{"id": "a"}])
    listen = address.removeprefix("http://")
    with ingest:
        with service(tmp_path / "log", listen):
            assert len(list(ingest.collection("notes").read())) == 1
        with service(tmp_path / "other", listen):
            with pytest.raises(errors.DivergedError):
                list(ingest.collection("notes").read(saved))
            with pytest.raises(errors.DivergedError):
                ingest.collection("notes").append([{"id": "b"}])
