"""The embedded client."""

from __future__ import annotations

import atexit
import logging
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from datetime import timedelta
from functools import cached_property, wraps
from pathlib import Path
from typing import Any, TypeVar, cast

from chromadb import Collection
from chromadb.api import AdminAPI, ServerAPI
from chromadb.api.client import Client
from chromadb.config import DEFAULT_DATABASE, DEFAULT_TENANT, Settings
from chromadb.errors import ChromaError
from overrides import override

from ..errors import InvalidArgumentError, RetryError
from .adapter import Adapter
from .store.cache import REFILL_FAILURES, Read
from .store.catalog import Scope
from .store.child import Child
from .store.dead_letters import DeadLetter
from .store.directory import ORPHAN_SECONDS, Directory
from .store.engine import Engine
from .store.options import Options, check_number
from .store.state import State
from .store.store import Store

logger = logging.getLogger("stratalog")

Method = TypeVar("Method", bound=Callable[..., Collection])


class _Collection(Collection):
    """Parses its schema once. Chroma does so for every write, which takes longer than appending to a log."""

    @cached_property
    def _sparse_targets(self) -> dict[str, Any]:
        return super()._get_sparse_embedding_targets()

    def _get_sparse_embedding_targets(self) -> dict[str, Any]:
        return self._sparse_targets


def _caching_schema(method: Method) -> Method:
    """Make a method of ``Client`` return a ``_Collection``."""

    @wraps(method)
    def wrapper(*args: Any, **kwargs: Any) -> Collection:
        collection = method(*args, **kwargs)
        collection.__class__ = _Collection
        return collection

    return cast(Method, wrapper)


class PersistentClient(Client):
    """Replaces ``chromadb.PersistentClient``. Writes return once they are durable in a log.

    A background thread applies the writes to Chroma in batches, and whatever Chroma loses is filled again
    from the log. The client is thread-safe, and is closed at interpreter exit. A directory has one owning
    process, whose clients share it.

    Args:
        path: A new directory, or one that this class or ``stratalog-chroma`` has created.
        settings: Chroma's settings, such as ``allow_reset``.
        tenant: The tenant to use.
        database: The database to use.
        history: How long every write is kept, for ``stratalog-chroma export --until``. The directory
            remembers this, and starts with seven days.
        read_your_writes: Whether reads first wait for all acknowledged writes to be applied.
        linger: How many seconds a write waits for others to share its batch, unless a read needs it.
        max_backlog: The number of a collection's unapplied records at which its writes start to wait. Each
            concurrent writer can exceed it by one batch.
        max_lag: Writes slow down when Chroma would need more than about this many seconds to apply the
            backlog, which is how long a read can wait.
        timeout: A waiting call raises ``RetryError`` if nothing makes progress for this many seconds.

    Raises:
        InvalidArgumentError: ``path`` is a directory of stock Chroma, which has to be imported.
        LockedError: Another process owns the directory.
    """

    create_collection = _caching_schema(Client.create_collection)
    get_collection = _caching_schema(Client.get_collection)
    get_or_create_collection = _caching_schema(Client.get_or_create_collection)

    def __init__(
        self,
        path: str | os.PathLike[str] = "./chroma",
        settings: Settings | None = None,
        tenant: str = DEFAULT_TENANT,
        database: str = DEFAULT_DATABASE,
        *,
        history: timedelta | None = None,
        read_your_writes: bool = True,
        linger: float = 0.5,
        max_backlog: int = 100_000,
        max_lag: float = 0.3,
        timeout: float = 30.0,
    ) -> None:
        options = Options(history, read_your_writes, linger, max_backlog, max_lag, timeout)
        directory, settings = Directory(path), _check_settings(settings)
        settings.persist_directory, settings.is_persistent = os.fspath(path), True
        self._pid = os.getpid()
        with _opening:
            self._shared = _SHARED.get(directory.path) or _Shared(directory, settings, options)
            options.check_compatible(self._shared.store.options)
            self._shared.clients += 1
        self._adapter = Adapter(self._shared.store, settings)
        self._server, self._admin_client = cast(ServerAPI, self._adapter), self.admin
        try:
            self.set_tenant(str(tenant), str(database))
        except BaseException:
            self.close()
            raise

    @property
    def admin(self) -> AdminAPI:
        """Replaces ``chromadb.AdminClient``, for managing tenants and databases."""
        return cast(AdminAPI, self._adapter)

    @property
    def backlog(self) -> int:
        """The number of acknowledged records that Chroma has not applied, in all databases."""
        return sum(self._adapter.store.applier.backlogs().values())

    def flush(self, timeout: float | None = None) -> int:
        """Wait until Chroma has applied every acknowledged write. They are durable without this.

        Returns a SeqId that identifies the present state, for ``stratalog-chroma export --until``.

        Raises:
            RetryError: ``timeout`` seconds passed or, by default, applying stalled. No writes are lost.
            RejectedError: Chroma has rejected writes since the last report.
            chromadb.errors.InternalError: Chroma keeps failing on a collection. No writes are lost.
        """
        if timeout is not None:
            check_number("timeout", timeout)
        seq_id = (store := self._adapter.store).log.newest_seq_id
        store.flush(timeout)
        store.dead_letters.report()
        return seq_id

    def repair(self, name: str | None = None) -> None:
        """Fill a collection again from the log while it stays in use, or without a name the whole cache.

        This cures damage that Chroma does not notice, shrinks a bloated index and restores its recall.

        Raises:
            RetryError: The disk lacks the room, or Chroma failed on the replacement.
            ConflictError: Chroma keeps failing on the collection.
        """
        store = self._adapter.store
        key = None if name is None else store.catalog.key(Scope(self.tenant, self.database), name)
        store.repair(key).result()

    def dead_letters(self) -> Iterator[DeadLetter]:
        """Yield the writes that Chroma has rejected, in all databases, oldest first."""
        return iter(self._adapter.store.dead_letters)

    @override
    def close(self, timeout: float | None = None) -> None:
        """Release the directory, unless another client shares it. This is idempotent.

        It first spends up to ``timeout`` seconds on the backlog and on a fold that is due. The next client
        continues with whatever remains.

        Raises:
            RejectedError: Chroma has rejected writes since the last report. The client is closed regardless.
        """
        if timeout is not None:
            check_number("timeout", timeout)
        with _opening:
            if not self._closed and self._pid == os.getpid():
                self._closed = True
                self._shared.clients -= 1
                if not self._shared.clients:
                    self._shared.close(timeout)


