"""Compares the embedded client with a stock one: results and exception types must be the same."""

from contextlib import ExitStack
from itertools import product
from math import inf, nan
from pathlib import Path
from tempfile import TemporaryDirectory

import chromadb
import numpy as np
import pytest
from chromadb.api.types import SparseVector
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule
from stratalog.chroma.store.catalog import AlreadyExistsError

from .conftest import connect, persistent, refilled
from .workload import FULL_SIZE, contents

NAMES = st.sampled_from(["first", "second", "third", "!"])
HANDLES = st.sampled_from([0, -1, -1])
IDS = st.lists(st.sampled_from(["a", "b", "c", "d/e", "#"]), min_size=1, max_size=3, unique=True)
VALUES = st.sampled_from([0, 1, 1, 1.5, "x", True, [1, 2], ["x"], None, nan, 2**63])
METADATA = st.none() | st.dictionaries(st.sampled_from("kl"), VALUES, min_size=1)
FILTERS = st.fixed_dictionaries(
    {},
    optional={
        "ids": IDS,
        "where": st.sampled_from([{"k": 1}, {"k": {"$ne": 1}}, {"l": {"$contains": 1}}, {"k": {"$no": 1}}]),
        "where_document": st.sampled_from([{"$contains": "red"}, {"$regex": "^b"}, {"$regex": "("}]),
        "limit": st.integers(0, 2),
    },
)


class Lengths(chromadb.EmbeddingFunction):
    def __init__(self):
        pass

    def __call__(self, input):
        return [np.array([len(text), 1], np.float32) for text in input]


@st.composite
def writes(draw):
    ids = draw(IDS)

    def column(values):
        return st.lists(values, min_size=len(ids), max_size=len(ids))

    size = draw(st.sampled_from([2] * 7 + [3]))
    vectors = column(st.lists(st.integers(-9, 9), min_size=size, max_size=size))
    return draw(st.sampled_from(["add", "update", "upsert"])), {
        "ids": ids,
        "embeddings": draw(vectors) if draw(st.integers(0, 3)) < 3 else None,
        "metadatas": draw(column(METADATA)),
        "documents": draw(st.none() | column(st.sampled_from(["red", "blue", "", None]))),
        "uris": draw(st.none() | column(st.sampled_from(["file:a", None]))),
    }


def outcome(function, *arguments):
    try:
        return function(*arguments)
    except AlreadyExistsError as error:
        return type(error).__base__
    except Exception as error:
        return type(error)
    except BaseException as error:
        # Chroma panics if the configuration of a deleted collection is modified.
        if type(error).__name__ != "PanicException":
            raise
        return chromadb.errors.NotFoundError


def descriptions(client):
    return {
        c.name: (c.metadata, c.configuration_json, c.get_model().dimension) for c in client.list_collections()
    }


