"""The settings that the embedded client and the server share."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta

from ...errors import InvalidArgumentError


@dataclass(frozen=True)
class Options:
    """The keyword arguments of ``PersistentClient``, which documents them."""

    history: timedelta | None = None
    read_your_writes: bool = True
    linger: float = 0.5
    max_backlog: int = 100_000
    max_lag: float = 0.3
    timeout: float = 30.0

    def __post_init__(self) -> None:
        if not (self.history is None or (isinstance(self.history, timedelta) and self.history > timedelta())):
            raise InvalidArgumentError(f"history: expected a positive timedelta, found {self.history!r}")
        if not isinstance(value := self.read_your_writes, bool):
            raise InvalidArgumentError(f"read_your_writes: expected True or False, found {value!r}")
        for name in ("linger", "max_lag", "timeout"):
            check_number(name, getattr(self, name))
        check_number("max_backlog", self.max_backlog, minimum=1)

    def check_compatible(self, first: Options) -> None:
        """Raise unless a client with these options can share the database that was opened with ``first``."""
        for name, value in vars(self).items():
            if value is not None and value != getattr(first, name):
                raise InvalidArgumentError(
                    f"{name}: this process has already opened the database with {getattr(first, name)!r}; "
                    "pass the same value, or close the other clients first"
                )


def check_number(name: str, value: object, minimum: int = 0) -> None:
    if isinstance(value, bool) or not isinstance(value, int | float) or not value >= minimum:
        raise InvalidArgumentError(f"{name}: expected a number of at least {minimum}, found {value!r}")
