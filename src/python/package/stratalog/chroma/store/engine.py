"""The stock Chroma that works on the cache's directory."""

from __future__ import annotations

import errno
import json
import math
import os
import re
import resource
import sqlite3
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ContextDecorator, closing, contextmanager, suppress
from functools import lru_cache
from pathlib import Path
from typing import Any, ClassVar, NamedTuple, cast
from uuid import UUID, uuid4

import httpx
import numpy as np
from chromadb import errors
from chromadb.api import ServerAPI
from chromadb.api.collection_configuration import CreateCollectionConfiguration
from chromadb.api.rust import RustBindingsAPI
from chromadb.api.types import DefaultEmbeddingFunction, Schema
from chromadb.config import Settings, System
from chromadb.types import Collection as Model

from ..._native import LogRecord
from ...errors import Error, RetryError
from . import files
from .catalog import Entry
from .state import CollectionState
from .survivors import Write

DATABASE = "cache"
IDS_PER_GET = 10_000
"""Each ID is a parameter of one SQL statement, which can have 32,766."""
SAMPLES = 8
SPARE_DESCRIPTORS = 16
INDEX_CACHE_SIZE = 65536
"""The number of indexes that a Chroma server caches. An embedded Chroma caches so few that it evicts some, and
then reads them without the writes since their last save. The store restarts Chroma instead."""

_parse_id = lru_cache(maxsize=1024)(UUID)


class Fault(NamedTuple):
    """Describes why Chroma has failed on a collection."""

    reason: str
    is_damage: bool
    """Whether filling the collection again can help."""


class DamageError(Exception):
    """A collection certainly differs from the log."""


class StoredSchema(NamedTuple):
    """Stands in for ``Schema``, whose deserialization needs the embedding function's code and credentials."""

    json: dict[str, Any]

    def serialize_to_json(self) -> dict[str, Any]:
        return self.json


def unused_name() -> str:
    return uuid4().hex


def sync_threshold(entry: Entry) -> int:
    return int(entry.index_settings().get("sync_threshold") or 1)


def _mentions(error: BaseException, *symptoms: str) -> bool:
    """Search the message of one of Chroma's errors, which have no codes. Ours are told apart by type."""
    return not isinstance(error, Error | DamageError) and any(text in str(error).lower() for text in symptoms)


def is_rejection(error: BaseException) -> bool:
    """Return whether Chroma refused the request itself, as opposed to being unavailable or damaged."""
    # Chroma reports some storage failures as invalid arguments.
    if _mentions(error, "error in compaction", "backfill request") or isinstance(error, json.JSONDecodeError):
        return False
    if type(error) in (errors.ChromaError, Exception):
        symptoms = ("failed to deserialize", "not implemented", "unimplemented", "too large", "length limit")
        return _mentions(error, *symptoms)
    kinds = errors.InvalidArgumentError, errors.InvalidDimensionException, errors.BatchSizeExceededError
    return isinstance(
        error, (ValueError, TypeError, OverflowError, NotImplementedError, errors.QuotaError, *kinds)
    )


def lacks_records(error: BaseException) -> bool:
    """Return whether Chroma did not find a collection, or did not find a record in its index."""
    symptoms = ("error finding id", "error getting embedding")
    return isinstance(error, errors.NotFoundError) or _mentions(error, *symptoms)


def is_malformed(error: BaseException) -> bool:
    """Return whether Chroma has found damage in its SQLite file."""
    return _mentions(error, "database disk image is malformed")


def was_not_sent(error: BaseException) -> bool:
    """Return whether Chroma had ended before the request, which therefore is not the cause."""
    return isinstance(error, httpx.ConnectError)


def status_number(path: str, label: str = "") -> float:
    """Return the number after ``label`` in one of Linux's status files, or infinity."""
    with suppress(OSError):
        if match := re.search(rf"^{label}\s*(\d+)", Path(path).read_text(), re.MULTILINE):
            return int(match[1])
    return math.inf


