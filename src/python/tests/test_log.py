"""Tests for ``Log``: durability, locking, maintenance and errors."""

import errno
import os
import pickle
import signal
import subprocess
import sys
import uuid
from pathlib import Path

import numpy as np
import pytest
import stratalog
from stratalog import Log, errors, Stream

from .conftest import files_containing, service, wait_until
from .test_shutdown import interrupted


def payloads(source: Log | Stream, *args: object, **options: object) -> list[bytes]:
    return [record.payload for record in source.read(*args, **options)]  # type: ignore[arg-type]


def test_records_survive_reopen(tmp_path: Path) -> None:
    with Log.open(tmp_path / "log") as log:
        a, b = log.stream("events").append([b"a", b"b"])
        log.stream("others").append(b"c")
    with Log.open(tmp_path / "log") as log:
        assert payloads(log) == [b"a", b"b", b"c"]
        assert payloads(log.stream("events")) == [b"a", b"b"]
        assert payloads(log.stream("events"), a) == [b"b"]
        assert payloads(log, 0, b) == [b"a", b"b"]


def test_sync_stat_and_stream_names(tmp_path: Path) -> None:
    with Log.open(tmp_path / "log", durability="buffered") as log:
        _, last = log.stream("events").append([b"a", b"b"])
        log.sync()
        assert list(log.stream_names().values()) == ["events"]
        stat = log.stats()
        assert stat["durable"] == stat["committed"] == last


def test_stream_has_the_same_id_by_name_and_by_id(tmp_path: Path) -> None:
    id = uuid.UUID("b7b02e18-91b9-5a1a-b756-3498f003aa7a")
    with Log.open(tmp_path) as log:
        assert [log.stream(name).id for name in ("debian", id)] == [id] * 2


def test_acknowledged_records_survive_sigkill(tmp_path: Path) -> None:
    program = """if True:
        import os, signal, sys, stratalog
        log = stratalog.Log.open(sys.argv[1])
        for k in range(50):
            log.stream("events").append(str(k).encode())
        os.kill(os.getpid(), signal.SIGKILL)
    """
    result = subprocess.run([sys.executable, "-c", program, str(tmp_path / "log")])
    assert result.returncode == -signal.SIGKILL
    with Log.open(tmp_path / "log") as log:
        assert payloads(log) == [str(k).encode() for k in range(50)]


@pytest.mark.parametrize("drop", ["logs.clear()", "called.set(), resume.wait()"])
def test_dropping_log_during_callback_does_not_deadlock(drop: str) -> None:
    """The last reference is dropped by the callback itself, or by another thread while the callback runs."""
    program = f"""if True:
        import sys, threading, stratalog
        appended, called, resume = threading.Event(), threading.Event(), threading.Event()
        logs = [stratalog.Ingest.ephemeral()]
        logs[0].collection("notes").subscribe(lambda records: (appended.wait(), {drop}, called.set()))
        logs[0].collection("notes").append([{{"id": "a"}}])
        appended.set()
        called.wait()
        sys.setswitchinterval(1000)  # Keeps the callback waiting for the GIL.
        resume.set()
        logs.clear()
    """
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


def test_close_logs_continues_after_failure() -> None:
    class FailingLog:
        def close(self, timeout: float) -> None:
            raise OSError

    with Log.ephemeral() as log:
        stratalog._exit.close_logs([FailingLog(), log._log])  # type: ignore[list-item]
        assert log._log.is_closed()


def test_writer_lock_allows_only_readers(tmp_path: Path) -> None:
    with Log.open(tmp_path / "log") as log:
        log.stream("events").append(b"a")
        with pytest.raises(errors.LockedError) as excinfo:
            Log.open(tmp_path / "log")
        assert excinfo.value.pid == os.getpid()
        with Log.open(tmp_path / "log", read_only=True) as reader:
            assert next(reader.read(wait=30)).payload == b"a"  # Visibility lags the append.
            with pytest.raises(errors.ReadOnlyError):
                reader.stream("events").append(b"b")


def test_append_in_forked_child_fails(tmp_path: Path) -> None:
    with Log.open(tmp_path / "log") as log:
        child = os.fork()
        if child == 0:
            try:
                log.stream("events").append(b"a")
            except errors.WrongProcessError:
                os._exit(7)
            os._exit(1)
        _, status = os.waitpid(child, 0)
        assert os.waitstatus_to_exitcode(status) == 7
        log.stream("events").append(b"b")


