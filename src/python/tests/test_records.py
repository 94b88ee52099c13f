"""What goes in comes out, and large arrays are not copied on the way."""

import math
import tracemalloc
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import stratalog
from hypothesis import given, settings
from hypothesis import strategies as st
from stratalog import Ingest, SparseVector, errors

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
def test_records_come_out_as_they_went_in(given_records: list[Any]) -> None:
    with Ingest.ephemeral() as ingest:
        ingest.submit("notes", given_records)
        for given_one, found in zip(given_records, ingest.read("notes"), strict=True):
            assert (found.id, found.operation) == (given_one["id"], given_one["operation"])
            assert (found.document, found.uri) == (given_one.get("document"), given_one.get("uri"))
            assert found.metadata == given_one.get("metadata")
            embedding = None if found.embedding is None else found.embedding.tolist()
            assert embedding == given_one.get("embedding")


def test_types_stay_what_they_are() -> None:
    metadata = {"bool": True, "int": 1, "float": 1.0, "sparse": SparseVector([1, 9], [0.5, 2.0], ["a", "b"])}
    with Ingest.ephemeral() as ingest:
        ingest.submit("notes", [{"id": "a", "metadata": metadata}])
        (found,) = ingest.read("notes")
        assert found.metadata == metadata
        assert [type(value) for value in found.metadata.values()] == [bool, int, float, SparseVector]


def test_numbers_of_numpy_and_vectors_of_any_kind_are_taken() -> None:
    vectors = [
        [1, 2],
        (1.0, 2.0),
        np.array([1, 2], dtype=np.float64),
        np.array([[1, 0], [2, 0]], dtype=np.float32)[:, 0],
    ]
    with Ingest.ephemeral() as ingest:
        ingest.submit("notes", [{"id": "a", "embedding": vector} for vector in vectors])  # type: ignore[typeddict-item]
        ingest.submit("notes", [{"id": "b", "metadata": {"n": np.float32(0.5), "i": np.int64(3)}}])  # type: ignore[dict-item]
        *with_vectors, with_numbers = ingest.read("notes")
        assert [record.embedding.tolist() for record in with_vectors] == [[1.0, 2.0]] * 4
        assert with_numbers.metadata == {"n": 0.5, "i": 3}


def test_vectors_of_ints_stay_ints() -> None:
    with Ingest.ephemeral() as ingest:
        ingest.submit("notes", [{"id": "a", "embedding": [1, -(2**31)], "encoding": "int32"}])
        (found,) = ingest.read("notes")
        assert (found.encoding, found.embedding.tolist(), found.embedding.dtype) == ("int32", [1, -(2**31)], np.int32)


@pytest.mark.parametrize(
    ("record", "text"),
    [
        ({}, "an id"),
        ({"id": 7}, "str"),
        ({"id": "a", "operation": "remove"}, '"add"'),
        ({"id": "a", "vector": [1.0]}, "vector"),
        ({"id": "a", "embedding": "text"}, "numbers"),
        ({"id": "a", "embedding": np.zeros((2, 2), dtype=np.float32)}, "one dimension"),
        ({"id": "a", "metadata": {"k": 2**63}}, "64 bits"),
        ({"id": "a", "metadata": {"k": [1, "a"]}}, "a list of"),
        ({"id": "a", "metadata": {"k": object()}}, "str, int"),
        ({"id": "a", "metadata": {"k": np.longdouble(1)}}, "str, int"),
        ({"id": "a", "metadata": {1: "a"}}, "str as keys"),
        ({"id": "a", "metadata": [1]}, "a dict"),
        ("a", "a dict"),
    ],
)
def test_what_is_no_record_is_refused_with_what_was_expected(record: Any, text: str) -> None:
    with Ingest.ephemeral() as ingest:
        with pytest.raises(errors.InvalidArgumentError, match="expected .*" + text.replace('"', '"')):
            ingest.submit("notes", [{"id": "good"}, record])
        assert ingest.newest_seq_id == 0


