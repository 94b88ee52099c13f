"""The records of collections."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import Any, TypedDict

import numpy as np
import numpy.typing as npt
from typing_extensions import Self, Unpack

from . import _native
from ._awaited import outcome
from ._callbacks import synchronous
from .errors import ClosedError, InvalidArgumentError
from .opened import (
    _SUBSCRIBED,
    Opened,
    Producer,
    StreamName,
    forget_subscriptions,
    producer_numbers,
    without_blocking,
)
from .records import Metadata, Operation, OperationRecord


class ClientOptions(TypedDict, total=False):
    """How a log elsewhere is reached."""

    deadline: float
    """Seconds that a call may take, with all its tries: 30 by default."""
    token: str
    """What the service asks for."""
    root_certificate: bytes
    """In PEM form, for an address with ``https``: the certificate that signed the service's."""
    certificate: bytes
    """In PEM form: the client's own, if the service asks for one."""
    key: bytes
    """In PEM form: of ``certificate``."""
    connections: int
    """Of a log in PostgreSQL: connections to each database, at most. 32 by default."""
    schema: str
    """Of a log in PostgreSQL: where its tables are. ``"stratalog"`` by default."""
    allow_single_node: bool
    """Of a log in PostgreSQL: accepts a server without standbys. What was acknowledged is lost with it."""


class Subscription:
    """A consumer that is called with the records of a collection, until it is ended."""

    def __init__(self, store: _native.Store, id: str) -> None:
        self._store = store
        self.id = id

    @property
    def status(self) -> dict[str, Any]:
        """``state``, ``seq_id``, ``lag_records``, ``delivered``, ``failures`` and ``last_error``."""
        return _native.subscription(self._store, self.id) or {"state": "unsubscribed"}

    def unsubscribe(self) -> None:
        """When this returns, the callback is not running and will not run again."""
        with suppress(ClosedError):  # which ended it
            self._store.unsubscribe(self.id)
        _SUBSCRIBED.discard((self._store, self.id))

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.unsubscribe()

    def __repr__(self) -> str:
        return f"<Subscription {self.id}, {self.status['state']}>"


