"""Computes the embeddings of a store's rows from their documents."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, cast

from .._native import LogRecord
from ..rows import Changes, Row
from ._arguments import positive_integer
from ._model import Embed, Model
from ._protocol import Store, StoredCollection, check_methods


class WithEmbeddings:
    """Wraps a store of your own, so that its rows get their embeddings from ``embed``.

    The argument ``embed`` of the stores in this package has the same effect:

    * The producers' embeddings are ignored. The store's ``check`` receives records without them.
    * ``embed`` receives the documents of a batch that are new or have changed. Collections with few of them share a call, of up to
      32 texts. Four calls run at once. One that takes over ten seconds, and four times as long as the last one, counts as hung. It
      then leaves room for another, and the collections that shared it each get their own.
    * A collection occupies one of the log's ``max_callback_threads`` while it waits for the model. If all of them do, even a
      deletion has to wait.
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


class EmbeddingCollection:
    """An open collection that replaces the embeddings of the rows that it writes."""

    def __init__(self, stored: StoredCollection, model: Model) -> None:
        self._stored = stored
        self._model = model
        self._known: dict[str, Row | None] = {}
        """The result of each read since the last write."""

    def position(self) -> str | None:
        return self._stored.position()

    def read(self, ids: list[str], /) -> Iterable[Row]:
        rows = list(self._stored.read(ids))
        self._known |= dict.fromkeys(ids) | {row.id: row for row in rows if isinstance(row, Row)}
        return rows

    def write(self, changes: Changes, position: str, /) -> None:
        embeddings = self._embeddings({row.id: row.document for row in changes.upserts if row.document})
        upserts = [row._replace(embedding=embeddings.get(row.id)) for row in changes.upserts]
        self._known.clear()
        return self._stored.write(Changes(upserts, changes.deletes), position)

    def erase(self) -> None:
        return self._stored.erase()

    def _embeddings(self, documents: dict[str, str]) -> dict[str, Any]:
        """Return the embedding of each ID's document, which is the stored one if the document is unchanged."""
        if unknown := [id for id in documents if id not in self._known]:
            self.read(unknown)
        embeddings = {
            id: row.embedding
            for id, document in documents.items()
            if (row := self._known[id]) is not None and row.document == document and row.embedding is not None
        }
        changed = [id for id in documents if id not in embeddings]
        if changed:
            embeddings.update(zip(changed, self._model.embed_documents([documents[id] for id in changed])))
        return embeddings


class _RecordWithoutEmbedding:
    """A view of a ``LogRecord``, which cannot be copied with a change."""

    embedding = None
    encoding = None

    def __init__(self, record: LogRecord) -> None:
        self._record = record

    def __getattr__(self, name: str) -> Any:
        return getattr(self._record, name)
