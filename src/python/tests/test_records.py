"""Tests for record conversion and zero-copy access."""

import math
import subprocess
import sys
import tracemalloc
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import stratalog
from hypothesis import given, settings
from hypothesis import strategies as st
from stratalog import Ingest, SparseVector, errors

from .conftest import service

floats32 = st.floats(width=32, allow_nan=False)
values = st.one_of(
    st.none(),
    st.text(),
    st.booleans(),
    st.integers(-(2**63), 2**63 - 1),
    st.floats(allow_nan=False),
    st.lists(st.text(), max_size=3),
    st.lists(st.booleans(), min_size=1, max_size=3),
    st.lists(st.integers(-(2**63), 2**63 - 1), min_size=1, max_size=3),
    st.lists(st.floats(allow_nan=False), min_size=1, max_size=3),
)
records = st.fixed_dictionaries(
    {"id": st.text(max_size=50), "operation": st.sampled_from(["add", "update", "upsert", "delete"])},
    optional={
        "embedding": st.lists(floats32, max_size=5),
        "document": st.none() | st.text(),
        "uri": st.none() | st.text(),
        "metadata": st.none() | st.dictionaries(st.text(), values, max_size=5),
    },
)


@settings(max_examples=300, deadline=None)
@given(st.lists(records, min_size=1, max_size=5))
def test_records_round_trip(batch: list[Any]) -> None:
    with Ingest.ephemeral() as ingest:
        ingest.collection("notes").append(batch)
        for expected, record in zip(batch, ingest.collection("notes").read(), strict=True):
            assert (record.id, record.operation) == (expected["id"], expected["operation"])
            assert (record.document, record.uri) == (expected.get("document"), expected.get("uri"))
            assert record.metadata == expected.get("metadata")
            embedding = None if record.embedding is None else record.embedding.tolist()
            assert embedding == expected.get("embedding")


def test_metadata_types_are_preserved() -> None:
    metadata = {"bool": True, "int": 1, "float": 1.0, "sparse": SparseVector([1, 9], [0.5, 2.0], ["a", "b"])}
    with Ingest.ephemeral() as ingest:
        ingest.collection("notes").append([{"id": "a", "metadata": metadata}])
        (record,) = ingest.collection("notes").read()
        assert record.metadata == metadata
        assert [type(value) for value in record.metadata.values()] == [bool, int, float, SparseVector]


def test_numpy_scalars_and_array_likes_are_accepted() -> None:
    vectors = [
        [1, 2],
        (1.0, 2.0),
        np.array([1, 2], dtype=np.float64),
        np.array([[1, 0], [2, 0]], dtype=np.float32)[:, 0],
    ]
    with Ingest.ephemeral() as ingest:
        ingest.collection("notes").append([{"id": "a", "embedding": vector} for vector in vectors])  # type: ignore[typeddict-item]
        ingest.collection("notes").append([{"id": "b", "metadata": {"n": np.float32(0.5), "i": np.int64(3)}}])  # type: ignore[dict-item]
        *vector_records, scalar_record = ingest.collection("notes").read()
        assert [record.embedding.tolist() for record in vector_records] == [[1.0, 2.0]] * 4
        assert scalar_record.metadata == {"n": 0.5, "i": 3}


def test_int32_embeddings_round_trip() -> None:
    with Ingest.ephemeral() as ingest:
        ingest.collection("notes").append([{"id": "a", "embedding": [1, -(2**31)], "encoding": "int32"}])
        (record,) = ingest.collection("notes").read()
        assert (record.encoding, record.embedding.tolist(), record.embedding.dtype) == (
            "int32",
            [1, -(2**31)],
            np.int32,
        )


@pytest.mark.parametrize(
    ("record", "message"),
    [
        ({}, "missing field `id`"),
        ({"id": 7.0}, "expected a string or an integer"),
        ({"id": "a", "operation": "remove"}, "expected ADD"),
        ({"id": "a", "vector": [1.0]}, "vector.* has lists of floats"),
        ({"id": "a", "embedding": "text"}, "expected .*numbers"),
        ({"id": "a", "embedding": np.zeros((2, 2), dtype=np.float32)}, "expected 1 dimension"),
        ({"id": "a", "metadata": {"k": 2**63}}, "expected an integer of 64 bits"),
        ({"id": "a", "metadata": {"k": [1, "a"]}}, "values of several types"),
        ({"id": "a", "metadata": {"k": object()}}, "expected a string, a number"),
        ({"id": "a", "metadata": {"k": np.complex64(1)}}, "expected a string, a number"),
        ({"id": "a", "metadata": {1: "a"}}, "expected str keys"),
        ({"id": "a", "metadata": [1]}, "expected an object"),
        ("a", "expected a dict"),
    ],
)
def test_invalid_record_is_rejected(record: Any, message: str) -> None:
    with Ingest.ephemeral() as ingest:
        with pytest.raises(errors.InvalidArgumentError, match=message):
            ingest.collection("notes").append([{"id": "good"}, record])
        assert ingest.committed == 0


