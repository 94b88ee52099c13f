"""The filter of a search, in SQLite. ``queries.py`` runs ``TestWhere`` on the other stores."""

import enum
import os
import random
import sqlite3
from contextlib import closing
from pathlib import Path
from uuid import uuid4

import numpy as np
import pytest
from stratalog import Changes, Row, SparseVector
from stratalog.errors import InvalidArgumentError

from .test_labels import model
from .test_stores import catch_up
from .test_views import execute, fill

KEYS = [
    "team",
    "Team",
    "owner.team",
    "a'b",
    'a"b',
    "a\\b",
    "%s",
    "%",
    "_",
    "é😀",
    "a b",
    "a[0]",
    "$and",
    "#k",
]
KEYS += ["", 'x", "team', "stratalog:has_embedding", "chroma:document", "k\0"]
TEXTS = [
    "1",
    "12",
    "ann",
    "Ann",
    "ann ",
    "",
    "true",
    "null",
    "%",
    "a_n",
    ".*",
    "o'neil",
    '"',
    "\\",
    "é😀",
    "\n",
]
TEXTS += ['", "ann', '"team": "ann"', "[1]", "]", "indices", "ann\0x"]
INTEGERS = [0, 1, -1, 12, 100, 2**53, 2**53 + 1, 2**63 - 1, -(2**63)]
BOOLEANS = [False, True]
FLOATS = [0.0, 1.0, 1.5, 12.0]


def is_match(metadata, where):
    """The reference, which shares no code with the stores."""

    def as_set(value):
        return set(map(repr, value if isinstance(value, list) else [value]))

    return all(key in metadata and as_set(metadata[key]) & as_set(where[key]) for key in where)


def random_metadata(rng, keys, texts):
    def value():
        values = rng.choice([texts, texts, INTEGERS, INTEGERS, BOOLEANS, FLOATS])
        if rng.random() < 0.03:
            return SparseVector([1], [1.0])
        return rng.choices(values, k=rng.randrange(4)) if rng.random() < 0.5 else rng.choice(values)

    return {key: value() for key in rng.sample(keys, rng.randrange(len(keys)))}


def random_where(rng):
    def values():
        values = rng.choice([TEXTS, INTEGERS, BOOLEANS, TEXTS + INTEGERS + BOOLEANS])
        return rng.choices(values, k=rng.randrange(8)) if rng.random() < 0.6 else rng.choice(values)

    return {key: values() for key in rng.sample(KEYS, rng.choice([1, 1, 1, 2, 3]))}


def write_line(store, metadatas):
    """Write a collection whose rows are further and further from the origin, and return its ID."""
    rows = [Row(str(n), 1, [n, 0.0], None, None, metadata) for n, metadata in enumerate(metadatas)]
    with store.open(collection := str(uuid4())) as stored:
        stored.write(Changes(rows, []), "position")
    return collection


def find(store, collection, where, limit=10):
    return [int(match.id) for match in store.search(collection, [0.0, 0.0], limit, where=where)]


