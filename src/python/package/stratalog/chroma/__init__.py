"""Integration with the Chroma vector database.

``wrap`` puts a log in front of a stock Chroma client, and ``rebuild`` recreates a database from that log.

``StrataLog`` and ``settings`` belong to the plug-in for Chroma's legacy engine. They need the
``chroma-plugin`` extra and are imported on first use.
"""

from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING

if find_spec("chromadb") is None:
    raise ModuleNotFoundError("Chroma is missing; install stratalog with its [chroma] extra", name="chromadb")

from .wrapper.client import WrappedClient, wrap
from .wrapper.dead_letters import DeadLetter, RejectedError
from .wrapper.rebuild import IncompleteHistoryError, RebuildReport, rebuild

__all__ = [
    "DeadLetter",
    "IncompleteHistoryError",
    "RebuildReport",
    "RejectedError",
    "WrappedClient",
    "rebuild",
    "wrap",
]

if TYPE_CHECKING:
    from .plugin import StrataLog as StrataLog
    from .plugin import settings as settings
else:

    def __getattr__(name: str) -> object:
        if name in ("StrataLog", "settings"):
            return getattr(import_module(".plugin", __name__), name)
        # `from ... import` discards the message of an AttributeError.
        error = ImportError if name in ("client", "leave") else AttributeError
        raise error(
            f"module {__name__!r} has no attribute {name!r}; pass a stock client to stratalog.chroma.wrap, run "
            "`stratalog-chroma serve`, or give stratalog.chroma.settings() to Chroma's legacy engine"
        )
