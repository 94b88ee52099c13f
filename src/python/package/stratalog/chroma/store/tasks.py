"""Reports the progress of long work, in the terminal and to ``stratalog-chroma status``."""

from __future__ import annotations

import fcntl
import logging
import os
import time
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import ClassVar
from uuid import uuid4

from tqdm import tqdm  # type: ignore[import-untyped, unused-ignore]

from .descriptors import open_descriptor

logger = logging.getLogger("stratalog")

PUBLISH_SECONDS = 0.5
LOG_SECONDS = 5.0
FORMAT = "{desc}: {percentage:.0f}% ({n_fmt} of {total_fmt}{unit}), {remaining} left"


def warn(text: str, logger: logging.Logger = logger) -> None:
    """Log a warning from a loop, at most once a minute."""
    _warn_once(logger, text, time.monotonic() // 60)


@lru_cache(maxsize=256)
def _warn_once(logger: logging.Logger, text: str, minute: float) -> None:
    logger.warning("%s", text)


class Task:
    """Work in phases. While it lasts, a locked file in ``directory`` describes it to other processes."""

    draws_bars: ClassVar[bool] = False
    """Whether tasks draw on standard error instead of logging."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / uuid4().hex
        self._file: int | None = None
        self._bar: tqdm | None = None
        self._published = self._logged = time.monotonic()
        self.begin("Starting", 0)

    def begin(self, action: str, total: int, unit: str = "records") -> None:
        self._close_bar()
        self._action, self._total, self._unit = action, total, f" {unit}"
        self.done, self._started = 0, time.monotonic()
        if self.draws_bars and total:
            layout = FORMAT + " {bar}"
            self._bar = tqdm(None, action, total, False, unit=self._unit, bar_format=layout, delay=0.5)

    def advance(self, count: int) -> None:
        self.reach(self.done + count)

    def reach(self, done: int) -> None:
        self.done, now = min(done, self._total), time.monotonic()
        if self._bar is not None:
            self._bar.update(self.done - self._bar.n)
        elif now >= self._logged + LOG_SECONDS:
            self._logged = now
            logger.info("%s", self)
        if now >= self._published + PUBLISH_SECONDS:
            self._published = now
            self._publish()

    def close(self) -> None:
        self._close_bar()
        if self._file is not None:
            self._path.unlink(missing_ok=True)
            os.close(self._file)
            self._file = None

    def __str__(self) -> str:
        numbers = self.done, max(self._total, 1), time.monotonic() - self._started
        return str(tqdm.format_meter(*numbers, prefix=self._action, unit=self._unit, bar_format=FORMAT))

    def _close_bar(self) -> None:
        if self._bar is not None:
            self._bar.close()
            self._bar = None

    def _publish(self) -> None:
        with suppress(OSError):  # The directory may be read-only or full.
            if self._file is None:
                self._path.parent.mkdir(exist_ok=True)
                self._file = open_descriptor(self._path, os.O_WRONLY | os.O_CREAT)
                fcntl.flock(self._file, fcntl.LOCK_EX)
            os.pwrite(self._file, f"{self}\n".encode(), 0)


def running_tasks(directory: Path) -> list[str]:
    """Describe the tasks in progress, and remove the files of those that were killed."""
    found = []
    for path in sorted(directory.glob("*")):
        with suppress(OSError), path.open(errors="replace") as file:
            if line := file.readline().strip():  # The file is locked before it is written.
                try:
                    fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                    path.unlink()
                except BlockingIOError:
                    found.append(line)
    return found
