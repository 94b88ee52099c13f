"""The argument ``where`` of a search: what it may be, and which rows it matches."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from collections.abc import Set as AbstractSet
from typing import Any, TypeVar

import numpy as np

from ..errors import InvalidArgumentError
from ._arguments import is_unicode

Value = str | int | bool
Where = Mapping[str, Value | Sequence[Value] | AbstractSet[Value]]
"""A filter on the metadata, which gives each key a value or a list of values. See ``VectorStore.search``."""

T = TypeVar("T", str, int, bool)


class Condition:
    """One key of a filter, and the values of which a row must have one."""

    def __init__(self, key: str, values: list[Value]) -> None:
        self.key = key
        # Python takes 1, 1.0 and True for the same member of a set.
        self._typed = dict.fromkeys((type(value), value) for value in values)
        self.values = [value for _, value in self._typed]

    def of_type(self, wanted: type[T]) -> list[T]:
        return [value for value in self.values if type(value) is wanted]

    def matches(self, metadata: Mapping[str, Any]) -> bool:
        stored = metadata.get(self.key)
        items = stored if isinstance(stored, list) else [stored]
        return any(isinstance(item, str | int) and (type(item), item) in self._typed for item in items)


def matches_all(conditions: list[Condition], metadata: Mapping[str, Any]) -> bool:
    return all(condition.matches(metadata) for condition in conditions)


def to_conditions(where: Where | None) -> list[Condition]:
    """Check a filter, and return the conditions that a row must all match."""
    if where is None:
        return []
    if not isinstance(where, Mapping):
        raise InvalidArgumentError(f"where: expected a dict of metadata keys and values, found {where!r:.64}")
    conditions = []
    for key, wanted in where.items():
        if not isinstance(key, str) or not is_unicode(key):
            raise InvalidArgumentError(f"where: expected a text as each key, found {key!r:.64}")
        values = wanted if isinstance(wanted, list | tuple | AbstractSet) else [wanted]
        conditions.append(Condition(_to_str(key), [_to_value(key, value) for value in values]))
    return conditions


def _to_value(key: str, value: object) -> Value:
    if isinstance(value, bool | np.bool_):
        return bool(value)
    if isinstance(value, int | np.integer) and -(2**63) <= int(value) < 2**63:
        return int(value)
    if isinstance(value, str) and is_unicode(value):
        return _to_str(value)
    advice = ""
    if value is None:
        advice = "; to match no row, pass an empty list"
    elif isinstance(value, Mapping):
        advice = "; there are no operators, and a nested key is written with a dot, such as 'owner.team'"
    raise InvalidArgumentError(
        f"where: expected a text, a 64-bit integer, a boolean or a list of those for the key {key!r:.64}, "
        f"found {value!r:.64}{advice}"
    )


def _to_str(text: str) -> str:
    """Return the text of a subclass such as an enum, for which ``str`` may give the member's name."""
    return text.encode().decode()