class LoggedAndStock(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.stack = ExitStack()
        self.path = Path(self.stack.enter_context(TemporaryDirectory()))
        self.stock = self.stack.enter_context(persistent(self.path / "stock"))
        self.logged = None
        self.reopen()

    def both(self, function):
        expected, found = (outcome(function, client) for client in (self.stock, self.logged))
        np.testing.assert_equal(found, expected)

    def on(self, handle, function):
        self.both(lambda client: function(self.handles[client][handle]))

    @rule()
    def reopen(self):
        if self.logged:
            self.logged.close()
        self.logged = self.stack.enter_context(connect(self.path / "data"))
        self.handles = {
            client: [client.get_or_create_collection("first", embedding_function=Lengths())]
            for client in (self.stock, self.logged)
        }

    @rule(method=st.sampled_from(["create", "get", "get_or_create"]), name=NAMES)
    def open_collection(self, method, name):
        def call(client):
            collection = getattr(client, f"{method}_collection")(name, embedding_function=Lengths())
            self.handles[client].append(collection)
            return collection.metadata, client.count_collections()

        self.both(call)

    @rule(name=NAMES)
    def repair(self, name):
        if name in descriptions(self.stock):
            self.logged.repair(name)

    @rule(
        method=st.sampled_from(
            ["create_database", "get_database", "delete_database", "create_tenant", "get_tenant"]
        ),
        name=st.sampled_from(["other", "a", "a..b", "1.2.3.4", "topology+name"]),
    )
    def administer(self, method, name):
        self.both(lambda client: bool(getattr(client._admin_client, method)(name)))
        self.both(lambda client: [database["name"] for database in client._admin_client.list_databases()])

    @rule(name=NAMES | st.none())
    def delete_collection_or_reset(self, name):
        self.both(lambda client: client.delete_collection(name) if name else client.reset())

    @rule(handle=HANDLES, name=st.none() | NAMES, value=st.none() | st.integers(100, 102))
    def modify(self, handle, name, value):
        self.on(
            handle, lambda c: c.modify(name, value and {"v": value}, value and {"hnsw": {"ef_search": value}})
        )

    @rule(
        handle=HANDLES, calls=st.lists(writes() | IDS.map(lambda ids: ("delete", {"ids": ids})), min_size=3)
    )
    def write(self, handle, calls):
        for method, columns in calls:
            self.on(handle, lambda c: getattr(c, method)(**columns))
            # Chroma replays its queue after the first read. An early read keeps that from changing results.
            outcome(self.handles[self.stock][handle].count)

    @rule(handle=HANDLES, method=st.sampled_from(["get", "delete"]), selection=FILTERS)
    def select(self, handle, method, selection):
        # Of two mistakes, Chroma reports the invalid pattern, and the store reports the deleted collection.
        is_deleted = self.handles[self.stock][handle].id not in [c.id for c in self.stock.list_collections()]
        if not (is_deleted and selection.get("where_document") == {"$regex": "("}):
            self.on(handle, lambda c: getattr(c, method)(**selection))

    @rule(handle=HANDLES)
    def read(self, handle):
        self.on(handle, lambda c: c.query(query_texts="red")["distances"])
        self.on(handle, lambda c: (c.count(), c.peek()))

    def teardown(self):
        with self.stack:
            for _ in range(2):
                for observe in (contents, descriptions):
                    assert observe(self.stock) == observe(self.logged)
                self.logged.repair()


TestLoggedAndStock = pytest.mark.filterwarnings("ignore::DeprecationWarning")(LoggedAndStock.TestCase)
TestLoggedAndStock.settings = settings(
    max_examples=60 if FULL_SIZE else 4,
    stateful_step_count=30,
    deadline=None,
    database=None,
    phases=[Phase.generate],  # Shrinking would take many minutes.
    derandomize=not FULL_SIZE,
    suppress_health_check=list(HealthCheck),
)


def test_empty_change_to_a_deleted_collection(stock, data):
    with connect(data) as logged:
        for client in (stock, logged):
            main = client.create_collection("main")
            client.delete_collection("main")
            main.modify()


EDGE_VALUES = [nan, -inf, None, 2**63, 2**70, 10**400, [1, 2**70], [1.0], [], [1, "a"], {}, "\ud800", "a\0b"]
EDGE_CASES = [
    *({"metadatas": {"k": value}} for value in [*EDGE_VALUES, SparseVector([1], [1.0]), np.float64(1)]),
    *({"metadatas": {key: 1}} for key in ["", "#a", "$a", "chroma:x", "chroma:document", "\ud800", 1]),
    *({"embeddings": [row]} for row in [[nan, 1], [inf, 1], [1], np.array([1e300, 1]), np.arange(4)[::2]]),
    *({column: [value]} for column in ("ids", "documents", "uris") for value in ["", 1, "\ud800"]),
    {"ids": ["a", "a"], "embeddings": [[1, 2], [1, 2]]},
    {"ids": ["a", "b"], "embeddings": [[1, 2], [1]]},
]


def compare_edge_cases(stock, client, is_remote=False):
    pair = stock.create_collection("main"), client.create_collection("main")
    for method, (number, case) in product(["add", "upsert", "update"], enumerate([{}, *EDGE_CASES])):
        arguments = {"ids": f"{method[0]}{number}", "embeddings": [1, 2]} | case
        expected, found = (outcome(lambda: getattr(c, method)(**arguments)) for c in pair)
        if is_remote and "SparseVector" in repr(case):  # The server raises a subclass.
            assert expected is chromadb.errors.ChromaError
            expected = chromadb.errors.InvalidArgumentError
        assert found == expected, (method, ascii(case)[:100])
    for metadata in [{}, {"": 1}, {"#a": 1}, {"$a": 1}, {"a": 1}]:
        expected, found = (
            outcome(lambda: c.get_or_create_collection("main", metadata=metadata).metadata)
            for c in (stock, client)
        )
        assert found == expected, metadata
    # This write would make a stock embedded collection unreadable.
    with pytest.raises(chromadb.errors.ChromaError):
        pair[1].add("a", [1, 2], {"k": [nan]})
    assert contents(client) == contents(stock)


def test_edge_cases(stock, data):
    with connect(data) as client:
        compare_edge_cases(stock, client)
    assert refilled(data) == contents(stock)
