"""Rebuilding a database from the log."""

import os
import tarfile
from datetime import datetime
from pathlib import Path

import numpy as np
import pytest
import stratalog
from chromadb import Schema, StringInvertedIndexConfig
from chromadb.errors import ChromaError
from stratalog.chroma import IncompleteHistoryError
from stratalog.chroma.wrapper.applier import Applier
from stratalog.chroma.wrapper.database import Database
from stratalog.chroma.wrapper.streams import Streams
from stratalog.errors import ConflictError, InvalidArgumentError

from .conftest import persistent, rebuild, wrap
from .test_client import WRITES
from .test_differential import Lengths
from .workload import contents


def fail(*arguments):
    raise OSError("injected")


def test_rebuild_after_index_is_truncated(tmp_path, log, fresh, capsys):
    vectors = np.random.default_rng(0).random((1100, 4))
    with persistent(tmp_path / "chroma") as stock:
        ids = list(map(str, range(1100)))
        stock.create_collection("main").add(ids[:600], vectors[:600], documents=ids[:600], uris=ids[:600])
        with wrap(stock, log, history=True) as client:
            client.get_collection("main").upsert(ids[500:], vectors[500:], [{"k": [1, 2]}] * 600)
        expected = contents(stock)
    (index,) = tmp_path.glob("chroma/*/index_metadata.pickle")
    os.truncate(index, 100)
    with persistent(tmp_path / "chroma") as stock:
        with pytest.raises(ChromaError):
            contents(stock)
    assert rebuild(fresh, log, progress=True).collections == {"main": 1100}
    assert "100%" in capsys.readouterr().err
    assert contents(fresh) == expected
    assert fresh.get_collection("main").query(vectors[3], n_results=1)["ids"] == [["3"]]


@pytest.mark.parametrize("loads", [False, True])
def test_damaged_collection_is_left_out_of_the_history(loads, tmp_path, log, fresh):
    with persistent(tmp_path / "chroma") as stock:
        bad = stock.create_collection("bad", configuration={"hnsw": {"sync_threshold": 2}})
        bad.add(list("abc"), np.eye(3))
    (index,) = tmp_path.glob("chroma/*/index_metadata.pickle")
    index.unlink() if loads else os.truncate(index, 10)
    with persistent(tmp_path / "chroma") as stock, wrap(stock, log, history=True) as client:
        client.create_collection("good").add("a", [1])
        with pytest.raises(ChromaError, match="'bad'.*is damaged.*Delete the collection"):
            client.get_collection("bad").peek()
        assert not loads or client.get_collection("bad").get()["ids"] == list("abc")
    with pytest.raises(IncompleteHistoryError, match="'bad'"):
        rebuild(fresh, log)
    assert rebuild(fresh, log, allow_incomplete=True).collections == {"good": 1}


@pytest.mark.parametrize("limit", [{"max_batch_bytes": 1 << 16}, {"max_batch_records": 2}])
def test_existing_records_exceed_one_log_batch(limit, stock, fresh):
    stock.create_collection("main").add(list("abcde"), np.eye(5), uris=["x" * 30_000] * 5)
    with stratalog.Ingest.ephemeral(**limit) as log:
        wrap(stock, log, history=True).close()
        rebuild(fresh, log)
    assert contents(fresh) == contents(stock)


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_configuration_is_restored(stock, server, log):
    stock.create_collection("legacy", metadata={"hnsw:space": "cosine", "hnsw:M": 20}).add("a", [3, 4])
    with wrap(stock, log, history=True) as client:
        client.create_collection("schema", schema=Schema().delete_index(StringInvertedIndexConfig(), "k"))
        client.create_collection("defaults")
        client.create_collection("default-schema", schema=Schema())
        client.create_collection("no-function", embedding_function=None)
        client.create_collection("own-function", embedding_function=Lengths())
        client.create_collection("spann", configuration={"spann": {"space": "cosine"}}).add("a", [3, 4])
        client.create_collection("ignored").modify(metadata={"hnsw:M": "many", "hnsw:search_ef": 5})
        both = {"metadata": {"hnsw:space": "cosine"}, "configuration": {"hnsw": {"space": "l2"}}}
        client.create_collection("both", **both).add("a", [3, 4])
        collection = client.create_collection("before", configuration={"hnsw": {"space": "ip"}})
        collection.modify("after", {"owner": "me"}, {"hnsw": {"ef_search": 7}})
        collection.modify(configuration={"hnsw": {"batch_size": 9}})  # Only the schema shows this.
    rebuild(server.client, log)
    assert contents(server.client) == contents(stock)
    for original in stock.list_collections():
        models = original.get_model(), server.client.get_collection(original.name).get_model()
        for field in ("metadata", "configuration_json", "serialized_schema", "dimension"):
            assert models[0][field] == models[1][field]


def distances(client):
    found = {c.name: c.query([1, 0], include=["distances"]) for c in client.list_collections()}
    return {
        name: (result["ids"], np.round(result["distances"], 4).tolist()) for name, result in found.items()
    }


@pytest.fixture
def legacy(tmp_path):
    """Yield a database from Chroma 0.6.3, which ``data/chroma_0_6_3.py`` created."""
    with tarfile.open(Path(__file__).parent / "data/chroma-0.6.3.tar.xz") as archive:
        archive.extractall(tmp_path / "legacy", filter="data")
    with persistent(tmp_path / "legacy") as client:
        yield client


