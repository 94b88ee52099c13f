"""The guide's relay of an outbox in PostgreSQL. ``.ci/run stores`` runs this."""

import re
from contextlib import suppress
from itertools import count

import psycopg
import pytest
from psycopg.types.json import Jsonb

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


@on_pgvector
@pytest.mark.parametrize("moment", range(5))
def test_each_write_arrives_once_despite_a_crash_and_a_late_commit(pipeline, ingest, moment):
    exec(RELAY, names := {})  # noqa: S102
    with (
        psycopg.connect(pipeline.store, autocommit=True) as connection,
        psycopg.connect(pipeline.store) as slow,
    ):
        connection.execute(TABLE)
        slow.execute(INSERT, [Jsonb({"id": "late"})])
        for id in "ab":
            connection.execute(INSERT, [Jsonb({"id": id})])
        with suppress(Crash):
            names["relay"](Crashing(connection, moment), ingest)
        slow.commit()
        names["relay"](connection, ingest)
        assert connection.execute("select from outbox").rowcount == 0
    ids = [record.id for record in ingest.collection("acme").read()]
    assert ids == (["a", "late", "b"] if moment else ["late", "a", "b"])
