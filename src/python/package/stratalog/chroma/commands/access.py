"""Opens the database that a command reads, and creates the directory that it writes."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

from ...errors import InvalidArgumentError, LockedError, RepairError
from ...ingest import Ingest
from ..store.catalog import Catalog
from ..store.directory import Directory
from ..store.files import SQLITE, empty, has_contents, sync_path
from ..store.lost_writes import describe_newer_cache, is_cache_newer, report_quarantine
from ..store.ownership import ORPHAN_SECONDS, OwnerInfo, locked
from ..store.state import Manifest

logger = logging.getLogger("stratalog")

VISIBILITY_SECONDS = 0.1
"""The time within which another process normally sees a write that was acknowledged."""

CONFIRMATION_SECONDS = 20.0
"""How long to wait for the owner to confirm a write, which takes several seconds if it fills a segment."""


def read_log(directory: Directory) -> Ingest:
    """Open the log for reading, beside any owner. The last write may need ``wait_for_last_write``.

    Raises ``RepairError`` if the cache is newer than the log.
    """
    directory.check()
    timeout = 0 if _try_recovery(directory) else ORPHAN_SECONDS
    with ExitStack() as stack:
        log = stack.enter_context(directory.open_log(read_only=True))
        if os.path.exists(directory.cache / SQLITE):
            manifest = Manifest(log)
            states = {key: manifest.states[key] for key in Catalog(log).entries if key in manifest.states}
            if is_cache_newer(directory.cache, log, manifest.fingerprint, states, timeout):
                raise RepairError(describe_newer_cache(directory))
        report_quarantine(directory, log)
        stack.pop_all()
    return log


def wait_for_last_write(log: Ingest) -> bool:
    """Wait until a read-only log shows every write that its files have now, and return whether it does."""
    hidden = log._log.unconfirmed_records()
    # A busy owner always has a hidden write, so this must not wait for later ones.
    end = log.committed + hidden
    deadline = time.monotonic() + CONFIRMATION_SECONDS
    while log.committed < end and log._log.unconfirmed_records():
        if time.monotonic() >= deadline:
            return False
        time.sleep(VISIBILITY_SECONDS)
    return True


def _try_recovery(directory: Directory) -> bool:
    """Make the last writes before a crash visible to readers. Return false if an owner may be running."""
    try:
        if OwnerInfo.read(directory).is_in_other_container():
            # Its lock may be hidden, and then opening the log would stop it. A live owner confirms its writes.
            with directory.open_log(read_only=True) as log:
                if wait_for_last_write(log):
                    return False
        if (directory.log / "LOCK").exists():  # A backup has none, and must stay as it is.
            with locked(directory, 0), directory.open_log():
                pass
        return True
    except LockedError:
        time.sleep(VISIBILITY_SECONDS)
    except OSError as error:
        logger.warning("if the database's owner has crashed, its last writes may be missing: %s", error)
    return False


@contextmanager
def created(target: Directory) -> Iterator[int]:
    """Lock a new or empty directory for the block to fill. Unless that succeeds, nothing can open it."""
    with locked(target, ORPHAN_SECONDS) as lock:
        if has_contents(target.path) and not target.unfinished.exists():
            raise InvalidArgumentError(f"{target.path} is not empty; use a new directory")
        target.unfinished.touch()
        sync_path(target.path)
        empty(target.path, keep=target.unfinished.name)
        try:
            yield lock
        except BaseException:
            empty(target.path, keep=target.unfinished.name)
            target.unfinished.unlink()
            raise
        sync_path(target.path)
        target.unfinished.unlink()
        for path in (target.path, target.path.parent):
            with suppress(PermissionError):
                sync_path(path)
