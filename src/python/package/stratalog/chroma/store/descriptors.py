"""Keeps files off descriptors 0 to 2, where the output of a process that has closed those would overwrite them."""

import os
from pathlib import Path


def fill_standard_descriptors() -> None:
    """Open the null device on each standard descriptor that is closed."""
    while (null := os.open(os.devnull, os.O_RDWR)) <= 2:
        os.set_inheritable(null, True)
    os.close(null)


def open_descriptor(path: str | Path, flags: int) -> int:
    """Like ``os.open``, but avoid the standard descriptors. This can be the ``opener`` of ``open``."""
    fill_standard_descriptors()
    return os.open(path, flags, 0o666)


def write_text(path: Path, text: str) -> None:
    with open(path, "w", opener=open_descriptor) as file:
        file.write(text)
