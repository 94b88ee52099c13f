"""The files of Chroma 1.5.9."""

from __future__ import annotations

import itertools
import json
import math
import os
import shutil
import sqlite3
import stat
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, NamedTuple
from uuid import UUID

from ...errors import RetryError
from .tasks import Task

SQLITE = "chroma.sqlite3"
KEPT = "kept"
LABELS = "index_metadata.pickle"
INDEX_FILES = (LABELS, "header.bin", "data_level0.bin", "length.bin", "link_lists.bin")
RESERVE_BYTES = 32 << 20
"""With less free space, no fill starts, and failures are attributed to the disk."""
QUERY_SECONDS = 30.0
CHUNK_BYTES = 4 << 20
CLEANUP_TRIGGER = """
    create trigger if not exists stratalog_cleanup after delete on embeddings
    begin delete from embedding_metadata_array where id = old.id; end
"""
"""Chroma keeps the metadata lists of a deleted collection, and would attach them to later records."""


class Stamp(NamedTuple):
    """The state of the SQLite file. ``commits`` is the change counter in its header."""

    commits: int = 0
    size: int = 0
    mtime: int = 0

    @classmethod
    def of(cls, descriptor: int) -> Stamp:
        status = os.fstat(descriptor)
        if not status.st_nlink:
            return cls()
        return cls(int.from_bytes(os.pread(descriptor, 4, 24), "big"), status.st_size, status.st_mtime_ns)

    def follows(self, earlier: Stamp) -> bool:
        """Return whether only SQLite can have changed the file since ``earlier``."""
        return self == earlier or self.commits > earlier.commits


def stamp_index(index: Path) -> list[int]:
    """Return the sizes and times of an index's files, or nothing if it has never been saved.

    Until the first save, Chroma recreates the files whenever it loads the collection.
    """
    stamp: list[int] = []
    for name in INDEX_FILES if (index / LABELS).exists() else ():
        with suppress(FileNotFoundError):
            status = (index / name).stat()
            stamp += [status.st_size, status.st_mtime_ns]
    return stamp


def sync_index(index: Path) -> None:
    """Chroma syncs none of these files, and discards its other copy of the vectors once it has written them."""
    for path in (*index.iterdir(), index):
        sync_path(path)


def remove(path: Path) -> None:
    """Remove a file or directory. Files are emptied first, because Chroma keeps them open even once closed."""
    with suppress(FileNotFoundError):
        status = path.lstat()
        if stat.S_ISDIR(status.st_mode):
            empty(path)
            return path.rmdir()
        if stat.S_ISREG(status.st_mode) and status.st_nlink == 1:
            with suppress(PermissionError):
                os.truncate(path, 0)
        path.unlink()


def find_indexes(directory: Path, name: str) -> list[str]:
    """Return the name of the index directory of the collection ``name``, if there is such a collection."""
    query = """
        select segments.id from segments join collections on collection = collections.id
        where scope = 'VECTOR' and name = ?
    """
    return [str(UUID(id)) for (id,) in execute(directory, query, name)]


def longest_queue(directory: Path) -> float:
    """Return the most bytes that Chroma may have to add to one index, or infinity if that is unknown."""
    # The constant stands for the fixed cost of a record, which is highest among identical vectors.
    sizes = "select total(length(vector)) + 3000 * count(*) size from embeddings_queue group by topic"
    try:
        return float(execute(directory, f"select ifnull(max(size), 0) from ({sizes})")[0][0])
    except RetryError:
        return math.inf


def execute(directory: Path, statement: str, *parameters: str) -> list[Any]:
    """Run SQL beside a running Chroma, and return the rows.

    This uses a child process, because closing the file here would release the locks of an embedded Chroma.
    """
    program = (
        "import json, sqlite3, sys; "
        f"db = sqlite3.connect(sys.argv[1], {QUERY_SECONDS}, uri=True); "
        "print(json.dumps(db.execute(sys.argv[2], sys.argv[3:]).fetchall()))"
    )
    command = [sys.executable, "-I", "-S", "-c", program, _uri(directory), statement, *parameters]
    try:
        output = subprocess.check_output(command, stderr=subprocess.DEVNULL, timeout=QUERY_SECONDS)
        return list(json.loads(output))
    except (OSError, ValueError, subprocess.SubprocessError):
        raise RetryError(f"could not read {SQLITE} in {directory}") from None


def connect(directory: Path) -> closing[sqlite3.Connection]:
    """Open the SQLite file of a Chroma that is not running."""
    return closing(sqlite3.connect(_uri(directory), uri=True))


def _uri(directory: Path) -> str:
    return f"{(directory / SQLITE).absolute().as_uri()}?mode=rw"


def copy_file(source: Path, target: Path, task: Task) -> None:
    """Write a durable copy that shares no blocks with ``source``."""
    with source.open("rb") as reader, target.open("wb") as writer:
        while count := writer.write(reader.read(CHUNK_BYTES)):
            task.advance(count)
        writer.flush()
        os.fsync(writer)


def free_bytes(path: Path) -> int:
    return shutil.disk_usage(path).free


def empty(directory: Path, keep: str = "") -> None:
    """Remove the contents of a directory, which may be a mount point or a link."""
    for path in directory.iterdir():
        if path.name not in (keep, "lost+found"):
            remove(path)


def keep(directory: Path) -> Path:
    """Move the contents of a directory into the next numbered subdirectory of ``KEPT``, and return that."""
    candidates = (directory / KEPT / str(number) for number in itertools.count(1))
    kept = next(path for path in candidates if not (path / SQLITE).exists())
    kept.mkdir(parents=True, exist_ok=True)
    # SQLite's file is moved last, so that an interrupted move is continued.
    for path in sorted(directory.iterdir(), key=lambda path: path.name == SQLITE):
        if path.name not in (KEPT, "lost+found"):
            path.rename(kept / path.name)
    sync_path(kept)
    sync_path(kept.parent)
    return kept


def sync_path(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
