"""The settings of a wrapped client."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta

from ...errors import InvalidArgumentError


@dataclass(frozen=True)
class Options:
    """The keyword arguments of ``wrap``, which documents them."""

    history: bool | timedelta | None
    read_your_writes: bool
    linger: float
    max_backlog: int
    max_lag: float
    timeout: float
    resync: bool

    def __post_init__(self) -> None:
        is_window = isinstance(self.history, timedelta) and self.history > timedelta()
        if not (is_window or isinstance(self.history, bool | None)):
            raise InvalidArgumentError(
                f"history: expected True, False or a positive timedelta, found {self.history!r}"
            )
        for name in ("read_your_writes", "resync"):
            if not isinstance(value := getattr(self, name), bool):
                raise InvalidArgumentError(f"{name}: expected True or False, found {value!r}")
        for name in ("linger", "max_lag", "timeout"):
            check_number(name, getattr(self, name))
        check_number("max_backlog", self.max_backlog, minimum=1)

    def check_compatible(self, first: Options) -> None:
        """Raise unless a client with these options can share the log that was opened with ``first``."""
        if self.resync:
            raise InvalidArgumentError("resync: this process is using the log; close its other clients first")
        for name, value in vars(self).items():
            is_neutral = name == "resync" or (name, value) == ("history", None)
            if not is_neutral and value != getattr(first, name):
                raise InvalidArgumentError(
                    f"{name}: this process has already wrapped the log with {getattr(first, name)!r}; pass "
                    "the same value, or close the other clients first"
                )


def check_number(name: str, value: object, minimum: int = 0) -> None:
    if isinstance(value, bool) or not isinstance(value, int | float) or not value >= minimum:
        raise InvalidArgumentError(f"{name}: expected a number of at least {minimum}, found {value!r}")
