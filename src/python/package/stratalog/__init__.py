"""A write-ahead log, and with it the ingest layer of a vector database.

``Ingest`` stores records of collections and hands them to consumers. ``Log`` stores plain bytes.

>>> import stratalog
>>> with stratalog.Ingest.ephemeral() as ingest:
...     seq_ids = ingest.submit("notes", [{"id": "a", "embedding": [0.5, 1.0], "document": "first"}])
...     [record.document for record in ingest.read("notes")]
['first']
"""

from ._native import VERSION as __version__
from ._native import LogRecord, Record, Records, restore, verify
from .errors import Error, PermanentError
from .ingest import Ingest, Subscription
from .log import Log
from .opened import Cursor
from .records import Metadata, MetadataValue, Operation, OperationRecord, SparseVector

connect = Ingest.connect

__all__ = [
    "Cursor",
    "Error",
    "PermanentError",
    "Ingest",
    "Log",
    "LogRecord",
    "Metadata",
    "MetadataValue",
    "Operation",
    "OperationRecord",
    "Record",
    "Records",
    "SparseVector",
    "Subscription",
    "__version__",
    "connect",
    "restore",
    "verify",
]
