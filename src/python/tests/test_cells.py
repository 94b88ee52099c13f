"""The values of data frames and arrays become the same records as they do from a file."""

import datetime as dt
import decimal
import json
import math
import pickle
import struct
import uuid

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest
from stratalog import Ingest, SparseVector
from stratalog.errors import InvalidArgumentError

MOMENT = dt.datetime(1969, 12, 31, 23, 59, 59, 250000, dt.UTC)
NANS = [np.nan, math.nan, -math.nan, np.float32("nan")]
MISSING = [None, pd.NA, pd.NaT, *NANS, np.datetime64("NaT", "ns"), pa.scalar(None, pa.string())]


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
        (np.array(np.nan), None),
        (pa.scalar(math.nan), None),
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
    notes.append([{"id": "a", "document": "text", "k": value, "embedding": [1.0]}])
    assert repr(metadatas(notes)) == repr([{"k": expected}] * 3)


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
        [0.5, math.nan],
        np.array([np.nan]),
        SparseVector([1], [math.nan]),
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


@pytest.mark.parametrize("missing", MISSING, ids=repr)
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
    for row in pickle.loads(pickle.dumps(rows)):
        notes.append([{"id": "a", "metadata": row}])
    assert metadatas(notes) == [{"k": "x"}, {"k": None}] * 4


def test_empty_cell_of_any_other_column_is_missing(notes):
    notes.append(
        pd.DataFrame({"id": ["a", "b"], "document": "text", "page": [1.5, None], "none": np.nan}).to_dict(
            "records"
        )
    )
    assert metadatas(notes) == [{"page": 1.5, "none": None}, {"page": None, "none": None}]


@pytest.mark.parametrize("table", [pd.DataFrame, pl.DataFrame, pa.table])
def test_nan_in_a_column_of_numbers_is_missing(notes, table):
    column = table({"metadata": [{"page": 1.5}, {"page": math.nan}, None]})["metadata"]
    notes.append_columns(["a", "b", "c"], metadatas=column)
    assert metadatas(notes) == [{"page": 1.5}, {"page": None}, None]


def test_revocation_needs_no_content(notes):
    notes.append([{"id": "a", "team": None}])
    assert metadatas(notes) == [{"team": None}]


def test_copy_of_a_record_keeps_the_bits_of_its_floats(notes):
    odd = {"#type": "f64_bits", "bits": "fff8000000000001"}
    notes.append([{"id": "a", "metadata": json.dumps({"k": odd, "list": [odd]})}])
    notes.append([{"id": "b", "metadata": {"k": math.inf}}])
    [records] = notes.read_batches()
    notes.append(records)
    notes.append(records.to_arrow().to_pylist())
    notes.append_columns(records.ids, metadatas=records.to_arrow()["metadata"])
    found = metadatas(notes)
    floats = [value for metadata in found[::2] for value in (metadata["k"], *metadata["list"])]
    assert [struct.pack(">d", value).hex() for value in floats] == [odd["bits"]] * 8
    assert found[1::2] == [{"k": math.inf}] * 4


@pytest.mark.parametrize(
    "make",
    [
        list,
        pd.Series,
        pd.Index,
        pd.array,
        pd.Categorical,
        pl.Series,
        lambda texts: pl.Series(texts, dtype=pl.Categorical),
        pa.array,
        lambda texts: pa.array(texts, pa.string_view()),
        lambda texts: pa.array(texts).dictionary_encode(),
        lambda texts: pa.chunked_array([texts[:1], texts[1:]], pa.large_string()),
        np.array,
    ],
)
def test_vector_may_be_a_text(notes, make):
    vectors = {None: None, "[0.5,0.25]": [0.5, 0.25], " [-1, 2e0] ": [-1.0, 2.0]}
    for texts in (list(vectors), list(vectors)[1:]):
        first = notes.append_columns(["a"] * len(texts), embeddings=make(texts))[0]
        notes.append({"id": "a", "embedding": cell} for cell in make(texts))
        found = [record.embedding for record in notes.read(first - 1)]
        assert [None if row is None else row.tolist() for row in found] == [
            vectors[text] for text in texts
        ] * 2


def test_text_of_a_vector_follows_the_encoding(notes):
    notes.append([{"id": "a", "embedding": "[16777217]", "encoding": "int32"}])
    assert [record.embedding.tolist() for record in notes.read()] == [[16777217]]


@pytest.mark.parametrize("text", ["", "words", "[0.5 0.25]", "[0.5,", "[1e39]", '["1"]', "[[1]]", "[NaN]"])
def test_text_that_is_no_vector_is_refused(notes, text):
    with pytest.raises(InvalidArgumentError, match="embedding: .*(expected|EOF)"):
        notes.append([{"id": "a", "embedding": text}])
    with pytest.raises(InvalidArgumentError, match=r"embeddings\[1\]: "):
        notes.append_columns(["a", "b"], embeddings=["[1]", text])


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
    assert metadatas(notes) == [{"author.name": "n", "x.y": None, "none": None}]


@pytest.mark.parametrize(
    ("record", "message"),
    [
        ({"text": "words"}, "neither an embedding nor a document"),
        ({"readers": ["alice"]}, 'add "operation": "update"'),
        ({"document": "words", "vector": [0.5]}, '"vector" has lists of floats'),
        ({"document": "words", "embeding": [1]}, 'did you mean "embedding"'),
        ({"document": "words", "Operation": "delete"}, 'did you mean "operation"'),
        ({"document": "words", "op": "delete"}, 'did you mean "operation"'),
        ({"document": "words", "vector": "[0.5,1]"}, '"vector" has lists of floats'),
        ({"team": None, "metadata": {"team": "red"}}, "both removes and sets"),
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
