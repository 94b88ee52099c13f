"""Checks that a subscription's callback has handled its records by the time it returns."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Generator
from concurrent.futures import Future
from functools import partial
from inspect import isasyncgenfunction, isawaitable, iscoroutinefunction, isgeneratorfunction
from typing import TypeVar

from .errors import InvalidArgumentError, PermanentError

T = TypeVar("T")

_ADVICE = "a callback must handle its records before it returns; use Ingest.follow in asynchronous code"


def synchronous(callback: Callable[[T], object]) -> Callable[[T], None]:
    """Wrap ``callback`` so that deferred work stops the subscription instead of acknowledging records.

    Raises ``InvalidArgumentError`` if the callback's definition already shows that it defers its work.
    """
    if not callable(callback):
        raise InvalidArgumentError(f"the callback {callback!r} is not callable")
    target = callback
    while isinstance(target, partial):
        target = target.func
    for function in (target, type(target).__call__):
        if iscoroutinefunction(function) or isgeneratorfunction(function) or isasyncgenfunction(function):
            raise InvalidArgumentError(f"{callback!r} is a coroutine or generator function: {_ADVICE}")

    def wrapper(records: T) -> None:
        result = callback(records)
        if isawaitable(result) or isinstance(result, (Generator, AsyncGenerator, Future, map, filter)):
            raise PermanentError(f"the callback returned {result!r}: {_ADVICE}")

    return wrapper
