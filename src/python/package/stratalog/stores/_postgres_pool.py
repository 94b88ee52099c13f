"""The connections of a ``PgVector``."""

# The client is optional.
# mypy: disable-error-code="import-not-found"

from __future__ import annotations

import math
import os
import re
import socket
import threading
import weakref
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from ..errors import InvalidArgumentError, TimedOutError
from ._vector_store import needs_extra

with needs_extra("pgvector"):
    import psycopg
    from psycopg.conninfo import conninfo_to_dict, make_conninfo
    from psycopg.rows import tuple_row
    from psycopg_pool import ConnectionPool

_MAX_WRITERS = 4
"""The number of collections that are written at once. The rest of the pool remains for searches."""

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
_BEGIN = """select set_config('statement_timeout', %(timeout)s, true),
    set_config('idle_in_transaction_session_timeout', %(timeout)s, true),
    case current_setting('synchronous_commit') when 'off' then set_config('synchronous_commit', 'on', true) end,
    to_regclass(%(table)s) is not null"""

_SPLIT_PASSWORD = re.compile(r"\w+://[^?/@]*[/@][^?]*@")
"""A bare ``@`` or ``/`` in a password moves a part of it into the host or the port, which the driver's errors quote."""

_INHERITED: list[Pool] = []
"""The pools of a parent process. Collecting one would wait for locks that nobody releases."""


class Pool:
    """A pool of connections, which belongs to one process."""

    def __init__(self, database: str | ConnectionPool[Any], timeout: float) -> None:
        self._timeout = timeout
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
        self._writers = threading.Semaphore(max(1, min(_MAX_WRITERS, self._pool.max_size - 1)))

    def close(self) -> None:
        if self._close is not None:
            self._close()

    def for_child(self) -> Pool | None:
        """Return a new pool like this inherited one, or ``None`` if this one is the user's or has been closed."""
        if self.conninfo is None or self._pool.closed:
            return None
        _INHERITED.append(self)
        return Pool(self.conninfo, self._timeout)

    @contextmanager
    def writer(self) -> Iterator[None]:
        """Wait until a connection may be used to write."""
        if not self._writers.acquire(timeout=self._timeout):
            raise TimedOutError(
                f"other collections have kept the store's connections busy for {self._timeout} s"
            )
        try:
            yield
        finally:
            self._writers.release()

    @contextmanager
    def transaction(self, table: str) -> Iterator[tuple[psycopg.Cursor[Any], bool]]:
        """Run a durable transaction within the timeout. Yield its cursor, and whether ``table`` exists."""
        settings = {"table": table, "timeout": f"{math.ceil(self._timeout * 1000)}ms"}
        # A restart of the server breaks every idle connection, which shows only when that is used.
        for retries in range(self._pool.max_size, -1, -1):
            has_begun = False
            with self._pool.connection() as connection:
                try:
                    with (
                        _deadline(connection.fileno(), self._timeout),
                        connection.transaction(),
                        connection.cursor(binary=True, row_factory=tuple_row) as cursor,
                    ):
                        [(*_, has_table)] = cursor.execute(_BEGIN, settings)
                        has_begun = True
                        yield cursor, has_table
                    return
                except psycopg.errors.ReadOnlySqlTransaction:
                    connection.close()  # The pool then connects again, and may find the new primary.
                    raise
                except psycopg.OperationalError:
                    if has_begun or not connection.broken or not retries:
                        raise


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


@contextmanager
def _deadline(descriptor: int, seconds: float) -> Iterator[None]:
    """Cut a connection if the block takes too long. A server that hangs cannot enforce its own timeouts."""
    has_expired = threading.Event()

    def cut() -> None:
        has_expired.set()
        with suppress(OSError):  # The server may have been quicker.
            link.shutdown(socket.SHUT_RDWR)

    with socket.socket(fileno=socket.dup(descriptor)) as link:
        timer = threading.Timer(seconds, cut)
        timer.daemon = True
        timer.start()
        try:
            yield
        except psycopg.Error as error:
            if has_expired.is_set():
                raise TimedOutError(
                    f"a transaction has taken more than {seconds} s; if the server is healthy and the model is slow, "
                    "raise the store's timeout, or lower the feed's max_batch_records"
                ) from error
            raise
        finally:
            timer.cancel()
