"""What the databases that run in this process leave undone to their files."""

from __future__ import annotations

import ctypes
import os
import sys


def create_private_directory(path: str) -> None:
    """Create the directory of a local table before its database does, which would let every user read it."""
    os.makedirs(path, 0o700, exist_ok=True)


def sync_file_system(directory: str) -> None:
    """Make all files of a database durable. A power cut could otherwise lose rows whose records have been purged."""
    if sys.platform == "linux":
        descriptor = os.open(directory, os.O_RDONLY)
        try:
            if ctypes.CDLL(None, use_errno=True).syncfs(descriptor):
                raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), directory)
        finally:
            os.close(descriptor)
    else:
        os.sync()
