"""The checks that Chroma's engine makes after its Python client has accepted a call.

The exception types are those of Chroma 1.5.9, where they depend on whether the engine is embedded or remote.
"""

from __future__ import annotations

import ipaddress
import math
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np
from chromadb.errors import ChromaError, InternalError, InvalidArgumentError

from ...records import Operation, OperationRecord

Column = Sequence[Any] | None

MAX_NAME_LENGTH = 512
MAX_VALUES = 5461
"""Chroma stores a record's scalars with one SQLite statement and its list items with another. A statement has
at most 32,766 parameters, and each value takes six."""
MAX_FILTER_DEPTH = 1000
"""SQLite refuses a deeper expression. Chroma overflows its stack while it builds a much deeper one."""


def to_records(
    remote: bool,
    operation: Operation,
    ids: Sequence[str],
    embeddings: Column = None,
    metadatas: Column = None,
    documents: Column = None,
    uris: Column = None,
) -> list[OperationRecord]:
    """Return the records that Chroma would store, or raise the error that it would raise."""
    records = [OperationRecord(id=_text(id, remote), operation=operation) for id in ids]
    if operation == "delete":
        return records
    if any(column is not None and len(column) != len(ids) for column in (embeddings, metadatas)):
        raise InvalidArgumentError(f"The embedding function must return {len(ids)} embeddings, one per ID")
    for index, record in enumerate(records):
        if metadatas is not None and metadatas[index]:
            values = {
                _text(key, remote): _value(key, value, operation, remote)
                for key, value in metadatas[index].items()
            }
            if operation == "add":
                values = {key: value for key, value in values.items() if value is not None}
            record["metadata"] = values
        if documents is not None and documents[index] is not None:
            record["document"] = _text(documents[index], remote)
        if uris is not None and uris[index] is not None:
            record["uri"] = _text(uris[index], remote)
        _check_size(record)
        _check_document(record)
    for metadata in metadatas or ():
        _check_keys(metadata or ())
    if embeddings is not None:
        for record, row in zip(records, _matrix(embeddings)):
            record["embedding"] = row
    if "" in ids:
        raise InvalidArgumentError("An ID must not be empty")
    return records


def check_filters(arguments: Mapping[str, Any]) -> None:
    """Refuse the filters of a call if SQLite would, before they can crash the process that runs Chroma."""
    for name in ("where", "where_document"):
        if (condition := arguments.get(name)) and _depth(condition) > MAX_FILTER_DEPTH:
            raise InternalError(
                f"The filter in {name} is too large: Chroma cannot chain {MAX_FILTER_DEPTH} conditions with $and "
                "or $or. Use $in for a list of values, or split the call"
            )


def _depth(condition: object) -> int:
    """Return the depth of a filter in SQL, where ``[a, b, c]`` becomes ``(a OR b) OR c``."""
    depth = 0
    if isinstance(condition, dict):
        terms = condition.get("$and") or condition.get("$or")
        for term in terms if isinstance(terms, list | tuple) else ():
            depth = max(depth, _depth(term)) + 1
    return depth


def check_collection_metadata(metadata: object) -> None:
    """Make the checks that precede the search for an existing collection, whose metadata is then kept."""
    if metadata == {}:
        raise InvalidArgumentError("Validation error: metadata: Metadata cannot be empty")
    if isinstance(metadata, dict):
        _check_keys(key for key in metadata if isinstance(key, str))


def _check_keys(keys: Iterable[str]) -> None:
    for key in keys:
        if not is_valid_key(key):
            raise InvalidArgumentError(f"Metadata key {key!r} must not be empty or start with # or $")


def is_valid_key(key: str) -> bool:
    return key[:1] not in ("", "#", "$")


