"""The stores that ``Ingest.feed`` keeps up to date, and what it needs from a store of your own.

Each store has a module of its own, so that importing this package loads no database's client:

* ``stratalog.stores.sqlite.SQLite``
* ``stratalog.stores.pgvector.PgVector``, with the extra ``pgvector``
* ``stratalog.stores.qdrant.Qdrant``, with the extra ``qdrant``
* ``stratalog.stores.lancedb.LanceDB``, with the extra ``lancedb``
* ``stratalog.stores.chroma.Chroma``, with the extra ``chroma-store``

``VectorStore`` describes their common arguments and their ``search``, ``get`` and ``drop``. For another database,
implement ``Store``, and test it with ``stratalog.testing.check_store``.
"""

from ._distances import Distance
from ._embedding.chunks import Split
from ._embedding.model import Embed, Model
from ._embedding.with_embeddings import WithEmbeddings
from ._filter import Where
from ._match import Match
from ._protocol import Store, StoredCollection
from ._vector_store import VectorStore

__all__ = [
    "Distance",
    "Embed",
    "Match",
    "Model",
    "Split",
    "Store",
    "StoredCollection",
    "VectorStore",
    "Where",
    "WithEmbeddings",
]
