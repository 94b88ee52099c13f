"""The view of a table's searchable rows in PostgreSQL."""

# The client is optional.
# mypy: disable-error-code="import-not-found"

from __future__ import annotations

import re
from contextlib import suppress
from typing import Any, NamedTuple

from .._embedding.chunks import ID, NUMBER
from .._vector_store import needs_extra

with needs_extra("pgvector"):
    from psycopg import Cursor, errors, sql

_SUFFIX = "_searchable"
_MAX_NAME_BYTES = 63
"""The server cuts off a longer name, which could then be that of another table's view."""

_FIND_TABLE = """select nspname::text, relname::text from pg_class
    join pg_namespace on pg_namespace.oid = relnamespace where pg_class.oid = to_regclass(%s)"""
# A view that was renamed or moved calls a function of ours that has another name.
_FIND_OBJECTS = f"""select (select prosrc from pg_proc where oid = function), view is not null, pg_get_viewdef(view), (
        select bool_or(pg_proc.oid is not distinct from function)
        from pg_rewrite join pg_depend on objid = pg_rewrite.oid and classid = 'pg_rewrite'::regclass
        join pg_proc on pg_proc.oid = refobjid and refclassid = 'pg_proc'::regclass
        where ev_class = view and strpos(prosrc, '{NUMBER}') > 0)
    from to_regclass(%(name)s) view, to_regprocedure(%(name)s || '()') function"""

# A view on the table itself would make `drop table` fail, and would follow the table when that is renamed. The server records no
# dependency for the text of a function, but inlines it, so a query still uses the indexes. It runs with the rights of its caller.
_FUNCTION = """create or replace function {view}() returns table (
    collection uuid, id text, chunk integer, embedding vector, document text, uri text, metadata jsonb)
    language sql stable parallel safe as {body}"""
_BODY = """select collection, case when {is_chunk} then metadata ->> {id} else id end,
    case when {is_chunk} then (metadata ->> {number})::integer end, embedding, document, uri, metadata
    from {table} where embedding is not null"""
# A table without chunks accepts any value under these keys.
_IS_CHUNK = """id = (metadata ->> {id}) || '#' || (metadata ->> {number}) and metadata ->> {number} ~ '^[0-9]{{1,9}}$'"""
# The function's text keeps the schema's name, which another schema can get. A constant in the view follows a rename.
# Plain SQL can raise an error only through a cast.
_VIEW = """create or replace view {view} as select * from {view}()
    where case when {schema}::regnamespace = to_regnamespace({schema}) then true
    else concat('the schema has been renamed; start the feed of its table to repair this view')::boolean end"""
_PRINTED_VIEW = re.compile(
    r"\s*SELECT( +\S+,\n){6} +\S+\s+FROM [^\n]+\(\) \S+\([a-z, ]+\)"
    r"(?P<check>\s+WHERE\s+CASE[^;]+has been renamed;[^;]+END)?;"
)
"""How the server prints our view. That of an earlier release lacks the check of the schema."""


class _Objects(NamedTuple):
    """What has the name of a table's view."""

    body: str | None
    """The text of the function, if there is one."""
    has_relation: bool
    definition: str | None
    """The query of the view, if the relation is one."""
    calls_function: bool | None
    """Whether the view calls that function rather than another of ours, or ``None`` if it calls none of ours."""

    @property
    def has_our_view(self) -> bool:
        """A view that the application has changed is its own, and may hide rows on purpose."""
        return self.calls_function is not None and bool(_PRINTED_VIEW.fullmatch(self.definition or ""))

    @property
    def is_current(self) -> bool:
        printed = _PRINTED_VIEW.fullmatch(self.definition or "")
        return bool(self.calls_function and printed and printed["check"])

    @property
    def has_our_function(self) -> bool:
        return self.body is not None and NUMBER in self.body

    @property
    def is_taken(self) -> bool:
        has_other_function = self.body is not None and not self.has_our_function
        return has_other_function or (self.has_relation and not self.has_our_view)


def create_view(cursor: Cursor[Any], table: str) -> None:
    """Create or repair the view of a table, whose name is quoted, unless the view's name is taken or the role must not."""
    [(schema, name)] = cursor.execute(_FIND_TABLE, [table]).fetchall()
    if len(name + _SUFFIX) > _MAX_NAME_BYTES:
        return
    view, keys = sql.Identifier(schema, name + _SUFFIX), {"id": ID, "number": NUMBER}
    found = _find_objects(cursor, view)
    is_chunk = sql.SQL(_IS_CHUNK).format(**keys)
    body = (
        sql.SQL(_BODY).format(table=sql.Identifier(schema, name), is_chunk=is_chunk, **keys).as_string(cursor)
    )
    if found.is_taken or (found.is_current and found.body == body):
        return
    is_refused = errors.InsufficientPrivilege, errors.UniqueViolation, errors.DuplicateObject
    with suppress(*is_refused), cursor.connection.transaction():
        if found.body != body:
            cursor.connection.execute(sql.SQL(_FUNCTION).format(view=view, body=body), prepare=False)
        statement = sql.SQL(_VIEW).format(view=view, schema=sql.Identifier(schema).as_string(cursor))
        cursor.connection.execute(statement, prepare=False)


def drop_view(cursor: Cursor[Any], table: list[str]) -> None:
    """Drop our view and function of a table, which is given by the parts of its name, and may be missing."""
    rows = cursor.execute(_FIND_TABLE, [sql.Identifier(*table).as_string(cursor)]).fetchall()
    *schema, name = rows[0] if rows else table
    if len(name + _SUFFIX) > _MAX_NAME_BYTES:
        return
    view = sql.Identifier(*schema, name + _SUFFIX)
    found = _find_objects(cursor, view)
    if found.has_our_view:
        cursor.connection.execute(sql.SQL("drop view {}").format(view), prepare=False)
    if found.has_our_function:
        cursor.connection.execute(sql.SQL("drop function {}()").format(view), prepare=False)


def _find_objects(cursor: Cursor[Any], view: sql.Identifier) -> _Objects:
    [fields] = cursor.execute(_FIND_OBJECTS, {"name": view.as_string(cursor)}).fetchall()
    return _Objects(*fields)
