"""Tests that each input behaves as with Chroma's default client, or is rejected before any write."""

import random
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from copy import deepcopy
from math import inf, nan
from pathlib import Path
from typing import Any

import chromadb
import numpy as np
import pytest
import stratalog.chroma
from chromadb import Documents, EmbeddingFunction, Schema, VectorIndexConfig
from chromadb.base_types import SparseVector
from chromadb.errors import ChromaError, NotFoundError

from .conftest import open_with_settings, open_with_system, close_all
from .test_directory import ClientFactory

ALL_FIELDS = ["embeddings", "uris", "metadatas", "documents"]
ENTRY_POINTS = [stratalog.chroma.client, open_with_settings, open_with_system]


class CosineFunction(EmbeddingFunction[Documents]):
    def __init__(self) -> None: ...

    def __call__(self, input: Documents) -> Any:
        return [[float(len(text)), 1.0] for text in input]

    @staticmethod
    def name() -> str:
        return "cosine-test"

    def get_config(self) -> dict[str, Any]:
        return {}

    @staticmethod
    def build_from_config(config: dict[str, Any]) -> "CosineFunction":
        return CosineFunction()

    def default_space(self) -> Any:
        return "cosine"


def open_in_memory(_: Path) -> chromadb.ClientAPI:
    client = stratalog.chroma.client(allow_reset=True)
    client.reset()  # In-memory databases are shared within a process.
    return client


def normalize(value: Any) -> Any:
    if isinstance(value, dict):
        # The default client reports absent metadata as {} if the record has a URI, and otherwise as None.
        return {key: normalize(item) for key, item in value.items()} or None
    if isinstance(value, (list, np.ndarray)):
        return [normalize(item) for item in value]
    return round(float(value), 3) if isinstance(value, (float, np.floating)) else value


def sample_collection(client: Any, name: str = "notes", **options: Any) -> Any:
    collection = client.get_or_create_collection(name, **deepcopy(options))
    collection.add(
        ids=list("abcde"),
        embeddings=[[0.7, 0.7], [10, 0], [3, 1], [-1, 2], [2, 5]],
        documents=["a_c 100%", "abc", "ABC \\ x*", None, "日本語 él"],
        metadatas=[{"k": 1}, {"k": 2.5, "s": "x"}, {"k": True}, {"k": "1"}, None],
        uris=[f"file:{id}" for id in "abcde"],
    )
    return collection


CREATE_OPTIONS = [
    {},
    {"configuration": {"hnsw": {"space": "cosine"}}},
    {
        "configuration": {"hnsw": {"space": "ip", "ef_search": 50, "max_neighbors": 8}},
        "embedding_function": None,
    },
    {"configuration": {"hnsw": {"ef_construction": 40, "sync_threshold": 2, "resize_factor": 2}}},
    {"configuration": {"embedding_function": CosineFunction()}},
    {"embedding_function": CosineFunction(), "metadata": {"owner": "me"}},
    {"embedding_function": CosineFunction(), "configuration": {"hnsw": {"space": "ip"}}},
    {"embedding_function": CosineFunction(), "metadata": {"hnsw:space": "ip"}},
    {"metadata": {"hnsw:space": "cosine", "hnsw:M": 20, "hnsw:sync_threshold": 3}},
]


@pytest.mark.parametrize("open_client", [*ENTRY_POINTS, open_in_memory])
def test_index_settings_are_honored(tmp_path: Path, open_client: Any) -> None:
    def observe(collection: Any) -> Any:
        return normalize([collection.query([[1, 0]]), collection.metadata, collection.configuration["hnsw"]])

    ours, theirs = open_client(tmp_path / "ours"), chromadb.PersistentClient(tmp_path / "theirs")
    expected = [
        observe(sample_collection(theirs, f"notes{k}", **options)) for k, options in enumerate(CREATE_OPTIONS)
    ]
    assert expected[1][0]["ids"] == [list("bcaed")]
    for k, options in enumerate(CREATE_OPTIONS):
        collection = sample_collection(ours, f"notes{k}", **options)
        assert observe(collection) == expected[k], options
        collection.modify(name=f"renamed{k}", metadata={"new": k})
    if open_client is not open_in_memory:
        close_all()
        ours = open_client(tmp_path / "ours")
    for k, (result, _, hnsw) in enumerate(expected):
        assert observe(ours.get_or_create_collection(f"renamed{k}")) == [result, {"new": k}, hnsw]