def test_blocking_read_ends_on_timeout_or_sigint(tmp_path: Path) -> None:
    with Log.open(tmp_path / "log") as log:
        log.stream("events").append(b"a")
        assert payloads(log, wait=0.01) == [b"a"]
        with interrupted():
            payloads(log, wait=True)


def test_memory_is_read_only_buffer() -> None:
    with Log.ephemeral() as log:
        log.stream("numbers").append(np.arange(4, dtype=np.int32).tobytes())
        (record,) = log.stream("numbers").read()
        assert np.frombuffer(record.memory, np.int32).tolist() == [0, 1, 2, 3]
        assert memoryview(record.memory).readonly


def test_snapshot_restore_compact_and_verify(tmp_path: Path) -> None:
    with Log.open(tmp_path / "log") as log:
        log.stream("events").append([b"a" * 1000] * 1000)
        (last,) = log.stream("others").append(b"b")
        assert log.snapshot(tmp_path / "copy")["seq_id"] == last
        log.stream("events").delete()
        with pytest.raises(errors.InvalidDestinationError, match="new or empty directory"):
            log.snapshot(tmp_path / "copy")
        assert log.compact()["freed"] + log.compact()["rewritten"] > 0
        assert payloads(log) == [b"b"]
        assert not files_containing(tmp_path / "log", b"a" * 1000)
    stratalog.restore(tmp_path / "copy", tmp_path / "restored")
    with Log.open(tmp_path / "restored") as restored:
        assert len(payloads(restored)) == 1001
    assert stratalog.verify(tmp_path / "restored")["clean"]


def damage(directory: Path, text: bytes) -> None:
    """Flip a bit in the last occurrence of ``text`` in the only segment."""
    (segment,) = directory.glob("*.segment")
    data = bytearray(segment.read_bytes())
    data[data.rindex(text)] ^= 1
    segment.write_bytes(data)


def test_repair_reports_lost_offsets_and_progress(tmp_path: Path) -> None:
    with Log.open(tmp_path / "log") as log:
        log.stream("events").append([b"first", b"second", b"third"])
    damage(tmp_path / "log", b"second")
    with pytest.raises(ZeroDivisionError):
        stratalog.repair(tmp_path / "log", tmp_path / "new", progress=lambda done, total: 1 / (done < total))
    assert not (tmp_path / "new").exists()

    steps: list[float] = []
    report = stratalog.repair(tmp_path / "log", tmp_path / "new", progress=lambda a, b: steps.append(a / b))
    assert steps == sorted(steps) and steps[-1] == 1
    assert (report["lost_records"], report["warning"]) == (1, None)
    assert [(s["name"], s["lost_offsets"]) for s in report["streams"]] == [("events", [range(2, 3)])]
    with Log.open(tmp_path / "new") as log:
        assert [record.payload for record in log.stream("events").read_offsets(3)] == [b"third"]


def test_reader_resumes_after_a_repaired_record_with_the_position_in_the_error(tmp_path: Path) -> None:
    with stratalog.Ingest(tmp_path / "log") as log:
        log.collection("a").append([{"id": id, "operation": "delete"} for id in ("first", "second", "third")])
    damage(tmp_path / "log", b"second")
    stratalog.repair(tmp_path / "log", tmp_path / "new")
    with service(tmp_path / "new") as address:
        for log in (stratalog.connect(address), stratalog.Ingest.open(tmp_path / "new", read_only=True)):
            with log:
                with pytest.raises(errors.GoneError) as gone:
                    list(log.collection("a").read())
                assert [record.id for record in log.collection("a").read(gone.value.seq_id)] == ["third"]


def test_repair_names_producers_as_the_api_does(tmp_path: Path) -> None:
    producer = uuid.uuid4()
    with Log.open(tmp_path / "log") as log:
        log.stream("events").append([b"first", b"second"], producer=(producer, 1))
    damage(tmp_path / "log", b"second")
    assert stratalog.repair(tmp_path / "log", tmp_path / "new")["incomplete_producers"] == [producer]
    with Log.open(tmp_path / "new") as log, pytest.raises(errors.SequenceGapError) as refused:
        log.last_sequence(producer)
    assert refused.value.producer == producer

    (stream,) = stratalog.repair(tmp_path / "new", tmp_path / "newer")["streams"]
    assert (stream["lost_offsets"], stream["previously_lost_offsets"]) == ([], [range(2, 3)])


