"""Validation of the collection settings, records and filters that Chroma's client passes on unchecked."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, cast

import numpy as np
from chromadb.api.collection_configuration import (
    CreateCollectionConfiguration,
    create_collection_configuration_to_json,
)
from chromadb.api.types import validate_metadata
from chromadb.types import Collection, Operation, OperationRecord, Segment

from ...errors import InvalidArgumentError, RecordError

HNSW_METADATA_KEYS = {
    "space": "hnsw:space",
    "ef_construction": "hnsw:construction_ef",
    "ef_search": "hnsw:search_ef",
    "max_neighbors": "hnsw:M",
    "num_threads": "hnsw:num_threads",
    "resize_factor": "hnsw:resize_factor",
    "batch_size": "hnsw:batch_size",
    "sync_threshold": "hnsw:sync_threshold",
}
"""Maps each key of ``configuration["hnsw"]`` to its equivalent in collection and segment metadata."""

# The values that chromadb 1.5.9 reports for a collection created without arguments.
_HNSW_DEFAULTS = {
    "space": "l2",
    "ef_construction": 100,
    "ef_search": 100,
    "max_neighbors": 16,
    "resize_factor": 1.2,
    "sync_threshold": 1000,
}
_HNSW_RANGES = {
    "ef_construction": (1, 2**31),
    "ef_search": (1, 2**31),
    "max_neighbors": (2, 10_000),
    "num_threads": (1, 4096),
    "resize_factor": (1, 100),
    "batch_size": (2, 10_000_000),
    "sync_threshold": (2, 2**31),
}
_TEXT_KEYS = ("chroma:document", "chroma:uri")


def unsupported(feature: str, advice: str) -> InvalidArgumentError:
    """Return the error for a feature that needs Chroma's default client."""
    return InvalidArgumentError(f"stratalog.chroma does not support {feature}; {advice}")


def hnsw_from_metadata(metadata: Mapping[str, Any]) -> dict[str, Any]:
    """Return the ``hnsw:*`` entries of ``metadata`` under their configuration names."""
    names = {key: name for name, key in HNSW_METADATA_KEYS.items()}
    return {names.get(key, key): value for key, value in metadata.items() if key.startswith("hnsw:")}


def resolve_configuration(
    configuration: CreateCollectionConfiguration, metadata: Mapping[str, Any]
) -> CreateCollectionConfiguration:
    """Merge index parameters from the configuration, metadata, embedding function and defaults."""
    for name, setting in configuration.items():
        if name not in ("hnsw", "embedding_function") and setting is not None:
            raise unsupported(
                f"configuration[{name!r}]", "set index parameters with configuration={'hnsw': ...}"
            )
    hnsw = hnsw_from_metadata(metadata)
    for name, value in (configuration.get("hnsw") or {}).items():
        if value is not None and hnsw.setdefault(name, value) != value:
            raise InvalidArgumentError(
                f"HNSW {name} is {value!r} in configuration but {hnsw[name]!r} in metadata"
            )
    resolved: Any = {**configuration, "hnsw": hnsw}
    # Serializing fills in the embedding function's default space.
    resolved["hnsw"] = _HNSW_DEFAULTS | create_collection_configuration_to_json(resolved)["hnsw"]
    for name, value in resolved["hnsw"].items():
        _check_hnsw_parameter(name, value)
    return cast(CreateCollectionConfiguration, resolved)


def _check_hnsw_parameter(name: str, value: Any) -> None:
    if name == "space":
        if value not in ("l2", "cosine", "ip"):
            raise InvalidArgumentError(f"HNSW space must be 'l2', 'cosine' or 'ip', not {value!r}")
        return
    if name not in _HNSW_RANGES:
        raise InvalidArgumentError(f"unknown HNSW parameter {name!r}")
    low, high = _HNSW_RANGES[name]
    types, kind = ((int, float), "a number") if name == "resize_factor" else ((int,), "an integer")
    if type(value) not in types or not low <= value <= high:
        raise InvalidArgumentError(f"HNSW {name} must be {kind} from {low} to {high}, not {value!r}")


def index_parameters(segment: Segment) -> dict[str, Any]:
    """Return the parameters of a vector segment in the form of ``configuration["hnsw"]``."""
    return _HNSW_DEFAULTS | hnsw_from_metadata(segment["metadata"] or {})


