"""The embedded client."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from datetime import timedelta
from functools import cached_property, partial, partialmethod, wraps
from typing import Any, Self, TypeVar, cast
from uuid import UUID

from chromadb import Collection
from chromadb.api import AdminAPI, ServerAPI
from chromadb.api.client import Client
from chromadb.api.collection_configuration import (
    create_collection_configuration_to_json,
    update_collection_configuration_to_json,
)
from chromadb.config import DEFAULT_DATABASE, DEFAULT_TENANT, Settings
from chromadb.errors import AuthorizationError, ChromaError
from overrides import override

from ..errors import InvalidArgumentError, RetryError
from .adapter import FORWARDED, Adapter
from .sharing import Link
from .store.applier import MAX_RECORDS
from .store.cache import REFILL_FAILURES, Read
from .store.catalog import Scope
from .store.child import Child
from .store.dead_letters import DeadLetter
from .store.directory import Directory
from .store.engine import Engine
from .store.options import Options, check_number
from .store.state import Manifest
from .store.store import Store
from .store.validation import check_filters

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


class _Server:
    """The ``ServerAPI`` of a client. It passes calls to the ``Adapter``, which may be in another process."""

    def __init__(self, link: Link, settings: Settings) -> None:
        self._call = link.call
        self._settings = settings
        self._count = partial(self._read, "_count")
        self._get = partial(self._read, "_get")
        self._peek = partial(self._read, "_peek")
        self._query = partial(self._read, "_query")

    def __getattr__(self, name: str) -> Any:
        if not (name in FORWARDED or (name in vars(Adapter) and not name.startswith("__"))):
            raise AttributeError(name)
        return partial(self._call, name)

    def get_settings(self) -> Settings:
        return self._settings

    def get_max_batch_size(self) -> int:
        return MAX_RECORDS

    def reset(self) -> bool:
        if not self._settings.allow_reset:
            raise AuthorizationError("Reset is disabled by config")
        self._call("reset")
        return True

    def create_collection(
        self, name: str, schema: Any, configuration: Any, metadata: Any, get_or_create: bool, **scope: str
    ) -> Any:
        schema = schema.serialize_to_json() if schema else None
        configuration = (
            create_collection_configuration_to_json(configuration, metadata) if configuration else None
        )
        return self._call(
            "create_collection", Scope(**scope), name, get_or_create, schema, configuration, metadata
        )

    get_or_create_collection = partialmethod(create_collection, get_or_create=True)

    def _modify(self, id: UUID, new_name: Any, new_metadata: Any, new_configuration: Any, **_: str) -> None:
        configuration = new_configuration and update_collection_configuration_to_json(new_configuration)
        self._call("modify", id, new_name, new_metadata, configuration)

    def _delete(self, **arguments: Any) -> dict[str, int]:
        check_filters(arguments)
        return {"deleted": self._call("_delete", **arguments)}

    def _read(self, method: str, collection_id: UUID, tenant: str, database: str, **arguments: Any) -> Any:
        check_filters(arguments)
        return self._call("read", method, str(collection_id), arguments)


class PersistentClient(Client):
    """Replaces ``chromadb.PersistentClient``. Writes return once they are durable in a log.

    A background thread applies the writes to Chroma in batches, and whatever Chroma loses is filled again
    from the log. The client is thread-safe, and is closed at interpreter exit.

    Any number of one user's processes can open a directory, including forks that inherit a client. The first
    one owns it and executes the calls of the others, one of which takes over when it ends. ``linger``,
    ``max_backlog`` and ``max_lag`` are those of the current owner.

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
        timeout: A waiting call raises ``RetryError`` if nothing makes progress for this many seconds of
            the owner's setting, and ``LockedError`` if the owner does not answer for this many.

    Raises:
        InvalidArgumentError: ``path`` is a directory of stock Chroma, which has to be imported.
        LockedError: The owner does not answer, or belongs to another user or container.
        RepairError: The log is damaged, and has to be imported.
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
        self._link = link = Link.acquire(
            directory, options, partial(_open_store, directory, settings, options)
        )
        self._server = cast(ServerAPI, _Server(link, settings))
        self._admin_client = self.admin
        try:
            owners = link.call("attach", history)
            link.directory.pin()
            for name in ("linger", "max_backlog", "max_lag"):
                if getattr(options, name) not in (value := getattr(owners, name), getattr(Options, name)):
                    logger.warning("%s stays %r for as long as another process owns %s", name, value, path)
            self.set_tenant(str(tenant), str(database))
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> Self:
        # Chroma's annotation would hide the methods of this class from type checkers.
        return self

    @property
    def admin(self) -> AdminAPI:
        """Replaces ``chromadb.AdminClient``, for managing tenants and databases."""
        return cast(AdminAPI, self._server)

    @property
    def backlog(self) -> int:
        """The number of acknowledged records that Chroma has not applied, in all databases."""
        return int(self._link.call("backlog"))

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
        return int(self._link.call("flush", timeout))

    def repair(self, name: str | None = None) -> None:
        """Fill a collection again from the log while it stays in use, or without a name the whole cache.

        This cures damage that Chroma does not notice, shrinks a bloated index and restores its recall.

        Raises:
            RetryError: The disk lacks the room, or Chroma failed on the replacement.
            ConflictError: Chroma keeps failing on the collection.
        """
        self._link.call("repair", Scope(self.tenant, self.database), name)

    def dead_letters(self) -> Iterator[DeadLetter]:
        """Yield the writes that Chroma has rejected, in all databases, oldest first."""
        letters, after = self._link.call("dead_letters", 0)
        while letters:
            yield from letters
            letters, after = self._link.call("dead_letters", after)

    @override
    def close(self, timeout: float | None = None) -> None:
        """Release the directory, unless another client of this process shares it. This is idempotent.

        The owner first spends up to ``timeout`` seconds on the backlog, on a fold that is due and on the cache's
        checksums, but stops once another process makes a call. The next owner continues with whatever remains.
        Queries that are already running finish first, even after the timeout.

        Raises:
            RejectedError: This process owns the directory, and Chroma has rejected writes since the last
                report. The client is closed regardless.
        """
        if timeout is not None:
            check_number("timeout", timeout)
        # This is atomic, so that concurrent calls release the link only once.
        if vars(self).setdefault("_closed", token := object()) is token:
            self._link.release(timeout)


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


def _open_store(directory: Directory, settings: Settings, options: Options, lock: int) -> Store:
    if Engine.host not in (None, os.getpid()):
        return Store(directory, Child(directory.cache, lock, options.timeout), options, retry_failed=False)
    _try_suspects(directory, lock, options)
    return Store(directory, Engine(directory.cache, settings), options, retry_failed=False)


def _try_suspects(directory: Directory, lock: int, options: Options) -> None:
    """Use a child process for the collections that may have crashed this program, until they work or fail."""
    with directory.open_log() as log:
        states = Manifest(log).states
    if suspects := [
        key for key, state in states.items() if state.failures >= REFILL_FAILURES and not state.error
    ]:
        logger.warning("trying %d collection(s) in another process, after repeated failures", len(suspects))
        child = Child(directory.cache, lock, options.timeout)
        with closing(Store(directory, child, options, retry_failed=False)) as store:
            for key in suspects:
                with suppress(ChromaError, RetryError):
                    store.read(key, Read(child.sample), seq_id=store.applier.queue(key).newest)
