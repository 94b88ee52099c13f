"""Converts between records and the arrays of NumPy, pandas, polars and pyarrow.

Only NumPy is a dependency. The other libraries are recognized without importing them.
"""

from __future__ import annotations

import datetime
import json
import math
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict
from importlib import import_module
from typing import Any
from uuid import UUID

import numpy as np
import numpy.typing as npt

from ._native import Batch, Records
from .errors import InvalidArgumentError

_EPOCH = datetime.date(1970, 1, 1).toordinal()
_NANOSECONDS = {
    "D": 86_400 * 10**9,
    "h": 3600 * 10**9,
    "m": 60 * 10**9,
    "s": 10**9,
    "ms": 10**6,
    "us": 10**3,
    "ns": 1,
}
_ENCODER = json.JSONEncoder(
    default=lambda vector: {"#type": "sparse_vector"} | asdict(vector),
    check_circular=False,
    allow_nan=False,
    ensure_ascii=False,
    separators=(",", ":"),
)
_PART_ROWS = 64
_CHUNK_ROWS = 16_384
"""A chunk of an Arrow column of lists has fewer than 2**31 numbers."""


def is_missing(value: Any) -> bool:
    """Return whether a cell is one of the many things that stand for a missing value."""
    if isinstance(value, (np.datetime64, np.timedelta64)):
        return bool(np.isnat(value))
    if isinstance(value, (float, np.floating)):
        return math.isnan(value)
    if _is(value, "pyarrow", "Scalar"):
        return not value.is_valid
    pandas = sys.modules.get("pandas")
    return value is None or any(value is getattr(pandas, name, None) for name in ("NA", "NaT"))


def interpret(value: Any) -> tuple[str, Any]:
    """Say what a cell is whose type is not a built-in one.

    The result is ``"value"`` and a built-in equivalent, ``"items"`` and those of an array, a kind of time and its nanoseconds, or
    an empty text if a record cannot hold the cell.
    """
    if _is(value, "pyarrow", "Scalar"):
        return "value", value.as_py()
    if isinstance(value, np.ndarray) and value.ndim == 0:
        return "value", None if _has_nulls(value) else value[()]
    if isinstance(value, np.floating):
        return ("value", float(value)) if float(value) == value or math.isnan(value) else ("", None)
    if is_missing(value):
        return "value", None
    if isinstance(value, (np.datetime64, datetime.date, datetime.time)):
        return _interpret_time(value)
    if isinstance(value, UUID):
        return "value", str(value)
    if isinstance(value, Mapping):
        return "value", dict(value)
    is_array = _is(value, "pyarrow", "Array", "ChunkedArray") or _is(value, "polars", "Series")
    if is_array or getattr(value, "ndim", None) == 1:
        return "items", value if hasattr(value, "isna") else column("", value, "")
    # A duration would become an integer without its unit.
    if getattr(value, "ndim", None) == 0 and not isinstance(value, np.timedelta64):
        item = value.item() if hasattr(value, "item") else None
        if isinstance(item, (int, float, str)):
            return "value", item
    return "", None


def _interpret_time(value: Any) -> tuple[str, int | None]:
    if isinstance(value, np.datetime64):
        unit, step = np.datetime_data(value.dtype)
        if unit not in _NANOSECONDS:  # A year, a month or a week is not its first day.
            return "", None
        return "date" if unit == "D" else "local", int(value.astype(np.int64)) * step * _NANOSECONDS[unit]
    days = value.toordinal() - _EPOCH if isinstance(value, datetime.date) else 0
    if not isinstance(value, (datetime.datetime, datetime.time)):
        return "date", days * _NANOSECONDS["D"]
    parts = {"D": days, "h": value.hour, "m": value.minute, "s": value.second, "us": value.microsecond}
    nanos = sum(count * _NANOSECONDS[unit] for unit, count in parts.items()) + getattr(value, "nanosecond", 0)
    if isinstance(value, datetime.time):
        return ("time of day", nanos) if value.tzinfo is None else ("", None)
    if (offset := value.utcoffset()) is None:
        return "local", nanos
    return "utc", nanos - offset // datetime.timedelta(microseconds=1) * _NANOSECONDS["us"]


def is_table(value: object) -> bool:
    return (
        _is(value, "pandas", "DataFrame")
        or _is(value, "polars", "DataFrame", "LazyFrame")
        or _is(value, "pyarrow", "Table", "RecordBatch")
    )


def vector(value: Any, encoding: str | None) -> npt.NDArray[Any]:
    """Return one embedding as a float32 or int32 array in native byte order."""
    array = _numbers("embedding", _read_vector("embedding", value, encoding))
    if array.ndim != 1:
        raise _unexpected("embedding", "1 dimension", array.ndim)
    if encoding == "INT32" or (encoding is None and (array.dtype.kind, array.itemsize) == ("i", 4)):
        if array.size and array.dtype.kind == "f":
            raise _unexpected("embedding", "32-bit ints", array.dtype)
        return _cast("embedding", array, np.int32)
    return _cast("embedding", array, np.float32)


def count_numbers(value: Any) -> int:
    """Return how many numbers a vector or a column of them has, without converting it. A broadcast array takes no memory."""
    if isinstance(value, str):
        return value.count(",")
    if isinstance(value, (bytes, Mapping)) or _is(value, "pyarrow", "Array", "ChunkedArray"):
        return 0
    if _is(value, "pyarrow", "Scalar"):
        return len(getattr(value, "values", None) or ())
    if hasattr(value, "shape") and str(getattr(value, "dtype", "")) != "object":
        return math.prod(value.shape)
    if not isinstance(value, Collection) or getattr(value, "ndim", None) == 0:
        return 0
    first = next((item for item in value if not is_missing(item)), 0)
    return len(value) if isinstance(first, (int, float, np.number)) else sum(map(count_numbers, value))


