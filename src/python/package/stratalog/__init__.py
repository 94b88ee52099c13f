"""A write-ahead log and ingest layer for vector databases.

``Ingest`` stores operations on collections and delivers them to consumers. ``Log`` stores raw bytes.

>>> import stratalog
>>> with stratalog.Ingest.ephemeral() as ingest:
...     notes = ingest.collection("notes")
...     seq_ids = notes.append([{"id": "a", "embedding": [0.5, 1.0], "document": "first"}])
...     [record.document for record in notes.read()]
['first']
"""

from ._follow import BatchIterator
from ._native import VERSION as __version__
from ._native import LogRecord, Record, Records, Start, repair, restore, verify
from .base import CollectionKey, Cursor, Retention, StreamCursor, StreamInfo, StreamStats
from .errors import Error, PermanentError
from .feed import Feed
from .ingest import Collection, Ingest
from .log import Log, Stream
from .records import Metadata, MetadataValue, Operation, OperationRecord, SparseVector
from .rows import Changes, ReplaceReport, Row, SquashReport, materialize
from .stores import Store, StoredCollection
from .subscriptions import CollectionProgress, FailingBatch, Subscription, Subscriptions, SubscriptionStatus

connect = Ingest.connect

__all__ = [
    "BatchIterator",
    "Changes",
    "Collection",
    "CollectionKey",
    "CollectionProgress",
    "Cursor",
    "Error",
    "FailingBatch",
    "Feed",
    "Ingest",
    "Log",
    "LogRecord",
    "Metadata",
    "MetadataValue",
    "Operation",
    "OperationRecord",
    "PermanentError",
    "Record",
    "Records",
    "ReplaceReport",
    "Retention",
    "Row",
    "SparseVector",
    "SquashReport",
    "Start",
    "Store",
    "StoredCollection",
    "Stream",
    "StreamCursor",
    "StreamInfo",
    "StreamStats",
    "Subscription",
    "SubscriptionStatus",
    "Subscriptions",
    "__version__",
    "connect",
    "materialize",
    "repair",
    "restore",
    "verify",
]
