"""`rows`, `replace` and `squash`. The library's conformance suite has their rules."""

import tarfile
from pathlib import Path

import numpy as np
import pytest
from stratalog import Ingest, SparseVector, materialize
from stratalog.errors import BlockedByCursorError, InvalidArgumentError, RecordError

FROZEN = Path(__file__).parents[3] / "tests/data/frozen"


def plain(rows):
    return sorted(
        (
            row.id,
            None if row.embedding is None else (row.embedding.dtype.name, row.embedding.tolist()),
            *row[3:],
        )
        for row in rows
    )


def notes(count):
    return ({"id": n, "document": f"note {n}", "team": "red"} for n in range(count))


def test_rows_are_what_materialize_returns(ingest):
    acme = ingest.collection("acme")
    acme.append(
        [
            {"id": "a", "embedding": [0.5, 1], "document": "old", "acl": {"team": "red"}},
            {
                "id": "b",
                "embedding": np.int32([1, 2]),
                "uri": "u",
                "metadata": {"s": SparseVector([1], [0.5])},
            },
            {"id": "c", "document": "gone"},
            {"id": "a", "document": "new", "acl": None, "n": 1},
            {"id": "c", "operation": "delete"},
        ]
    )
    expected, earlier = materialize(acme.read(), []).upserts, acme.rows()
    acme.append([{"id": 7, "document": "later"}])
    rows = list(earlier)
    assert plain(rows) == plain(expected)
    assert {row.seq_id for row in rows} == {row.seq_id for row in expected}
    assert sorted(row.id for row in acme.rows(["a", 7, "missing"])) == ["7", "a"]
    assert list(acme.rows([])) == list(ingest.collection("unknown").rows()) == []
    for ids in ("a", [None]):
        with pytest.raises(InvalidArgumentError, match="ids: expected"):
            acme.rows(ids)

    copy = ingest.collection("copy")
    assert copy.replace(acme.rows()).added == 3
    assert plain(copy.rows()) == plain(acme.rows())
    assert acme.replace(copy.rows()).unchanged == 3


def test_replace_takes_an_input_of_many_batches(ingest):
    acme = ingest.collection("acme")
    assert acme.replace(notes(5000))[:4] == (5000, 0, 0, 0)
    last = acme.stats().last_seq_id
    assert acme.replace(notes(5000)) == (0, 0, 5000, 0, last)
    assert acme.replace([{"id": 0, "document": "note 0"}])[:4] == (0, 1, 0, 4999)
    assert plain(acme.rows()) == [("0", None, "note 0", None, {})]


def test_failing_input_deletes_nothing(ingest):
    def failing():
        yield from notes(3000)
        raise OSError("the folder is gone")

    acme = ingest.collection("acme")
    acme.append([{"id": "old", "document": "stays"}])
    for rows, error in [
        (failing(), OSError),
        ([*notes(2), {"id": "x", "embedding": "no vector"}], RecordError),
        ([{"id": "x", "text": "under another key"}], InvalidArgumentError),
        ([*notes(2), *notes(1)], InvalidArgumentError),
        ({"id": "x", "document": "not in a list"}, InvalidArgumentError),
        ([], InvalidArgumentError),
    ]:
        with pytest.raises(error):
            acme.replace(rows)
        assert [row.document for row in acme.rows(["old"])] == ["stays"]
    report = acme.replace(notes(3000))
    assert (report.added + report.unchanged, report.deleted) == (3000, 1)


def test_squash_names_the_cursor_that_is_behind(ingest):
    acme = ingest.collection("acme")
    acme.cursor("slow").open()
    acme.append([*notes(2), *notes(1)])
    with pytest.raises(BlockedByCursorError) as excinfo:
        acme.squash(timeout=0.01)
    assert excinfo.value.cursor == "slow"
    acme.cursor("slow").advance(acme.stats().last_seq_id)
    assert acme.squash() == (0, 3)
    assert [record.operation for record in acme.read()] == ["add", "add"]
    assert acme.squash() == (0, 0)


def test_frozen_bases_are_found(tmp_path):
    with tarfile.open(FROZEN / "eedd0b46/squashed.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    with Ingest.open(tmp_path / "log") as ingest:
        for name in ("acme", "fork"):
            expected = [("a", None, "new", None, {"team": "red"}), ("c", None, "later", None, {})]
            assert plain(ingest.collection(name).rows()) == expected
        ingest.collection("waiting").cursor("slow").remove()
        assert ingest.collection("waiting").squash() == (0, 2)
