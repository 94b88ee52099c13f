"""Converts between records and the arrays of NumPy, pandas, polars and pyarrow.

Only NumPy is a dependency. The other libraries are recognized without importing them.
"""

from __future__ import annotations

import json
import math
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import asdict
from importlib import import_module
from typing import Any

import numpy as np
import numpy.typing as npt

from ._native import Records
from .errors import InvalidArgumentError

_PART_ROWS = 64
_CHUNK_ROWS = 16_384
"""A chunk of an Arrow column of lists has fewer than 2**31 numbers."""


def scalar(value: Any) -> bool | int | float | str | None:
    """Return the built-in equivalent of an array scalar, or ``None`` if there is none."""
    if getattr(value, "ndim", None) != 0 or not hasattr(value, "item") or _has_nulls(value):
        return None
    if isinstance(value, (np.generic, np.ndarray)) and value.dtype.kind in "mM":
        return None  # A time would become an integer without its unit.
    item = value.item()
    return item if isinstance(item, (int, float, str)) else None


def vector(value: Any, encoding: str | None) -> npt.NDArray[Any]:
    """Return one embedding as a float32 or int32 array in native byte order."""
    array = _numbers("embedding", value)
    if array.ndim != 1:
        raise _unexpected("embedding", "1 dimension", array.ndim)
    if encoding == "INT32" or (encoding is None and (array.dtype.kind, array.itemsize) == ("i", 4)):
        if array.size and array.dtype.kind == "f":
            raise _unexpected("embedding", "32-bit ints", array.dtype)
        return _cast("embedding", array, np.int32)
    return _cast("embedding", array, np.float32)


def count_numbers(value: Any) -> int:
    """Return how many numbers a vector or a column of them has, without converting it. A broadcast array takes no memory."""
    if isinstance(value, (str, bytes, Mapping)) or _is(value, "pyarrow", "Array", "ChunkedArray"):
        return 0
    if _is(value, "pyarrow", "Scalar"):
        return len(getattr(value, "values", None) or ())
    if hasattr(value, "shape") and str(getattr(value, "dtype", "")) != "object":
        return math.prod(value.shape)
    if not isinstance(value, Collection) or getattr(value, "ndim", None) == 0:
        return 0
    first = next((item for item in value if item is not None), None)
    return len(value) if isinstance(first, (int, float, np.number)) else sum(map(count_numbers, value))


def matrix(value: Any) -> tuple[npt.NDArray[np.float32], list[int]]:
    """Return the rows of a column of embeddings as a C-contiguous float32 array, and the indices of its null rows."""
    if _is(value, "pandas", "Series") or (isinstance(value, np.ndarray) and value.dtype == object):
        value = list(column("embeddings", value, "vectors"))
    missing = []
    if isinstance(value, (list, tuple)):
        value = [row.as_py() if hasattr(row, "as_py") else row for row in value]
        missing = [index for index, row in enumerate(value) if row is None]
        value = [row for row in value if row is not None]
    elif _is(value, "pyarrow", "Array", "ChunkedArray") or _is(value, "polars", "Series"):
        missing = np.flatnonzero(np.asarray(value.is_null())).tolist()
        value = value.drop_nulls() if _is(value, "polars", "Series") else value.drop_null()
    array = _cast("embeddings", np.atleast_1d(_numbers("embeddings", value)), np.float32)
    if array.shape == (0,):
        array = array.reshape(0, 0)
    return array, missing


def column(name: str, value: Any, item: str) -> Iterable[Any]:
    """Return a column's items in row order, with ``None`` for nulls. It converts only a few at a time, as they are needed."""
    if hasattr(value, "to_pylist"):
        return (entry for part in _parts(value) for entry in part.to_pylist())
    is_table = _is(value, "pandas", "DataFrame") or _is(value, "polars", "DataFrame")
    if is_table or isinstance(value, (str, bytes, Mapping, set, frozenset)) or not np.iterable(value):
        raise _unexpected(name, f"a sequence of {item}", type(value))
    if hasattr(value, "isna"):
        return (None if is_null else entry for entry, is_null in zip(value, value.isna()))
    if isinstance(value, np.ndarray):
        return (entry for part in _parts(value) for entry in part.tolist())
    items: Iterable[Any] = value
    return items


def _parts(value: Any) -> Iterator[Any]:
    return (value[start : start + _PART_ROWS] for start in range(0, len(value), _PART_ROWS))


def to_arrow(records: Records) -> Any:
    """Implement ``Records.to_arrow``."""
    try:
        pa = import_module("pyarrow")
    except ImportError as error:
        raise ImportError("Records.to_arrow requires pyarrow; run pip install pyarrow") from error
    encode = json.JSONEncoder(default=asdict, check_circular=False).encode
    metadatas = [None if entry is None else encode(entry) for entry in records.metadatas]
    columns = {
        "seq_id": pa.array(records.seq_ids),
        "log_offset": pa.array(records.log_offsets),
        "time": pa.array(records.unix_micros, pa.timestamp("us", "UTC")),
        "id": pa.array(records.ids, pa.string()),
        "operation": pa.array(records.operations, pa.string()),
        "embedding": _to_lists(pa, [record.embedding for record in records]),
        "document": pa.array(records.documents, pa.string()),
        "uri": pa.array(records.uris, pa.string()),
        "metadata": pa.array(metadatas, pa.string()),
    }
    return pa.table(columns)


