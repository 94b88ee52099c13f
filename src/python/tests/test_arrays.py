"""Tests that arrays and data frames are stored correctly or rejected."""

import json
import math
import pickle
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest
from stratalog import Ingest, Log, Records, SparseVector
from stratalog.errors import InvalidArgumentError

ROWS = [[1.0, 2.0, 3.0], [4.0, 5.0, 6.0]]
VECTOR_COLUMNS = [
    list,
    lambda rows: pd.Series(rows, index=range(len(rows), 0, -1)),
    lambda rows: pd.Series(rows, dtype=pd.ArrowDtype(pa.list_(pa.float32()))),
    pl.Series,
    lambda rows: pl.Series(rows, dtype=pl.Array(pl.Float32, 3)),
    pa.array,
    lambda rows: list(pa.array(rows)),
    lambda rows: pa.array([[0, None, 0], *rows], pa.list_(pa.float32(), 3))[1:],
    lambda rows: pa.chunked_array([rows[:1], rows[1:]], pa.large_list(pa.float64())),
]
TABLES = [
    lambda rows: pd.DataFrame(rows, dtype="Float64"),
    lambda rows: pl.DataFrame(rows, orient="row"),
    lambda rows: pa.table(dict(zip("xyz", zip(*rows)))),
]


@pytest.fixture
def ingest() -> Iterator[Ingest]:
    with Ingest.ephemeral() as ingest:
        yield ingest


def stored(ingest: Ingest, seq_ids: range) -> list[Any]:
    vectors = [record.embedding for record in ingest.collection("notes").read(seq_ids[0] - 1)]
    return [None if vector is None else vector.tolist() for vector in vectors]


@pytest.mark.parametrize("code", "bBhHiIlLqQefdg")
def test_every_numeric_dtype_and_layout_round_trips(ingest: Ingest, code: str) -> None:
    for order in "=<>":
        base = np.array(ROWS, np.dtype(code).newbyteorder(order))
        unaligned = np.frombuffer(b"\0" + base.tobytes(), base.dtype, offset=1).reshape(base.shape)
        views = [np.asfortranarray(base), base[::-1, ::-2], np.broadcast_to(base[:, :1], base.shape)]
        for array in (base, unaligned, *views, np.ma.array(base), base.astype(object)):
            rows: Any = [{"id": "a", "embedding": row} for row in array]
            expected = array.astype(float).tolist()
            assert stored(ingest, ingest.collection("notes").append(rows)) == expected
            assert (
                stored(ingest, ingest.collection("notes").append_columns(["a", "b"], embeddings=array))
                == expected
            )


def test_lossy_and_non_numeric_vectors_are_rejected(ingest: Any) -> None:
    for vector in (
        *(np.ones(2, dtype) for dtype in ("?", "c8", "m8[ns]", "M8[ns]", "S1", "U1", "f4,f4")),
        *(np.array([value]) for value in (2**24 + 1, 2**60 + 1, 2**64 - 1, 2**70, None, np.longdouble(1e99))),
        np.ma.array([1, 2], np.float32, mask=[False, True]),
        *(make([1.0, None]) for make in (list, pa.array, pl.Series, pd.array)),
        [np.complex64(1j)],
        [True],
        {1.0},
    ):
        with pytest.raises(InvalidArgumentError, match="embedding: expected"):
            ingest.collection("notes").append([{"id": "a", "embedding": vector}])
        with pytest.raises(InvalidArgumentError, match="embeddings: expected"):
            ingest.collection("notes").append_columns(["a"], embeddings=[vector])
    for vector in (np.array([2**31], np.uint32), [2**32], [0.5]):
        with pytest.raises(InvalidArgumentError, match="embedding: expected"):
            ingest.collection("notes").append([{"id": "a", "embedding": vector, "encoding": "int32"}])
    assert ingest.committed == 0


@pytest.mark.parametrize("make", VECTOR_COLUMNS + TABLES)
def test_vector_columns(ingest: Ingest, make: Any) -> None:
    with_nulls = [] if make in TABLES else [[None, ROWS[0], None, ROWS[1], None], [None]]
    for rows in (ROWS, *with_nulls):
        assert (
            stored(
                ingest, ingest.collection("notes").append_columns(["a"] * len(rows), embeddings=make(rows))
            )
            == rows
        )
    with pytest.raises(InvalidArgumentError, match="null"):
        ingest.collection("notes").append_columns(["a", "b"], embeddings=make([ROWS[0], [1.0, None, 3.0]]))


@pytest.mark.parametrize(
    "make", [np.array, pd.Series, pd.Index, pd.Categorical, pd.array, pl.Series, pa.array, iter]
)
def test_string_columns(ingest: Ingest, make: Any) -> None:
    ingest.collection("notes").append_columns(
        make(["b", "a"]), documents=make(["é", None]), uris=make([None, "x"])
    )
    (records,) = ingest.collection("notes").read_batches()
    assert (records.ids, records.documents, records.uris) == (["b", "a"], ["é", None], [None, "x"])
    for ids in (["a", None], [1.5, 2.5]):
        with pytest.raises(InvalidArgumentError, match=r"ids\[.\]: expected a string"):
            ingest.collection("notes").append_columns(make(ids))


