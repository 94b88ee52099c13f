"""Computes the embeddings of a store's rows from their documents."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from inspect import iscoroutinefunction
from typing import Any, cast

import numpy as np
import numpy.typing as npt

from .._native import LogRecord
from ..errors import InvalidArgumentError
from ..rows import Changes, Row
from ._arguments import positive_integer, to_vector
from ._protocol import Store, StoredCollection, check_methods

Embed = Callable[[list[str]], npt.ArrayLike]
"""A function that returns one vector for each text, as an array of shape ``(len(texts), dimensions)`` or a list."""


class WithEmbeddings:
    """Wraps a store of your own, so that its rows get their embeddings from ``embed``.

    The argument ``embed`` of the stores in this package has the same effect:

    * The producers' embeddings are ignored. The store's ``check`` receives records without them.
    * ``embed`` is called once for each batch, with the documents that are new or have changed. Several threads may call it.
    * A row whose document is missing or empty has no embedding.
    * If ``embed`` raises an exception, or returns NaN, or vectors of the wrong number or length, the batch is retried
      as in an outage. It may raise ``PermanentError`` for a text that the model can never accept.

    An unchanged document keeps its stored embedding, so each model needs a table of its own.

    Args:
        dimensions: The length of the store's embeddings. The store would blame the records for vectors of another length.

    Raises:
        InvalidArgumentError: ``embed`` or a method of ``store`` is not a synchronous function.
    """

    def __init__(self, store: Store, embed: Embed, *, dimensions: int) -> None:
        check_methods(store, Store)
        self._store = store
        self._model = Model(embed, positive_integer("dimensions", dimensions))

    def check(self, record: LogRecord, /) -> None:
        """See ``Store.check``."""
        return self._store.check(cast(LogRecord, _RecordWithoutEmbedding(record)))

    def positions(self) -> Mapping[str, str]:
        """See ``Store.positions``."""
        return self._store.positions()

    @contextmanager
    def open(self, collection: str, /) -> Iterator[StoredCollection]:
        """See ``Store.open``."""
        with self._store.open(collection) as stored:
            check_methods(stored, StoredCollection)
            yield EmbeddingCollection(stored, self._model)


class Model:
    """Calls the user's ``embed``, and checks its results."""

    def __init__(self, embed: Embed, dimensions: int) -> None:
        if not callable(embed) or iscoroutinefunction(embed):
            raise InvalidArgumentError(
                f"embed: expected a synchronous function from texts to vectors, found {embed!r:.64}"
            )
        self._embed = embed
        self._dimensions = dimensions

    def embed(self, texts: list[str]) -> npt.NDArray[np.float32]:
        # These errors are not permanent, or a broken model would turn every record into a dead letter.
        vectors = np.array(self._embed(texts), np.float32)
        if vectors.ndim != 2 or len(vectors) != len(texts):
            raise InvalidArgumentError(
                f"embed has returned the shape {vectors.shape} for {len(texts)} texts; return one vector for each text"
            )
        if not np.isfinite(vectors).all():
            raise InvalidArgumentError(
                "embed has returned NaN or infinity; if the model can never embed a text, raise PermanentError instead"
            )
        for vector in vectors:
            to_vector(vector, self._dimensions)
        return vectors


class EmbeddingCollection:
    """An open collection that replaces the embeddings of the rows that it writes."""

    def __init__(self, stored: StoredCollection, model: Model) -> None:
        self._stored = stored
        self._model = model

    def position(self) -> str | None:
        return self._stored.position()

    def read(self, ids: list[str], /) -> Iterable[Row]:
        return self._stored.read(ids)

    def write(self, changes: Changes, position: str, /) -> None:
        embeddings = self._embeddings({row.id: row.document for row in changes.upserts if row.document})
        upserts = [row._replace(embedding=embeddings.get(row.id)) for row in changes.upserts]
        return self._stored.write(Changes(upserts, changes.deletes), position)

    def erase(self) -> None:
        return self._stored.erase()

    def _embeddings(self, documents: dict[str, str]) -> dict[str, Any]:
        """Return the embedding of each ID's document, which is the stored one if the document is unchanged."""
        if not documents:
            return {}
        embeddings = {
            row.id: row.embedding
            for row in self._stored.read(list(documents))
            if row.document == documents[row.id] and row.embedding is not None
        }
        changed = [id for id in documents if id not in embeddings]
        if changed:
            embeddings.update(zip(changed, self._model.embed([documents[id] for id in changed])))
        return embeddings


class _RecordWithoutEmbedding:
    """A view of a ``LogRecord``, which cannot be copied with a change."""

    embedding = None
    encoding = None

    def __init__(self, record: LogRecord) -> None:
        self._record = record

    def __getattr__(self, name: str) -> Any:
        return getattr(self._record, name)