def test_repair_warns_about_a_lost_deletion(tmp_path: Path) -> None:
    with Log.open(tmp_path / "log") as log:
        log.stream("events").append(b"deleted")
        (stream,) = log.streams()
        log.stream("kept").append(b"kept")
        log.stream("events").delete()
    damage(tmp_path / "log", stream.id.bytes)
    for checkpoint in (tmp_path / "log").glob("checkpoint-*"):
        checkpoint.unlink()
    with pytest.warns(RuntimeWarning, match="readable again"):
        report = stratalog.repair(tmp_path / "log", tmp_path / "new")
    assert [(s["id"], s["change_lost"]) for s in report["streams"]] == [(stream.id, True)]


def test_corruption_report_names_file(tmp_path: Path) -> None:
    with Log.open(tmp_path / "log") as log:
        log.stream("events").append(b"a" * 1000)
    (segment,) = (tmp_path / "log").glob("*.segment")
    data = bytearray(segment.read_bytes())
    data[data.index(b"a" * 1000) + 500] ^= 1
    segment.write_bytes(data)
    report = stratalog.verify(tmp_path / "log")
    assert not report["clean"]
    assert any(segment.name in finding for finding in report["findings"])
    with Log.open(tmp_path / "log", read_only=True) as log, pytest.raises(errors.CorruptError) as excinfo:
        payloads(log)
    assert segment.name in excinfo.value.file


def test_records_before_corruption_are_readable(tmp_path: Path) -> None:
    with Log.open(tmp_path / "log") as log:
        for payload in (b"a" * 1000, b"b" * 1000):
            log.stream("events").append(payload)
    (segment,) = (tmp_path / "log").glob("*.segment")
    segment.write_bytes(segment.read_bytes().replace(b"b" * 1000, b"b" * 999 + b"c"))
    seen: list[bytes] = []
    with Log.open(tmp_path / "log", read_only=True) as log, pytest.raises(errors.CorruptError):
        seen.extend(record.payload for record in log.read())
    assert seen == [b"a" * 1000]


@pytest.mark.parametrize(
    "options",
    [
        {"durability": "often"},
        {"durability": -1.0},
        {"segment_bytes": 1},
        {"segment_size": 1 << 20},
        {"retention_past_cursors": {"max_days": 1}},
        {"retention_up_to_cursors": {"max_age": 0}},
        {"compact_in_background": True},
    ],
)
def test_invalid_option_is_rejected(options: dict[str, object]) -> None:
    with pytest.raises(errors.InvalidArgumentError, match="expected"):
        Log.ephemeral(**options)  # type: ignore[arg-type]


@pytest.mark.parametrize("kind", [Log, stratalog.Ingest])
def test_missing_log_is_created_only_if_allowed(tmp_path: Path, kind: type[Log | stratalog.Ingest]) -> None:
    for directory in [tmp_path / "log", tmp_path]:
        for read_only in [False, True]:
            with pytest.raises(errors.NoLogError, match="mounted") as raised:
                kind.open(directory, read_only=read_only, create=False)
            assert str(directory) in raised.value.location
    assert not list(tmp_path.iterdir())
    kind.open(tmp_path).close()
    kind.open(tmp_path, create=False).close()


def test_every_error_has_exactly_one_category() -> None:
    kinds = {"InvalidArgument", "Conflict", "Retry", "Reopen", "Repair", "Skip", "TakenOver"}
    kinds = {getattr(errors, f"{kind}Error") for kind in kinds}
    classes = [
        cls for cls in vars(errors).values() if isinstance(cls, type) and issubclass(cls, errors.Error)
    ]
    assert len(classes) > 35
    for cls in classes:
        assert cls is errors.Error or cls in kinds or len(kinds & set(cls.__mro__)) == 1
        assert cls.__doc__
    error = errors.BlockedByCursorError("text", {"cursor": "slow"})
    assert pickle.loads(pickle.dumps(error)).cursor == "slow"


