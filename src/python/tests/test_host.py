"""What the package does to the descriptors and threads of its process."""

import subprocess
import sys
from pathlib import Path

import pytest
import stratalog

from .conftest import TIMEOUT, service

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")


def run(program: str, directory: Path) -> None:
    subprocess.run([sys.executable, "-c", "if True:" + program], cwd=directory, check=True, timeout=TIMEOUT)


@pytest.mark.parametrize("closed_at", ["start", "middle"])
def test_output_to_closed_descriptors_reaches_no_file(tmp_path: Path, closed_at: str) -> None:
    program = f"""
        import contextlib, os, stratalog
        if {closed_at == "start"}:
            os.closerange(0, 3)
        with stratalog.Log.open("log", segment_bytes=1 << 16) as log:
            if {closed_at == "middle"}:
                os.closerange(0, 3)
            for _ in range(100):
                log.stream("events").append(bytes(3_000))
                for descriptor in range(3):
                    with contextlib.suppress(OSError):
                        os.write(descriptor, b"a warning" * 100)
            log.snapshot("copy")
    """
    run(program, tmp_path)
    assert not [path for path in tmp_path.glob("*/*") if b"a warning" in path.read_bytes()]
    for name in ("log", "copy"):
        with stratalog.Log.open(tmp_path / name) as log:
            assert len(list(log.stream("events").read())) == 100


def test_client_leaves_no_standard_descriptor_to_a_socket_or_snapshot(tmp_path: Path) -> None:
    with service(tmp_path / "log") as address:
        program = f"""
            import os, stratalog
            def check():
                assert all(os.readlink(f"/proc/self/fd/{{n}}") == os.devnull for n in range(3))
            os.closerange(0, 3)
            with stratalog.connect({address!r}) as ingest:
                ingest.collection("notes").append([{{"id": "a"}}])
                check()
                os.closerange(0, 3)
                ingest.snapshot("copy")
                check()
        """
        run(program, tmp_path)


def test_remote_async_appends_keep_their_threads(tmp_path: Path) -> None:
    with service(tmp_path / "log") as address:
        program = f"""
            import asyncio, pathlib, stratalog
            def pool():
                names = pathlib.Path("/proc/self/task").glob("*/comm")
                return {{name for name in names if name.read_text() == "stratalog\\n"}}
            async def append(count):
                for _ in range(count):
                    await ingest.collection("notes").append_async([{{"id": "a"}}])
                return pool()
            with stratalog.connect({address!r}) as ingest:
                assert asyncio.run(append(1)) & asyncio.run(append(20))
        """
        run(program, tmp_path)


def test_chroma_client_leaves_no_standard_descriptor_to_a_lock_or_socket(tmp_path: Path) -> None:
    program = """
        import os
        from stratalog.chroma import PersistentClient
        os.closerange(0, 3)
        PersistentClient("db").list_collections()
        assert all(os.readlink(f"/proc/self/fd/{n}") == os.devnull for n in range(3))
    """
    # The second process is a guest of the first.
    guest = f"""
        import subprocess, sys
        subprocess.run([sys.executable, "-c", {"if True:" + program!r}], check=True)
    """
    run(program + guest, tmp_path)