def test_what_stands_before_a_record_that_cannot_be_decoded_is_read(tmp_path: Path) -> None:
    with Ingest.open(tmp_path) as ingest:
        ingest.submit("notes", [{"id": "a"}, {"id": "b"}])
    with stratalog.Log.open(tmp_path) as log:
        log.append("notes", b"no record")
    with Ingest.open(tmp_path) as ingest:
        ingest.submit("notes", [{"id": "c"}])
        seen: list[str] = []
        with pytest.raises(errors.DecodeError) as undecodable:
            seen.extend(record.id for record in ingest.read("notes"))
        assert seen == ["a", "b"]
        assert [record.id for record in ingest.read("notes", undecodable.value.seq_id)] == ["c"]


def test_columns_are_what_records_are() -> None:
    vectors = np.arange(6, dtype=np.float32).reshape(3, 2)
    with Ingest.ephemeral() as ingest:
        ingest.submit_columns(
            "notes",
            ["a", "b", "c"],
            embeddings=vectors,
            documents=["first", None, "third"],
            metadatas=[None, {}, {"k": 1}],
            operation="add",
        )
        (batch,) = ingest.read_batches("notes")
        assert batch.ids == ["a", "b", "c"]
        assert batch.operations == ["add"] * 3
        assert np.array_equal(batch.embeddings, vectors)
        assert batch.documents == ["first", None, "third"]
        assert batch.metadatas == [None, {}, {"k": 1}]
        assert batch.seq_ids.tolist() == batch.log_offsets.tolist() == [1, 2, 3]
        assert (len(batch), batch[-1].id, [record.id for record in batch]) == (3, "c", ["a", "b", "c"])


def test_a_record_without_a_vector_is_a_row_of_nan() -> None:
    with Ingest.ephemeral() as ingest:
        ingest.submit("notes", [{"id": "a", "embedding": [1.0]}, {"id": "a", "operation": "delete"}])
        (batch,) = ingest.read_batches("notes")
        assert batch.embeddings[0, 0] == 1.0
        assert math.isnan(batch.embeddings[1, 0])


def test_columns_of_different_lengths_are_refused() -> None:
    with Ingest.ephemeral() as ingest:
        for columns in ({"embeddings": np.zeros((1, 2))}, {"embeddings": np.zeros(2)}, {"documents": ["one"]}):
            with pytest.raises(errors.InvalidArgumentError):
                ingest.submit_columns("notes", ["a", "b"], **columns)  # type: ignore[arg-type]
        assert ingest.newest_seq_id == 0


def test_an_array_is_not_copied_in_python() -> None:
    vectors = np.random.default_rng(7).random((2000, 1536), dtype=np.float32)
    ids = [str(k) for k in range(len(vectors))]
    with Ingest.ephemeral() as ingest:
        ingest.submit_columns("warm", ids[:1], embeddings=vectors[:1])
        tracemalloc.start()
        ingest.submit_columns("notes", ids, embeddings=vectors)
        _, peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        assert peak < vectors.nbytes / 20


def test_an_embedding_is_read_in_place_and_outlives_its_log() -> None:
    with Ingest.ephemeral() as ingest:
        ingest.submit("notes", [{"id": "a", "embedding": [0.5, 1.0]}])
        (found,) = ingest.read("notes")
        embedding = found.embedding
        assert not embedding.flags.owndata
        assert not embedding.flags.writeable
        del found
    assert embedding.tolist() == [0.5, 1.0]


def test_reprs_say_what_it_is() -> None:
    with Ingest.ephemeral() as ingest:
        ingest.submit("notes", [{"id": "a", "embedding": [0.5]}])
        (batch,) = ingest.read_batches("notes")
        assert repr(batch) == "Records(<1 records, SeqIds 1 to 1>)"
        assert repr(batch[0]) == "LogRecord(seq_id=1, operation='upsert', id=\"a\", embedding=<1 numbers>)"
        assert repr(ingest) == "<Ingest in memory, open>"
    assert repr(ingest) == "<Ingest in memory, closed>"
    assert stratalog.__version__