def test_read_only_log_sees_new_commits(tmp_path: Path) -> None:
    queries = [
        lambda log: payloads(log),
        lambda log: payloads(log.stream("events")),
        lambda log: log.committed,
        lambda log: log.stats()["committed"],
        lambda log: log.stream("events").cursors(),
        lambda log: log.stream("events").cursor("other").backlog(),
        lambda log: [(stream.id, stream.log_offsets) for stream in log.streams()],
    ]
    with Log.open(tmp_path) as writer:
        writer.stream("other").append(b"a")
    with Log.open(tmp_path, read_only=True, read_mode="positioned") as reader:
        for query in queries:
            with Log.open(tmp_path) as writer:
                writer.stream("events").cursor("index").advance(writer.stream("events").append(b"a")[0])
                expected = query(writer)
            assert query(reader) == expected
    with pytest.raises(errors.InvalidArgumentError, match="found recycle"):
        Log.open(tmp_path, read_only=True, recycle=True)


@pytest.mark.parametrize("recycle", [False, True])
def test_compact_erases_small_deletions(tmp_path: Path, recycle: bool) -> None:
    with Log.open(tmp_path, recycle=recycle, compact_in_background=None) as log:
        log.stream("events").append(bytes(50_000))
        log.stream("private").append(b"confidential")
        log.stream("private").delete()
        log.compact(min_garbage_ratio=0.5)
        assert files_containing(tmp_path, b"confidential")
        log.compact()
        assert not files_containing(tmp_path, b"confidential")


@pytest.mark.parametrize(("policy", "kept"), [("retention_up_to_cursors", 1), ("retention_past_cursors", 0)])
def test_retention_options(tmp_path: Path, policy: str, kept: int) -> None:
    with Log.open(tmp_path) as log:
        log.stream("events").cursor("index").advance(log.stream("events").append(b"a")[0])
        log.stream("events").append(b"b")
    with Log.open(tmp_path, **{policy: {"max_age": 0.01}}) as log:  # type: ignore[arg-type]
        wait_until(lambda: len(log.streams()[0].log_offsets) == kept)


@pytest.mark.parametrize("stream", [None, "events"])
def test_read_from_a_position_never_skips_records(stream: str | None) -> None:
    with Log.ephemeral() as log:
        a, b, c = log.stream("events").append([b"a", b"b", b"c"])
        source = log if stream is None else log.stream(stream)
        for start, previous in [(c + 1, c), (a - 1_000_000, 0)]:
            with pytest.raises(errors.DivergedError) as caught:
                payloads(source, start)
            assert caught.value.previous == previous
        log.stream("events").purge(b)
        for start in (0, a):
            with pytest.raises(errors.PurgedError):
                payloads(source, start)
        assert payloads(source, b) == payloads(source) == [b"c"]


def test_read_by_log_offset() -> None:
    with Log.ephemeral() as log:
        events = log.stream("events")
        events.append([b"a", b"b", b"c"])
        assert [record.payload for record in events.read_offsets(2, 3)] == [b"b"]
        assert [record.payload for record in events.read_offsets(2)] == [b"b", b"c"]


def test_io_error_has_an_errno(tmp_path):
    (tmp_path / "loop").symlink_to("loop")
    with pytest.raises(errors.PathError, match="loop") as raised:
        Log.open(tmp_path / "loop" / "log")
    assert raised.value.errno == pickle.loads(pickle.dumps(raised.value)).errno == errno.ELOOP


def test_read_only_ingest_reads_unsynced_records(tmp_path: Path) -> None:
    program = """if True:
        import os, sys, stratalog
        ingest = stratalog.Ingest.open(sys.argv[1], durability="buffered")
        ingest.collection("notes").append([{"id": "a"}])
        os._exit(0)
    """
    subprocess.run([sys.executable, "-c", program, str(tmp_path / "log")], check=True, timeout=60)
    with stratalog.Ingest.open(tmp_path / "log", read_only=True) as ingest:
        notes, seen = ingest.collection("notes"), list[str]()
        assert [record.id for record in notes.read()] == ["a"]
        notes.subscribe(lambda records: seen.append(records[0].id), inline=True, allow_unsynced=True)
        assert seen == ["a"]
