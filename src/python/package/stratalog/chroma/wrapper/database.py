"""Access to the Chroma database behind the log."""

from __future__ import annotations

import fcntl
import json
import os
import re
import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Protocol
from uuid import UUID, uuid4
from weakref import WeakKeyDictionary

import httpx
import numpy as np
from chromadb import Collection, errors
from chromadb.api.client import Client
from chromadb.api.fastapi import FastAPI
from chromadb.api.rust import RustBindingsAPI
from chromadb.types import Collection as Model
from overrides import override

from ..._native import LogRecord
from ...errors import InvalidArgumentError, LockedError
from ...records import Operation
from .files import indexes
from .streams import SHARING_ADVICE, split_id
from .survivors import Write

PAGE_RECORDS = 1000
MIN_FREE_BYTES = 64 << 20
"""With less free space, a failure is attributed to the disk. Chroma does not always report the cause."""
UNUSED_PREFIX = "stratalog-unused-"
TEMPORARY_PREFIX = "stratalog-temporary-"
PROBES = 3
"""The number of consecutive probes that must succeed, so that an unreliable network counts as an outage."""
TEST_QUERIES = 32


class Supervised(Protocol):
    """A Chroma server that this process runs, and restarts if it exits or hangs."""

    directory: Path
    starts: int

    def free_memory(self) -> float: ...


class ServerClient(Client):
    """The client of ``stratalog-chroma serve``, which does not require the default database to exist."""

    child: Supervised | None = None

    @override
    def _validate_tenant_database(self, tenant: str, database: str) -> None:
        pass


def check_client(client: object) -> Client:
    """Return ``client`` if it is an open, stock client."""
    if isinstance(client, Client) and isinstance(client._server, RustBindingsAPI | FastAPI):
        if client._closed:
            raise InvalidArgumentError("client: expected an open Chroma client, found a closed one")
        return client
    raise InvalidArgumentError(
        "client: expected an unwrapped chromadb.PersistentClient or HttpClient with the default "
        f"chroma_api_impl, found {type(client).__name__}"
    )


def directory_of(client: Client) -> Path | None:
    """Return the directory of an embedded, persistent database."""
    # The client's settings are unreliable: Chroma overwrites them if they are passed to a second client.
    persistent = isinstance(client._server, RustBindingsAPI) and client._identifier != "ephemeral"
    return Path(client._identifier).absolute() if persistent else None


def files_of(client: Client) -> Path | None:
    """Like ``directory_of``, but also for a server that this process has started."""
    if isinstance(client, ServerClient) and client.child:
        return client.child.directory
    return directory_of(client)


def identify(client: Client) -> object:
    """Return a value that is equal for clients that reach the same Chroma with the same credentials."""
    if isinstance(server := client._server, FastAPI):
        return server.get_api_url(), server.get_request_headers()
    return directory.resolve() if (directory := directory_of(client)) else server


def unused_id() -> str:
    """Return an ID for a write that must change no record."""
    return f"{UNUSED_PREFIX}{uuid4().hex}"


def temporary_name() -> str:
    return f"{TEMPORARY_PREFIX}{uuid4().hex}"


def is_temporary(name: str) -> bool:
    return bool(re.fullmatch(TEMPORARY_PREFIX + "[0-9a-f]{32}", name))


def is_rejection(error: Exception) -> bool:
    """Return whether Chroma refused the request itself, as opposed to being unavailable or damaged."""
    message = str(error).lower()
    # Chroma reports some storage failures as invalid arguments, and a proxy may reply with an HTML page.
    if "error in compaction" in message or isinstance(error, json.JSONDecodeError):
        return False
    if type(error) in (errors.ChromaError, Exception):
        symptoms = ("failed to deserialize", "unimplemented", "too large", "length limit")
        return any(symptom in message for symptom in symptoms)
    return isinstance(
        error,
        ValueError
        | TypeError
        | errors.InvalidArgumentError
        | errors.InvalidDimensionException
        | errors.BatchSizeExceededError
        | errors.QuotaError
        | errors.NotFoundError,
    )


def lacks_vectors(error: Exception) -> bool:
    """Return whether Chroma has loaded a collection's index, but did not find a record in it."""
    symptoms = ("Error finding id", "Error getting embedding")
    return isinstance(error, errors.InternalError) and any(symptom in str(error) for symptom in symptoms)


@contextmanager
def convert_panics() -> Iterator[None]:
    """Turn a panic of an embedded Chroma, which is not an ``Exception``, into its ``InternalError``."""
    try:
        yield
    except (Exception, KeyboardInterrupt, SystemExit, GeneratorExit):
        raise
    except BaseException as error:
        raise errors.InternalError(f"{type(error).__name__}: {error}") from error


_SYNCED: WeakKeyDictionary[object, dict[str, tuple[int, int]]] = WeakKeyDictionary()
"""For each Chroma, the version of each index that was last synced. Its databases share one directory."""


