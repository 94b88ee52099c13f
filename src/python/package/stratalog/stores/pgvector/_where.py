"""Translates the conditions of a search for PostgreSQL."""

from __future__ import annotations

from .._filter import Condition
from .._vector_store import to_json

# Each operator accepts both a single value and a list. The second takes 1.0 for 1.
_HAS_TEXT = "metadata -> %s::text ?| %s::text[]"
_HAS_OTHER = "metadata -> %s::text @> any(%s::text[]::jsonb[])"


def to_sql(conditions: list[Condition]) -> tuple[str, list[object]]:
    """Return a condition in SQL, and its parameters."""
    clauses: list[str] = []
    parameters: list[object] = []
    for condition in conditions:
        # The server refuses NUL, so no row has it.
        texts = [text for text in condition.of_type(str) if "\0" not in text]
        others = [to_json(value) for value in condition.values if not isinstance(value, str)]
        choices = []
        for choice, values in [(_HAS_TEXT, texts), (_HAS_OTHER, others)]:
            if values and "\0" not in condition.key:
                choices.append(choice)
                parameters += condition.key, values
        clauses.append(f"({' or '.join(choices) or 'false'})")
    # The server guesses that few rows pass such operators, and would never use the vector index. It cannot see into this.
    return f"coalesce({' and '.join(clauses) or 'true'}, false)", parameters
