"""Copies files with progress."""

from __future__ import annotations

import os
from pathlib import Path

from ..store.tasks import Task

CHUNK_BYTES = 4 << 20


def copy_file(source: Path, target: Path, task: Task) -> None:
    """Write a durable copy that shares no blocks with ``source``."""
    with source.open("rb") as reader, target.open("wb") as writer:
        while count := writer.write(reader.read(CHUNK_BYTES)):
            task.advance(count)
        writer.flush()
        os.fsync(writer)