def check_name(name: str, field: str | None = None) -> None:
    """Raise unless ``name`` can be that of a collection or database. ``field`` is mentioned in the error."""
    _text(name, remote=False)
    # A "+" separates the name of a topology, which only a cluster uses.
    for part in name.split("+", 1) if len(name) <= MAX_NAME_LENGTH else [name]:
        if not re.fullmatch("[a-zA-Z0-9][a-zA-Z0-9._-]{1,510}[a-zA-Z0-9]", part):
            problem = (
                "containing 3-512 characters from [a-zA-Z0-9._-], starting and ending with a character in "
                "[a-zA-Z0-9]. Got:"
            )
        elif ".." in part:
            problem = "that does not contains two consecutive periods (..). Got"
        elif _is_address(part):
            problem = "that is not a valid ip address. Got"
        else:
            continue
        prefix = f"Validation error: {field}: " if field else ""
        raise InvalidArgumentError(f"{prefix}Expected a name {problem} {part}")


def _is_address(name: str) -> bool:
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True


def _check_size(record: OperationRecord) -> None:
    values = [value for value in (record.get("metadata") or {}).values() if value is not None]
    lists = [len(value) for value in values if isinstance(value, list)]
    scalars = len(values) - len(lists) + ("document" in record) + ("uri" in record)
    if max(scalars, sum(lists)) > MAX_VALUES:
        # Chroma raises this after queuing the record, and can never use the collection again.
        raise InternalError(f"Record {record['id']!r} has over {MAX_VALUES} metadata values or list items")


def _check_document(record: OperationRecord) -> None:
    value = (record.get("metadata") or {}).get("chroma:document", "")
    if "document" not in record and not isinstance(value, str):
        # Chroma queues the record and then panics, after which no collection works.
        raise InvalidArgumentError(f"Metadata 'chroma:document' of record {record['id']!r} must be a string")


def _matrix(embeddings: Sequence[Any]) -> Any:
    shapes = set(map(np.shape, embeddings))
    if any(len(shape) != 1 for shape in shapes):
        raise TypeError(f"Each embedding must be one-dimensional, got shapes {sorted(shapes)}")
    if len(shapes) > 1 or shapes == {(0,)}:
        raise InvalidArgumentError(f"Embeddings must have the same positive dimension, got {sorted(shapes)}")
    with np.errstate(over="ignore"):
        matrix = np.array(embeddings, dtype=np.float32)
    if not np.isfinite(matrix).all():
        raise InvalidArgumentError("Embeddings must be finite float32 values, got NaN or infinity")
    return matrix


def _wrong_type(message: str, remote: bool) -> Exception:
    return ChromaError(message) if remote else TypeError(message)  # type: ignore[abstract]


def _text(value: object, remote: bool) -> str:
    if not isinstance(value, str):
        raise _wrong_type(f"Expected a str, got {type(value).__name__}", remote)
    try:
        value.encode()
    except UnicodeEncodeError as error:
        if remote:
            raise TypeError(str(error)) from None
        raise
    return value


def _value(key: str, value: Any, operation: Operation, remote: bool) -> Any:
    if isinstance(value, str):
        return _text(value, remote=True)  # Both clients raise TypeError for a metadata value.
    if isinstance(value, int):
        if -(2**63) <= value < 2**63:
            return value
        if (0 < value < 2**64) if remote else value.bit_length() < 1024:
            return float(value)
        raise TypeError(f"Metadata {key!r} is an integer outside the supported range")
    if isinstance(value, list):
        items = [_value(key, item, "add", remote) for item in value]
        if None in items:
            # An embedded Chroma raises this after storing the list, and can never read the collection again.
            raise InvalidArgumentError(f"Metadata {key!r} is a list that contains NaN or infinity")
        return list(map(float, items)) if any(isinstance(item, float) for item in items) else items
    if isinstance(value, float) and math.isfinite(value):
        return value
    # NaN and infinity become null in JSON. An embedded Chroma converts to JSON only after validating.
    if isinstance(value, float) and not remote:
        return None
    if isinstance(value, float | None) and operation != "add":
        return None
    raise _wrong_type(f"Metadata {key!r} cannot be {value!r} in {operation}", remote)