def _check_settings(settings: Settings | None) -> Settings:
    """Return a copy of the settings, if they are those of Chroma's default embedded engine."""
    if not isinstance(settings, Settings | None):
        raise InvalidArgumentError(f"settings: expected chromadb.Settings, found {type(settings).__name__}")
    settings = settings.model_copy() if settings else Settings()
    if settings.chroma_api_impl != Settings.model_fields["chroma_api_impl"].default:
        raise InvalidArgumentError(
            f"settings: expected the default chroma_api_impl, found {settings.chroma_api_impl}"
        )
    return settings


class _Shared:
    """A directory that this process owns, and the number of clients that use it."""

    def __init__(self, directory: Directory, settings: Settings, options: Options) -> None:
        directory.check(create=True)
        with ExitStack() as resources:
            lock = resources.enter_context(directory.locked(ORPHAN_SECONDS))
            directory.announce()
            _try_suspects(directory, lock, options)
            self.store = Store(directory, Engine(directory.cache, settings), options, retry_failed=False)
            self._resources = resources.pop_all()
        self.clients = 0
        self._path = directory.path
        _SHARED[self._path] = self

    def close(self, timeout: float | None) -> None:
        if _SHARED.pop(self._path, None):
            with self._resources:
                self.store.close(timeout, is_embedded=True)


def _try_suspects(directory: Directory, lock: int, options: Options) -> None:
    """Use a child process for the collections that may have crashed this program, until they work or fail."""
    with directory.open_log() as log:
        slots = State(log).slots
    if suspects := [
        key for key, slot in slots.items() if slot.failures >= REFILL_FAILURES and not slot.error
    ]:
        logger.warning("trying %d collection(s) in another process, after repeated failures", len(suspects))
        child = Child(directory.cache, lock, options.timeout)
        with closing(Store(directory, child, options, retry_failed=False)) as store:
            for key in suspects:
                with suppress(ChromaError, RetryError):
                    store.read(key, Read(child.sample), seq_id=store.applier.queue(key).newest)


_SHARED: dict[Path, _Shared] = {}
_opening = threading.RLock()


def _after_fork() -> None:
    global _opening
    _opening = threading.RLock()
    _SHARED.clear()


os.register_at_fork(after_in_child=_after_fork)


@atexit.register
def _close_all() -> None:
    for shared in list(_SHARED.values()):
        try:
            shared.close(None)
        except Exception as error:
            logger.error("while closing the database: %s", error)
