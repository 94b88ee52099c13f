"""Decides which of Chroma's files can be trusted, and what to do when Chroma fails."""

from __future__ import annotations

import logging
import math
import os
import sqlite3
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Generic, TypeVar

import chromadb

from ...errors import ClosedError, Error, RepairError, RetryError
from ...ingest import Ingest
from . import files
from .catalog import Catalog
from .directory import Directory
from .engine import (
    DamageError,
    Engine,
    Fault,
    convert_panics,
    is_rejection,
    lacks_records,
    unused_name,
    was_not_sent,
)
from .files import MARKER, Stamp
from .history import History
from .locks import FairLock
from .state import Seal, Slot, State
from .streams import cure
from .tasks import Task

logger = logging.getLogger("stratalog")

T = TypeVar("T")

UNFILLED = Slot()
MALFORMED = "database disk image is malformed"
REFILL_FAILURES = 2
"""A collection that has failed this often in a row is filled again."""
MAX_FAILURES = 6
RETRY_SECONDS = 0.25
"""The wait after a first failure, which doubles with each further one."""
OUTAGE_SECONDS = 1.0
MAX_DELAY_SECONDS = 60.0
MAX_CLEARINGS = 30
"""How often one run replaces the whole cache by itself."""


class Interrupted(Exception):
    """A request has failed, and is to be repeated once its collection is available."""


@dataclass
class Read(Generic[T]):
    """A request, as a function of its collection's ID in Chroma."""

    function: Callable[[str], T]
    query_ids: Callable[[], list[str] | None] = lambda: None
    """The IDs to which a query is limited. Chroma reports one that does not exist like a lost vector."""
    crashes: int = 0
    """How often Chroma has ended while this was its only request. Once can be a coincidence."""


