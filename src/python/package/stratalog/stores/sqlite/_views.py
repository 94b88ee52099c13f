"""The view of each table's searchable rows in a SQLite file."""

from __future__ import annotations

import sqlite3

from .._embedding.chunks import NUMBER

_SUFFIX = "_searchable"

# SQLite's JSON functions refuse metadata with NaN, so the number is taken from the end of the text, where a chunk has it.
_NUMBER = "cast(substr(metadata, length(rtrim(metadata, '0123456789}')) + 1) as integer)"
# The functions for texts stop at NUL, and those for blobs do not.
_ID = "cast(id as blob)"
_END = f"cast('#' || {_NUMBER} as blob)"
_IS_CHUNK = f"""substr({_ID}, -length({_END})) = {_END}
    and instr(metadata, '"{NUMBER}": ' || {_NUMBER} || '}}')"""
_START = """select collection,
    case when """
"""How the view of every release starts."""
_SELECT = f"""{_START}{_IS_CHUNK}
    then cast(substr({_ID}, 1, length({_ID}) - length({_END})) as text) else id end as id,
    case when {_IS_CHUNK} then {_NUMBER} end as chunk,
    embedding, document, uri, metadata"""


def update_views(connection: sqlite3.Connection, table: str | None = None) -> None:
    """Create the view of ``table``, unless its name is taken. Renew our outdated views, and drop those without their table.

    SQLite refuses to rename any table while a view lacks its own, and lets a view follow a table that is renamed.
    """
    schema = dict(
        connection.execute("select name, sql from sqlite_master where type in ('table', 'view', 'index')")
    )
    wanted = set() if table is None else {table}
    for name, statement in list(schema.items()):
        source = name.removesuffix(_SUFFIX)
        is_ours = source != name and f'"{name}" as {_START}' in (statement or "") and NUMBER in statement
        if is_ours and not (source in schema and statement.endswith(_definition(source))):
            connection.execute(f'drop view "{name}"')
            del schema[name]
            if source in schema and statement.endswith(_from(source)):
                wanted.add(source)
    for source in wanted:
        if f"{source}{_SUFFIX}".lower() not in map(str.lower, schema):
            connection.execute(f"create view {_definition(source)}")


def _definition(table: str) -> str:
    return f'"{table}{_SUFFIX}" as {_SELECT} {_from(table)}'


def _from(table: str) -> str:
    return f'from "{table}" where embedding is not null'
