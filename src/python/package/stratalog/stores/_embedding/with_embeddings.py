"""Computes the embeddings of a user's store from its documents."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager
from typing import Any, cast

from ..._native import LogRecord
from .._arguments import Vector, positive_integer
from .._protocol import Store, StoredCollection, check_methods
from .._table import Profile, users_table
from .chunks import Split
from .model import Embed, Model
from .step import EmbeddingStep


class WithEmbeddings:
    """Wraps a store of your own, so that its rows get their embeddings from ``embed``.

    The arguments ``embed`` and ``split`` of the stores in this package have the same effects:

    * The producers' embeddings are ignored. The store's ``check`` receives records without them.
    * The model receives the documents or chunks that are new or have changed. ``Model`` describes its calls and their failures.
    * A row whose document is missing, empty or only white space has no embedding. A record that would create such a row, and has a vector, is rejected.
    * With ``split``, a document's row has no embedding. Each chunk that is more than white space gets a row with the ID ``"{id}#{number}"``, and
      with the document's URI and metadata. That also has the document's ID under ``stratalog_id``, and the chunk's number,
      from 0, under ``stratalog_chunk``. A record with either key or ``stratalog_chunks`` is rejected. The row of a
      document whose own ID ends with ``#`` and any digits gets another ``#``. A document with over 10,000 chunks is rejected.
    * ``split`` may return a pair of a chunk's text and a dict, whose keys only that chunk gets. A key of the document wins. A value
      is a text, an integer, a finite float, a boolean or a list of one of those, and a key with ``None`` is left out.
    * Another function for ``split`` applies to each document when that next has a record. Its exceptions count like the model's.
    * The table records its model, and whether it has chunks, in the position of a reserved collection. A feed that differs in either,
      or has no model, ends with ``InvalidArgumentError`` before it writes a row. So does one for a table whose vectors came from
      producers with another model. For a table without that position, one of its documents is embedded again.
    * If the model changes beneath a running feed, its vectors are not stored, and the batches fail until it is back. A search
      for a text is refused within a minute.

    Args:
        embed: A function from a list of texts to their vectors, or a ``Model``.
        dimensions: The length of the store's embeddings. The store would blame the records for vectors of another length.
        split: A function from a document to its chunks, each of which is a text, or a pair of a text and its own metadata.

    Raises:
        InvalidArgumentError: ``embed``, ``split`` or a method of ``store`` is not a synchronous function.
    """

    def __init__(
        self, store: Store, embed: Embed | Model, *, dimensions: int, split: Split | None = None
    ) -> None:
        check_methods(store, Store)
        self._store = store
        self._step = EmbeddingStep(
            users_table(store), embed, split, positive_integer("dimensions", dimensions)
        )

    def embed_query(self, text: str) -> Vector:
        """Return the vector with which to search the store for a text.

        Raises:
            InvalidArgumentError: The table was filled with another model, or with or without ``split`` unlike this store. For a store of your own,
                that is known only once a feed with ``embed`` has written to it. Or the position that records the model cannot be read.
        """
        return self._step.embed_query(text)

    def check(self, record: LogRecord, /) -> None:
        """See ``Store.check``."""
        self._step.check(record)
        return self._store.check(cast(LogRecord, _RecordWithoutEmbedding(record)))

    def positions(self) -> Mapping[str, str]:
        """See ``Store.positions``."""
        return self._store.positions()

    def open(self, collection: str, /) -> AbstractContextManager[StoredCollection]:
        """See ``Store.open``."""
        return self._step.open(collection)

    def _stratalog_profile(self) -> Profile:
        return Profile(self._step.table, self._step)


class _RecordWithoutEmbedding:
    """A view of a ``LogRecord``, which cannot be copied with a change."""

    embedding = None
    encoding = None

    def __init__(self, record: LogRecord) -> None:
        self._record = record

    def __getattr__(self, name: str) -> Any:
        return getattr(self._record, name)