def _to_lists(pa: Any, vectors: list[npt.NDArray[Any] | None]) -> Any:
    """Return an Arrow column of lists, whose numbers are copied once."""
    # A mixture of float32 and int32 is promoted to float64, which holds both exactly.
    dtype = np.result_type(*{row.dtype for row in vectors if row is not None} or [np.dtype(np.float32)])
    chunks = []
    for start in range(0, len(vectors), _CHUNK_ROWS):
        rows = vectors[start : start + _CHUNK_ROWS]
        offsets = pa.array(np.cumsum([0, *(0 if row is None else len(row) for row in rows)]), pa.int32())
        numbers = np.concatenate([np.empty(0, dtype), *(row for row in rows if row is not None)])
        chunks.append(
            pa.ListArray.from_arrays(offsets, numbers, mask=pa.array([row is None for row in rows]))
        )
    return pa.chunked_array(chunks, pa.list_(pa.from_numpy_dtype(dtype)))


def _numbers(name: str, value: Any) -> npt.NDArray[Any]:
    """Return ``value`` as a rectangular array of real numbers."""
    if isinstance(value, (str, bytes, bytearray)):
        raise _unexpected(name, "numbers", type(value))
    if _is(value, "pyarrow", "Scalar"):
        value = value.as_py()
    elif _is(value, "pyarrow", "ExtensionArray"):
        value = value.storage
    if _has_nulls(value):
        raise _unexpected(name, "numbers", "a null or masked value")
    try:
        array = np.asarray(value)
        if array.dtype == object:  # Data frames store each vector as a separate object.
            array = np.asarray(array.tolist())
    except (TypeError, ValueError) as error:
        raise InvalidArgumentError(f"{name}: expected numbers in rows of equal length: {error}") from error
    if array.dtype.kind not in "fiu":
        raise _unexpected(name, "a real numeric dtype", array.dtype)
    return array


def _has_nulls(value: Any) -> bool:
    """Return whether ``value`` has missing elements, which NumPy would turn into NaN or arbitrary numbers."""
    if isinstance(value, np.ndarray):
        return _is(value, "numpy.ma", "MaskedArray") and bool(np.ma.is_masked(value))
    if isinstance(value, (list, tuple)):
        return not {float, int}.issuperset(map(type, value)) and any(map(_has_nulls, value))
    if _is(value, "pyarrow", "Table", "RecordBatch"):
        return _has_nulls(value.columns)
    if _is(value, "pyarrow", "ChunkedArray"):
        return _has_nulls(value.chunks)
    if _is(value, "pyarrow", "Array"):
        value = getattr(value, "storage", value)
        return value.null_count > 0 or (hasattr(value, "flatten") and _has_nulls(value.flatten()))
    if _is(value, "polars", "DataFrame"):
        return _has_nulls(value.get_columns())
    if _is(value, "polars", "Series"):
        return value.null_count() > 0 or (hasattr(value.dtype, "inner") and _has_nulls(value.explode()))
    if _is(value, "pandas", "DataFrame"):
        return any(_has_nulls(series) for _, series in value.items())
    if hasattr(value, "isna"):  # In a pandas column with a NumPy dtype, NaN is an ordinary value.
        return not isinstance(value.dtype, np.dtype) and bool(value.isna().any())
    return value is None


def _cast(name: str, source: npt.NDArray[Any], dtype: type[np.generic]) -> npt.NDArray[Any]:
    """Convert to an aligned, contiguous array. Floats may be rounded, but integers must not change."""
    with np.errstate(all="ignore"):
        array = np.require(source, dtype, ["C", "A"]).view(dtype)  # The view drops an explicit byte order.
        if source.dtype == dtype:
            return array
        if source.dtype.kind == "f":
            changed, expected = np.isinf(array) & np.isfinite(source), "values in the float32 range"
        else:
            # The comparison alone would round 64-bit integers, and the round trip alone could wrap around.
            changed = (array != source) | (array.astype(source.dtype) != source)
            expected = f"integers that {array.dtype} represents exactly"
    if changed.any():
        raise _unexpected(name, expected, source[changed][0])
    return array


def _is(value: object, library: str, *classes: str) -> bool:
    module = sys.modules.get(library)
    return module is not None and isinstance(value, tuple(getattr(module, name, ()) for name in classes))


def _unexpected(name: str, expected: str, found: object) -> InvalidArgumentError:
    return InvalidArgumentError(f"{name}: expected {expected}, found {found!s}")
