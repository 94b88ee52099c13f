"""Detects that the log has lost its newest writes, which leaves no gap in the log itself."""

from __future__ import annotations

import logging
import time
import zlib
from collections.abc import Mapping
from pathlib import Path

from ...ingest import Ingest
from .directory import Directory
from .files import read_marker, stamp_sqlite
from .history import History
from .locks import POLL_SECONDS
from .state import MANIFEST, CollectionState, Fingerprint
from .streams import Stream, cure

logger = logging.getLogger("stratalog")


def is_cache_newer(
    cache: Path,
    log: Ingest,
    fingerprint: Fingerprint,
    states: Mapping[str, CollectionState],
    timeout: float = 0,
) -> bool:
    """Return whether the cache has changes that the log lacks, given the log's description of the cache.

    An owner changes the log before the cache, but another process may need ``timeout`` seconds to see that.
    """
    marker = read_marker(cache)
    if not marker and fingerprint.tenant and stamp_sqlite(cache).commits > fingerprint.sqlite.commits:
        return True  # Without the marker, nothing shows that the log has caused these commits.
    ends = [(History(log, key).writes, state.position) for key, state in states.items()]
    ends.append((Stream(log, MANIFEST), marker))
    deadline = time.monotonic() + timeout
    while any(seq_id > stream.positions().newest for stream, seq_id in ends):
        if time.monotonic() >= deadline:
            return True
        time.sleep(POLL_SECONDS)
    return False


def describe_newer_cache(directory: Directory) -> str:
    return (
        f"{directory.cache} is newer than the log, as after restoring only the log or copying a running database; "
        f"{cure(directory.log)}. To discard the later writes instead, remove {directory.cache}"
    )


def has_new_quarantine(directory: Directory, log: Ingest) -> bool:
    """Return whether recovery has moved a commit to an ``.aside`` file since the database was last opened."""
    accepted = log.collection(MANIFEST).attributes().get("quarantine")
    return _quarantine_checksum(directory) not in (b"0", accepted)


def report_quarantine(directory: Directory, log: Ingest) -> bool:
    """Log a warning if there is a new ``.aside`` file, and return whether there is."""
    if is_new := has_new_quarantine(directory, log):
        logger.warning(
            "recovery has removed the last commit from %s, and kept it in an .aside file. That is normal after "
            "a crash during a write. If the disk damaged it instead, write the current state of the records "
            "that you changed last",
            directory.log,
        )
    return is_new


def accept_quarantine(directory: Directory, log: Ingest) -> None:
    """Report new ``.aside`` files for the last time, because the database continues without them."""
    if report_quarantine(directory, log):
        log.collection(MANIFEST).set_attribute("quarantine", _quarantine_checksum(directory))


def _quarantine_checksum(directory: Directory) -> bytes:
    names = sorted(path.name for path in directory.log.glob("*.aside"))
    return b"%d" % zlib.crc32(" ".join(names).encode())