def matrix(value: Any) -> tuple[npt.NDArray[np.float32], list[int]]:
    """Return the rows of a column of embeddings as a C-contiguous float32 array, and the indices of its null rows."""
    if _has_object_rows(value):
        value = list(column("embeddings", value, "vectors"))
    missing = []
    if isinstance(value, (list, tuple)):
        value = [_read_vector(f"embeddings[{index}]", row, None) for index, row in enumerate(value)]
        missing = [index for index, row in enumerate(value) if is_missing(row)]
        value = [row for row in value if not is_missing(row)] if missing else value
    elif _is(value, "pyarrow", "Array", "ChunkedArray") or _is(value, "polars", "Series"):
        missing = np.flatnonzero(np.asarray(value.is_null())).tolist()
        value = value.drop_nulls() if _is(value, "polars", "Series") else value.drop_null()
    array = _cast("embeddings", np.atleast_1d(_numbers("embeddings", value)), np.float32)
    if array.shape == (0,):
        array = array.reshape(0, 0)
    return array, missing


def _has_object_rows(value: Any) -> bool:
    """Return whether each row of a column of embeddings has to be read by itself, as a text does."""
    if _is(value, "pyarrow", "Array", "ChunkedArray"):
        return len(value) > value.null_count and isinstance(
            value[value.is_valid().index(True).as_py()].as_py(), str
        )
    if _is(value, "polars", "Series"):
        return value.dtype.to_python() is str
    if isinstance(value, np.ndarray):
        return value.dtype == object or (value.dtype.kind in "UT" and value.ndim == 1)
    return hasattr(value, "isna") and value.ndim == 1


def _read_vector(name: str, cell: Any, encoding: str | None) -> Any:
    """Return a cell as a built-in value or an array. A text such as ``[0.5,0.25]`` becomes its numbers."""
    cell = cell.as_py() if hasattr(cell, "as_py") else cell
    return Batch.parse_vector(name, cell, encoding) if isinstance(cell, str) else cell


def column(name: str, value: Any, item: str) -> Iterable[Any]:
    """Return a column's items in row order, with ``None`` for nulls. It converts only a few at a time, as they are needed."""
    if hasattr(value, "to_pylist"):
        return (entry for part in _parts(value) for entry in part.to_pylist())
    if is_table(value) and item == "dicts":
        raise _unexpected(
            name, "a sequence of dicts", "a table; pass its rows, as in frame.to_dict('records')"
        )
    if is_table(value) or isinstance(value, (str, bytes, Mapping, set, frozenset)) or not np.iterable(value):
        raise _unexpected(name, f"a sequence of {item}", type(value))
    if hasattr(value, "isna"):
        return (None if is_null else entry for entry, is_null in zip(value, value.isna()))
    # As a built-in value, a time with nanoseconds would be an integer.
    if isinstance(value, np.ndarray) and value.dtype.kind not in "mM":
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
    columns = {
        "seq_id": pa.array(records.seq_ids),
        "log_offset": pa.array(records.log_offsets),
        "time": pa.array(records.unix_micros, pa.timestamp("us", "UTC")),
        "id": pa.array(records.ids, pa.string()),
        "operation": pa.array(records.operations, pa.string()),
        "embedding": _to_lists(pa, records),
        "document": pa.array(records.documents, pa.string()),
        "uri": pa.array(records.uris, pa.string()),
        "metadata": pa.array(_metadata_json(records), pa.string()),
    }
    return pa.table(columns)


def _metadata_json(records: Records) -> list[str | None]:
    texts = records._metadata_json()
    for index, text in enumerate(texts):
        # Unlike `stratalog cat`, this column has `[]` for an empty list, and a sparse vector's fields as Python sees them.
        if text and '{"#type":' in text:
            with suppress(ValueError):  # JSON has no NaN or infinity.
                texts[index] = _ENCODER.encode(records[index].metadata)
    return texts


def _to_lists(pa: Any, records: Records) -> Any:
    """Return the embeddings as an Arrow column of lists."""
    integers, lengths, are_int32 = records._joined_embeddings()
    are_missing, lengths = lengths < 0, np.maximum(lengths, 0)
    numbers: npt.NDArray[Any] = integers.view("<f4")
    if are_int32.any():
        # A mixture of float32 and int32 is promoted to float64, which holds both exactly.
        is_mixed = not (are_int32 | are_missing).all()
        with np.errstate(invalid="ignore"):  # The bits of an integer can be those of a signaling NaN.
            numbers = np.where(are_int32.repeat(lengths), integers, numbers) if is_mixed else integers
    offsets = np.concatenate([[0], lengths.cumsum()])
    chunks = []
    for start in range(0, len(records), _CHUNK_ROWS):
        bounds = offsets[start : start + _CHUNK_ROWS + 1]
        chunks.append(
            pa.ListArray.from_arrays(
                pa.array(bounds - bounds[0], pa.int32()),
                numbers[bounds[0] : bounds[-1]],
                mask=pa.array(are_missing[start : start + _CHUNK_ROWS]),
            )
        )
    return pa.chunked_array(chunks, pa.list_(pa.from_numpy_dtype(numbers.dtype)))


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