def check_index_space(collection: Collection, segment: Segment) -> None:
    """Reject an index that Chroma's ``SegmentAPI`` built without the configured distance function."""
    configuration = collection.configuration_json
    configured = (configuration.get("hnsw") or configuration.get("spann") or {}).get("space")
    actual = (segment["metadata"] or {}).get("hnsw:space", "l2")
    # Chroma also stores "l2" when the configuration named no space, so that value proves no mismatch.
    if configured not in (None, "l2", actual):
        raise InvalidArgumentError(
            f"collection {collection.name!r} is configured for {configured} distance but its index was "
            f"built for {actual}; copy its records to a new collection with get() and add()"
        )


def check_collection_metadata(metadata: Mapping[str, Any] | None) -> None:
    """Reject collection metadata that would not be stored."""
    if metadata is not None:
        for key, value in validate_metadata(metadata).items():
            if problem := _metadata_problem(key, value, allow_none=False):
                raise InvalidArgumentError(problem)


def prepare_record(index: int, record: OperationRecord) -> None:
    """Remove a ``None`` document or URI, and raise ``RecordError`` if the record cannot be stored."""
    error = partial(_record_error, index, record)
    if not record["id"] and record["operation"] != Operation.DELETE:
        raise error("the id must not be empty")
    if record["embedding"] is not None and not np.isfinite(record["embedding"]).all():
        raise error("the embedding must not contain NaN or infinity")
    if record["metadata"]:
        # None means "unchanged" for a document or URI, but the metadata segment would delete the value.
        metadata = {k: v for k, v in record["metadata"].items() if v is not None or k not in _TEXT_KEYS}
        for key, value in metadata.items():
            if key.startswith(("#", "$", "chroma:")) and key not in _TEXT_KEYS:
                raise error(f"the metadata key {key!r} has a reserved prefix")
            if problem := _metadata_problem(key, value, allow_none=record["operation"] != Operation.ADD):
                raise error(problem)
        record["metadata"] = metadata


def list_metadata_error(records: Sequence[OperationRecord]) -> RecordError | None:
    """Return the error for the first record with a list in its metadata, if there is one."""
    for index, record in enumerate(records):
        for key, value in (record.get("metadata") or {}).items():
            if isinstance(value, list) and (problem := _metadata_problem(key, value, allow_none=True)):
                return _record_error(index, record, problem)
    return None


def _record_error(index: int, record: OperationRecord, problem: str) -> RecordError:
    return RecordError(f"record {record['id']!r}: {problem}", {"index": index, "id": record["id"]})


def _metadata_problem(key: str, value: object, *, allow_none: bool) -> str | None:
    if value is None:
        return None if allow_none else f"metadata {key!r} must not be None; omit the key"
    if isinstance(value, float):
        return None if math.isfinite(value) else f"metadata {key!r} must not be NaN or infinity"
    if isinstance(value, (str, int)):
        return None
    kind = "a list" if isinstance(value, list) else "a sparse vector"
    return f"metadata {key!r} is {kind}; stratalog.chroma supports only str, int, float and bool values"


def check_condition(key: str, condition: object) -> None:
    """Reject an entry of a ``where`` filter that the metadata segment would misinterpret."""
    if key == "#document":
        raise unsupported("'#document' in where", "use where_document")
    if key.startswith("$") and key not in ("$and", "$or"):
        raise InvalidArgumentError(f"{key} is not a metadata key or a logical operator")
    if not isinstance(condition, dict):
        return
    for operator, operand in condition.items():
        if operator in ("$in", "$nin"):
            valid = len({isinstance(item, bool) for item in operand}) == 1
        elif operator in ("$eq", "$ne"):
            valid = not isinstance(operand, list)
        elif operator in ("$gt", "$gte", "$lt", "$lte"):
            valid = not isinstance(operand, bool)
        else:
            raise unsupported(f"{operator} in where", "it applies to list values, which cannot be stored")
        if not valid:
            raise InvalidArgumentError(f"invalid operand for {operator} on {key!r}: {operand!r}")


def check_page(limit: object, offset: object) -> None:
    """Reject a limit or offset that is not a non-negative integer."""
    for name, value in (("limit", limit), ("offset", offset)):
        if value is not None and not (isinstance(value, (int, np.integer)) and value >= 0):
            raise InvalidArgumentError(f"{name} must be a non-negative integer, not {value!r}")
