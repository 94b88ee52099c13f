"""Ties a log's catalog to the collections of one Chroma database."""

from __future__ import annotations

from chromadb.types import Collection as Model

from ...errors import ConflictError
from .catalog import Catalog, Quarantine, Rebuild
from .database import Database, is_temporary
from .options import Options
from .progress import OwnedProgress

ADVICE = (
    "use stratalog.chroma.rebuild to restore the log's contents, or wrap with resync=True to accept the "
    "database as it is"
)


class Binding:
    """Maps catalog keys to Chroma's collection IDs, which differ from them after a rebuild or repair."""

    def __init__(
        self,
        database: Database,
        present: dict[str, Model],
        catalog: Catalog,
        progress: OwnedProgress,
        options: Options,
    ) -> None:
        """If ``database``, which has ``present``, is an up-to-date rebuild, this attaches the log to it."""
        self._database = database
        self._catalog = catalog
        self._previous = progress.state.location
        self.verified = options.resync
        catalog.adopt_generations()
        current = catalog.generations[progress.state.generation]["ids"]
        keys = catalog.keys | {id: key for key, id in current.items()}
        ids = {keys.get(id, id): id for id, model in present.items() if not is_temporary(model.name)}
        if options.resync and any(current.get(key, key) not in present for key in ids):
            # This is a backup from before a rebuild or repair, so its collections have earlier IDs.
            state = progress.state
            catalog.add_generation(
                Rebuild(position=state.position, offset=state.offset, revision=catalog.revision, ids=ids)
            )
        for index, rebuild in enumerate(catalog.generations):
            is_current = index > progress.state.generation and rebuild["revision"] == catalog.revision
            # The writes that the rebuild lacks must still be in the log.
            is_current &= rebuild["position"] >= catalog.fold["position"]
            if is_current and not present.keys().isdisjoint(rebuild["ids"].values()):
                progress.save(
                    generation=index,
                    position=rebuild["position"],
                    offset=rebuild["offset"],
                    sent=0,
                    location=database.location,
                    purge_position=0,
                    checkpoint_id=None,
                )
        self._ids = catalog.generations[progress.state.generation]["ids"]
        self._keys = {id: key for key, id in self._ids.items()}
        self.verified |= not present.keys().isdisjoint(map(self.id, catalog.existing()))
        self.check()
        for id, model in present.items():
            entry = catalog.entries.get(key := self.key(id))
            if is_temporary(model.name):
                database.had_temporaries = True
            elif entry and (entry.state == "deleted" or self.id(key) not in present) and not options.resync:
                raise ConflictError(
                    f"the database is older than the log: its collection {model.name!r} has since been "
                    f"deleted or replaced; {ADVICE}"
                )

    def id(self, key: str) -> str:
        return self._ids.get(key, key)

    def key(self, id: object) -> str:
        return self._keys.get(text := str(id)) or self._catalog.keys.get(text, text)

    def label(self, key: str) -> str:
        name = self._catalog.entries[key].name
        return f"collection {name!r} in {self._database.tenant}/{self._database.name}"

    def quarantine(self, key: str) -> Quarantine | None:
        return self._catalog.quarantines.get(self.id(key))

    def quarantined(self) -> list[str]:
        return list(filter(self.quarantine, self._catalog.existing())) if self._catalog.quarantines else []

    def is_hidden(self, id: object, name: str) -> bool:
        """Return whether one of Chroma's collections has been replaced, or is temporary."""
        key = self.key(id)
        return self.id(key) != str(id) if key in self._catalog.entries else is_temporary(name)

    def models(self, present: dict[str, Model] | None = None) -> dict[str, Model]:
        """Return Chroma's collections by key, as they are once any repair has finished."""
        models = {}
        for id, model in (self._database.models() if present is None else present).items():
            if not self.is_hidden(id, model.name):
                models[key := self.key(id)] = model
                if id != key and is_temporary(model.name):
                    model.name = self._catalog.entries[key].name
        return models

    def check(self) -> None:
        """Raise if the log belongs to another database, which would miss the writes applied to this one."""
        if self.verified or not (expected := self._catalog.existing()):
            return
        self.verified = not self._database.models().keys().isdisjoint(map(self.id, expected))
        # Another thread may have been deleting the collections.
        missing = [
            entry.name for key, entry in expected.items() if self._catalog.entries[key].state == "live"
        ]
        if missing and not self.verified:
            moved = self._previous not in (None, self._database.location)
            hint = f"it was last applied to {self._previous}, so use that database, or " if moved else ""
            raise ConflictError(
                f"the log belongs to another Chroma database: this one has none of its collections, such as "
                f"{missing[0]!r} (compared by ID); {hint}{ADVICE}"
            )
