"""A callback that defers its work must not acknowledge records."""

from concurrent.futures import Future
from functools import partial
from typing import Any

import pytest
from stratalog import Ingest
from stratalog.errors import InvalidArgumentError

from .conftest import wait_until

pytestmark = pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")


async def coroutine(_: object) -> None: ...


def generator(_: object) -> Any:
    yield


async def async_generator(_: object) -> Any:
    yield


class AsyncCallable:
    async def __call__(self, _: object) -> None: ...


class CustomAwaitable:
    def __init__(self, _: object) -> None: ...

    def __await__(self) -> Any:
        yield


ASYNC_CALLBACKS = [
    coroutine,
    generator,
    async_generator,
    partial(coroutine),
    AsyncCallable(),
    partial(AsyncCallable()),
]
DEFERRING_CALLBACKS = [
    lambda records: coroutine(records),
    lambda records: generator(records),
    lambda records: async_generator(records),
    lambda records: map(print, records),
    lambda _: Future(),
    partial(lambda handle, records: handle(records), coroutine),
    CustomAwaitable,
]


def test_asynchronous_callbacks_are_rejected(ingest: Ingest) -> None:
    for callback in ASYNC_CALLBACKS:
        with pytest.raises(InvalidArgumentError, match="before it returns"):
            ingest.collection("notes").subscribe(callback, "index", advance_cursor=True)
    assert ingest.collection("notes").cursors() == []


@pytest.mark.parametrize("inline", [False, True])
def test_deferred_result_stops_subscription_without_advancing_cursor(ingest: Ingest, inline: bool) -> None:
    for count, callback in enumerate(DEFERRING_CALLBACKS, 1):
        with ingest.collection("notes").subscribe(
            callback, "index", advance_cursor=True, inline=inline
        ) as subscription:
            ingest.collection("notes").append([{"id": "a"}])
            wait_until(lambda: subscription.status.state == "stopped")
            status = subscription.status
        assert status.delivered == 0
        assert "before it returns" in status.last_error
        assert ingest.collection("notes").cursor("index").backlog() == count


def test_other_return_values_are_ignored(ingest: Ingest) -> None:
    with ingest.collection("notes").subscribe(lambda records: records.ids, inline=True) as subscription:
        ingest.collection("notes").append([{"id": "a"}])
        assert subscription.status.delivered == 1


def test_callback_can_recurse_as_deeply_as_on_a_python_thread(ingest: Ingest) -> None:
    def recurse(depth: int) -> object:
        return depth and sorted([depth - 1], key=recurse)  # Each level also has frames in C.

    notes, results = ingest.collection("notes"), []
    with notes.subscribe(lambda _: results.append(recurse(450))):
        notes.append([{"id": "a", "operation": "delete"}])
        wait_until(lambda: results)
