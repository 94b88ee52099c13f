"""Reads the row that names a table's model, and tells an outage from a store that refuses the row's ID.

A store of the user's may accept only certain IDs, such as numbers, and can raise any exception for another. It then has no such row.
Because the exception does not say which of the two has happened, the row is read in turns with an ID that the store accepts.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager

from ..rows import Row
from ._protocol import LABEL, StoredCollection

_ROUNDS = 2
_READS_IN_A_ROW = 4
"""If single reads took turns, a database that fails every other request would look as if it refused the ID."""


class UnclearError(Exception):
    """The store fails to read the row, and no ID is known yet with which to find out why."""


class LabelReader:
    """Reads the row of one store. The caller must keep other threads from opening the label's collection meanwhile."""

    def __init__(
        self, open: Callable[[str], AbstractContextManager[StoredCollection]], *, may_refuse_ids: bool
    ) -> None:
        self._open = open
        self._may_refuse_ids = may_refuse_ids
        self.accepted_id: str | None = None
        """An ID that the store has read without a failure, in any collection."""
        self._is_refused = False
        self._is_unclear = False

    def read(self) -> Row | None:
        """Return the row, or ``None`` if the store lacks it or refuses its ID. Raise ``UnclearError``, or the error of an outage."""
        result = self._try_label()
        if not isinstance(result, Exception):
            self._is_unclear = False
            return result
        if self._is_refused:
            return None
        other = self.accepted_id
        if other is not None or not self._is_unclear:
            for _ in range(_ROUNDS):
                if other is not None:
                    for _ in range(_READS_IN_A_ROW):
                        self._read(other)
                for _ in range(_READS_IN_A_ROW):
                    if not isinstance(result := self._try_label(), Exception):
                        return result
        if other is None:
            self._is_unclear = True
            raise UnclearError(str(result)) from result
        self._is_refused = True
        return None

    def _try_label(self) -> Row | Exception | None:
        """Read the row, and return the exception if it may be a refusal."""
        try:
            return self._read(LABEL)
        except Exception as error:
            if not self._may_refuse_ids or isinstance(error, ConnectionError | TimeoutError):
                raise
            return error

    def _read(self, id: str) -> Row | None:
        with self._open(LABEL) as stored:
            return read_row(stored, id)


def read_row(stored: StoredCollection, id: str) -> Row | None:
    return next((row for row in list(stored.read([id])) if row.id == id), None)