FILTERS: list[dict[str, Any]] = [
    {"ids": ["e", "c"]},
    {"ids": ["b", "c"], "where": {"k": {"$ne": True}}, "where_document": {"$not_contains": "z"}},
    *({"where": {"k": {op: value}}} for op in ("$eq", "$ne") for value in (1, 1.0, 2.5, True, "1")),
    *({"where": {"k": {op: value}}} for op in ("$gt", "$gte", "$lt", "$lte") for value in (1, 2.5)),
    *({"where": {"k": {op: value}}} for op in ("$in", "$nin") for value in ([1, 3], [2.5], [True], ["1"])),
    *({"where": {op: [{"k": {"$gte": 1}}, {"s": {"$ne": "x"}}]}} for op in ("$and", "$or")),
    *(
        {"where_document": {op: text}}
        for op in ("$contains", "$not_contains")
        for text in ("a_c", "%", "_", "abc", "AB", "\\", "x*", "日", "él", "日本語")
    ),
    *({"where_document": {op: [{"$contains": "c"}, {"$not_contains": "_"}]}} for op in ("$and", "$or")),
]
CALLS: list[tuple[str, dict[str, Any]]] = [
    *(("get", options) for options in FILTERS),
    *(("query", {"query_embeddings": [[1, 0], [0, 9]], **options}) for options in [*FILTERS, {"ids": []}]),
    *(("get", {"limit": limit, "offset": offset}) for limit in (None, 0, 2) for offset in (None, 1, 9)),
    *(
        ("query", {"query_embeddings": [1, 0], "n_results": 2, "include": include})
        for include in ([], ALL_FIELDS)
    ),
    ("peek", {"limit": 2}),
    ("peek", {"limit": 0}),
    ("update", {"ids": ["a"], "embeddings": [[1, 1]], "documents": [None]}),
    ("upsert", {"ids": ["b"], "embeddings": [[1, 2]], "documents": [None], "metadatas": [{"s": None}]}),
    ("update", {"ids": ["c", "missing"], "metadatas": [{"k": None}, {"k": 1}]}),
    ("add", {"ids": ["d", "f"], "embeddings": [[8, 8], [9, 9]]}),
    ("get", {"include": ALL_FIELDS}),
    ("delete", {"where_document": {"$contains": "%"}}),
    ("delete", {"where": {"k": {"$ne": 7}}, "limit": 0}),
    ("delete", {"where": {"k": {"$ne": 7}}, "limit": 1}),
    ("delete", {"ids": ["c", "missing"]}),
    ("get", {"include": ALL_FIELDS}),
    ("count", {}),
]


@pytest.mark.parametrize("open_client", [open_with_settings, open_in_memory])
def test_results_match_default_client(tmp_path: Path, open_client: Any) -> None:
    collections = (
        sample_collection(open_client(tmp_path / "ours")),
        sample_collection(chromadb.PersistentClient(tmp_path / "theirs")),
    )
    for method, options in CALLS:
        ours, theirs = (normalize(getattr(collection, method)(**options)) for collection in collections)
        assert ours == theirs, (method, options)


def test_unsupported_input_is_rejected_before_writing(tmp_path: Path) -> None:
    client: Any = open_with_settings(tmp_path)
    notes, empty = sample_collection(client), client.create_collection("empty")

    def state() -> object:
        return hash((tmp_path / "chroma.sqlite3").read_bytes()), client._server._producer.counts()

    def assert_rejected(method: Callable[..., object], *arguments: Any, **options: Any) -> None:
        before = state()
        with pytest.raises((ValueError, OverflowError, NotImplementedError, ChromaError)):
            method(*arguments, **options)
        assert state() == before

    values = [["x", "y"], SparseVector([1], [0.5]), nan, inf, 2**70, "\ud800"]
    for create in (client.create_collection, client.get_or_create_collection):
        assert_rejected(create, "new", schema=Schema().create_index(VectorIndexConfig(space="cosine")))
        assert_rejected(create, "new", configuration={"spann": {"space": "cosine"}})
        assert_rejected(
            create, "new", configuration={"hnsw": {"space": "cosine"}}, metadata={"hnsw:space": "ip"}
        )
        for hnsw in ({"space": "taxicab"}, {"typo": 1}, {"max_neighbors": 0}, {"resize_factor": 0.5}):
            assert_rejected(create, "new", configuration={"hnsw": hnsw})
    for metadata in [{"hnsw:typo": 1}, {"hnsw:M": "x"}, *({"v": value} for value in [*values, None])]:
        assert_rejected(client.create_collection, "new", metadata=metadata)
        assert_rejected(notes.modify, name="renamed", metadata=metadata)
    assert_rejected(notes.modify, name="")
    assert_rejected(notes.modify, metadata={"hnsw:search_ef": 7})
    assert_rejected(notes.modify, name="renamed", configuration={"hnsw": {"ef_search": 7}})
    for write in (empty.add, notes.add, notes.update, notes.upsert):
        for metadata in [{"chroma:x": 1}, {"#x": 1}, {"$x": 1}, *({"v": value} for value in values)]:
            assert_rejected(write, ["a", "z"], [[1, 1], [2, 2]], [{"k": 9}, metadata])
        assert_rejected(write, ["a", "z"], [[1, 1], [nan, 2]])
        assert_rejected(write, ["a", "z"], [[1, 1], [1, 2, 3]])
        assert_rejected(write, ["a"], np.array([[1e300, 1]]))
        assert_rejected(write, [""], [[1, 1]])
    assert_rejected(notes.add, "z", [1, 1], {"k": None})
    for read in (notes.get, notes.delete, lambda **options: notes.query([[1, 0]], **options)):
        for condition in (
            {"$contains": 1},
            {"$not_contains": 1},
            {"$gt": False},
            {"$eq": [1]},
            {"$in": [1, True]},
        ):
            assert_rejected(read, where={"$or": [{"k": 1}, {"k": condition}]})
        assert_rejected(read, where={"#document": {"$contains": "abc"}})
        assert_rejected(read, where_document={"$regex": "a.c"})
        assert_rejected(read, where_document={"$and": [{"$contains": "a"}, {"$not_regex": "b"}]})
    for page in (notes.get, client.list_collections):
        assert_rejected(page, limit=-1)
        assert_rejected(page, offset=-1)
    assert_rejected(notes.query, [[nan, 0]])
    assert_rejected(notes.fork, "copy")
    assert_rejected(notes.search, chromadb.Search())
    assert_rejected(client.get_collection, "")
    assert_rejected(client.delete_collection, "")


