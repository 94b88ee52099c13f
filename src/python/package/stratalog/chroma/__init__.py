"""Integration with the Chroma vector database.

``PersistentClient`` replaces ``chromadb.PersistentClient``. It stores everything in a log, and uses an
unmodified Chroma as a cache of that.

That client and ``stratalog-chroma serve`` are experimental, because they depend on the internals of Chroma 1.5.9.
Any release can change them.

``StrataLog`` and ``settings`` belong to the plug-in for Chroma's legacy engine. They need the
``chroma-plugin`` extra and are imported on first use.
"""

from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING

if find_spec("fcntl") is None:
    raise ImportError(
        "stratalog.chroma does not support Windows; use WSL, or a server on Linux and HttpClient"
    )
if find_spec("chromadb") is None:
    raise ModuleNotFoundError("Chroma is missing; install stratalog with its [chroma] extra", name="chromadb")

from .client import PersistentClient
from .store.dead_letters import DeadLetter, RejectedError

__all__ = ["DeadLetter", "PersistentClient", "RejectedError"]

if TYPE_CHECKING:
    from .plugin import StrataLog as StrataLog
    from .plugin import settings as settings
else:

    def __getattr__(name: str) -> object:
        if name in ("StrataLog", "settings"):
            return getattr(import_module(".plugin", __name__), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
