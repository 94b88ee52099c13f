"""Chroma's local database on this log instead of on SQLite's ``embeddings_queue``.

>>> import stratalog.chroma
>>> client = stratalog.chroma.client("data")  # doctest: +SKIP

Or by Chroma's own settings::

    Settings(
        chroma_api_impl="chromadb.api.segment.SegmentAPI",
        chroma_producer_impl="stratalog.chroma.StrataLog",
        chroma_consumer_impl="stratalog.chroma.StrataLog",
    )
"""

from __future__ import annotations

import os
import re

import chromadb
from chromadb.api import ClientAPI
from chromadb.api.shared_system_client import SharedSystemClient
from chromadb.config import Settings

from .directory import leave
from .service_log import ServiceLog
from .strata_log import StrataLog

__all__ = ["ServiceLog", "StrataLog", "client", "leave", "settings"]


def settings(service: str | None = None, **others: object) -> Settings:
    """Chroma's settings for this log, with ``others``; for the one at ``service``, such as ``127.0.0.1:50051``."""
    if unknown := others.keys() - Settings.model_fields.keys():
        raise ValueError(f"expected settings of Chroma's, found {min(unknown)}")
    implementation = f"{__name__}.{StrataLog.__name__}"
    if service is not None:
        implementation = f"{__name__}.{ServiceLog.__name__}"
        host, _, port = service.rpartition(":")
        if not host or "/" in host or "@" in host or not port.isdecimal():
            raise ValueError("service must be a host and port, such as 127.0.0.1:50051")
        others |= {"chroma_logservice_host": host, "chroma_logservice_port": int(port)}
    return Settings(
        chroma_api_impl="chromadb.api.segment.SegmentAPI",
        chroma_producer_impl=implementation,
        chroma_consumer_impl=implementation,
        **others,  # type: ignore[arg-type]
    )


def client(
    path: str | os.PathLike[str] | None = None, *, service: str | None = None, **others: object
) -> ClientAPI:
    """A Chroma client over the directory ``path``, or in memory. ``others`` are settings of Chroma's.

    A directory written by Chroma's ``SegmentAPI`` is taken over; ``leave`` reverses that. A directory of Chroma's
    default client (1.0 and later) raises ``RuntimeError`` and is left unchanged. With ``service``, such as
    ``127.0.0.1:50051``, the log is there and the directory must be new: see ``ServiceLog``.
    """
    if decided := {"is_persistent", "persist_directory"} & others.keys():
        raise ValueError(f"expected the directory as the first argument, found the setting {decided.pop()}")
    if path is None:
        return chromadb.EphemeralClient(settings(service, **others))
    directory = os.fspath(path)
    # Chroma would create the directory, password included, before the log could refuse it.
    if re.search(r"^(postgres(ql)?|https?):/|(^|\s)password\s*=", directory):
        raise ValueError("path must be a directory, not a connection string; use service= for a remote log")
    chosen = settings(service, is_persistent=True, persist_directory=directory, **others)
    systems, key = SharedSystemClient._identifier_to_system, SharedSystemClient._get_identifier_from_settings(chosen)
    of_others = systems.get(key)
    try:
        return chromadb.PersistentClient(directory, chosen)
    except BaseException:
        # Chroma keeps the system of a directory, and would give a broken one to the next client.
        broken = systems.get(key)
        if broken is not None and broken is not of_others:
            del systems[key]
            broken.stop()
        raise