class Ingest(Opened):
    """Stores the records of collections, and hands them to consumers: first what is there, then what comes.

    >>> with Ingest.ephemeral() as ingest:
    ...     ingest.submit_columns("notes", ["a", "b"], embeddings=[[0.5, 1.0], [1.0, 0.5]])
    ...     next(ingest.read_batches("notes")).embeddings.shape
    range(1, 3)
    (2, 2)
    """

    @classmethod
    def connect(cls, address: str, **options: Unpack[ClientOptions]) -> Self:
        """Connects to a log service: ``stratalog.connect("http://127.0.0.1:50051")``, or to a log in PostgreSQL:
        ``stratalog.connect("postgres://log@north,south,west/log")``.

        It keeps the same promises. ``sync``, ``compact`` and ``stat`` are for the machine of the service, which keeps no
        names of collections.
        """
        ingest = cls.__new__(cls)
        store = _native.Store.connect(address, dict(options))
        # A service address is safe to show because the client accepts only a scheme, host and port.
        ingest._begin(store, store.database_address() or address)
        return ingest

    def submit(
        self,
        collection: StreamName,
        records: Iterable[OperationRecord],
        *,
        producer: Producer | None = None,
        next_offset: int | None = None,
    ) -> range:
        """Submits records as one batch: after any crash all of them are there, or none. Returns their SeqIds.

        When it returns they are durable, and the inline subscriptions of the collection were called with them.
        With ``producer``, trying again after an unclear outcome writes nothing twice. With ``next_offset`` they are
        written only if the first one gets that log_offset.
        """
        return self._append(collection, _native.Batch.of_dicts(records), producer, next_offset)

    def submit_columns(
        self,
        collection: StreamName,
        ids: Sequence[str],
        *,
        embeddings: npt.ArrayLike | None = None,
        documents: Sequence[str | None] | None = None,
        uris: Sequence[str | None] | None = None,
        metadatas: Sequence[Metadata | None] | None = None,
        operation: Operation = "upsert",
        producer: Producer | None = None,
        next_offset: int | None = None,
    ) -> range:
        """As ``submit``, for records in columns: one array of ``len(ids)`` rows, one list for each of the rest.

        A C-contiguous array of float32 is read where it lies. Don't write to it meanwhile. Other numbers become
        float32.
        """
        batch = _columns(operation, ids, embeddings, documents, uris, metadatas)
        return self._append(collection, batch, producer, next_offset)

    async def submit_async(
        self,
        collection: StreamName,
        records: Iterable[OperationRecord],
        *,
        producer: Producer | None = None,
        next_offset: int | None = None,
    ) -> range:
        """As ``submit``, without blocking the event loop. Submits that wait at the same time share one sync."""
        return await self._append_async(collection, _native.Batch.of_dicts(records), producer, next_offset)

    async def submit_columns_async(
        self,
        collection: StreamName,
        ids: Sequence[str],
        *,
        embeddings: npt.ArrayLike | None = None,
        documents: Sequence[str | None] | None = None,
        uris: Sequence[str | None] | None = None,
        metadatas: Sequence[Metadata | None] | None = None,
        operation: Operation = "upsert",
        producer: Producer | None = None,
        next_offset: int | None = None,
    ) -> range:
        """As ``submit_columns``, without blocking the event loop."""
        batch = _columns(operation, ids, embeddings, documents, uris, metadatas)
        return await self._append_async(collection, batch, producer, next_offset)

    def read(
        self, collection: StreamName, start: int | str = 0, end: int | None = None
    ) -> Iterator[_native.LogRecord]:
        """The records that are there: after a SeqId or the cursor of a name, up to ``end``."""
        for batch in self.read_batches(collection, start, end):
            yield from batch

    def read_batches(
        self, collection: StreamName, start: int | str = 0, end: int | None = None, *, max_batch_records: int = 1024
    ) -> Iterator[_native.Records]:
        """As ``read``, in batches, which have their columns as arrays and lists."""
        if isinstance(start, str):
            self._store.cursor(collection, start)  # or an error: only a consumer makes one
        pull = self._store.pull(collection, start, end, max_batch_records)
        while batch := pull.ready():
            yield batch

    async def follow(
        self,
        collection: StreamName,
        start: int | str | None = 0,
        end: int | None = None,
        *,
        max_batch_records: int = 1024,
    ) -> AsyncIterator[_native.Records]:
        """What is there, then what comes, in batches: ``async for records in ingest.follow("notes"): ...``."""
        pull = self._store.pull(collection, start, end, max_batch_records)
        while batch := await outcome(pull.next()):
            yield batch

    def subscribe(
        self,
        collection: StreamName,
        consume: Callable[[_native.Records], object],
        start: int | str | None = 0,
        end: int | None = None,
        **options: Any,
    ) -> Subscription:
        """Calls ``consume`` with the collection's records: in order, in batches, each at least once.

        ``start`` is a SeqId, the name of a cursor, or ``None``: only what commits after the call. Where records after
        ``start`` were purged, that is an error. What ``consume``
        raises is logged, and the same records are offered again after a pause; ``PermanentError`` ends it.

        ``consume`` must handle the records before it returns. A coroutine or generator function raises
        ``InvalidArgumentError``. If a call returns an awaitable, a future or a generator, the subscription stops without
        moving its cursor, and ``status["last_error"]`` gives the reason.

        Options: ``id``; ``inline=True`` (``submit`` calls, and returns after that); ``max_batch_records``,
        ``max_batch_bytes``; ``max_attempts``, ``initial_backoff``, ``max_backoff`` (seconds); ``advance_cursor=True``
        (moves the cursor ``start`` after each call that succeeds).
        """
        subscription = self._store.subscribe(collection, synchronous(consume), {"start": start, "end": end} | options)
        _SUBSCRIBED.add((self._store, subscription))
        return Subscription(self._store, subscription)

    def reset(self) -> None:
        """Drops every collection, every cursor and every subscription. Numbers continue."""
        self._store.reset()
        forget_subscriptions(self._store)

    def _append(
        self, collection: StreamName, batch: _native.Batch, producer: Producer | None, next_offset: int | None
    ) -> range:
        if len(batch) == 0:
            return range(0)
        first, _, count = self._store.append(collection, batch, producer_numbers(producer), next_offset)
        return range(first, first + count)

    async def _append_async(
        self, collection: StreamName, batch: _native.Batch, producer: Producer | None, next_offset: int | None
    ) -> range:
        if len(batch) == 0:
            return range(0)
        arguments = (collection, batch, producer_numbers(producer), next_offset)
        return await without_blocking(partial(self._store.submit, *arguments), partial(self._store.append, *arguments))


def _columns(
    operation: Operation,
    ids: Sequence[str],
    embeddings: npt.ArrayLike | None,
    documents: Sequence[str | None] | None,
    uris: Sequence[str | None] | None,
    metadatas: Sequence[Metadata | None] | None,
) -> _native.Batch:
    if isinstance(ids, str):
        raise InvalidArgumentError(f"ids: expected a sequence of str, found {ids!r}")
    array = None
    if embeddings is not None:
        given = np.atleast_1d(np.asarray(embeddings))
        if given.dtype.kind not in "fiu":
            raise InvalidArgumentError(f"embeddings: expected an array of numbers, found one of {given.dtype}")
        with np.errstate(over="ignore"):
            array = np.ascontiguousarray(given, dtype=np.float32)
        if array.dtype != given.dtype and (too_large := np.isinf(array) & np.isfinite(given)).any():
            raise InvalidArgumentError(f"embeddings: expected numbers that float32 can hold, found {given[too_large][0]}")
    return _native.Batch.of_columns(operation, ids, array, documents, uris, metadatas)