def test_records_can_be_pickled_resubmitted_and_exported(ingest: Ingest) -> None:
    metadata: Any = {"k": None, "sparse": SparseVector([1], [0.5])}
    ingest.collection("notes").append(
        [
            {"id": "a", "embedding": [0.5, 1.0], "document": "text", "uri": "x", "metadata": metadata},
            {"id": "a", "operation": "delete"},
            {"id": "b", "embedding": [2**31 - 1], "encoding": "int32"},
        ]
    )
    (records,) = ingest.collection("notes").read_batches()
    table, copy = records.to_arrow(), pickle.loads(pickle.dumps(records))
    assert table["embedding"].to_pylist() == [[0.5, 1.0], None, [2**31 - 1]]
    assert json.loads(table["metadata"][0].as_py())["sparse"]["values"] == [0.5]
    assert records[:1].to_arrow().schema == records[1:2].to_arrow().schema == records[:0].to_arrow().schema
    assert pa.table(copy) == table
    assert pl.from_arrow(table)["operation"].to_list() == ["upsert", "delete", "upsert"]

    ingest.collection("copy").append(copy)
    positions = ["seq_id", "time"]
    assert Records(ingest.collection("copy").read()).to_arrow().drop_columns(positions) == table.drop_columns(
        positions
    )


def test_arrow_metadata_has_the_values_of_each_record(ingest: Ingest) -> None:
    plain = {
        "é\N{SNOWMAN}\N{GRINNING FACE}": 'ü\N{GRINNING FACE}"\\\n\0\x7f',
        "floats": [1.0, -0.0, 0.1, 1e300, 1e16, 5e-324],
        "float": 1.0,
        "integers": [1, -(2**63), 2**63 - 1],
        "flags": [True, False],
        "texts": ['{"#type":', ""],
        "null": None,
    }
    sparse = {"#type": "sparse_vector", "indices": [1], "values": [float(np.float32(0.1))], "tokens": None}
    infinity = {"#type": "f64_bits", "bits": "7ff0000000000000"}
    cases: list[tuple[Any, Any]] = [
        (None, None),
        ({}, {}),
        (plain, plain),
        (plain | {"empty": []}, plain | {"empty": []}),
        ({"sparse": SparseVector([1], [0.1])}, {"sparse": sparse}),
        ({"sparse": SparseVector([1], [0.1], ["é"])}, {"sparse": sparse | {"tokens": ["é"]}}),
        ({"a": math.inf, "b": [1.0, math.inf]}, {"a": infinity, "b": [1.0, infinity]}),
    ]
    ingest.collection("notes").append([{"id": "a", "metadata": metadata} for metadata, _ in cases])
    (records,) = ingest.collection("notes").read_batches()
    found = [text and json.loads(text) for text in records.to_arrow()["metadata"].to_pylist()]
    # Unlike `==`, the text tells 1.0 from 1 and `True`, and -0.0 from 0.0.
    assert json.dumps(found, sort_keys=True) == json.dumps([value for _, value in cases], sort_keys=True)


def test_arrow_metadata_has_one_style(ingest: Ingest) -> None:
    notes = ingest.collection("notes")
    notes.append([{"id": "a", "metadata": {"a": value, "b": "é"}} for value in ([1], [])])
    (records,) = notes.read_batches()
    assert records.to_arrow()["metadata"].to_pylist() == ['{"a":[1],"b":"é"}', '{"a":[],"b":"é"}']


@pytest.mark.parametrize(
    ("vectors", "number"),
    [
        ([None, None, None], pa.float32()),
        ([np.float32([0.5, math.inf]), None, np.float32([]), np.float32([1, 2, 3]), None], pa.float32()),
        ([None, np.int32([-1, 2**31 - 1]), np.int32([7])], pa.int32()),
        ([np.int32([0x7F800001]), None, np.float32([0.1, 2])], pa.float64()),
    ],
)
@pytest.mark.filterwarnings("error")
def test_arrow_embeddings_are_exact(
    ingest: Ingest, monkeypatch: pytest.MonkeyPatch, vectors: list[Any], number: Any
) -> None:
    monkeypatch.setattr("stratalog._arrays._CHUNK_ROWS", 2)
    ingest.collection("notes").append([{"id": "a", "embedding": vector} for vector in vectors])
    (records,) = ingest.collection("notes").read_batches()
    column = records.to_arrow()["embedding"]
    assert column.type == pa.list_(number)
    assert column.to_pylist() == [None if vector is None else vector.tolist() for vector in vectors]


def test_raw_record_can_be_pickled() -> None:
    with Log.ephemeral() as log:
        log.stream("events").append(b"a")
        (record,) = log.read()
    copy = pickle.loads(pickle.dumps(record))
    assert (repr(copy), copy.payload, copy.unix_micros) == (repr(record), b"a", record.unix_micros)


def test_records_are_a_sequence(ingest: Ingest) -> None:
    ingest.collection("notes").append([{"id": "a"}] * 3)
    (records,) = ingest.collection("notes").read_batches()
    assert isinstance(records, Sequence)
    first, second, third = records
    assert list(reversed(records)) == [third, second, first] and len({*records, *records}) == 3
    assert second in records and first not in records[1:]
    assert (records.index(third), records.count(second), records.count("a")) == (2, 1, 0)
    with pytest.raises(ValueError):
        records.index(first, 1)
