"""Restoring only Chroma, or only the log, from a backup."""

from contextlib import contextmanager
from shutil import copytree

import pytest
from stratalog.errors import ConflictError

from .conftest import persistent, rebuild, unapplied, wrap
from .workload import contents


@contextmanager
def opened(directory, log, **options):
    with persistent(directory) as stock, wrap(stock, log, **options) as client:
        yield client


@pytest.mark.parametrize("change", ["update", "delete_collection", "rebuild"])
def test_older_database_is_refused_until_resync(change, tmp_path, log, fresh):
    with opened(tmp_path / "chroma", log, history=change == "rebuild") as client:
        client.create_collection("main").add("a", [1])
    backup = copytree(tmp_path / "chroma", tmp_path / "backup")
    if change == "rebuild":
        with persistent(tmp_path / "rebuilt") as rebuilt:
            rebuild(rebuilt, log)
            wrap(rebuilt, log).close()
    else:
        with opened(tmp_path / "chroma", log) as client:
            client.get_collection("main").update("a", [2])
            if change == "delete_collection":
                client.delete_collection("main")
    with persistent(backup) as stock:
        with pytest.raises(ConflictError, match="resync"):
            wrap(stock, log)
        wrap(stock, log, resync=True, history=True).close()
        with wrap(stock, log) as client:
            client.get_collection("main").add("b", [3])
        assert stock.get_collection("main").peek()["embeddings"].tolist() == [[1], [3]]
        rebuild(fresh, log)
        assert contents(fresh) == contents(stock)


@pytest.mark.parametrize("history", [False, True])
def test_older_log_does_not_overwrite_newer_records(history, stock, tmp_path, log):
    def upsert(log, id, value, open=wrap, **options):
        with open(stock, log, **options) as client:
            client.get_or_create_collection("main").upsert(id, [value])

    upsert(log, "a", 1, history=history)
    upsert(log, "a", 2, unapplied)
    backup = copytree(log, tmp_path / "backup")
    upsert(log, "a", 3)
    if history:
        with pytest.raises(ConflictError, match="log is older"):
            wrap(stock, backup)
        upsert(backup, "b", 4, resync=True)
    else:
        upsert(backup, "b", 4, unapplied)  # Reuses a SeqId that Chroma has passed.
        wrap(stock, backup).close()
    assert stock.get_collection("main").peek()["embeddings"].tolist() == [[3], [4]]
    upsert(tmp_path / "new", "c", 5)
    with pytest.raises(ConflictError):
        wrap(stock, backup)
