"""Merges the files of a table in LanceDB, and removes deleted rows and old versions from them."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable
from datetime import timedelta
from typing import Any

_KEPT_VERSIONS = timedelta(minutes=1)
"""The age up to which a version stays for those who are reading it."""
_ALL_VERSIONS = timedelta(days=10_000)
_SWEEP_SECONDS = 25 * 60
"""A deleted row is gone after two sweeps, because the first may have to keep a version that has it."""
_RETRY_SECONDS = 50
"""This is less than the time between two comparisons, which are the only occasions for a sweep."""
_COMPACTION = {"target_rows_per_fragment": 10_000}  # By default, each run rewrites up to a million rows.

logger = logging.getLogger("stratalog")


def optimize(table: Any) -> None:
    """Merge the small files, and remove old versions. A file keeps its deleted rows unless they are many."""
    table.optimize(cleanup_older_than=_KEPT_VERSIONS, compaction_options=_COMPACTION)


class Sweeper:
    """Rewrites each file that has a deleted row, at the first occasion and then at intervals."""

    def __init__(self, title: str) -> None:
        self._title = title
        self._swept_at = self._failed_at = -math.inf

    def sweep_if_due(self, open_table: Callable[[], Any], sync: Callable[[], None]) -> None:
        """A failure is only logged, because it must not keep the feed from repairing the table."""
        now = time.monotonic()
        if now < max(self._swept_at + _SWEEP_SECONDS, self._failed_at + _RETRY_SECONDS):
            return
        try:
            if (table := open_table()) is not None and not _is_new(table):
                _sweep(table, sync)
                self._swept_at = now
        except Exception as error:  # noqa: BLE001 - LanceDB has no class for its errors.
            self._failed_at = now
            logger.warning(
                "cannot remove the deleted rows from the files of %s, and will try again in a minute: %s",
                self._title,
                error,
            )


def _is_new(table: Any) -> bool:
    """Return whether the table was created so recently that none of its versions could be removed."""
    oldest = table.list_versions()[0]
    age: float = time.time() - oldest["timestamp"].timestamp()
    return oldest["version"] == 1 and age < _KEPT_VERSIONS.total_seconds()


def _sweep(table: Any, sync: Callable[[], None]) -> None:
    every_deletion = _COMPACTION | {"materialize_deletions_threshold": 0.0}
    table.optimize(cleanup_older_than=_ALL_VERSIONS, compaction_options=every_deletion)
    # The new files must be on the disk before the old ones are removed.
    sync()
    optimize(table)
    sync()
