"""A log of bytes, its directory, and what an operator does with it."""

import os
import pickle
import signal
import subprocess
import sys
import threading
from pathlib import Path

import numpy as np
import pytest
import stratalog
from stratalog import Log, errors


def payloads(log: Log, *where: object, **options: object) -> list[bytes]:
    return [record.payload for record in log.read(*where, **options)]  # type: ignore[arg-type]


def test_what_was_appended_is_there_after_a_restart(tmp_path: Path) -> None:
    with Log.open(tmp_path / "log") as log:
        assert log.append("events", [b"a", b"b"]) == range(1, 3)
        assert log.append("others", b"c") == range(3, 4)
    with Log.open(tmp_path / "log") as log:
        assert payloads(log) == [b"a", b"b", b"c"]
        assert payloads(log, "events") == [b"a", b"b"]
        assert payloads(log, "events", 1) == [b"b"]
        assert payloads(log, None, 0, 2) == [b"a", b"b"]


def test_a_log_says_what_is_in_it_and_syncs_when_asked(tmp_path: Path) -> None:
    with Log.open(tmp_path / "log", durability="buffered") as log:
        log.append("events", [b"a", b"b"])
        log.sync()
        assert list(log.stream_names().values()) == ["events"]
        stat = log.stat()
        assert stat["durable"] == stat["committed"] == 2


def test_what_was_acknowledged_survives_a_kill(tmp_path: Path) -> None:
    program = """if True:
        import os, signal, sys, stratalog
        log = stratalog.Log.open(sys.argv[1])
        for k in range(50):
            log.append("events", str(k).encode())
        os.kill(os.getpid(), signal.SIGKILL)
    """
    killed = subprocess.run([sys.executable, "-c", program, str(tmp_path / "log")])
    assert killed.returncode == -signal.SIGKILL
    with Log.open(tmp_path / "log") as log:
        assert payloads(log) == [str(k).encode() for k in range(50)]


def test_a_log_that_nobody_closes_is_closed_at_the_end_of_the_process(tmp_path: Path) -> None:
    program = """if True:
        import sys, stratalog
        ingest = stratalog.Ingest.open(sys.argv[1], durability="buffered")
        ingest.subscribe("notes", lambda records: None)
        ingest.submit("notes", [{"id": "a"}])
    """
    subprocess.run([sys.executable, "-c", program, str(tmp_path / "log")], check=True, timeout=60)
    with stratalog.Ingest.open(tmp_path / "log") as ingest:
        assert [record.id for record in ingest.read("notes")] == ["a"]


def test_a_log_that_nobody_closes_is_closed_with_its_last_reference() -> None:
    program = """if True:
        import sys, threading, stratalog
        called, go_on = threading.Event(), threading.Event()
        ingest = stratalog.Ingest.ephemeral()
        ingest.subscribe("notes", lambda records: (called.set(), go_on.wait()))
        ingest.submit("notes", [{"id": "a"}])
        called.wait()
        sys.setswitchinterval(1000)  # so that the callback waits for the interpreter
        go_on.set()
        del ingest
    """
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


def test_a_log_that_fails_to_close_keeps_no_other_from_it() -> None:
    class Failing:
        def close(self) -> None:
            raise OSError

    with Log.ephemeral() as log:
        stratalog.opened.close_each([Failing(), log._store])  # type: ignore[list-item]
        assert log._store.is_closed()


def test_one_process_writes_and_others_read(tmp_path: Path) -> None:
    with Log.open(tmp_path / "log") as log:
        log.append("events", b"a")
        with pytest.raises(errors.LockedError) as locked:
            Log.open(tmp_path / "log")
        assert locked.value.pid == os.getpid()
        with Log.open(tmp_path / "log", read_only=True) as reader:
            assert next(reader.read(wait=30)).payload == b"a"  # a moment after the append
            with pytest.raises(errors.ReadOnlyError):
                reader.append("events", b"b")


def test_a_forked_child_is_told_to_open_its_own(tmp_path: Path) -> None:
    with Log.open(tmp_path / "log") as log:
        child = os.fork()
        if child == 0:
            try:
                log.append("events", b"a")
            except errors.ForkedError:
                os._exit(7)
            os._exit(1)
        _, status = os.waitpid(child, 0)
        assert os.waitstatus_to_exitcode(status) == 7
        log.append("events", b"b")


