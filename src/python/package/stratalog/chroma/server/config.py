"""Chroma's configuration. The child process reads it too, but cannot apply the settings that this module does."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import yaml  # type: ignore[import-untyped, unused-ignore]

from ...errors import InvalidArgumentError
from ..store.files import SQLITE

logger = logging.getLogger("stratalog")

DEFAULT_MAX_BODY_BYTES = 40 << 20
"""Chroma's default for ``max_payload_size_bytes``."""
UNSUPPORTED = {
    "sqlite_filename": (SQLITE, "the cache has a fixed layout"),
    "sqlitedb.url": (None, "the cache has a fixed layout"),
    "segment_manager": (None, "the server decides where indexes are kept, and for how long"),
    "scorecard_enabled": (False, "Chroma sees neither the clients' writes nor their tenants"),
    "stdout_tracing": (False, "Chroma's output is discarded"),
}
"""The settings that must keep their default, each with that value and the reason. They include nested ones."""


class Policy(NamedTuple):
    """Determines which requests the server accepts."""

    token: str | None
    max_body_bytes: int
    allow_reset: bool
    cors_origins: Collection[str]


class ChromaConfig:
    """The settings in a YAML file and in ``CHROMA_*`` variables, which take precedence as they do in Chroma."""

    def __init__(self, path: Path | None) -> None:
        try:
            self._file = dict(_flatten(dict(yaml.safe_load(path.read_bytes()) or {}))) if path else {}
        except (yaml.YAMLError, TypeError, ValueError, RecursionError) as error:
            raise InvalidArgumentError(f"Chroma's configuration is invalid: {error}") from None
        self._variables = {
            name.removeprefix("CHROMA_").lower().replace("__", "."): _parse(text)
            for name, text in os.environ.items()
            if name.startswith("CHROMA_") and text
        }
        self._settings = self._file | self._variables
        for name, value in self._settings.items():
            for prefix, (default, reason) in UNSUPPORTED.items():
                if f"{name}.".startswith(f"{prefix}.") and value not in (default, None):
                    raise InvalidArgumentError(
                        f"Chroma's setting {name} is not supported, because {reason}; remove it"
                    )

    def check_location(self, path: Path, host: str, port: int) -> None:
        """Raise if the file contradicts the flags that replace its settings."""
        checks: list[tuple[str, str, Callable[[object], bool]]] = [
            ("persist_path", "--path", lambda value: Path(str(value)).resolve() == path),
            ("listen_address", "--host", lambda value: value == host),
            ("port", "--port", lambda value: value == port),
        ]
        for name, flag, is_same in checks:
            if name in self._file and not is_same(self._file[name]):
                raise InvalidArgumentError(
                    f"Chroma's setting {name} differs from {flag}; remove it, and pass its value as {flag}"
                )
            # Kubernetes sets CHROMA_PORT in every pod beside a service named chroma.
            if name in self._variables and not is_same(self._variables[name]):
                logger.warning("ignoring CHROMA_%s, which differs from %s", name.upper(), flag)

    def policy(self, token: str | None, max_body_bytes: int | None) -> Policy:
        """Combine the settings that the server enforces with its flags."""
        allow_reset = self._settings.get("allow_reset", False)
        origins = self._settings.get("cors_allow_origins") or []
        if not (isinstance(allow_reset, bool) and isinstance(origins, list)):
            raise InvalidArgumentError("allow_reset must be true or false, and cors_allow_origins a list")
        default = DEFAULT_MAX_BODY_BYTES if max_body_bytes is None else max_body_bytes
        limit = self._settings.get("max_payload_size_bytes", default)
        if type(limit) is not int or limit < 1:
            raise InvalidArgumentError(
                "--max-body-bytes and max_payload_size_bytes must be positive integers"
            )
        if max_body_bytes not in (None, limit):
            raise InvalidArgumentError(
                "Chroma's setting max_payload_size_bytes differs from --max-body-bytes; remove one of them"
            )
        return Policy(token, limit, allow_reset, list(map(str, origins)))


def _flatten(table: dict[Any, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the settings at every level, with dotted names."""
    for name, value in table.items():
        if isinstance(value, dict):
            yield from _flatten(value, f"{prefix}{name}.")
        yield f"{prefix}{name}", value


def _parse(text: str) -> Any:
    try:
        return yaml.safe_load(text)
    except (yaml.YAMLError, ValueError):
        return text