class Cache:
    """Chroma's directory and the ``State`` that describes it. Changing either requires ``locked``."""

    def __init__(self, engine: Engine, directory: Directory, log: Ingest, catalog: Catalog) -> None:
        self.engine = engine
        self.lock = FairLock()
        self.stopping = threading.Event()
        self.changed = threading.Condition()
        """Notified when a slot has changed."""
        self.needs_work = threading.Event()
        """Set when there may be something to restart, fill or discard."""
        self.garbage: set[str] = set()
        """The names of Chroma's collections that no slot or fill refers to."""
        self.history_locks: dict[str, threading.Lock] = defaultdict(threading.Lock)
        """Keep a fold from removing what a fill reads."""
        self.troubles: dict[str, tuple[float, str]] = {}
        """The monotonic time of the next attempt on each failing collection, and why the last one failed."""
        self.refusal: str | None = None
        """Why the cache can neither be used nor replaced."""
        self._directory = directory
        self._log = log
        self._state = State(log)
        self._catalog = catalog
        self._loaded: dict[str, object] = {}
        """A unique value for each collection that has been read since Chroma started, by its ID in Chroma."""
        self._sqlite: int | None = None
        self._stamp = Stamp()
        """That of the SQLite file when Chroma last finished changing it."""
        self._clearings = 0
        self._was_healthy = True
        engine.on_exit = self.needs_work.set

    def open(self, retry_failed: bool) -> None:
        """Start Chroma. ``retry_failed`` grants one more attempt to the collections that were given up."""
        changes: dict[str, Slot] = {}
        for key, slot in self._state.slots.items():
            if slot.error and retry_failed:
                changes[key] = slot._replace(error=None, failures=MAX_FAILURES - 1)
            elif slot.failures >= MAX_FAILURES and not slot.error:
                delay = min(2.0 ** min(slot.failures - MAX_FAILURES, 10), MAX_DELAY_SECONDS)
                reason = f"this process was killed during the last {slot.failures} attempts"
                self.troubles[key] = time.monotonic() + delay, reason
        for key, entry in self._catalog.entries.items():
            if self.slot(key).position > History(self._log, key).writes.positions().newest:
                self._check_replaceable()  # Only a repair of the log has this effect.
                logger.warning("the log has lost writes to %s", entry.label)
                changes[key] = Slot()
        self._state.slots |= changes
        self._start(is_first=True)

    def close(self) -> None:
        self.engine.stop()
        self._loaded = {}
        # Closing the file any earlier would release the locks of an embedded Chroma.
        if self._sqlite is not None:
            os.close(self._sqlite)
            self._sqlite = None

    def seal(self, is_late: Callable[[], bool]) -> None:
        """Stop Chroma, and store the checksums that let a copy of the cache be trusted, unless it gets late."""

        def progress(count: int) -> None:
            task.advance(count)
            if is_late():
                raise Interrupted

        def read(path: Path, names: tuple[str, ...]) -> int | None:
            if (checksum := files.checksum(path, names, progress)) is None:
                logger.warning("the disk failed to read a file in %s; the log will replace it", path)
            return checksum

        self.engine.stop()
        stamp, directory = self._read_stamp(), self.engine.directory
        if self._sqlite is None or not stamp.follows(self._stamp) or self._has_journal():
            return
        slots = {key: slot for key, slot in self._state.slots.items() if slot.files and slot.checksum is None}
        with suppress(Interrupted, Error, OSError), closing(Task(self._directory.tasks)) as task:
            task.begin("Closing the cache", _size(stamp, slots), "bytes")
            if not os.path.samestat(os.fstat(self._sqlite), (directory / files.SQLITE).stat()):
                return
            os.fsync(self._sqlite)
            for key, slot in slots.items():
                if self.engine.is_intact(slot):
                    checksum = read(directory / slot.directory, files.INDEX_FILES)
                    slots[key] = slot.emptied() if checksum is None else slot._replace(checksum=checksum)
            if (checksum := read(directory, (files.SQLITE,))) is None:
                stamp, checksum = stamp._replace(mtime=0), -1  # No file matches these.
            self._state.save(slots, self._state.seal._replace(sqlite=stamp, checksum=checksum))

    def mirror(self, is_enabled: bool = True) -> None:
        """Start or stop keeping the mirrors, which describe the cache even if the log is lost or older."""
        for stream in (self._catalog.stream, self._state.stream):
            stream.mirror(self.engine.directory if is_enabled else None)

    def slot(self, key: str) -> Slot:
        return self._state.slots.get(key, UNFILLED)

    def is_waiting(self, key: str) -> bool:
        """Return whether it is too early for another attempt on a collection."""
        return time.monotonic() < self.troubles.get(key, (0, ""))[0]

    def lease(self, key: str) -> tuple[str, object] | None:
        """Return the ID of a collection that can be read without the lock, and a value that identifies it.

        The result of such a read counts only if this returns the same afterwards.
        """
        id, known, found = self.slot(key).id, self._stamp, self._read_stamp()
        is_intact = found.commits >= known.commits if self.lock.is_held() else found.follows(known)
        loaded = self._loaded.get(id)
        return (id, loaded) if loaded and is_intact and self.engine.is_running() else None

    def revoke(self, key: str) -> None:
        """Make the next read of a collection take the lock."""
        self._loaded.pop(self.slot(key).id, None)

    @contextmanager
    def locked(self, deadline: float = math.inf) -> Iterator[None]:
        """Use a running Chroma alone, except for leased reads. A crash can then be attributed."""
        with self.lock.held(deadline):
            self._check_open()
            if self.engine.is_running() and not self._read_stamp().follows(self._stamp):
                self._clear_damaged(f"{files.SQLITE} was changed")
            elif not self.engine.is_running() or self.engine.is_full():
                self._start()
            try:
                yield
            finally:
                self._stamp = self._read_stamp()

    def save(self, slots: Mapping[str, Slot | None]) -> None:
        """Make Chroma's completed changes durable, and then store the slots that describe them."""
        seal = self._state.seal
        if self._sqlite is not None and self.engine.is_running():
            # SQLite syncs neither the file's time nor the removal of its journal, which is what commits.
            os.fsync(self._sqlite)
            files.sync_path(self.engine.directory)
            self._stamp = self._read_stamp()
            if self._stamp.commits >= seal.sqlite.commits and not self._has_journal():
                seal = seal._replace(sqlite=self._stamp)
        old = {key: self.slot(key) for key in slots}
        self._state.save(slots, seal)
        for key, slot in slots.items():
            if old[key].name and not (slot and slot.name == old[key].name):
                self.garbage.add(old[key].name)
            if not slot or (slot.name, slot.id) != (old[key].name, old[key].id):
                self._loaded.pop(old[key].id, None)
                self.needs_work.set()
        with self.changed:
            self.changed.notify_all()

    def announce(self, writes: Mapping[str, int]) -> None:
        """Record attempts to send each collection up to a number of writes. Saving its slot ends an attempt.

        If this process dies first, the attempt counts as failed, and an index that was due is in doubt.
        """
        slots = {key: self.slot(key) for key in writes}
        for key, slot in slots.items():
            unsaved = min(slot.unsaved + writes[key], slot.threshold)
            slots[key] = slot._replace(failures=slot.failures + 1, unsaved=unsaved)
        self._state.announce(slots)
        # The marker shows if the log has been restored to a point before these changes.
        with open(os.open(self.engine.directory / MARKER, os.O_WRONLY | os.O_CREAT, 0o666), "wb", 0) as file:
            file.write(b"%20d" % self._state.seq_id)
            os.fsync(file)
        self._state.seal = self._state.seal._replace(marker=self._state.seq_id)

    def announce_loss(self, key: str) -> None:
        """Have a collection filled again if this process dies before it saves the slot."""
        self.announce({})
        self._state.announce({key: self.slot(key).emptied()})

    def succeeded(self, key: str, slot: Slot) -> Slot:
        """Return a slot without its failures."""
        self.troubles.pop(key, None)
        self._was_healthy = True
        return slot._replace(failures=0, error=None)

    def read(self, key: str, read: Read[T], is_applied: bool, deadline: float) -> T:
        """Make a collection's first read, or repeat a failed one, and find out why if it fails."""
        with self.locked(deadline):
            if not (slot := self.slot(key)).id or slot.error or self.is_waiting(key):
                raise Interrupted
            if is_first := slot.id not in self._loaded:
                self.announce({key: 1})
                try:
                    slot = self.engine.load(slot)
                except Exception as error:
                    self.blame(key, error)
                    raise Interrupted from error
            try:
                with convert_panics():
                    result = read.function(slot.id)
            except Exception as error:
                self.save({key: slot})
                if not is_rejection(error):
                    self._examine(key, read, error)
                raise
            if is_first:
                # A read is no success for a collection whose writes fail.
                self.save({key: self.succeeded(key, slot) if is_applied else slot})
                self._loaded[slot.id] = object()
            return result

    def blame(self, key: str, error: Exception, is_certain: bool = False) -> None:
        """End a failed attempt, and decide whether to repeat it, fill the collection again, or give up."""
        fault, slot = self.diagnose(error, self.slot(key)), self.slot(key)
        if not (entry := self._catalog.entries.get(key)):
            return
        if self.engine.is_intact(slot):  # Chroma may have queued any part of a request.
            slot = slot._replace(unsaved=slot.threshold - 1)
        if not fault:
            if self.troubles.get(key, (0, ""))[1] != str(error):
                logger.warning("%s has to wait: %s", entry.label, error)
            self.troubles[key] = time.monotonic() + OUTAGE_SECONDS, str(error)
            return self.save({key: slot})
        slot = slot._replace(failures=slot.failures + 1)
        logger.warning("attempt %d on %s failed: %s", slot.failures, entry.label, fault.reason)
        is_certain = is_certain or isinstance(error, DamageError) or lacks_records(error)
        if slot.id and fault.is_damage and (is_certain or slot.failures >= REFILL_FAILURES):
            slot = slot.emptied()
        if slot.failures >= MAX_FAILURES:
            slot = slot._replace(
                error=f"{slot.failures} attempts in a row failed; in the last, {fault.reason}"
            )
            logger.error("%s is unavailable: %s", entry.label, slot.error)
        self.troubles[key] = time.monotonic() + RETRY_SECONDS * 2 ** min(slot.failures - 1, 4), fault.reason
        self.save({key: slot})
        self.needs_work.set()

    def diagnose(self, error: Exception, slot: Slot) -> Fault | None:
        """Get Chroma working again. Return ``None`` if ``error`` is an outage, and not due to the collection.

        The error does not tell: Chroma cannot load an index without file descriptors either, and after a
        panic no collection works.
        """
        engine = self.engine
        self._check_open()
        if isinstance(error, DamageError):
            return Fault(str(error), True)
        if not (fault := engine.crash(error)):
            if engine.is_starved(error):
                if self._was_healthy and engine.lacks_descriptors():
                    self._was_healthy = False
                    self._start()  # This closes all indexes.
                return None
            if isinstance(error, Error | sqlite3.Error):
                return Fault(f"its history could not be read ({error})", False)
            fault = Fault(f"Chroma reported {str(error)!r}", True)
            if not ((is_healthy := engine.is_healthy()) or self._was_healthy):
                return None
            # Filling a collection again would not cure damage to what all of them share.
            if (
                not is_healthy
                or MALFORMED in str(error)
                or (slot.id and slot.failures + 1 >= REFILL_FAILURES)
            ):
                self._was_healthy, tenant = False, engine.tenant
                self._start(check=True)
                if engine.tenant != tenant or not engine.is_healthy():
                    return None
                self._was_healthy = True
        elif not engine.is_running():
            self._start()
        if not lacks_records(error) and engine.lacks_memory(slot):
            return Fault(f"{fault.reason}, and the index exceeds the free memory", False)
        return fault

    def clear(self, reason: str | None) -> None:
        """Replace the whole cache with an empty one."""
        if reason:
            logger.warning("filling the cache from the log, because %s", reason)
        self.close()
        slots = {key: self.succeeded(key, slot._replace(name="")) for key, slot in self._state.slots.items()}
        self._state.save({key: slot.emptied() for key, slot in slots.items()}, Seal())
        self.garbage.clear()
        try:
            self.engine.start_empty()
            files.sync_path(self.engine.directory.parent)
            self._open_sqlite()
            self.mirror()
            self.announce({})
            self._state.seal = self._new_seal()._replace(tenant=self.engine.tenant)
            self.save({})
        except BaseException:
            self.close()
            raise
        self.needs_work.set()

    @contextmanager
    def temporary(self) -> Iterator[str]:
        """Yield a name for a new collection. It is discarded, unless the block removes it from ``garbage``."""
        self.garbage.add(name := unused_name())
        try:
            yield name
        finally:
            if name in self.garbage:
                self.needs_work.set()

    def forget_deleted(self) -> None:
        if self._state.slots.keys() - self._catalog.entries.keys():
            with self.locked():  # A new collection gets its slot before its entry.
                deleted = self._state.slots.keys() - self._catalog.entries.keys()
                self.save(dict.fromkeys(deleted))
            for key in deleted:
                self.troubles.pop(key, None)

    def discard_one(self) -> None:
        """Delete one of the ``garbage``. If that fails, it is found again when the database is next opened."""
        with self.locked():
            if self.garbage:
                self.engine.discard(self.garbage.pop())
                self.save({})

    def _examine(self, key: str, read: Read[T], error: Exception) -> None:
        """Raise ``Interrupted`` unless a failed read is due to the request itself."""
        ids = read.query_ids() if lacks_records(error) else None
        if ids or not (lacks_records(error) or MALFORMED in str(error)):
            if has_crashed := bool(self.engine.crash(error)):
                self._start()
            if not (slot := self.slot(key)).id or was_not_sent(error):
                raise Interrupted from error
            read.crashes += has_crashed
            if has_crashed and read.crashes == 1:
                raise Interrupted from error
            try:
                if ids:
                    self.engine.get(slot.id, ids=list(set(ids)), include=["embeddings"])
                return self.engine.sample(slot.id)
            except Exception as failure:
                error = failure
        self.revoke(key)
        self.blame(key, error, is_certain=bool(self.engine.crash(error)) or self.engine.is_healthy())
        raise Interrupted from error

    def _start(self, is_first: bool = False, check: bool = False) -> None:
        """Stop Chroma, drop whatever does not match the state, and start it. ``check`` reads all of SQLite."""
        self.close()
        for path in (self.engine.directory, self.engine.directory / files.SQLITE):
            if path.exists() and not os.access(path, os.W_OK):
                raise RetryError(f"cannot write to {path}; check its permissions and its volume")
        try:
            with closing(Task(self._directory.tasks)) as task:
                present = self._inspect(is_first, check, task)
        except DamageError as damage:
            return self._clear_damaged(str(damage))
        self.engine.tenant = self._state.seal.tenant
        try:
            self.engine.start()
        except Exception as error:
            if files.free_bytes(self.engine.directory) < files.RESERVE_BYTES:
                raise RetryError(
                    f"Chroma cannot start; free some space in {self.engine.directory}"
                ) from error
            if check:
                raise RetryError(f"{error}. To rebuild {self.engine.directory}, move it away") from error
            return self._start(is_first, check=True)
        self._open_sqlite()
        if is_first:
            self.garbage = present - {slot.name for slot in self._state.slots.values()}
            self.mirror()
        self.save({})
        self.needs_work.set()

    def _clear_damaged(self, reason: str) -> None:
        self.close()
        if self._clearings >= MAX_CLEARINGS:
            raise RetryError(f"the cache keeps being damaged ({reason}); check the disk, and restart")
        self._check_replaceable()
        self._clearings += 1
        self.clear(reason if self._state.slots else None)

    def _check_replaceable(self) -> None:
        """Raise if the cache may have the only copy of some records."""
        cache, log = self.engine.directory, self._directory.log
        if not (cache / files.SQLITE).exists():
            return
        slots = {key: self.slot(key) for key in self._catalog.entries.copy()}
        cached = (key for key, slot in slots.items() if slot.name or key not in self._state.slots)
        if self._directory.is_cache_newer(self._log, slots):
            self.refusal = self._directory.describe_newer_cache()
        elif not all(History(self._log, key).is_readable() for key in cached):
            self.refusal = f"the log in {log} is damaged, so it cannot replace the cache; {cure(log)}"
        self._check_open()

    def _inspect(self, is_first: bool, check: bool, task: Task) -> set[str]:
        """Drop the indexes that cannot be trusted, and return the names of Chroma's collections.

        Raises ``DamageError`` if the directory as a whole is not the sealed one.
        """
        seal, directory = self._state.seal, self.engine.directory
        if not (seal.tenant and (directory / files.SQLITE).exists()):
            raise DamageError("it is missing")
        if seal.chroma != chromadb.__version__:
            raise DamageError(f"it was written by Chroma {seal.chroma}")
        if (marker := files.read_marker(directory)) not in (seal.marker, self._state.seq_id):
            raise DamageError("it does not belong to this state of the log")
        was_writing = self._has_journal()
        try:
            with files.connect(directory) as database:  # This rolls back an interrupted transaction.
                names = {name for (name,) in database.execute("select name from collections")}
                if check and files.is_damaged(database):
                    raise DamageError(f"{files.SQLITE} is damaged")
        except sqlite3.DatabaseError as error:
            if getattr(error, "sqlite_errorname", "").startswith(_ENVIRONMENT_ERRORS):
                raise RetryError(f"cannot open {directory / files.SQLITE}: {error}") from None
            raise DamageError(f"{files.SQLITE} is damaged") from None
        with (directory / files.SQLITE).open("rb") as file:
            new = self._new_seal()._replace(marker=marker, sqlite=(found := Stamp.of(file.fileno())))
        # A copy of a running database can preserve a file's time, and yet mix two versions of its contents.
        is_copy = is_first and new.origin != seal.origin
        was_in_use = found.follows(seal.sqlite) or (was_writing and found.commits == seal.sqlite.commits)
        task.begin("Checking the cache", _size(found, self._state.slots), "bytes")
        if is_copy or not (was_in_use if seal.checksum is None else found == seal.sqlite):
            if seal.checksum is None:
                raise DamageError(f"{files.SQLITE} was changed, or copied while it was in use")
            if seal.checksum != files.checksum(directory, (files.SQLITE,), task.advance):
                raise DamageError(f"{files.SQLITE} was changed")
            files.sync_path(directory / files.SQLITE)
        may_have_lost_power = is_first and not (new.mount and new.mount == seal.mount)
        changes: dict[str, Slot] = {}
        for key, slot in self._state.slots.items():
            if not slot.id:
                continue
            # After a power cut, the times of an index that was being saved can be older than its contents.
            is_lost = slot.name not in names or (may_have_lost_power and slot.unsaved >= slot.threshold)
            if is_lost or not (checked := self._check_index(slot, is_copy, task)):
                changes[key] = slot.emptied()
                if entry := self._catalog.entries.get(key):
                    logger.warning(
                        "the index of %s was changed, or may not have been saved whole", entry.label
                    )
            elif checked != slot:
                changes[key] = checked
        self._state.seal = new
        self.save(changes)
        return names

    def _check_index(self, slot: Slot, is_copy: bool, task: Task) -> Slot | None:
        """Return the slot with the present times of its index, if that has not changed."""
        index = self.engine.directory / slot.directory
        if (stamp := files.stamp_index(index)) != slot.files or (is_copy and stamp):
            if stamp[::2] != slot.files[::2] or slot.checksum is None:
                return None
            if slot.checksum != files.checksum(index, files.INDEX_FILES, task.advance):
                return None
            stamp = files.sync_index(index)
        return slot._replace(files=stamp, unsaved=min(slot.unsaved, slot.threshold - 1))

    def _new_seal(self) -> Seal:
        origin, mount = files.origin(self.engine.directory), files.mount(self.engine.directory)
        return self._state.seal._replace(
            chroma=chromadb.__version__, origin=origin, mount=mount, checksum=None
        )

    def _open_sqlite(self) -> None:
        self._sqlite = os.open(self.engine.directory / files.SQLITE, os.O_RDONLY)

    def _read_stamp(self) -> Stamp:
        with suppress(OSError):  # Another thread may be restarting Chroma.
            if (descriptor := self._sqlite) is not None:
                return Stamp.of(descriptor)
        return Stamp()

    def _has_journal(self) -> bool:
        return (self.engine.directory / f"{files.SQLITE}-journal").exists()

    def _check_open(self) -> None:
        if self._directory.is_displaced():
            self.stopping.set()
        if self.stopping.is_set():
            raise ClosedError("the database was closed")
        if self.refusal:
            raise RepairError(self.refusal)


def _size(sqlite: Stamp, slots: Mapping[str, Slot]) -> int:
    return sqlite.size + sum(sum(slot.files[::2]) for slot in slots.values())


_ENVIRONMENT_ERRORS = tuple(
    f"SQLITE_{name}" for name in ("BUSY", "CANTOPEN", "FULL", "NOMEM", "PERM", "READONLY")
)
"""These say nothing about a file's contents."""