def test_a_wait_at_the_tail_ends_with_its_time_or_with_ctrl_c(tmp_path: Path) -> None:
    with Log.open(tmp_path / "log") as log:
        log.append("events", b"a")
        assert payloads(log, wait=0.01) == [b"a"]
        # Python takes no Ctrl-C where its parent ignores it, as a shell's background jobs do.
        before = signal.signal(signal.SIGINT, signal.default_int_handler)
        try:
            threading.Timer(0.05, signal.raise_signal, [signal.SIGINT]).start()
            with pytest.raises(KeyboardInterrupt):
                payloads(log, wait=True)
        finally:
            signal.signal(signal.SIGINT, before)


def test_a_record_is_read_in_place() -> None:
    with Log.ephemeral() as log:
        log.append("numbers", np.arange(4, dtype=np.int32).tobytes())
        (record,) = log.read("numbers")
        assert np.frombuffer(record.memory, np.int32).tolist() == [0, 1, 2, 3]
        assert memoryview(record.memory).readonly


def test_snapshot_restore_compact_and_verify(tmp_path: Path) -> None:
    with Log.open(tmp_path / "log") as log:
        log.append("events", [b"a" * 1000] * 1000)
        log.append("others", b"b")
        assert log.snapshot(tmp_path / "copy")["seq_id"] == 1001
        log.delete("events")
        assert log.compact()["freed"] + log.compact()["rewritten"] > 0
        assert payloads(log) == [b"b"]
        assert not any(b"a" * 1000 in file.read_bytes() for file in (tmp_path / "log").iterdir())
    stratalog.restore(tmp_path / "copy", tmp_path / "restored")
    with Log.open(tmp_path / "restored") as restored:
        assert len(payloads(restored)) == 1001
    assert stratalog.verify(tmp_path / "restored")["clean"]


def test_damage_is_found_and_named(tmp_path: Path) -> None:
    with Log.open(tmp_path / "log") as log:
        log.append("events", b"a" * 1000)
    (segment,) = (tmp_path / "log").glob("*.segment")
    damaged = bytearray(segment.read_bytes())
    damaged[damaged.index(b"a" * 1000) + 500] ^= 1
    segment.write_bytes(damaged)
    report = stratalog.verify(tmp_path / "log")
    assert not report["clean"]
    assert any(segment.name in finding for finding in report["findings"])
    with Log.open(tmp_path / "log", read_only=True) as log, pytest.raises(errors.CorruptError) as corrupt:
        payloads(log)
    assert segment.name in corrupt.value.file


def test_what_stands_before_damage_is_read(tmp_path: Path) -> None:
    with Log.open(tmp_path / "log") as log:
        for payload in (b"a" * 1000, b"b" * 1000):
            log.append("events", payload)
    (segment,) = (tmp_path / "log").glob("*.segment")
    segment.write_bytes(segment.read_bytes().replace(b"b" * 1000, b"b" * 999 + b"c"))
    seen: list[bytes] = []
    with Log.open(tmp_path / "log", read_only=True) as log, pytest.raises(errors.CorruptError):
        seen.extend(record.payload for record in log.read())
    assert seen == [b"a" * 1000]


@pytest.mark.parametrize(
    "options", [{"durability": "often"}, {"durability": -1.0}, {"segment_bytes": 1}, {"segment_size": 1 << 20}]
)
def test_an_option_that_is_none_is_refused(options: dict[str, object]) -> None:
    with pytest.raises(errors.InvalidArgumentError, match="expected"):
        Log.ephemeral(**options)  # type: ignore[arg-type]


def test_every_error_says_what_to_do() -> None:
    kinds = {"InvalidArgument", "Conflict", "Retry", "Reopen", "Repair", "Skip"}
    kinds = {getattr(errors, f"{kind}Error") for kind in kinds}
    classes = [one for one in vars(errors).values() if isinstance(one, type) and issubclass(one, errors.Error)]
    assert len(classes) > 35
    for one in classes:
        assert one is errors.Error or one in kinds or len(kinds & set(one.__mro__)) == 1
        assert one.__doc__
    error = errors.BlockedByCursorError("text", {"cursor": "slow"})
    assert pickle.loads(pickle.dumps(error)).cursor == "slow"