@pytest.mark.parametrize("remote", [False, True])
def test_legacy_collections_keep_their_behavior(remote, legacy, log, tmp_path, request):
    target = request.getfixturevalue("server").client if remote else request.getfixturevalue("fresh")
    with wrap(legacy, log, history=True) as client:
        client.get_collection("empty-modified").add("a", [10, 0])
        client.get_collection("saved").modify(metadata={"owner": "you"})
        client.get_collection("inner").modify(configuration={"hnsw": {"ef_search": 7}})
    rebuild(target, log)
    for client in (legacy, target):
        client.get_collection("empty").add("a", [10, 0])
    found = distances(target)
    assert found == distances(legacy)
    nearest = {name: found[name][1][0][0] for name in found}
    cosine = dict.fromkeys(["cosine", "modified", "saved", "empty", "empty-modified"], 0)
    assert nearest == {"inner": -9, "plain": 0.8, **cosine}
    inner = target.get_collection("inner")
    assert inner.metadata == legacy.get_collection("inner").metadata
    assert inner.configuration_json["hnsw"] == {
        "space": "ip",
        "ef_construction": 50,
        "ef_search": 7,
        "max_neighbors": 20,
        "resize_factor": 1.5,
        "sync_threshold": 3,
    }
    assert target.get_collection("saved").configuration_json["hnsw"]["sync_threshold"] == 3
    wrap(target, log).close()
    with persistent(tmp_path / "third") as third:
        rebuild(third, log, allow_incomplete=True)  # The record in "empty" bypassed the log.
        assert distances(third) == found | {"empty": ([[]], [[]])}


def test_distance_function_is_known_without_close(legacy, fresh, tmp_path):
    with stratalog.Ingest.ephemeral() as log, wrap(legacy, log, history=True) as client:
        client.get_collection("empty-modified").add("a", [10, 0])
        client.flush()
        (tmp_path / "legacy").rename(tmp_path / "away")
        rebuild(fresh, log)
        (tmp_path / "away").rename(tmp_path / "legacy")
    assert distances(fresh) == distances(legacy)


def test_target_that_ignores_settings_is_refused(stock, fresh, log, monkeypatch):
    with wrap(stock, log, history=True) as client:
        client.create_collection("main", configuration={"hnsw": {"space": "cosine"}}).add("a", [1, 2])
    create = fresh._server.create_collection
    monkeypatch.setattr(fresh._server, "create_collection", lambda name, *_, **scope: create(name, **scope))
    with pytest.raises(IncompleteHistoryError, match="'main' would be .*l2"):
        rebuild(fresh, log)
    assert not fresh.list_collections()


def test_rebuild_until_seq_id_or_time(stock, ingest, tmp_path):
    with wrap(stock, ingest, history=True) as client:
        collection = client.create_collection("before")
        collection.add(["a", "b"], [[1], [2]])
        collection.modify("after")
        points, expected = [client.flush(), datetime.now()], contents(client)
        client.delete_collection("after")
        client.create_collection("after").add("c", [1, 2])
    for number, until in enumerate(points):
        with persistent(tmp_path / str(number)) as target:
            rebuild(target, ingest, until=until)
            assert contents(target) == expected
            with pytest.raises(ConflictError):
                wrap(target, ingest)


def test_log_moves_to_rebuilt_database(stock, fresh, ingest, tmp_path):
    with wrap(stock, ingest, history=True) as client:
        client.create_collection("main").add("a", [1])
        rebuild(fresh, ingest)
        client.get_collection("main").add("b", [2])
    with wrap(fresh, ingest) as client:
        client.get_collection("main").add("c", [3])
    assert fresh.get_collection("main").get()["ids"] == ["a", "b", "c"]
    with pytest.raises(ConflictError):
        wrap(stock, ingest)
    with persistent(tmp_path / "third") as third:
        rebuild(third, ingest)
        assert contents(third) == contents(fresh)


def test_incomplete_history_is_refused(stock, fresh, ingest, monkeypatch):
    def assert_refused(reason, **options):
        with pytest.raises(IncompleteHistoryError, match=reason):
            rebuild(fresh, ingest, **options)
        assert not fresh.list_collections()

    with wrap(stock, ingest) as client:
        client.create_collection("main").add("a", [1])
        early = client.flush()
    assert_refused("no history")
    with monkeypatch.context() as patch, pytest.raises(OSError):
        patch.setattr(Applier, "copy", fail)
        wrap(stock, ingest, history=True)
    assert_refused("not been copied")
    with wrap(stock, ingest) as client:
        client.get_collection("main").add("b", [1])
    assert_refused("no history", until=early)
    ingest.collection(WRITES).cursor("keep").remove()
    ingest.collection(WRITES).purge_consumed()
    assert_refused("purged")
    wrap(stock, ingest, resync=True).close()
    assert rebuild(fresh, ingest).collections == {"main": 2}
    catalog = Streams.of(ingest, stock.tenant, stock.database).catalog
    catalog.purge(catalog.positions().newest)
    fresh.reset()
    assert_refused("catalog was purged")


def test_change_without_log_requires_resync(stock, fresh, log):
    with wrap(stock, log, history=True) as client:
        client.create_collection("main").add("a", [1])
    stock.get_collection("main").add("b", [2])
    with pytest.raises(ConflictError, match="2 records instead of 1"):
        wrap(stock, log)
    wrap(stock, log, resync=True).close()
    rebuild(fresh, log)
    assert contents(fresh) == contents(stock)


def test_failed_rebuild_can_be_repeated(stock, fresh, log, monkeypatch):
    with wrap(stock, log, history=True) as client:
        client.create_collection("main").add("a", [1])
    with monkeypatch.context() as patch, pytest.raises(OSError):
        patch.setattr(Database, "write", fail)
        rebuild(fresh, log)
    rebuild(fresh, log)
    with pytest.raises(InvalidArgumentError, match="empty"):
        rebuild(fresh, log)
    assert contents(fresh) == contents(stock)