class TestWhere:
    def test_random_filters_find_the_rows_of_a_reference(self, create, kind):
        rng = random.Random(int(os.environ.get("SEED", "1")))
        # PostgreSQL refuses a row with NUL, but must still answer a filter that has one.
        keys, texts = (
            [text for text in each if kind != "pgvector" or "\0" not in text] for each in (KEYS, TEXTS)
        )
        store = create(dimensions=2, distance="l2")
        metadatas = [random_metadata(rng, keys, texts) for _ in range(150)]
        collection = write_line(store, metadatas)
        write_line(store, reversed(metadatas))
        counts = []
        for _ in range(300):
            where, limit = random_where(rng), rng.choice([1, 3, 200])
            expected = [n for n, metadata in enumerate(metadatas) if is_match(metadata, where)]
            assert find(store, collection, where, limit) == expected[:limit], where
            counts.append(len(expected))
        assert counts.count(0) > 30 and sum(count > 3 for count in counts) > 60

    def test_limit_is_reached_behind_many_rows_that_almost_match(self, create):
        store, keys = create(dimensions=2, distance="l2"), ["team", 'a"b', "#k"]
        near = [dict.fromkeys(keys, value) for value in (1.0, True, 12, "1", [100])] * 60
        collection = write_line(store, near + [dict.fromkeys(keys, value) for value in (1, [2, 1])] * 3)
        for key in keys:
            assert find(store, collection, {key: 1}, 4) == [300, 301, 302, 303]

    @pytest.mark.parametrize("distance", ["cosine", "l2", "inner_product"])
    def test_limit_is_reached_beside_many_copies_of_a_vector(self, create, distance):
        # The copies cut the other rows off in an HNSW index.
        store = create(dimensions=384, distance=distance)
        *others, copied = np.random.default_rng(1).normal(size=(4, 384))
        rows = [Row(str(n), 1, vector, None, None, {"team": "red"}) for n, vector in enumerate(others)]
        rows += (Row(f"copy {n}", 1, copied, None, None, {"team": "blue"}) for n in range(600))
        rows.append(Row("no vector", 1, None, None, None, {"team": "red"}))
        with store.open(collection := str(uuid4())) as stored:
            stored.write(Changes(rows, []), "position")
        expected = {
            "cosine": 1 - others @ copied / np.linalg.norm(others, axis=1) / np.linalg.norm(copied),
            "l2": np.linalg.norm(others - copied, axis=1),
            "inner_product": -(others @ copied),
        }[distance]
        matches = store.search(collection, copied, 3, where={"team": "red"})
        assert [int(match.id) for match in matches] == list(np.argsort(expected))
        assert [match.distance for match in matches] == pytest.approx(sorted(expected), abs=1e-3)
        assert len(store.search(collection, copied, 700)) == 603

    def test_large_whole_float_is_no_integer(self, create):
        store = create(dimensions=2, distance="l2")
        values = [1e18, [-1e16, 1e18], 10**18, '" 1e+18']
        collection = write_line(store, [{"size": value} for value in values])
        assert find(store, collection, {"size": [10**18, -(10**16), '" 1e+18']}) == [2, 3]

    @pytest.mark.parametrize("count", [1500, 4000, 20_000])
    def test_list_may_have_many_values(self, create, count):
        store = create(dimensions=2, distance="l2")
        collection = write_line(store, [{"readers": ["ann"]}, {"readers": ["group 7"]}, {"readers": 1499}])
        assert find(store, collection, {"readers": [f"group {n}" for n in range(count)]}) == [1]
        assert find(store, collection, {"readers": list(range(count))}) == [2]

    def test_permissions_of_a_document_apply_to_its_chunks(self, create, ingest):
        def split(document):
            pages = enumerate(document.split(), 1)
            return [(text, {"page": page, "readers": ["all"], "heading": None}) for page, text in pages]

        def search(**where):
            found = store.search("acme", "tax", where=where)
            return sorted((match.id, match.chunk, match.document, match.metadata) for match in found)

        acme, store = ingest.collection("acme"), create(embed=model("any"), split=split)
        memo = {"id": "memo", "document": "tea tax", "metadata": {"readers": ["ann"], "owner": {"team": 1}}}
        with ingest.feed(store, "cursor") as feed:
            acme.append([memo, {"id": "plan", "document": "tax", "metadata": {"readers": []}}])
            ingest.collection("zenith").append([memo | {"id": "foreign"}])
            catch_up(ingest, feed)
            own = {"readers": ["ann"], "owner.team": 1}
            chunks = [("memo", 0, "tea", own | {"page": 1}), ("memo", 1, "tax", own | {"page": 2})]
            assert search(readers=["ann", "staff"]) == search(**{"owner.team": 1}) == chunks
            assert search(readers="ann", page=2) == chunks[1:]
            assert search(readers="all") == search(readers=[]) == search(stratalog_id="memo") == []
            assert [row.metadata for row in store.get("acme", ["memo"])] == [own]

            acme.append([{"id": "memo", "document": "tax", "metadata": {"readers": ["bob"]}}])
            catch_up(ingest, feed)
            assert search(readers="ann") == search(page=2) == []
            assert search(readers="bob") == [("memo", 0, "tax", own | {"readers": ["bob"], "page": 1})]


@pytest.mark.parametrize(
    ("where", "message"),
    [
        ({"team": None}, "pass an empty list"),
        ({"team": ["red", None]}, "pass an empty list"),
        ({"team": {"$ne": "red"}}, "no operators"),
        ({"team": 1.0}, "found 1.0"),
        ({"team": 2**63}, "64-bit integer"),
        ({"team": b"red"}, "found b'red'"),
        ({"team": [["red"]]}, "a list of those"),
        ({"team": "\ud800"}, "expected a text"),
        ({1: "red"}, "each key"),
        ("team = 'red'", "expected a dict"),
        ([], "expected a dict"),
    ],
    ids=ascii,
)
def test_invalid_filter_is_refused(create, where, message):
    with pytest.raises(InvalidArgumentError, match=f"^where: .*{message}"):
        create(dimensions=2).search("acme", [1.0, 0.0], where=where)


def test_filter_takes_other_collections_and_subclasses(create):
    team = enum.Enum("Team", {"RED": "red"}, type=str)
    store = create(dimensions=2, distance="l2")
    collection = write_line(store, [{"team": "red"}, {"team": 1}, {"team": True}])
    assert find(store, collection, {"team": {team.RED}}) == [0]
    assert find(store, collection, {"team": (np.int64(1), np.str_("red"))}) == [0, 1]
    assert find(store, collection, {"team": np.True_}) == [2]
    assert find(store, collection, {}) == [0, 1, 2]


