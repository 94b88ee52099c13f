"""The settings of a wrapped client."""

from __future__ import annotations

from dataclasses import dataclass

from ...errors import InvalidArgumentError


@dataclass(frozen=True)
class Options:
    """The keyword arguments of ``wrap``, which documents them."""

    history: bool | None
    read_your_writes: bool
    linger: float
    max_backlog: int
    timeout: float
    apply: bool
    takeover_after: float | None
    resync: bool
    shared: bool
    """Whether other clients can use the log at the same time."""

    def __post_init__(self) -> None:
        for name in ("history", "read_your_writes", "apply", "resync"):
            value = getattr(self, name)
            if not isinstance(value, bool) and (name, value) != ("history", None):
                raise InvalidArgumentError(f"{name}: expected True or False, found {value!r}")
        check_number("linger", self.linger)
        check_number("max_backlog", self.max_backlog, minimum=1)
        check_number("timeout", self.timeout)
        if self.takeover_after is not None:
            check_number("takeover_after", self.takeover_after)
        if not self.apply and self.resync:
            raise InvalidArgumentError("resync requires apply=True")


def check_number(name: str, value: object, minimum: int = 0) -> None:
    if isinstance(value, bool) or not isinstance(value, int | float) or not value >= minimum:
        raise InvalidArgumentError(f"{name}: expected a number of at least {minimum}, found {value!r}")
