"""Translates the conditions of a search for LanceDB, which has a row's metadata only as a JSON text."""

from __future__ import annotations

from .._filter import Condition
from .._vector_store import to_json

_EARLIER_ITEMS = r"""\[(?:(?:"(?:[^"\\]|\\.)*"|[^\]",]+), )*"""
"""The start of a list, and any number of its items."""
_MAX_PATTERN_LENGTH = 100_000
"""LanceDB refuses an expression that takes over 10 MiB once it is compiled."""


def to_sql(conditions: list[Condition]) -> list[str]:
    """Return a condition in SQL for each that is not too large. Each may also match a key that ends like its own."""
    patterns = map(_to_pattern, conditions)
    return [
        f"regexp_like(metadata, '{pattern}')" for pattern in patterns if len(pattern) <= _MAX_PATTERN_LENGTH
    ]


def _to_pattern(condition: Condition) -> str:
    values = "|".join(map(_to_literal, condition.values))
    return rf"{_to_literal(condition.key)}: (?:{_EARLIER_ITEMS})?(?:{values})[,\]}}]"


def _to_literal(value: object) -> str:
    """Return an expression for the JSON of a value. That is ASCII, and this escapes all but its letters and digits."""
    return "".join(letter if letter.isalnum() else rf"\x{ord(letter):02x}" for letter in to_json(value))
