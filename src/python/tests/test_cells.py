"""The values of data frames and arrays become the same records as they do from a file."""

import datetime as dt
import decimal
import math
import pickle
import struct
import uuid

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest
from stratalog import Ingest
from stratalog.errors import InvalidArgumentError

MOMENT = dt.datetime(1969, 12, 31, 23, 59, 59, 250000, dt.UTC)
MISSING = [None, pd.NA, pd.NaT, np.nan, np.datetime64("NaT", "ns"), pa.scalar(None, pa.string())]


@pytest.fixture
def notes():
    with Ingest.ephemeral() as ingest:
        yield ingest.collection("notes")


def metadatas(notes):
    return [record.metadata for record in notes.read()]


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (("a", "b"), ["a", "b"]),
        ((), []),
        ([1, 2.5], [1.0, 2.5]),
        ([np.int8(1), np.int64(2)], [1, 2]),
        (np.array(["a", "b"], object), ["a", "b"]),
        (np.array([0.5], np.float16), [0.5]),
        (np.array([True]), [True]),
        (np.array(7), 7),
        (np.ma.masked, None),
        (pd.Series([1, 2]), [1, 2]),
        (pl.Series(["a"]), ["a"]),
        (pa.array([1.5]), [1.5]),
        (pa.scalar("a"), "a"),
        (uuid.UUID(int=1), str(uuid.UUID(int=1))),
        (MOMENT, "1969-12-31T23:59:59.25Z"),
        (MOMENT.astimezone(dt.timezone(dt.timedelta(hours=-5))), "1969-12-31T23:59:59.25Z"),
        (MOMENT.replace(tzinfo=None), "1969-12-31T23:59:59.25"),
        (MOMENT.date(), "1969-12-31"),
        (MOMENT.time(), "23:59:59.25"),
        (pd.Timestamp("2024-02-29T01:02:03.000000004"), "2024-02-29T01:02:03.000000004"),
        (np.datetime64("2024-02-29"), "2024-02-29"),
        (np.array(["2024-02-29T01:02"], "datetime64[ns]"), ["2024-02-29T01:02:00"]),
        *((missing, None) for missing in MISSING),
    ],
    ids=lambda value: type(value).__name__,
)
def test_value_has_one_form(notes, value, expected):
    notes.append([{"id": "a", "metadata": {"k": value}}])
    notes.append_columns(["a"], metadatas=[{"k": value}])
    assert repr(metadatas(notes)) == repr([{"k": expected}] * 2)


@pytest.mark.parametrize(
    "value",
    [
        dt.timedelta(seconds=90),
        np.timedelta64(90, "s"),
        np.array([90], "timedelta64[ns]"),
        np.datetime64("2024-02"),
        pd.Period("2024-02"),
        MOMENT.timetz(),
        decimal.Decimal("1.5"),
        b"bytes",
        {"a", "b"},
        2**63,
        [2**53 + 1, 0.5],
        ["a", None],
        ["a", 1],
        [[1]],
        np.ones((2, 2)),
        np.ma.array([1, 2], mask=[False, True]),
    ],
    ids=lambda value: type(value).__name__,
)
def test_value_without_a_faithful_form_is_refused_by_its_key(notes, value):
    for record in ({"metadata": {"length": value}}, {"length": value}):
        with pytest.raises(InvalidArgumentError, match='metadata "length": expected'):
            notes.append([{"id": "a", "document": "text"} | record])


@pytest.mark.parametrize("missing", [*MISSING, math.nan], ids=repr)
def test_missing_field_is_missing(notes, missing):
    fields = ["operation", "embedding", "encoding", "document", "uri", "metadata"]
    notes.append([{"id": "a"} | dict.fromkeys(fields, missing)])
    notes.append_columns(
        ["a"], **{f"{name}s": [missing] for name in ("embedding", "document", "uri", "metadata")}
    )
    assert [[getattr(record, name) for name in fields] for record in notes.read()] == [
        ["upsert"] + [None] * 5
    ] * 2
    with pytest.raises(InvalidArgumentError, match="a string or an integer"):
        notes.append([{"id": missing}])


@pytest.mark.parametrize("dtype", ["str", "string", "category", object])
def test_empty_cell_of_a_text_column_is_missing(notes, dtype):
    frame = pd.DataFrame({"k": ["x", np.nan]}, dtype=dtype)
    rows = frame.to_dict("records")
    notes.append_columns(["a", "b"], metadatas=rows)
    notes.append_columns(["a", "b"], metadatas=pickle.loads(pickle.dumps(rows)))
    notes.append({"id": "a", "metadata": row} for row in pickle.loads(pickle.dumps(rows)))
    for row in rows:
        notes.append([{"id": "a", "metadata": row}])
    assert metadatas(notes) == [{"k": "x"}, {"k": None}] * 4


def test_empty_cell_of_any_other_column_is_missing(notes):
    notes.append(
        pd.DataFrame({"id": ["a", "b"], "document": "text", "page": [1.5, None], "none": np.nan}).to_dict(
            "records"
        )
    )
    assert metadatas(notes) == [{"page": 1.5}, None]


def test_float_that_is_meant_keeps_its_bits(notes):
    [odd] = struct.unpack("<d", bits := bytes.fromhex("010000000000f8ff"))
    notes.append([{"id": "a", "metadata": {"k": odd, "text": "x", "list": [np.nan]}}])
    notes.append([*notes.read(), {"id": "b", "metadata": {"k": "x"}}])
    for metadata in metadatas(notes)[:2]:
        assert struct.pack("<d", metadata["k"]) == bits and math.isnan(metadata["list"][0])


def test_integers_are_ids(notes):
    notes.append_columns(pd.Series([1, 2]))
    notes.append([{"id": np.uint64(2**64 - 1)}])
    assert [record.id for record in notes.read()] == ["1", "2", str(2**64 - 1)]
    for ids in ([True], [1.0], np.array([1], "timedelta64[ns]")):
        with pytest.raises(InvalidArgumentError, match=r"ids\[0\]: expected a string or an integer"):
            notes.append_columns(ids)


def test_other_keys_and_nested_dicts_become_metadata(notes):
    notes.append(
        [
            {
                "id": "a",
                "document": "text",
                "author": {"name": "n"},
                "metadata": {"x": {"y": None}},
                "none": None,
            }
        ]
    )
    assert metadatas(notes) == [{"author.name": "n", "x.y": None}]


@pytest.mark.parametrize(
    ("record", "message"),
    [
        ({"text": "words"}, "neither an embedding nor a document"),
        ({"document": "words", "vector": [0.5]}, '"vector" has lists of floats'),
        ({"document": "words", "embeding": [1]}, 'did you mean "embedding"'),
        ({"document": "words", "Operation": "delete"}, 'did you mean "operation"'),
        ({"document": "words", "collection": "other"}, "a batch belongs to one collection"),
    ],
)
def test_key_whose_meaning_is_unclear_is_refused(notes, record, message):
    with pytest.raises(InvalidArgumentError, match=message):
        notes.append([{"id": "a"} | record])
    assert metadatas(notes) == []


def test_dict_that_contains_itself_is_refused(notes):
    metadata = {}
    metadata |= dict.fromkeys("abcdefgh", metadata)
    with pytest.raises(InvalidArgumentError, match="levels of objects"):
        notes.append([{"id": "a", "metadata": metadata}])


@pytest.mark.parametrize("table", [pd.DataFrame, pl.DataFrame, pa.table])
def test_data_frame_is_sent_to_append_columns(notes, table):
    with pytest.raises(InvalidArgumentError, match="append_columns"):
        notes.append(table({"id": ["a"]}))
