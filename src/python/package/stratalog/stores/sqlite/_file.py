"""Connects to the file of a SQLite store."""

from __future__ import annotations

import os
import sqlite3
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext, suppress
from pathlib import Path

from ...errors import WrongProcessError

_TIMEOUT_SECONDS = 30


class _Process:
    """The connections and locks of this process. A child gets its own, because an inherited lock is never released."""

    def __init__(self, parent: _Process | None = None) -> None:
        self.id = os.getpid()
        self.open_paths: list[str] = []
        self.inherited_paths: dict[str, int] = {}
        """The process that had a connection to each file when it forked. SQLite takes that connection's locks for ours."""
        if parent is not None:
            self.inherited_paths = dict.fromkeys(parent.open_paths, parent.id) | parent.inherited_paths
        self.creation_lock = threading.Lock()
        self.write_locks: dict[str, threading.Lock] = {}


_process = _Process()


def _after_fork() -> None:
    global _process
    _process = _Process(_process)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)


@contextmanager
def connect(path: str, *, writes: bool = False) -> Iterator[sqlite3.Connection]:
    """Connect to whichever file is at ``path`` now. Closing the connection rolls back an open transaction.

    Only a writer creates the file. For a reader, a missing one is an empty database.
    """
    process = _process
    if path in process.inherited_paths:
        error = WrongProcessError(
            f"this process was forked while another thread was using {path}, so SQLite cannot lock that file here; "
            "fork before you start a feed or a search, or use the start method 'spawn'"
        )
        error.opened_by = process.inherited_paths[path]
        raise error
    # SQLite has one writer at a time, and lets the others poll, so that they can starve.
    with process.write_locks.setdefault(path, threading.Lock()) if writes else nullcontext():
        process.open_paths.append(path)
        try:
            if writes:
                _create_private_file(path)
            uri = f"{Path(path).as_uri()}?mode=rw" if writes or exists(path) else ":memory:"
            with closing(
                sqlite3.connect(uri, _TIMEOUT_SECONDS, isolation_level=None, uri=True)
            ) as connection:
                if writes:
                    # This affects only a new file. A page of the default 4 KiB often holds one row, and is half empty.
                    connection.execute("pragma page_size = 16384")
                    # By default, the removal of the journal is not synced, so a power cut can undo the last commit.
                    connection.execute("pragma synchronous = extra")
                    # By default, the text of a deleted row stays in the file until its space is needed.
                    connection.execute("pragma secure_delete = on")
                yield connection
        finally:
            process.open_paths.remove(path)


def exists(path: str) -> bool:
    """Return whether the file exists, and raise the error if that is unknown or its directory is missing."""
    try:
        os.stat(path)
    except FileNotFoundError:
        os.stat(os.path.dirname(path))
        return False
    return True


def _create_private_file(path: str) -> None:
    """Create the file if it is missing. SQLite would let every user read it, and gives its journal the same mode."""
    # Closing a descriptor would release the locks of a connection that another thread has opened meanwhile.
    with _process.creation_lock, suppress(OSError):  # The file exists, or else SQLite reports the cause.
        if not os.path.exists(path):
            os.close(os.open(os.path.realpath(path), os.O_CREAT | os.O_EXCL, 0o600))
