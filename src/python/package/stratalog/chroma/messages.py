"""Keeps clients from forging log messages, or from causing them at any rate."""

from __future__ import annotations

import logging
import time

MESSAGES_PER_MINUTE = 100


def printable(text: str) -> str:
    """Escape the characters that could start a line or control a terminal."""
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)


class Formatter(logging.Formatter):
    """Writes each message on one line, and indents a traceback. Either can quote a client's text."""

    def format(self, record: logging.LogRecord) -> str:
        record = logging.makeLogRecord(vars(record) | {"msg": printable(record.getMessage()), "args": None})
        return "\n    ".join(map(printable, super().format(record).split("\n")))


class RateLimit(logging.Filter):
    """Drops a logger's messages beyond ``MESSAGES_PER_MINUTE``, and says so with the last one that passes."""

    def __init__(self) -> None:
        super().__init__()
        self._start = time.monotonic()
        self._count = 0

    def filter(self, record: logging.LogRecord) -> bool:
        if (now := time.monotonic()) >= self._start + 60:
            self._start, self._count = now, 0
        self._count += 1
        if self._count == MESSAGES_PER_MINUTE:
            record.msg = f"{record.msg} (similar messages are dropped for up to a minute)"
        return self._count <= MESSAGES_PER_MINUTE
