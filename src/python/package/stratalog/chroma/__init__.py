"""Integration with the Chroma vector database."""

from .plugin import ServiceLog, StrataLog, client, leave, settings

__all__ = ["ServiceLog", "StrataLog", "client", "leave", "settings"]
