"""Keeps floats and integers apart in ``jsonb``, which writes a number with an exponent as if it were an integer."""

from __future__ import annotations

import json
import re
from typing import Any

from .._vector_store import to_json

_TEXT_OR_LARGE_FLOAT = re.compile(r'"(?:[^"\\]|\\.)*"|(?P<float>[\d.]+e\+1\d\b)')


def to_jsonb(metadata: object) -> str:
    """Return JSON in which each float that could be taken for a 64-bit integer has a fraction."""
    text = to_json(metadata)
    if "e+1" not in text:
        return text
    return _TEXT_OR_LARGE_FLOAT.sub(lambda m: f"{float(m[0]):.1f}" if m["float"] else m[0], text)


def _parse_integer(digits: str) -> int | float:
    """No integer in a record has over 64 bits, so a larger number was a float."""
    return int(digits) if abs(int(digits)) <= 2**63 else float(digits)


_DECODER = json.JSONDecoder(parse_int=_parse_integer)


def from_jsonb(text: str | bytes) -> Any:
    return _DECODER.decode(text if isinstance(text, str) else text.decode())