class Database:
    """One database of a Chroma instance."""

    def __init__(self, client: Client, tenant: str, name: str) -> None:
        self.server = server = client._server
        self.tenant = tenant
        self.name = name
        self.remote = isinstance(server, FastAPI)
        self.child = client.child if isinstance(client, ServerClient) else None
        self.had_temporaries = False
        """Whether a list of the collections may include temporary ones."""
        self.directory = files_of(client)
        self.location = str(self.directory) if self.directory else None
        """The directory or the server's URL, without credentials."""
        if isinstance(server, FastAPI) and not self.directory:
            self.location = str(httpx.URL(server._api_url).copy_with(username=None, password=None))
        self.max_batch_size = server.get_max_batch_size()
        self._synced = _SYNCED.setdefault(server, {})

    @property
    def starts(self) -> int:
        """How often Chroma is known to have started."""
        return self.child.starts if self.child else 0

    def models(self) -> dict[str, Model]:
        """Return every collection by ID."""
        # Paging would skip a collection if an earlier one were deleted meanwhile.
        models = self.server.list_collections(None, None, self.tenant, self.name)
        return {str(model.id): model for model in models}

    def collection(self, id: str) -> Collection:
        """Return a handle that needs no lookup and never runs an embedding function."""
        model = Model(UUID(id), "", {}, None, None, None, self.tenant, self.name)
        return Collection(self.server, model, embedding_function=None)

    def reserve_name(self) -> str:
        """Return a name for a new collection that clients do not see."""
        self.had_temporaries = True
        return temporary_name()

    def modify(self, id: str, **changes: Any) -> None:
        self.server._modify(UUID(id), tenant=self.tenant, database=self.name, **changes)

    def discard(self, id: str, name: str, may_load: bool = True) -> None:
        """Delete a collection, including what Chroma 1.5.9 would leave behind.

        That is its index files, and its metadata lists, which Chroma attaches to the records that come next.
        Removing those makes Chroma load the collection.
        """
        directories = indexes(self.directory, id) if self.directory else []
        for directory in directories:  # Without these files, Chroma can load a damaged collection.
            for path in directory.glob("*"):
                path.unlink()
        if may_load:
            with suppress(errors.ChromaError), convert_panics():
                for _ in range(0, self.count(id), PAGE_RECORDS):
                    self.collection(id).delete(self.select(id, limit=PAGE_RECORDS))
        for directory in directories:
            shutil.rmtree(directory, ignore_errors=True)
        with suppress(errors.NotFoundError):
            self.server.delete_collection(name, self.tenant, self.name)

    def is_reachable(self) -> bool:
        try:
            self.server.heartbeat()
        except Exception:
            return False
        return True

    def is_deleted(self) -> bool:
        try:
            self.server.get_database(self.name, self.tenant)
        except Exception as error:
            return isinstance(error, errors.NotFoundError)
        return False

    def is_full(self, error: Exception | None = None) -> bool:
        """Return whether ``error`` may be due to a full disk, on which small writes can still succeed."""
        if any(symptom in str(error).lower() for symptom in ("disk is full", "no space left", "disk quota")):
            return True
        return self.directory is not None and shutil.disk_usage(self.directory).free < MIN_FREE_BYTES

    def lacks_resources(self, id: str, error: Exception) -> bool:
        """Return whether ``error`` may be due to a shortage that a small collection would not notice."""
        symptoms = ("too many open files", "out of memory", "database is locked", "pool timed out")
        if self.is_full(error) or any(symptom in str(error).lower() for symptom in symptoms):
            return True
        if not self.child or lacks_vectors(error):
            return False
        files = (path for index in indexes(self.child.directory, id) for path in index.glob("data_level0.bin"))
        return sum(path.stat().st_size for path in files) > self.child.free_memory()

    @convert_panics()
    def check_health(self) -> None:
        """Raise unless a new collection works. It is temporary, and the caller must have it discarded."""
        id = str(self.server.create_collection(self.reserve_name(), tenant=self.tenant, database=self.name).id)
        for operation in ("add", "upsert", "update"):
            getattr(self.collection(id), operation)("probe", np.ones(1, np.float32))
        self.check_index(id, 0)
        self.collection(id).delete(["probe"])

    @convert_panics()
    def check_index(self, id: str, offset: int, limit: int = PAGE_RECORDS) -> None:
        """Raise unless Chroma can read the vectors of a range of records, and search near them."""
        vectors: Any = self.collection(id).get(limit=limit, offset=offset, include=["embeddings"])["embeddings"]
        if len(vectors):
            queries = np.asarray(vectors[:: len(vectors) // TEST_QUERIES + 1], np.float32)
            self.collection(id).query(np.nan_to_num(queries), include=[])

    @convert_panics()
    def probe(self, id: str, operation: Operation) -> None:
        """Raise unless the collection accepts writes. This changes no records."""
        # Chroma queues a write before it finds a collection damaged, so retries would fill its disk.
        self.count(id)
        for _ in range(PROBES):
            try:
                # Deleting an unused ID exercises the storage, and an empty request the route and permissions.
                self.collection(id).delete([unused_id()])
                if operation != "delete":
                    getattr(self.server, f"_{operation}")(ids=[], embeddings=[], **self._target(id))
            except Exception as error:
                if not is_rejection(error) or isinstance(error, errors.NotFoundError):
                    raise

    def pages(self, id: str, embeddings: bool = True) -> Iterator[Any]:
        """Yield the collection's records, as results of ``Collection.get``."""
        for offset in range(0, self.count(id), PAGE_RECORDS):
            yield self.page(id, embeddings, limit=PAGE_RECORDS, offset=offset)

    @convert_panics()
    def page(self, id: str, embeddings: bool = True, **selection: Any) -> Any:
        """Return the whole records that match the arguments of ``Collection.get``."""
        include: Any = ["metadatas", "documents", "uris", *(["embeddings"] if embeddings else [])]
        return self.collection(id).get(include=include, **selection)

    @convert_panics()
    def count(self, id: str) -> int:
        return self.collection(id).count()

    @convert_panics()
    def measure_space(self, id: str) -> str | None:
        """Return the distance function that queries use, or ``None`` if there is no vector to try it on."""
        collection = self.collection(id)
        page: Any = collection.get(limit=100, include=["embeddings"])
        for record, vector in zip(page["ids"], page["embeddings"]):
            vector = np.asarray(vector, np.float64)
            if 1e-20 < (squared := vector @ vector) < 1e20:
                # The distance to this vector is 2 for cosine, 4 for the inner product and at least 12 for L2.
                query = -3 * vector / squared
                found: Any = collection.query(query, ids=[record], n_results=1, include=["distances"])
                for distance in found["distances"][0]:
                    return "cosine" if distance < 3 else "ip" if distance < 8 else "l2"
        return None

    @convert_panics()
    def write(self, id: str, records: Sequence[LogRecord | Write]) -> None:
        """Send the records of one ``Request`` to the collection ``id``."""
        # `Collection` would refuse some writes that Chroma accepts from clients in other languages.
        first, target = records[0], self._target(id)
        ids: list[Any] = [split_id(record)[1] for record in records]
        if ids[0] is None:
            self.server._delete(**json.loads(first.document or "{}"), **target)
        elif first.operation == "delete":
            self.server._delete(ids=ids, **target)
        else:
            if first.operation == "update" and first.embedding is not None:
                # Chroma 1.5.9 can replay its own queue over its index, and then applies the embedding of an
                # ignored update to a later add. An unused ID prevents that, but still sets the dimension.
                present = set(self.select(id, ids=ids))
                ids = [id if id in present else unused_id() for id in ids]
            getattr(self.server, f"_{first.operation}")(
                ids=ids,
                embeddings=_column([record.embedding for record in records]),
                metadatas=_column([record.metadata or None for record in records]),
                documents=_column([record.document for record in records]),
                uris=_column([record.uri for record in records]),
                **target,
            )

    def select(self, id: str, **selection: Any) -> list[str]:
        """Return the IDs of the records that match the arguments of ``Collection.get``."""
        return self.server._get(include=[], **selection, **self._target(id))["ids"]

    def sync(self) -> None:
        """Make the completed writes of an embedded database survive a power failure.

        Chroma 1.5 syncs its SQLite file, but not the vector indexes. It saves an index every
        ``sync_threshold`` records, ending with ``index_metadata.pickle``, and then discards its own copy of
        those vectors. The SQLite file must not be opened here: closing it would release SQLite's locks.
        """
        if self.directory is None:
            return
        for name in filter(_is_uuid, os.listdir(self.directory)):
            with suppress(FileNotFoundError, NotADirectoryError):
                status = os.stat(f"{self.directory}/{name}/index_metadata.pickle")
                if self._synced.get(name) != (version := (status.st_mtime_ns, status.st_size)):
                    index = self.directory / name
                    for path in (*index.iterdir(), index):
                        sync_path(path)
                    self._synced[name] = version
        # This also completes SQLite's last commit, which consists of removing its journal.
        sync_path(self.directory)

    def _target(self, id: str) -> dict[str, Any]:
        return {"collection_id": UUID(id), "tenant": self.tenant, "database": self.name}


def _column(values: list[Any]) -> list[Any] | None:
    return values if any(value is not None for value in values) else None


def _is_uuid(name: str) -> bool:
    return len(name) == 36 and name.count("-") == 4


def sync_path(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


_LOCKS: set[int] = set()


@contextmanager
def lock_directory(directory: Path) -> Iterator[None]:
    """Exclude other users. Each process caches Chroma's vector indexes, so two would overwrite each other's."""
    descriptor, pid = os.open(directory, os.O_RDONLY), os.getpid()
    _LOCKS.add(descriptor)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise LockedError(
                f"{directory} is in use by another process, or with another log; {SHARING_ADVICE}",
                {"directory": str(directory), "pid": None},
            ) from None
        yield
    finally:
        if os.getpid() == pid:  # A forked child has closed the descriptor, and may have reused its number.
            _LOCKS.remove(descriptor)
            fcntl.flock(descriptor, fcntl.LOCK_UN)
            os.close(descriptor)


def _drop_inherited_locks() -> None:
    while _LOCKS:
        os.close(_LOCKS.pop())


os.register_at_fork(after_in_child=_drop_inherited_locks)
