"""Rebuilding a database from the log."""

import os
from datetime import datetime

import numpy as np
import pytest
import stratalog
from chromadb import Schema, StringInvertedIndexConfig
from chromadb.errors import ChromaError
from stratalog.chroma import IncompleteHistoryError, RejectedError
from stratalog.chroma.wrapper.applier import Applier
from stratalog.chroma.wrapper.database import Database
from stratalog.chroma.wrapper.streams import Streams
from stratalog.errors import ConflictError, InvalidArgumentError, RetryError

from .conftest import persistent, rebuild, wrap
from .test_client import WRITES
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
        client = wrap(stock, log)
        client.get_collection("main").delete("7")
        del expected["main"]["7"]
        with pytest.raises(RetryError):
            client.close(0.5)
    assert rebuild(fresh, log, progress=True).collections == {"main": 1099}
    assert "100%" in capsys.readouterr().err
    assert contents(fresh) == expected
    assert fresh.get_collection("main").query(vectors[3], n_results=1)["ids"] == [["3"]]


@pytest.mark.parametrize("had_history", [False, True])
def test_damaged_collection_does_not_block_others(had_history, tmp_path, log, fresh, monkeypatch):
    monkeypatch.setattr("stratalog.chroma.wrapper.applier.DAMAGE_GRACE_SECONDS", 0.1)
    with persistent(tmp_path / "chroma") as stock, wrap(stock, log, history=had_history) as client:
        bad = client.create_collection("bad", configuration={"hnsw": {"sync_threshold": 2}})
        bad.add(list("abc"), np.eye(3))
    os.truncate(*tmp_path.glob("chroma/*/index_metadata.pickle"), 10)
    with persistent(tmp_path / "chroma") as stock, wrap(stock, log, history=True) as client:
        bad, good = client.get_collection("bad"), client.create_collection("good")
        bad.add("d", [1, 2, 3])
        good.add("a", [1])
        assert good.count() == 1
        with pytest.raises(RejectedError, match="hnsw"):
            client.flush()
        with pytest.raises(ChromaError, match="hnsw"):
            bad.add("e", [1, 2, 3])
    if had_history:
        assert rebuild(fresh, log).collections == {"bad": 4, "good": 1}
    else:
        with pytest.raises(IncompleteHistoryError, match="'bad'"):
            rebuild(fresh, log)


@pytest.mark.parametrize("limit", [{"max_batch_bytes": 1 << 16}, {"max_batch_records": 2}])
def test_existing_records_exceed_one_log_batch(limit, stock, fresh):
    stock.create_collection("main").add(list("abcde"), np.eye(5), uris=["x" * 30_000] * 5)
    with stratalog.Ingest.ephemeral(**limit) as log:
        wrap(stock, log, history=True).close()
        rebuild(fresh, log)
    assert contents(fresh) == contents(stock)


def test_configuration_is_restored(stock, server, log):
    stock.create_collection("legacy", metadata={"hnsw:space": "cosine", "hnsw:M": 20}).add("a", [3, 4])
    with wrap(stock, log, history=True) as client:
        client.create_collection("schema", schema=Schema().delete_index(StringInvertedIndexConfig(), "k"))
        collection = client.create_collection("before", configuration={"hnsw": {"space": "ip"}})
        collection.modify("after", {"owner": "me"}, {"hnsw": {"ef_search": 7}})
    rebuild(server.client, log)
    assert contents(server.client) == contents(stock)
    for original in stock.list_collections():
        models = original.get_model(), server.client.get_collection(original.name).get_model()
        for field in ("metadata", "configuration_json", "serialized_schema", "dimension"):
            assert models[0][field] == models[1][field]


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
    ingest.drop_cursor(WRITES, "keep")
    ingest.purge(WRITES)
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