def test_collection_in_other_database_is_not_found(tmp_path: Path) -> None:
    for client in (chromadb.PersistentClient(tmp_path / "theirs"), open_with_settings(tmp_path / "ours")):
        id = client.create_collection("notes").id
        assert client.get_collection_by_id(id).name == "notes"
        chromadb.AdminClient(client.get_settings()).create_database("other")
        client.set_database("other")
        with pytest.raises(NotFoundError):
            client.get_collection_by_id(id)


def test_concurrent_get_or_create_returns_one_collection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    client: Any = stratalog.chroma.client(tmp_path)
    lookup = client._server._sysdb.get_collections

    def slow_lookup(**options: Any) -> Any:
        result = lookup(**options)
        time.sleep(0.05)  # Widens the window between the lookup and the insert.
        return result

    monkeypatch.setattr(client._server._sysdb, "get_collections", slow_lookup)
    with ThreadPoolExecutor(3) as pool:
        assert (
            len({collection.id for collection in pool.map(client.get_or_create_collection, ["notes"] * 3)})
            == 1
        )


def test_query_rejects_index_with_wrong_distance_function(tmp_path: Path, open_stock: ClientFactory) -> None:
    open_stock(tmp_path).create_collection("notes", configuration={"hnsw": {"space": "cosine"}})
    close_all()
    collection = stratalog.chroma.client(tmp_path).get_collection("notes")
    collection.add("a", [1, 0])
    with pytest.raises(ValueError, match="configured for cosine distance but its index was built for l2"):
        collection.query([[1, 0]])
    assert len(collection.get(include=["embeddings"])["embeddings"]) == 1


def test_duplicate_vectors_are_all_found(tmp_path: Path) -> None:
    collection = stratalog.chroma.client(tmp_path).create_collection("notes", metadata={"hnsw:M": 2})
    collection.add([str(k) for k in range(200)], [[k % 2, 0] for k in range(200)])
    assert collection.query([[0, 0]], n_results=200)["distances"] == [[0] * 100 + [1] * 100]


def test_small_collection_search_is_exact_after_deletes(tmp_path: Path) -> None:
    collection = open_in_memory(tmp_path).create_collection("notes", metadata={"hnsw:M": 2})
    rng = random.Random(7)
    live: dict[str, Any] = {}
    for id in map(str, range(100)):
        live[id] = [rng.random(), rng.random()]
        collection.add(id, live[id])
        assert collection.query(list(live.values()), n_results=1)["ids"] == [[id] for id in live]
        while live and rng.random() < 0.55:
            collection.delete(deleted := rng.choice(list(live)))
            del live[deleted]


def test_random_writes_match_default_client_across_restarts(tmp_path: Path) -> None:
    rng = random.Random(7)
    options = {"hnsw:batch_size": 10, "hnsw:sync_threshold": 30}
    for restart in range(4):
        clients = open_with_settings(tmp_path / "ours"), chromadb.PersistentClient(tmp_path / "theirs")
        collections: Any = [client.get_or_create_collection("notes", metadata=options) for client in clients]
        for _ in range(25):
            method, ids = rng.choice(["add", "update", "upsert", "delete"]), rng.sample("abcde", 2)
            # The second coordinate keeps the distances distinct.
            vectors = [[rng.randrange(50), "abcde".index(id) / 8] for id in ids]
            for collection in collections:
                getattr(collection, method)(ids, *([] if method == "delete" else [vectors]))
            ours, theirs = (
                normalize(collection.query([[0, 0]], include=["embeddings"])) for collection in collections
            )
            assert ours == theirs
        close_all(save=restart == 1)
