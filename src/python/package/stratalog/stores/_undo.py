"""Takes back the writes of a document whose record is refused, in a store that may have no transactions."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from ..errors import PermanentError
from ..rows import Changes, Row
from ._protocol import StoredCollection, finish


class Undo(NamedTuple):
    """The rows that a collection must have again before a record is skipped. It can be applied any number of times."""

    steps: list[list[str]]
    """The IDs to restore, in an order that leaves no chunk which its head does not count."""
    rows: Mapping[str, Row]
    """The row of each of those IDs that is to have one."""
    position: str

    def apply(self, stored: StoredCollection) -> None:
        """Write the rows that differ, unless a rollback, a restore or another writer has moved the position."""
        if stored.position() != self.position:
            return
        for ids in self.steps:
            found = {row.id: _version(row) for row in stored.read(ids)}
            if changed := [id for id in ids if found.get(id) != _version(self.rows.get(id))]:
                self._write(stored, changed)

    def _write(self, stored: StoredCollection, ids: list[str]) -> None:
        upserts = [self.rows[id] for id in ids if id in self.rows]
        try:
            finish(stored.write, Changes(upserts, [id for id in ids if id not in self.rows]), self.position)
        except PermanentError:
            # The store has had these rows, so they are probably too many for one request.
            if len(ids) == 1:
                raise
            self._write(stored, ids[: len(ids) // 2])
            self._write(stored, ids[len(ids) // 2 :])


def _version(row: Row | None) -> object:
    """Return what tells two states of a row apart. Metadata is compared as a text, because NaN does not equal itself."""
    return row and (row.seq_id, row.document, repr(sorted((row.metadata or {}).items())))
