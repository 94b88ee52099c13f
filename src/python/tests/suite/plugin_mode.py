"""Runs Chroma's tests on its legacy engine, with the plug-in or with SQLite's queue."""

import os

import chromadb.config
import pytest

RUST_API = "chromadb.api.rust.RustBindingsAPI"
SEGMENT_API = "chromadb.api.segment.SegmentAPI"
LOG_IMPL = None if "SUITE_STOCK" in os.environ else "stratalog.chroma.StrataLog"

_original_init = chromadb.config.Settings.__init__


# The SegmentAPI fixtures in Chroma's wheel are broken, so reuse the Rust API fixtures with other settings.
def _patched_init(self: chromadb.config.Settings, *args: object, **kwargs: object) -> None:
    if kwargs.get("chroma_api_impl", RUST_API) == RUST_API:
        kwargs["chroma_api_impl"] = SEGMENT_API
    if LOG_IMPL is not None:
        kwargs |= {"chroma_producer_impl": LOG_IMPL, "chroma_consumer_impl": LOG_IMPL}
    _original_init(self, *args, **kwargs)


chromadb.config.Settings.__init__ = _patched_init  # type: ignore[method-assign]


def pytest_configure(config: pytest.Config) -> None:
    """Make Chroma's helpers count records in the log instead of rows in SQLite's queue."""
    if LOG_IMPL is None:
        return
    from chromadb.ingest import Producer
    from chromadb.test.property import invariants

    def total_size(database: object) -> int:
        return sum(database._system.instance(Producer).counts().values())  # type: ignore[attr-defined]

    def collection_sizes(system: chromadb.config.System, collections: list[object]) -> dict[object, int]:
        counts = system.instance(Producer).counts()  # type: ignore[attr-defined]
        return {c.id: counts[c.id] for c in collections if c.id in counts}  # type: ignore[attr-defined]

    invariants._total_embedding_queue_log_size = total_size
    invariants._total_embedding_queue_log_size_per_collection = collection_sizes
