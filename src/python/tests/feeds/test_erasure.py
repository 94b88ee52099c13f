"""A deleted document leaves the files of SQLite. ``erasure.py`` has the other stores."""

import sqlite3

from ..conftest import TIMEOUT, files_containing
from .pipeline import embedding

SECRET = "a confidential sentence"


def erase_a_document(ingest, feed, is_stored):
    """Store a document of acme and one of zenith among others. Then delete the first, and all of zenith."""
    others = [{"id": str(n), "embedding": embedding(n), "document": f"text {n}"} for n in range(50)]
    secret = {"id": "secret", "embedding": embedding(0), "document": SECRET, "metadata": {"title": SECRET}}
    acme, zenith = ingest.collection("acme"), ingest.collection("zenith")
    feed.wait_for("zenith", zenith.append([secret])[-1], TIMEOUT)
    feed.wait_for("acme", acme.append([secret, *others])[-1], TIMEOUT)
    assert is_stored()
    feed.wait_for("acme", acme.append([{"id": "secret", "operation": "delete"}])[-1], TIMEOUT)
    zenith.delete()
    feed.wait_for("zenith", zenith.append(others[:1])[-1], TIMEOUT)


def has_secret(directory):
    return bool(files_containing(directory, SECRET.encode()))


def test_sqlite_overwrites_deleted_rows(pipeline, create, ingest, monkeypatch):
    def connect_with_the_usual_default(*arguments, **options):
        connection = connect(*arguments, **options)
        connection.execute("pragma secure_delete = off")  # Debian's build turns it on.
        return connection

    connect = sqlite3.connect
    monkeypatch.setattr(sqlite3, "connect", connect_with_the_usual_default)
    with ingest.feed(create(), "cursor") as feed:
        erase_a_document(ingest, feed, lambda: has_secret(pipeline.store))
        assert not has_secret(pipeline.store)
