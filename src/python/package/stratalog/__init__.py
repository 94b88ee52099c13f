"""A write-ahead log and ingest layer for vector databases.

``Ingest`` stores operations on collections and delivers them to consumers. ``Log`` stores raw bytes.

>>> import stratalog
>>> with stratalog.Ingest.ephemeral() as ingest:
...     seq_ids = ingest.submit("notes", [{"id": "a", "embedding": [0.5, 1.0], "document": "first"}])
...     [record.document for record in ingest.read("notes")]
['first']
"""

from ._native import VERSION as __version__
from ._native import LogRecord, Record, Records, restore, verify
from .base import Cursor, Retention, StreamInfo
from .errors import Error, PermanentError
from .ingest import Ingest, Subscription
from .log import Log
from .records import Metadata, MetadataValue, Operation, OperationRecord, SparseVector

connect = Ingest.connect

__all__ = [
    "Cursor",
    "Error",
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
    "Retention",
    "SparseVector",
    "StreamInfo",
    "Subscription",
    "__version__",
    "connect",
    "restore",
    "verify",
]