def test_sqlite_filters_an_old_row_whose_json_is_invalid(pipeline, create):
    collection = write_line(store := create(dimensions=2, distance="l2"), [{}, {}])
    execute(pipeline, """update items set metadata = '{"score": NaN, "team": ' || id || '}' where id >= ''""")
    assert find(store, collection, {"team": 1}) == [1]


@pytest.mark.parametrize("encoding", ["UTF-8", "UTF-16le", "UTF-16be"])
def test_sqlite_is_read_in_pages_in_any_encoding(pipeline, create, ingest, encoding, monkeypatch):
    monkeypatch.setattr("stratalog.stores.sqlite._PAGE_BYTES", 16)
    with closing(sqlite3.connect(Path(pipeline.store, "store.db"))) as database:
        database.executescript(f"pragma encoding = '{encoding}'; create table other (id)")
    store, ids = create(dimensions=2, distance="l2"), ["", "-", "a,b;", "a\0b", "é", "😀", "z"]
    records = [
        {"id": id, "embedding": [n, 0.1], "document": id, "metadata": {"n": n}} for n, id in enumerate(ids)
    ]
    fill(ingest, store, *records)
    for wanted in ([0], [1, 3, 6], list(range(7))):
        found = store.search("acme", [0.0, 0.1], where={"n": wanted})
        assert [match[:3] for match in found] == [(ids[n], n, ids[n]) for n in wanted]


def test_sqlite_returns_a_page_as_one_row(create, monkeypatch):
    """Each row of a result would wait for the interpreter's lock while another thread is busy."""

    def connect_and_count(*arguments, **options):
        connection = connect(*arguments, **options)
        connection.row_factory = lambda cursor, row: rows.append(row) or row
        return connection

    store, connect, rows = create(dimensions=2, distance="l2"), sqlite3.connect, []
    collection = write_line(store, [{"team": 1}] * 1000)
    monkeypatch.setattr(sqlite3, "connect", connect_and_count)
    assert len(find(store, collection, {"team": 1}, 1000)) == 1000
    assert len(store.get(collection, map(str, range(1000)))) == 1000
    assert len(rows) < 20


@pytest.mark.parametrize("dimensions", [1, 8, 19, 384])
@pytest.mark.parametrize("distance", ["cosine", "l2", "inner_product"])
def test_sqlite_computes_exact_distances(create, distance, dimensions):
    rng = np.random.default_rng(dimensions)
    lengths = 10.0 ** rng.integers(-15, 15, (40, 1))
    query, *vectors = (rng.normal(size=(40, dimensions)) * lengths).astype(np.float32)
    store, collection = create(dimensions=dimensions, distance=distance), str(uuid4())
    rows = [Row(str(n), 1, vector, None, None, {}) for n, vector in enumerate(vectors)]
    with store.open(collection) as stored:
        stored.write(Changes(rows, []), "position")
    a, b = np.array(vectors, float), query.astype(float)
    expected = {
        "cosine": 1 - a @ b / np.linalg.norm(a, axis=1) / np.linalg.norm(b),
        "l2": np.linalg.norm(a - b, axis=1),
        "inner_product": -a @ b,
    }[distance]
    found = {int(match.id): match.distance for match in store.search(collection, query, limit=40)}
    assert found == pytest.approx(dict(enumerate(expected)), rel=1e-9)


def test_sqlite_deletes_rows_and_lists_positions_in_few_steps(create, monkeypatch):
    """Each statement, and each row of a result, would wait for the interpreter's lock while another thread is busy."""

    def connect_and_count(*arguments, **options):
        connection = connect(*arguments, **options)
        connection.row_factory = lambda cursor, row: steps.append(row) or row
        connection.set_trace_callback(steps.append)
        return connection

    store, connect, steps = create(dimensions=2), sqlite3.connect, []
    others = {write_line(store, [{}]) for _ in range(40)}
    collection = write_line(store, [{}] * 1000)
    monkeypatch.setattr(sqlite3, "connect", connect_and_count)
    assert store.positions().keys() >= others
    assert len(steps) < 20
    with store.open(collection) as stored:
        stored.write(Changes([], [str(n) for n in range(1, 1000)]), stored.position())
    assert len(steps) < 50
    assert [row.id for row in store.get(collection, map(str, range(1000)))] == ["0"]


def test_sqlite_reads_rows_that_are_too_large_for_one_value(create, monkeypatch):
    def connect_with_a_low_limit(*arguments, **options):
        connection = connect(*arguments, **options)
        connection.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, 10_000)
        return connection

    store, connect = create(dimensions=2), sqlite3.connect
    collection = write_line(store, [{"text": "x" * 1000}] * 20)
    monkeypatch.setattr(sqlite3, "connect", connect_with_a_low_limit)
    assert len(store.get(collection, map(str, range(20)))) == 20
