"""Finds and keeps the row that names a table's model.

A store of the user's may accept only certain IDs, and refuse another with any exception, which looks like an outage. Every store
accepts any position, though. The position of the label's collection therefore gets a *suffix* that says under which ID the row is.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager

from ..errors import PermanentError, RetryError
from ..rows import Changes, Row
from ._protocol import LABEL, StoredCollection, finish

Open = Callable[[str], AbstractContextManager[StoredCollection]]

_SUFFIXES = {LABEL: ":model-1", "2147483647": ":model-2"}
"""The IDs that the row can have. Databases that restrict their keys take UUIDs or integers."""


def read_label(open: Open, *, may_refuse_ids: bool) -> Row | None:
    """Return the row, if the table has one. This raises an exception only for an outage."""
    may_be_refusal = False
    try:
        with open(LABEL) as stored:
            id = _named_id(stored.position())
            # Without a suffix, only an earlier release can have written the row.
            may_be_refusal = may_refuse_ids and id is None
            return _read_row(stored, id or LABEL)
    except Exception as error:
        if may_be_refusal and not isinstance(error, ConnectionError | TimeoutError):
            return None
        if isinstance(error, PermanentError):  # No record is to blame.
            raise RetryError(f"cannot read the row that names the table's model: {error}") from error
        raise


def write_label(open: Open, row: Row, *, may_refuse_ids: bool) -> Row | None:
    """Write the row unless the table has one, and return the table's. Return ``None`` if the feed has yet to claim the table."""

    def write(id: str) -> Row | None:
        with open(LABEL) as stored:
            if (position := stored.position()) is None:
                return None
            id = _named_id(position) or id
            found = _read_row(stored, id)
            new_position = without_suffix(position) + _SUFFIXES[id] if may_refuse_ids else position
            if found is None or new_position != position:
                finish(stored.write, Changes([] if found else [row._replace(id=id)], []), new_position)
            return found or row

    uuid, number = _SUFFIXES
    try:
        return write(uuid)
    except Exception:
        if not may_refuse_ids:
            raise
        return write(number)


def without_suffix(position: str) -> str:
    """Return the label's position as the feed has written it."""
    id = _named_id(position)
    return position if id is None else position.removesuffix(_SUFFIXES[id])


class LabelCollection:
    """The label's collection as the feed sees it through a model: without the suffix, and without the row.

    Args:
        row_id: The ID to name in the next position, if the current one names none.
    """

    def __init__(self, stored: StoredCollection, row_id: str | None) -> None:
        self._stored = stored
        self._row_id = row_id

    def position(self) -> str | None:
        position = self._stored.position()
        return without_suffix(position) if isinstance(position, str) else position

    def read(self, ids: list[str], /) -> Iterable[Row]:
        return []

    def write(self, changes: Changes, position: str, /) -> None:
        id = _named_id(self._stored.position()) or self._row_id
        return self._stored.write(changes, position if id is None else position + _SUFFIXES[id])

    def erase(self) -> None:
        return self._stored.erase()


def _named_id(position: object) -> str | None:
    return next((id for id, suffix in _SUFFIXES.items() if str(position).endswith(suffix)), None)


def _read_row(stored: StoredCollection, id: str) -> Row | None:
    return next((row for row in list(stored.read([id])) if row.id == id), None)
