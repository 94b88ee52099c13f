"""Closes logs, at the latest when the interpreter exits, and keeps a forked child from closing its parent's."""

from __future__ import annotations

import atexit
import logging
import os
import threading
import weakref
from collections.abc import Iterable
from contextlib import suppress

from . import _native
from ._appends import IN_FLIGHT, in_flight, settle
from .errors import ConflictError, TimedOutError

logger = logging.getLogger("stratalog")

EXIT_TIMEOUT = 2.0
"""Seconds that an exiting program waits for the callbacks of each log."""

_OPEN_LOGS: weakref.WeakValueDictionary[int, _native.Log] = weakref.WeakValueDictionary()
_SUBSCRIPTIONS: set[tuple[_native.Log, str]] = set()
"""Active subscriptions. These keep their logs open even if the application holds no reference."""


def forget_subscriptions(log: _native.Log) -> None:
    """Release the references held for the subscriptions of ``log``."""
    _SUBSCRIPTIONS.difference_update([entry for entry in tuple(_SUBSCRIPTIONS) if entry[0] is log])


def close_at_exit(log: _native.Log) -> None:
    """Close ``log`` at interpreter exit, if it still exists."""
    _OPEN_LOGS[id(log)] = log


def timeout_after(error: BaseException | None) -> float | None:
    """Return how long the end of a ``with`` block waits for callbacks.

    After an exception, the code that a blocked callback is waiting for may never run.
    """
    return None if error is None else EXIT_TIMEOUT


def close_log(log: _native.Log, timeout: float | None) -> None:
    appends = in_flight(log)
    try:
        # An append can be waiting for the callback that is closing the log.
        with suppress(Exception):
            settle(appends, EXIT_TIMEOUT if _native.is_in_callback() else timeout)
    finally:
        is_finished = log.close(timeout)
        _OPEN_LOGS.pop(id(log), None)
        for append in appends:
            IN_FLIGHT.pop(append, None)
    if not settle(appends, 0) and not _native.is_in_callback():
        raise ConflictError(
            "the log was closed while an append was stalled; read it to see if that is stored"
        )
    # Without a timeout, only the interpreter's exit can cut the wait short, and ``_close_all`` reports that.
    if not is_finished and timeout is not None:
        raise TimedOutError(
            "stopped waiting for the callbacks and requests of a log that is closing; "
            "its consumers may not have saved their cursors, and may then receive records again"
        )


@atexit.register
def _close_all() -> None:
    """Close all logs while their threads can still call into the interpreter."""
    _native.begin_exit()
    close_logs(log for ref in _OPEN_LOGS.valuerefs() if (log := ref()))


def close_logs(logs: Iterable[_native.Log]) -> None:
    """Close every log, logging failures instead of raising them."""
    for log in logs:
        try:
            close_log(log, EXIT_TIMEOUT)
        except TimedOutError as error:
            logger.warning("%s", error)
        except Exception:
            logger.exception("failed to close a log")


def _after_fork() -> None:
    """Prevent a child process from using or closing its parent's logs."""
    _native.refresh_pid()
    _native.set_main_thread(threading.get_ident())
    _OPEN_LOGS.clear()
    _SUBSCRIPTIONS.clear()
    IN_FLIGHT.clear()


_native.set_main_thread(threading.main_thread().ident or 0)
os.register_at_fork(after_in_child=_after_fork)
