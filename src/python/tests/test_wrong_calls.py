"""A wrong call is refused, and says what was expected and what was found. It never stores something else."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import stratalog
from stratalog import Ingest, errors


@pytest.fixture
def ingest() -> Any:
    with Ingest.ephemeral() as opened:
        opened.submit("notes", [{"id": str(k)} for k in range(4)])
        yield opened


async def coroutine(_: object) -> None: ...


def generator(_: object) -> Any:
    yield


WRONG: dict[str, tuple[str, Callable[[Any], object]]] = {
    "bytes as an embedding": (
        "embedding: expected numbers",
        lambda ingest: ingest.submit("a", [{"id": "b", "embedding": b"12"}]),
    ),
    "truths as an embedding": (
        "embedding: expected an array of numbers, found one of bool",
        lambda ingest: ingest.submit("a", [{"id": "b", "embedding": np.array([True])}]),
    ),
    "complex numbers as an embedding": (
        "embedding: expected an array of numbers, found one of complex",
        lambda ingest: ingest.submit("a", [{"id": "b", "embedding": np.array([1 + 2j])}]),
    ),
    "a number beyond float32": (
        r"expected numbers that float32 can hold, found 1e\+?300",
        lambda ingest: ingest.submit("a", [{"id": "b", "embedding": [0.5, 1e300]}]),
    ),
    "a number beyond float32 in an array": (
        "expected numbers that float32 can hold",
        lambda ingest: ingest.submit("a", [{"id": "b", "embedding": np.array([1e300])}]),
    ),
    "a number beyond float32 in a column": (
        r"expected numbers that float32 can hold, found 1e\+300",
        lambda ingest: ingest.submit_columns("a", ["b"], embeddings=[[0.5, 1e300]]),
    ),
    "one number for a column": (
        "embeddings: expected numbers that float32 can hold",
        lambda ingest: ingest.submit_columns("a", ["b"], embeddings=1e300),
    ),
    "an array as a value": (
        'record 1: metadata "x"',
        lambda ingest: ingest.submit("a", [{"id": "b"}, {"id": "c", "metadata": {"x": np.ones(1)}}]),
    ),
    "one of many without an id": (
        "record 2: .*expected an id",
        lambda ingest: ingest.submit("a", [{"id": "b"}, {"id": "c"}, {}]),
    ),
    "texts as numbers": (
        "an array of numbers",
        lambda ingest: ingest.submit_columns("a", ["b"], embeddings=[["0.5"]]),
    ),
    "a text as ids": ("a sequence of str", lambda ingest: ingest.submit_columns("a", "bc")),
    "a coroutine as a callback": ("use Ingest.follow", lambda ingest: ingest.subscribe("notes", coroutine)),
    "a generator as a callback": ("before it returns", lambda ingest: ingest.subscribe("notes", generator)),
    "a number as a callback": ("5 is not callable", lambda ingest: ingest.subscribe("notes", 5)),
    "a cursor that is not there": ("indxer", lambda ingest: list(ingest.read("notes", "indxer"))),
    "a truth as durability": ("seconds between two syncs", lambda _: Ingest.ephemeral(durability=True)),
}


@pytest.mark.parametrize("what", WRONG)
def test_a_wrong_call_is_refused(ingest: Ingest, what: str) -> None:
    expected, call = WRONG[what]
    with pytest.raises(errors.InvalidArgumentError, match=expected):
        call(ingest)
    assert (ingest.newest_seq_id, ingest.cursors("notes")) == (4, [])


def test_a_directory_that_is_none_is_not_a_log_in_memory() -> None:
    with pytest.raises(TypeError):
        Ingest.open(None)  # type: ignore[arg-type]


def test_what_a_purge_says_is_where_a_subscription_can_begin(ingest: Ingest) -> None:
    ingest.purge("notes", 2)
    with pytest.raises(errors.PurgedError) as purged:
        ingest.subscribe("notes", lambda _: None)
    seen: list[str] = []
    ingest.subscribe("notes", lambda records: seen.extend(records.ids), purged.value.seq_id, inline=True)
    ingest.submit("notes", [{"id": "new"}])
    assert seen == ["2", "3", "new"]


def test_an_interrupt_in_a_callback_ends_the_call_that_waits_for_it(ingest: Ingest) -> None:
    def interrupted(_: object) -> None:
        raise KeyboardInterrupt

    def fails(_: object) -> None:
        raise ValueError

    for consume in (interrupted, fails):
        ingest.subscribe("other", consume, inline=True)
    with pytest.raises(KeyboardInterrupt):
        ingest.submit("other", [{"id": "a"}])
    assert ingest.newest_seq_id == 5
    with pytest.raises(KeyboardInterrupt):
        ingest.subscribe("notes", interrupted, inline=True)
    ingest.submit("third", [{"id": "a"}])


def test_a_subscription_may_outlive_its_log(tmp_path: Path) -> None:
    log = Ingest.open(tmp_path)
    with log.subscribe("notes", print):
        log.close()


def test_records_can_be_cut(ingest: Ingest) -> None:
    (records,) = ingest.read_batches("notes")
    assert isinstance(records[1:3], stratalog.Records)
    assert (records[1:3].ids, records[::-2].ids, records[-1].id) == (["1", "2"], ["3", "1"], "3")
