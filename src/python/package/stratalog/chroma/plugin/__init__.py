"""A Chroma plug-in that replaces SQLite's ``embeddings_queue`` with stratalog.

>>> client = chromadb.PersistentClient("data", stratalog.chroma.settings())  # doctest: +SKIP

The equivalent Chroma settings are::

    Settings(
        chroma_api_impl="chromadb.api.segment.SegmentAPI",
        chroma_producer_impl="stratalog.chroma.StrataLog",
        chroma_consumer_impl="stratalog.chroma.StrataLog",
    )
"""

from __future__ import annotations

from importlib.util import find_spec
from typing import Any

from chromadb.config import Settings

from ... import _native
from ...errors import InvalidArgumentError
from .strata_log import StrataLog

__all__ = ["StrataLog", "settings"]


def settings(**overrides: Any) -> Settings:
    """Return Chroma settings that select its legacy engine and ``StrataLog``.

    Raises:
        InvalidArgumentError: One of ``overrides`` is not a Chroma setting, or the directory is an address.
    """
    if find_spec("hnswlib") is None:  # PyPI's package of that name is not the one that Chroma needs.
        raise ModuleNotFoundError("install stratalog with its [chroma-plugin] extra", name="hnswlib")
    if unknown := overrides.keys() - Settings.model_fields.keys():
        raise InvalidArgumentError(
            f"unknown Chroma setting {min(unknown)!r}; the plug-in's log is in the database's directory, and "
            "`stratalog-chroma serve` shares a database between processes"
        )
    # Chroma would create a directory named after a connection string before the log could reject it.
    _native.check_path(overrides.get("persist_directory", "."))
    return Settings(
        chroma_api_impl="chromadb.api.segment.SegmentAPI",
        chroma_producer_impl="stratalog.chroma.StrataLog",
        chroma_consumer_impl="stratalog.chroma.StrataLog",
        **overrides,
    )
