"""Parses the bodies of requests. The schemas and messages are those of Chroma 1.5.9."""

from __future__ import annotations

import base64
from typing import Annotated, Any, TypeVar

import numpy as np
import orjson
from chromadb.errors import ChromaError
from pydantic import BaseModel, Field, ValidationError

from ...records import Operation, OperationRecord
from ..store.validation import is_valid_key, to_records
from .http import Call

Value = bool | int | float | str | list[bool] | list[int] | list[float] | list[str] | None
Payload = TypeVar("Payload", bound=BaseModel)


class PayloadError(ValueError):
    """The request is invalid, whichever collection it is sent to."""


class Write(BaseModel, strict=True):
    """The body of ``add``, ``update`` and ``upsert``. Embeddings are numbers, or float32 values in Base64."""

    ids: list[str]
    embeddings: list[str | None] | list[list[float] | None] | None = None
    metadatas: list[dict[str, Value] | None] | None = None
    documents: list[str | None] | None = None
    uris: list[str | None] | None = None

    def records(self, operation: Operation) -> list[OperationRecord]:
        try:
            if operation != "update" and (self.embeddings is None or None in self.embeddings):
                raise ValueError(f"Each record of {operation} needs an embedding")
            vectors = [None if item is None else _vector(item) for item in self.embeddings or ()]
            for index, metadata in enumerate(self.metadatas or ()):
                if not all(map(is_valid_key, metadata or ())):
                    raise ValueError(f"Validation error: metadatas: Invalid metadata at index {index}")
            if len({len(vector) for vector in vectors if vector is not None}) > 1:
                raise ValueError("Inconsistent dimensions in provided embeddings")
            columns = (self.embeddings, self.metadatas, self.documents, self.uris)
            if any(column is not None and len(column) != len(self.ids) for column in columns):
                raise ValueError("Inconsistent number of IDs, embeddings, documents, URIs and metadatas")
            if "" in self.ids:
                raise ValueError("Empty ID, ID must have at least one character")
            records = to_records(True, operation, self.ids, None, *columns[1:])
        except (ValueError, TypeError, ChromaError) as error:
            raise PayloadError(error) from None
        for record in records:
            # A Chroma server takes an empty list to mean no value. An embedded one refuses it.
            values = record.get("metadata") or {}
            if [] in values.values():
                record["metadata"] = {
                    key: None if value == [] else value
                    for key, value in values.items()
                    if value != [] or operation != "add"
                }
        for record, vector in zip(records, vectors):
            if vector is not None:
                record["embedding"] = vector
        return records


class Filters(BaseModel, strict=True):
    """The filters in the body of ``get``, ``query`` and ``delete``."""

    where: Any = None
    where_document: Any = None


class Delete(Filters):
    """The body of ``delete``."""

    ids: list[str] | None = None
    limit: Annotated[int, Field(ge=0, lt=2**32)] | None = None

    @property
    def has_filter(self) -> bool:
        return self.where is not None or self.where_document is not None

    def checked(self) -> Delete:
        if not self.has_filter and self.ids == []:
            raise PayloadError("Validation error: ids, where: Either ids or where must be specified")
        if not self.has_filter and self.limit is not None:
            reason = "limit can only be specified when a where clause is provided"
            raise PayloadError(f"Validation error: limit, where: {reason}")
        return self


class Named(BaseModel, strict=True, extra="allow"):
    """The body of a request that creates a tenant, database or collection."""

    name: str
    get_or_create: bool = False


class Modification(BaseModel, strict=True, extra="allow"):
    """The body of a request that changes a collection."""

    new_name: str | None = None


def parse(kind: type[Payload], call: Call) -> Payload:
    if "json" not in call.content_type["content-type"]:
        raise PayloadError("Expected request with `Content-Type: application/json`")
    try:
        return kind.model_validate(orjson.loads(call.body))
    except ValidationError as error:
        first = error.errors(include_input=False)[0]
        raise PayloadError(f"Invalid field {first['loc'][:1]}: {first['msg']}") from None
    except orjson.JSONDecodeError as error:
        raise PayloadError(f"Failed to parse the request body as JSON: {error}") from None


def _vector(item: str | list[float]) -> Any:
    if isinstance(item, str):
        vector = _decode(item)
    else:
        with np.errstate(over="ignore"):
            vector = np.array(item, "<f4")
    if not len(vector):
        raise ValueError("Validation error: embeddings: Each embedding must have at least 1 dimension")
    if not (finite := np.isfinite(vector)).all():
        if isinstance(item, str):
            value = str(vector[index := finite.argmin()]).replace("nan", "NaN")
            raise ValueError(f"Non-finite float value at embedding index {index}: {value}")
        raise ValueError("Validation error: embeddings: Embeddings must not contain NaN or Infinity values")
    return vector


def _decode(text: str) -> Any:
    try:
        data = base64.b64decode(text, validate=True)
    except ValueError as error:
        raise ValueError(f"Invalid base64 string: {error}") from None
    if len(data) % 4:
        reason = "cannot be converted to f32 values (must be divisible by 4)"
        raise ValueError(f"Invalid byte length: {len(data)} bytes {reason}")
    return np.frombuffer(data, "<f4")
