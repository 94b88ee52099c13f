"""The guide's relay of an outbox in PostgreSQL. ``.ci/run stores`` runs this."""

import json
import re
from contextlib import suppress
from itertools import count

import psycopg
import pytest
import stratalog

from .pipeline import ROOT
from .stores import on_pgvector

SECTION = (ROOT / "docs/guide/vector-database.md").read_text().partition("## Append from PostgreSQL")[2]
TABLE, RELAY, *_ = re.findall(r"(?ms)^```\w+\n(.*?)^```", SECTION)
INSERT = "insert into outbox (collection, record) values ('acme', %s)"


class Crash(Exception):
    pass


class Crashing:
    """A connection whose process ends at one of the moments before and after its statements."""

    def __init__(self, connection, moment):
        self._connection, self._moment, self._moments = connection, moment, count()

    def execute(self, *arguments):
        self._pass()
        result = self._connection.execute(*arguments)
        self._pass()
        return result

    def _pass(self):
        if next(self._moments) == self._moment:
            raise Crash


@pytest.fixture
def relay():
    exec(RELAY, names := {})  # noqa: S102
    return names["relay"]


@pytest.fixture
def connection(pipeline):
    with psycopg.connect(pipeline.store, autocommit=True) as connection:
        connection.execute(TABLE)
        yield connection


@on_pgvector
@pytest.mark.parametrize("moment", range(5))
def test_each_write_arrives_once_despite_a_crash_and_a_late_commit(
    pipeline, connection, relay, ingest, moment
):
    with psycopg.connect(pipeline.store) as slow:
        slow.execute(INSERT, [json.dumps({"id": "late"})])
        for id in "ab":
            connection.execute(INSERT, [json.dumps({"id": id})])
        with suppress(Crash):
            relay(Crashing(connection, moment), ingest)
        slow.commit()
        relay(connection, ingest)
        assert connection.execute("select from outbox").rowcount == 0
    ids = [record.id for record in ingest.collection("acme").read()]
    assert ids == (["a", "late", "b"] if moment else ["late", "a", "b"])


@on_pgvector
def test_metadata_keeps_its_types(connection, relay, ingest):
    metadata = {"huge": 1e20, "large": 1e16, "whole": 1.0, "zero": -0.0, "count": 7, "text": "a\0b"}
    connection.execute(INSERT, [json.dumps({"id": "a", "metadata": metadata})])
    relay(connection, ingest)
    [record] = ingest.collection("acme").read()
    assert json.dumps(record.metadata, sort_keys=True) == json.dumps(metadata, sort_keys=True)


@on_pgvector
def test_a_refused_row_stops_the_relay_until_it_is_deleted(connection, relay, ingest):
    for record in {"id": "refused", "operation": "explode"}, {"id": "next"}:
        connection.execute(INSERT, [json.dumps(record)])
    with pytest.raises(stratalog.errors.RecordError):
        relay(connection, ingest)
    connection.execute("delete from outbox where sequence is not null")
    relay(connection, ingest)
    assert [record.id for record in ingest.collection("acme").read()] == ["next"]


@on_pgvector
def test_a_claimed_row_arrives_after_a_restore_of_the_log(connection, relay, tmp_path):
    with stratalog.Ingest.open(tmp_path / "original") as ingest:
        connection.execute(INSERT, [json.dumps({"id": "saved"})])
        relay(connection, ingest)
        ingest.snapshot(tmp_path / "snapshot")
        connection.execute(INSERT, [json.dumps({"id": "lost"})])
        relay(connection, ingest)
        connection.execute(INSERT, [json.dumps({"id": "claimed"})])
        with pytest.raises(Crash):
            relay(Crashing(connection, 1), ingest)
    stratalog.restore(tmp_path / "snapshot", tmp_path / "restored")
    with stratalog.Ingest.open(tmp_path / "restored") as ingest:
        relay(connection, ingest)
        assert [record.id for record in ingest.collection("acme").read()] == ["saved", "claimed"]