@pytest.mark.parametrize("is_remote", [False, True])
def test_records_around_undecodable_payload_are_readable(tmp_path: Path, is_remote: bool) -> None:
    with Ingest.open(tmp_path) as ingest:
        ingest.collection("notes").append([{"id": "a"}, {"id": "b"}])
    with stratalog.Log.open(tmp_path) as log:
        log.stream("notes").append(b"not a record")
    with ExitStack() as stack:
        ingest = stratalog.connect(stack.enter_context(service(tmp_path))) if is_remote else Ingest(tmp_path)
        stack.enter_context(ingest)
        ingest.collection("notes").append([{"id": "c"}])
        seen: list[str] = []
        with pytest.raises(errors.DecodeError) as excinfo:
            seen.extend(record.id for record in ingest.collection("notes").read())
        assert seen == ["a", "b"]
        assert [record.id for record in ingest.collection("notes").read(excinfo.value.seq_id)] == ["c"]
        assert isinstance(excinfo.value, errors.InvalidArgumentError)
        with pytest.raises(errors.DecodeError) as by_offset:
            list(ingest.collection("notes").read_offsets(1))
        assert by_offset.value.seq_id == excinfo.value.seq_id


def test_columns_round_trip() -> None:
    vectors = np.arange(6, dtype=np.float32).reshape(3, 2)
    with Ingest.ephemeral() as ingest:
        seq_ids = ingest.collection("notes").append_columns(
            ["a", "b", "c"],
            embeddings=vectors,
            documents=["first", None, "third"],
            metadatas=[None, {}, {"k": 1}],
            operation="add",
        )
        (batch,) = ingest.collection("notes").read_batches()
        assert batch.ids == ["a", "b", "c"]
        assert batch.operations == ["add"] * 3
        assert np.array_equal(batch.embeddings, vectors)
        assert batch.documents == ["first", None, "third"]
        assert batch.metadatas == [None, {}, {"k": 1}]
        assert (batch.seq_ids.tolist(), batch.log_offsets.tolist()) == (list(seq_ids), [1, 2, 3])
        assert (len(batch), batch[-1].id, [record.id for record in batch]) == (3, "c", ["a", "b", "c"])


def test_missing_embedding_is_nan_row() -> None:
    with Ingest.ephemeral() as ingest:
        ingest.collection("notes").append(
            [{"id": "a", "embedding": [1.0]}, {"id": "a", "operation": "delete"}]
        )
        (batch,) = ingest.collection("notes").read_batches()
        assert batch.embeddings[0, 0] == 1.0
        assert math.isnan(batch.embeddings[1, 0])


def test_mismatched_column_lengths_are_rejected() -> None:
    with Ingest.ephemeral() as ingest:
        for columns in (
            {"embeddings": np.zeros((1, 2))},
            {"embeddings": np.zeros(2)},
            {"documents": ["one"]},
        ):
            with pytest.raises(errors.InvalidArgumentError):
                ingest.collection("notes").append_columns(["a", "b"], **columns)  # type: ignore[arg-type]
        assert ingest.committed == 0


def test_append_columns_does_not_copy_array() -> None:
    vectors = np.random.default_rng(7).random((2000, 1536), dtype=np.float32)
    ids = [str(k) for k in range(len(vectors))]
    with Ingest.ephemeral() as ingest:
        ingest.collection("warm").append_columns(ids[:1], embeddings=vectors[:1])
        tracemalloc.start()
        ingest.collection("notes").append_columns(ids, embeddings=vectors)
        _, peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        assert peak < vectors.nbytes / 20


@pytest.mark.skipif(sys.platform != "linux", reason="RLIMIT_AS is enforced only on Linux")
def test_embeddings_that_do_not_fit_in_memory_raise() -> None:
    program = """if True:
        import resource, numpy, stratalog
        notes = stratalog.Ingest.ephemeral().collection("notes")
        notes.append([{"id": "wide", "embedding": numpy.ones(1 << 20)}, {"id": "bare"}])
        wide, bare = notes.read()
        resource.setrlimit(resource.RLIMIT_AS, (64 << 30, 64 << 30))
        stratalog.Records([wide] + [bare] * 100_000).embeddings
    """
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=300)
    assert "MemoryError: cannot allocate 100001 rows" in result.stderr, result.stderr


def test_embedding_view_outlives_log() -> None:
    with Ingest.ephemeral() as ingest:
        ingest.collection("notes").append([{"id": "a", "embedding": [0.5, 1.0]}])
        (record,) = ingest.collection("notes").read()
        embedding = record.embedding
        assert not embedding.flags.owndata
        assert not embedding.flags.writeable
        del record
    assert embedding.tolist() == [0.5, 1.0]


def test_repr() -> None:
    with Ingest.ephemeral() as ingest:
        (n,) = ingest.collection("notes").append([{"id": "a", "embedding": [0.5]}])
        (batch,) = ingest.collection("notes").read_batches()
        assert repr(batch) == f"Records(<1 records, SeqIds {n} to {n}>)"
        assert (
            repr(batch[0]) == f"LogRecord(seq_id={n}, operation='upsert', id=\"a\", embedding=<1 dimensions>)"
        )
        assert repr(ingest) == "<Ingest in memory, open>"
    assert repr(ingest) == "<Ingest in memory, closed>"
    assert stratalog.__version__


@pytest.mark.parametrize("record", [{"id": "a"}, {}])
def test_record_outside_a_list_is_rejected(record: Any) -> None:
    with Ingest.ephemeral() as ingest, pytest.raises(errors.InvalidArgumentError, match="a list of dicts"):
        ingest.collection("notes").append(record)
