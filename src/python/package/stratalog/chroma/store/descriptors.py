"""Keeps files off descriptors 0 to 2, where the output of a process that has closed those would overwrite them."""

import os
from pathlib import Path


def open_descriptor(path: str | Path, flags: int) -> int:
    """Like ``os.open``, but first replace closed standard descriptors. This can be the ``opener`` of ``open``."""
    while (null := os.open(os.devnull, os.O_RDWR)) <= 2:
        os.set_inheritable(null, True)
    os.close(null)
    return os.open(path, flags, 0o666)


def write_text(path: Path, text: str) -> None:
    with open(path, "w", opener=open_descriptor) as file:
        file.write(text)
