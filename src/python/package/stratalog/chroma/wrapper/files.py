"""Reads what Chroma's API does not tell from the files of Chroma 1.5.9."""

from __future__ import annotations

import json
import math
import subprocess
import sys
import time
from collections.abc import Iterator
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple
from uuid import UUID

from ...errors import RetryError
from .survivors import DOCUMENT_KEY, PAGE_RECORDS, URI_KEY, Write

QUERY_SECONDS = 30.0
CLOCK_TICK_SECONDS = 0.02
"""Exceeds the granularity of file times on Linux."""


def stamp(directory: Path) -> list[int]:
    """Return a value that changes with every write to an embedded database."""
    status = (directory / "chroma.sqlite3").stat()
    return [status.st_ino, status.st_size, status.st_mtime_ns]


def versions(directory: Path) -> dict[str, str]:
    """Return, by collection ID, a value that changes with every write to it, or nothing on failure.

    Any read through Chroma would load the collection's index. A write that this misses changes the ``stamp``.
    """
    return _versions(directory, *stamp(directory))


@lru_cache(maxsize=1)  # All databases are in one file.
def _versions(directory: Path, *stamp: int) -> dict[str, str]:
    time.sleep(CLOCK_TICK_SECONDS)
    query = """
        select collection, quote(applied.seq_id) || ' ' || quote(queued.seq_id) from segments
        left join max_seq_id applied on id = segment_id
        left join (select topic, max(seq_id) seq_id from embeddings_queue group by topic) queued
            on substr(topic, -36) = collection
        where scope = 'METADATA'
    """
    return dict(_select(directory, query))


class QueuedWrite(NamedTuple):
    """A write as Chroma has received it."""

    id: str
    operation: str
    embedding: bytes
    document: str | None


def last_writes(directory: Path, after: int) -> dict[str, QueuedWrite]:
    """Return, by collection ID, the newest write if it is later than the Unix second ``after``.

    Chroma purges its queue, but keeps the newest entry of each collection.
    """
    query = f"""
        select substr(topic, -36), id, operation, hex(vector), metadata from embeddings_queue
        where seq_id in (select max(seq_id) from embeddings_queue group by topic)
            and created_at > datetime({after}, 'unixepoch')
    """
    operations = ["add", "update", "upsert", "delete"]
    return {
        collection: QueuedWrite(
            id, operations[code], bytes.fromhex(vector), json.loads(metadata or "{}").get("chroma:document")
        )
        for collection, id, code, vector, metadata in _select(directory, query)
    }


def longest_queue(directory: Path) -> float:
    """Return the most bytes that Chroma may have to add to one index, or infinity if that is unknown."""
    # The constant stands for the fixed cost of a record, which is highest among identical vectors.
    sizes = "select total(length(vector)) + 3000 * count(*) size from embeddings_queue group by topic"
    rows = _select(directory, f"select ifnull(max(size), 0) from ({sizes})")
    return float(rows[0][0]) if rows else math.inf


def indexes(directory: Path, id: str) -> list[Path]:
    """Return the directory of a collection's vector index, if it has one."""
    rows = _select(directory, f"select id from segments where scope = 'VECTOR' and collection = '{UUID(id)}'")
    return [directory / str(UUID(segment)) for (segment,) in rows]


def stored_records(directory: Path, id: str) -> Iterator[list[Write]]:
    """Yield pages of a collection's records, without embeddings and lists. This needs no vector index."""
    segment = f"select id from segments where scope = 'METADATA' and collection = '{UUID(id)}'"
    query = f"""
        select id, embedding_id, key, coalesce(string_value, int_value, float_value), bool_value from (
            select id, embedding_id from embeddings where segment_id = ({segment})
                and embedding_id > ifnull((select embedding_id from embeddings where id = %d), '')
            order by embedding_id limit {PAGE_RECORDS}
        ) left join embedding_metadata using (id) order by embedding_id
    """
    last = -1
    while rows := _select(directory, query % last, required=True):
        found: dict[str, dict[str, Any]] = {}
        for last, record, key, value, flag in rows:
            values = found.setdefault(f"{id}/{record}", {})
            if value is not None or flag is not None:
                values[key] = bool(flag) if value is None else value
        yield [Write(0, id, "add", None, v.get(DOCUMENT_KEY), v.get(URI_KEY), v) for id, v in found.items()]


def all_databases(directory: Path) -> list[tuple[str, str | None, int]]:
    """Return each database's tenant, name and whether it has collections. An empty tenant has no name."""
    query = """
        select tenants.id, name, databases.id in (select database_id from collections)
        from tenants left join databases on tenant_id = tenants.id
    """
    return _select(directory, query)


def uses_plugin(directory: Path) -> bool:
    """Return whether the plug-in's trigger makes the database refuse writes."""
    return bool(_select(directory, "select 1 from sqlite_master where name = 'stratalog_has_the_log'"))


def _select(directory: Path, query: str, required: bool = False) -> list[Any]:
    """Return rows from the tables of Chroma 1.5.9, or none on failure unless they are ``required``.

    This uses a child process, because closing the file here would release SQLite's locks.
    """
    program = (
        "import json, sqlite3, sys; "
        "print(json.dumps(sqlite3.connect(sys.argv[1], uri=True).execute(sys.argv[2]).fetchall()))"
    )
    uri = f"{(directory / 'chroma.sqlite3').absolute().as_uri()}?mode=ro"
    try:
        command = [sys.executable, "-I", "-S", "-c", program, uri, query]
        output = subprocess.check_output(command, stderr=subprocess.DEVNULL, timeout=QUERY_SECONDS)
        return list(json.loads(output))
    except (OSError, ValueError, subprocess.SubprocessError):
        if required:
            raise RetryError(f"could not read chroma.sqlite3 in {directory}") from None
        return []
