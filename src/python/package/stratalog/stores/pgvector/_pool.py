"""The connections of a ``PgVector``."""

# The client is optional.
# mypy: disable-error-code="import-not-found"

from __future__ import annotations

import math
import os
import re
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeVar

from ...errors import InvalidArgumentError, TimedOutError
from .._vector_store import needs_extra
from ._jsonb import from_jsonb
from ._watchdog import Watchdog

with needs_extra("pgvector"):
    import psycopg
    from psycopg.conninfo import conninfo_to_dict, make_conninfo
    from psycopg.rows import tuple_row
    from psycopg.types.json import set_json_loads
    from psycopg_pool import ConnectionPool

T = TypeVar("T")

_MAX_WRITERS = 4
"""The number of commits at once. The rest of the pool remains for reads and searches."""

_CONNECTION_DEFAULTS = {
    # After a failover, the former primary may come back as a standby.
    "target_session_attrs": "read-write",
    # These end the setup of a connection to a server that has disappeared from the network.
    "connect_timeout": "10",
    "keepalives_idle": "10",
    "keepalives_interval": "5",
    "tcp_user_timeout": "30000",
}

# Behind PgBouncer, a setting must not outlive its transaction. Every value of `synchronous_commit` but `off` is durable.
_BEGIN = """begin; set local statement_timeout = {0}; set local idle_in_transaction_session_timeout = {0};"""
_DURABLE = """select set_config('synchronous_commit', 'on', true) where current_setting('synchronous_commit') = 'off'"""

_SPLIT_PASSWORD = re.compile(r"\w+://[^?/@]*[/@][^?]*@")
"""A bare ``@`` or ``/`` in a password moves a part of it into the host or the port, which the driver's errors quote."""

_INHERITED: list[Pool] = []
"""The pools of a parent process. Collecting one would wait for locks that nobody releases."""


class Pool:
    """A pool of connections, which belongs to one process."""

    def __init__(self, database: str | ConnectionPool[Any], timeout: float) -> None:
        self._timeout = timeout
        self._milliseconds = math.ceil(timeout * 1000)
        self._close = None
        self.conninfo = None
        """The connection string, unless the pool is the user's."""
        if isinstance(database, str):
            self.conninfo = database
            self._pool = _open_pool(database)
            self._close = weakref.finalize(self, _close_pool, self._pool, os.getpid())
        elif isinstance(database, ConnectionPool):
            self._pool = database
        else:
            raise InvalidArgumentError(
                f"database: expected a connection string or a ConnectionPool, found {type(database)}"
            )
        self.writers: int = max(1, min(_MAX_WRITERS, self._pool.max_size - 1))
        """The number of connections that may be used to write."""
        self._watchdog = Watchdog(timeout)

    def close(self) -> None:
        if self._close is not None:
            self._close()

    def for_child(self) -> Pool | None:
        """Return a new pool like this inherited one, or ``None`` if this one is the user's or has been closed."""
        if self.conninfo is None or self._pool.closed:
            return None
        _INHERITED.append(self)
        return Pool(self.conninfo, self._timeout)

    def query(self, select: str, *arguments: object) -> list[Any]:
        """Return the rows of one statement, which shares its round trip and its transaction with the server's timeout."""

        def work(cursor: psycopg.Cursor[Any]) -> list[Any]:
            with cursor.connection.pipeline():
                cursor.connection.execute(
                    f"select set_config('statement_timeout', '{self._milliseconds}', true)"
                )
                cursor.execute(select, arguments or None)
            return cursor.fetchall()

        return self._run(work, None, writes=False)

    def run(self, work: Callable[[psycopg.Cursor[Any]], T], *, writes: bool = False, settings: str = "") -> T:
        """Run ``work`` in a transaction, within the timeout. If it writes, that is durable. Otherwise it may be run again.

        Args:
            settings: Statements that share the round trip which begins the transaction.
        """
        return self._run(work, _BEGIN.format(self._milliseconds) + (_DURABLE if writes else settings), writes)

    def _run(self, work: Callable[[psycopg.Cursor[Any]], T], begin: str | None, writes: bool) -> T:
        # A restart of the server breaks every idle connection, which shows only when that is used.
        retries = self._pool.max_size
        while True:
            has_written = False
            with (
                self._pool.connection() as connection,
                self._watchdog.watch(connection.fileno()) as has_expired,
            ):
                was_autocommit, connection.autocommit = connection.autocommit, True
                try:
                    if begin:
                        connection.execute(begin, prepare=False)
                    has_written = writes
                    with connection.cursor(binary=True, row_factory=tuple_row) as cursor:
                        set_json_loads(from_jsonb, cursor)
                        result = work(cursor)
                    connection.commit()
                    return result
                except psycopg.errors.ReadOnlySqlTransaction:
                    connection.close()  # The pool then connects again, and may find the new primary.
                    raise
                except psycopg.Error as error:
                    if has_expired():
                        raise TimedOutError(
                            f"a transaction has taken more than {self._timeout} s; if the server is healthy, raise the "
                            "store's timeout"
                        ) from error
                    if has_written or not connection.broken or not retries:
                        raise
                    retries -= 1
                finally:
                    with suppress(psycopg.Error):  # The pool discards a connection that is broken.
                        connection.rollback()
                        connection.autocommit = was_autocommit


def _open_pool(database: str) -> ConnectionPool[Any]:
    try:
        given = conninfo_to_dict(database)
    except psycopg.ProgrammingError:
        given = None
    # The parser's message quotes the text, which may have a password. Raising here keeps it out of the context too.
    if given is None or _SPLIT_PASSWORD.match(database):
        raise InvalidArgumentError(
            "database: expected key=value pairs, or a URL that starts with postgresql:// and whose password is "
            "percent-encoded"
        )
    defaults = {name: value for name, value in _CONNECTION_DEFAULTS.items() if name not in given}
    conninfo = make_conninfo(database, **defaults)
    try:
        # A pool would hide the reason, such as a wrong password, behind its timeout.
        psycopg.connect(conninfo).close()
    except psycopg.OperationalError:
        # A single host may be a standby that serves searches. Among several, a search must see what the feed has written.
        if "target_session_attrs" in given or "," in f"{given.get('host')}{given.get('hostaddr')}":
            raise
        conninfo = make_conninfo(conninfo, target_session_attrs="any")
        psycopg.connect(conninfo).close()
    return ConnectionPool(
        conninfo,
        kwargs={
            "prepare_threshold": None
        },  # Behind PgBouncer, a prepared statement must not outlive its transaction.
        min_size=_MAX_WRITERS + 1,
        max_size=2 * _MAX_WRITERS,
        timeout=5,
        reconnect_timeout=5,
        open=True,
    )


def _close_pool(pool: ConnectionPool[Any], owner: int) -> None:
    # In a child, this would end the parent's sessions.
    if os.getpid() == owner:
        pool.close()
