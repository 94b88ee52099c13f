"""What a whole Chroma instance contains, so that a rebuild can tell whether the log has every database."""

from __future__ import annotations

import logging
from pathlib import Path

from chromadb.api import ServerAPI
from chromadb.api.client import Client
from chromadb.config import DEFAULT_TENANT

from ...errors import RetryError
from ...ingest import Ingest
from .database import files_of
from .files import all_databases
from .streams import Stream, databases

logger = logging.getLogger("stratalog")

Tenants = dict[str, dict[str, bool]]
"""The databases of each tenant, and whether they have collections."""


class Inventory:
    """The ``Tenants`` when the log was last opened with history, and the tenants created since then."""

    def __init__(self, log: Ingest) -> None:
        self._stream = Stream(log, "chroma/inventory")

    def read(self) -> Tenants:
        record = self._stream.last()
        return self._stream.read_json(record)["tenants"] if record else {}

    def save(self, tenants: Tenants) -> None:
        if tenants != self.read():
            self._stream.protect()
            previous = self._stream.positions().newest
            self._stream.append_json({"tenants": tenants})
            self._stream.purge(previous)

    def take(self, client: Client) -> Tenants:
        """Save and return what Chroma has now. Its API cannot list tenants, so only its files show all."""
        if directory := files_of(client):
            if not (tenants := tenants_in(directory)):
                raise RetryError(f"could not list the databases in {directory}")
        else:
            tenants = self.read()
            for tenant in {DEFAULT_TENANT, *tenants, *(tenant for tenant, _ in databases(self._stream.log))}:
                try:
                    tenants[tenant] = _databases_of(client._server, tenant)
                except Exception as error:  # The credentials may be valid for only one database.
                    logger.warning("the history may lack databases of tenant %r: %r", tenant, error)
        self.save(tenants)
        return tenants


def tenants_in(directory: Path) -> Tenants:
    """Return the contents of Chroma's directory, or nothing if it is unreadable."""
    tenants: Tenants = {}
    for tenant, name, is_used in all_databases(directory):
        tenants.setdefault(tenant, {}).update({name: bool(is_used)} if name else {})
    return tenants


def _databases_of(server: ServerAPI, tenant: str) -> dict[str, bool]:
    names = (database["name"] for database in server.list_databases(tenant=tenant))
    return {name: server.count_collections(tenant, name) > 0 for name in names}
