"""The letters that a feed leaves for the records that it has skipped."""

from __future__ import annotations

from . import _native
from ._reports import Reports
from .base import CollectionKey
from .errors import RetryError, UnreachableError
from .records import OperationRecord

REVIEW_CURSOR = "review"
_MARKER = "stratalog:cursor"
_MAX_TEXT_CHARACTERS = 1000


def is_letter(record: _native.LogRecord) -> bool:
    """Return whether any feed has written the record."""
    return record.operation == "update" and _MARKER in (record.metadata or {})


class DeadLetters:
    """The collection that receives the letters of a feed."""

    def __init__(self, log: _native.Log, name: str, reports: Reports) -> None:
        self.id = log.stream_id(name)
        self._log = log
        self._name = name
        self._reports = reports

    def open_cursor(self) -> None:
        """Create the cursor that keeps an unread letter from being purged, and makes it count as lag."""
        self._log.cursor_handle(self._name, REVIEW_CURSOR).open()

    def append(self, collection: CollectionKey, record: _native.LogRecord, error: str) -> None:
        """Store a letter about ``record``, or log it if the log refuses it."""
        # Two feeds that reject each other's letters would otherwise never run out of them.
        if is_letter(record):
            return
        cursor = self._reports.cursor
        name = collection.name or str(collection)
        letter: OperationRecord = {
            "id": f"{cursor}/{name}/{record.seq_id}",
            # Updating a missing ID does nothing, so no other consumer puts the letter into its index.
            "operation": "update",
            "document": error[:_MAX_TEXT_CHARACTERS],
            "metadata": {
                "id": record.id[:_MAX_TEXT_CHARACTERS],
                "collection": name,
                "seq_id": record.seq_id,
                _MARKER: cursor,
            },
        }
        try:
            self.open_cursor()  # Deleting the letters removes it.
            self._log.append(self._name, _native.Batch.from_dicts([letter]))
        except UnreachableError:
            raise
        except RetryError as refusal:
            # A retry could wait for space that only this consumer can free.
            self._reports.error(f"could not store the dead letter {letter}: {refusal}")
