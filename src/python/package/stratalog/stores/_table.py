"""What a feed knows of a store beyond the methods of ``Store``."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import TYPE_CHECKING, NamedTuple

from .._callbacks import name_of
from ..errors import InvalidArgumentError
from ._protocol import Store, StoredCollection, check_methods

if TYPE_CHECKING:
    from ._embedding.step import EmbeddingStep


class Table(NamedTuple):
    """A store as it is beneath its model."""

    name: Callable[[], str]
    open: Callable[[str], AbstractContextManager[StoredCollection]]
    positions: Callable[[], Mapping[str, str]]
    find_ids: Callable[[str], list[str]]
    """Returns IDs that some rows or documents of a collection may have."""
    compares_lengths: bool
    """Whether the length of a vector is known to matter. Otherwise the database may have normalized it."""
    is_users: bool
    """Whether a user has written the store. It may then refuse any ID, and depend on the thread that starts its feed."""
    maintain: Callable[[], None] = lambda: None
    """Does the work that a table needs even if it is idle. The feed calls this before each comparison."""


class Profile(NamedTuple):
    """How to feed a store."""

    table: Table
    step: EmbeddingStep | None = None
    batch_records: int = 256
    """The default size of a batch."""


def profile_of(store: Store) -> Profile:
    # A proxy that forwards every attribute must not be bypassed, so this asks the class.
    method: Callable[[Store], Profile] | None = getattr(type(store), "_stratalog_profile", None)
    return Profile(users_table(store)) if method is None else method(store)


def users_table(store: Store) -> Table:
    checked_types: set[type] = set()

    @contextmanager
    def open_checked(collection: str) -> Iterator[StoredCollection]:
        with store.open(collection) as stored:
            if type(stored) not in checked_types:
                check_methods(stored, StoredCollection)
                checked_types.add(type(stored))
            yield stored
            return
        raise InvalidArgumentError("the store's open has suppressed an exception; it must let each one pass")

    return Table(
        name=lambda: name_of(store),
        open=open_checked,
        positions=lambda: store.positions(),
        find_ids=lambda collection: [],
        compares_lengths=False,
        is_users=True,
    )