class convert_panics(ContextDecorator):
    """Turns a panic of an embedded Chroma, which is not an ``Exception``, into its ``InternalError``.

    Every read uses this, and a class costs less than ``contextmanager``.
    """

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is not None and not isinstance(
            error, Exception | KeyboardInterrupt | SystemExit | GeneratorExit
        ):
            raise errors.InternalError(f"{type(error).__name__}: {error}") from error


class Engine:
    """Chroma in this process. Only one thread at a time may change it.

    The methods that change a collection take its state, and return the state as it is afterwards.
    """

    remote = False
    host: ClassVar[int | None] = None
    """The ID of the process in which Chroma has run. Chroma hangs in a fork of it, which lacks its threads."""

    def __init__(self, directory: Path, settings: Settings) -> None:
        self.directory = directory
        self.tenant = ""
        self.server: ServerAPI
        self.on_exit: Callable[[], object] = lambda: None
        self._settings = settings
        self._pid = os.getpid()
        self._system: System | None = None
        self._counted: set[str] = set()
        self._verified: set[str] = set()
        self._reads: dict[object, int] = {}
        """The thread of each read that ``stop`` has to wait for."""
        self._read_ended = threading.Condition()

    @convert_panics()
    def start(self) -> None:
        system = System(self._connection_settings())
        self.server = system.instance(ServerAPI)  # type: ignore[type-abstract]
        if isinstance(self.server, RustBindingsAPI):
            self.server.hnsw_cache_size, Engine.host = INDEX_CACHE_SIZE, os.getpid()
        system.start()
        self._system, self._counted = system, set()

    def stop(self) -> None:
        """Refuse new reads, wait for the running ones, and stop Chroma.

        A read keeps the old SQLite connections open, and they would take a new file's journal for their own.
        """
        with self._read_ended:
            system, self._system = self._system, None
            # A signal handler cannot wait for the read that it has interrupted.
            self._read_ended.wait_for(lambda: set(self._reads.values()) <= {threading.get_ident()})
        if system:
            system.stop()

    @contextmanager
    def reading(self) -> Iterator[bool]:
        """Yield whether Chroma is running. If so, ``stop`` waits for the block, which must not lock the cache."""
        read = object()
        try:
            with self._read_ended:
                if is_running := self.is_running():
                    self._reads[read] = threading.get_ident()
            yield is_running
        finally:
            with self._read_ended:
                self._reads.pop(read, None)
                self._read_ended.notify_all()

    def is_running(self) -> bool:
        return self._system is not None

    def is_full(self) -> bool:
        """Return whether Chroma has loaded as many indexes as is safe. It keeps four files open for each."""
        descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)[0] % sys.maxsize  # -1 means unlimited.
        return len(self._counted) >= min(descriptors // 8, INDEX_CACHE_SIZE // 4)

    def crash(self, error: BaseException) -> Fault | None:
        """Return how Chroma has ended, if that is the cause of ``error``."""
        return None

    def free_memory(self) -> float:
        """Estimate how many more bytes Chroma can allocate."""
        return math.inf

    def start_empty(self) -> None:
        """Replace whatever the directory has with a new database, and start on it."""
        self.stop()
        self.directory.mkdir(files.PRIVATE_MODE, exist_ok=True)
        files.empty(self.directory)
        files.make_private(self.directory)
        with closing(sqlite3.connect(self.directory / files.SQLITE)) as new:
            new.execute("pragma auto_vacuum = full")  # Replaced collections give their space back.
        self.start()
        self.tenant = unused_name()
        self.server.create_tenant(self.tenant)
        self.server.create_database(DATABASE, self.tenant)
        files.create_triggers(self.directory)

    @property
    def scope(self) -> dict[str, Any]:
        return {"tenant": self.tenant, "database": DATABASE}

    def target(self, id: str) -> dict[str, Any]:
        return {"collection_id": _parse_id(id), "tenant": self.tenant, "database": DATABASE}

    @convert_panics()
    def create(self, name: str, entry: Entry) -> CollectionState:
        """Create an empty collection with the description of ``entry``."""
        if entry.schema is None:
            model = self.server.create_collection(name, metadata=entry.metadata or None, **self.scope)
        else:
            # The schema includes the configuration, and cannot be passed together with `hnsw:*` metadata.
            schema, configuration = cast(Schema, StoredSchema(entry.schema)), CreateCollectionConfiguration()
            if (entry.configuration.get("embedding_function") or {}).get("name") == "default":
                # Chroma replaces a schema that has only defaults, and then takes the function from here.
                configuration["embedding_function"] = cast(Any, DefaultEmbeddingFunction())
            model = self.server.create_collection(name, schema, configuration, **self.scope)
            if entry.metadata:
                self.server._modify(model.id, new_metadata=entry.metadata, **self.scope)
        return self.new_state(name, model.id, entry)

    def new_state(self, name: str, id: UUID, entry: Entry) -> CollectionState:
        (directory,) = files.find_indexes(self.directory, name)
        return CollectionState(name, str(id), directory=directory, threshold=sync_threshold(entry))

    def describe(self, name: str) -> Model:
        return self.server.get_collection(name, **self.scope)

    @convert_panics()
    def discard(self, name: str) -> None:
        """Delete a collection if it exists, including the index files that Chroma would leave behind."""
        for index in files.find_indexes(self.directory, name):
            files.remove(self.directory / index)
            self.server.delete_collection(name, **self.scope)

    @convert_panics()
    def optimize_text_index(self) -> None:
        """Rewrite the text index of all collections, which frees the space of deleted documents."""
        self.server.get_or_create_collection(files.OPTIMIZE, **self.scope)
        self.discard(files.OPTIMIZE)

    def is_intact(self, state: CollectionState) -> bool:
        """Return whether the index files are as they were last synced. This does not read them."""
        return files.stamp_index(self.directory / state.directory) == state.files

    def load(self, state: CollectionState) -> CollectionState:
        """Make Chroma load a collection, and raise unless it can search it."""
        return self._track(state, 0, lambda: self.search(state.id, 0))

    def write(self, state: CollectionState, records: Sequence[LogRecord | Write]) -> CollectionState:
        """Send writes that have the same operation, distinct IDs, and either all or no embeddings."""
        # Chroma does not notice if it fails to write an index.
        if (
            state.unsaved + len(records) >= state.threshold
            and files.free_bytes(self.directory) < files.RESERVE_BYTES / 2
        ):
            raise RetryError(f"the disk is full; free some space in {self.directory}")
        return self._track(state, len(records), lambda: self._send(state.id, records))

    @convert_panics()
    def get(self, id: str, **arguments: Any) -> Any:
        return self.server._get(**arguments, **self.target(id))

    @convert_panics()
    def count(self, id: str) -> int:
        return self.server._count(**self.target(id))

    def read_vectors(self, id: str, record_ids: list[str]) -> None:
        """Raise unless Chroma can read the vectors of those of the records that exist."""
        unique = list(set(record_ids))
        for start in range(0, len(unique), IDS_PER_GET):
            self.get(id, ids=unique[start : start + IDS_PER_GET], include=["embeddings"])

    @convert_panics()
    def search(self, id: str, offset: int) -> None:
        """Raise unless Chroma can read the vectors of a few records, and search near them."""
        if len(vectors := self.get(id, limit=SAMPLES, offset=offset, include=["embeddings"])["embeddings"]):
            queries = list(np.nan_to_num(np.asarray(vectors, np.float32)))
            self.server._query(query_embeddings=queries, n_results=1, include=[], **self.target(id))

    def sample(self, id: str) -> None:
        """Call ``search`` for records from all over a collection."""
        count = self.count(id)
        for offset in range(0, count, count // SAMPLES + 1):
            self.search(id, offset)

    def is_healthy(self) -> bool:
        """Return whether a new collection works."""
        name = unused_name()
        try:
            state = self.create(name, Entry("", "", name, None, {}, None, None))._replace(threshold=1000)
            self.load(self.write(state, [Write(0, name, "add", np.ones(1, np.float32), "text")]))
        except Exception:
            return False
        finally:
            with suppress(Exception):
                self.discard(name)
        return True

    def is_starved(self, error: BaseException) -> bool:
        """Return whether ``error`` may be due to a shortage, in which small requests can still succeed."""
        symptoms = ("disk is full", "no space left", "disk quota", "too many open files", "pool timed out")
        if isinstance(error, RetryError) or _mentions(error, *symptoms):
            return True
        return files.free_bytes(self.directory) < files.RESERVE_BYTES or self.lacks_descriptors()

    def lacks_descriptors(self) -> bool:
        """Return whether Chroma can hardly open another file, which it reports like damage."""
        try:
            used = len(os.listdir(f"/proc/{self._pid}/fd"))
        except OSError as error:
            return error.errno == errno.EMFILE
        return used + SPARE_DESCRIPTORS > status_number(f"/proc/{self._pid}/limits", "Max open files")

    def lacks_memory(self, state: CollectionState) -> bool:
        """Return whether a collection's saved vectors exceed the memory that is left."""
        return max(state.files[::2], default=0) > self.free_memory()

    def _connection_settings(self) -> Settings:
        settings = self._settings.model_copy()
        settings.persist_directory, settings.is_persistent = str(self.directory), True
        return settings

    def _track(self, state: CollectionState, count: int, function: Callable[[], None]) -> CollectionState:
        """Call ``function``, which sends ``count`` writes. If Chroma saves the index, make that durable."""
        if not self.is_intact(state):
            raise DamageError("its index files were changed")
        if state.unsaved + max(count, 1) >= state.threshold:  # Loading can save an index that is due.
            self._verify_index(state)
        if state.id not in self._counted:
            # The first read repeats Chroma's queue. After a write, that would count towards the threshold twice.
            self.count(state.id)
            self._counted.add(state.id)
        function()
        if self.is_intact(state):
            return state._replace(unsaved=min(state.unsaved + count, state.threshold - 1))
        return state._replace(
            files=files.sync_index(self.directory / state.directory), unsaved=0, checksum=None
        )

    def _verify_index(self, state: CollectionState) -> None:
        """Compare an index with its checksum before a save, after which damage would get a valid one."""
        if state.checksum is not None and state.id not in self._verified:
            index = self.directory / state.directory
            if state.checksum != files.checksum(index, files.INDEX_FILES, lambda _: None):
                raise DamageError("its index files are damaged")
            self._verified.add(state.id)

    @convert_panics()
    def _send(self, id: str, records: Sequence[LogRecord | Write]) -> None:
        # `Collection` would refuse some writes that Chroma accepts from clients in other languages.
        first, ids = records[0], [record.id for record in records]
        if first.operation == "delete":
            self.server._delete(ids=ids, **self.target(id))
            return
        if first.operation == "update" and first.embedding is not None:
            # Chroma 1.5.9 can replay its own queue over its index, and then applies the embedding of an
            # ignored update to a later add. An unused ID prevents that, but still sets the dimension.
            present = set(self.get(id, ids=ids, include=[])["ids"])
            ids = [id if id in present else unused_name() for id in ids]
        getattr(self.server, f"_{first.operation}")(
            ids=ids,
            embeddings=_column([record.embedding for record in records]),
            metadatas=_column([record.metadata or None for record in records]),
            documents=_column([record.document for record in records]),
            uris=_column([record.uri for record in records]),
            **self.target(id),
        )


def _column(values: list[Any]) -> list[Any] | None:
    return values if any(value is not None for value in values) else None
