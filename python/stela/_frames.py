"""Conversion between rows and data frames: pandas, Polars, and any other Arrow-compatible table."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

from ._stela import NotStoredError, UnknownOutcomeError

if TYPE_CHECKING:
    import pandas
    import pyarrow


#: The rows per batch. This must never change: a retry with the same idempotency key must produce the same batches.
ROWS = 20_000
#: The values of a column, and their time unit if they are timestamps that must be converted to the table's unit.
Values: TypeAlias = tuple[list[Any], str | None]


def is_frame(rows: Any) -> bool:
    """Return whether ``rows`` is a data frame rather than an iterable of rows."""
    return any(hasattr(rows, name) for name in ("__arrow_c_stream__", "__dataframe__", "to_arrow"))


def _import_pyarrow() -> Any:
    try:
        import pyarrow
    except ImportError as e:
        raise ImportError("DataFrames and Arrow tables require pyarrow: pip install pyarrow pandas") from e
    return pyarrow


class Batch(NamedTuple):
    """The rows of one write request, by column."""

    names: list[str]
    columns: list[Values]
    request_id: str | None


def batches(rows: Any, field_types: dict[str, str], request_id: str | None) -> Iterator[Batch]:
    """Split a data frame into batches of column lists. Naive timestamps are interpreted as UTC.

    ``field_types`` describes the destination table. Each batch gets its own ID, derived from ``request_id``.
    """
    pa = _import_pyarrow()
    if type(rows).__module__.startswith("pandas"):
        rows = _normalize_times(rows, field_types)
        table = pa.Table.from_pandas(rows, preserve_index=_has_named_index(rows))
    else:
        table = pa.table(rows)
    for number, batch in enumerate(table.combine_chunks().to_batches(max_chunksize=ROWS)):
        columns = zip(table.column_names, batch.columns, strict=True)
        values = [_column_values(pa, name, column, field_types.get(name)) for name, column in columns]
        yield Batch(table.column_names, values, None if request_id is None else f"{number} {request_id}")


def _normalize_times(frame: pandas.DataFrame, field_types: dict[str, str]) -> pandas.DataFrame:
    """Replace periods with their start times, and name an unnamed time index after the table's timestamp column."""
    import pandas as pd

    frame = frame.copy(deep=False)
    for name, kind in frame.dtypes.items():
        if isinstance(kind, pd.PeriodDtype):
            frame[name] = frame[name].dt.to_timestamp()
    if isinstance(frame.index, pd.PeriodIndex):
        frame.index = frame.index.to_timestamp()
    if frame.index.name is None and isinstance(frame.index, pd.DatetimeIndex):
        times = [name for name, kind in field_types.items() if kind == "timestamp"]
        if any(name in frame.columns for name in times):
            # The frame already has a time column, so its index must not be assigned to another one.
            return frame
        if len(times) > 1:
            names = " or ".join(times)
            raise ValueError(f"ambiguous time index: name it {names}, for example with rename_axis({times[0]!r})")
        if times:
            return frame.rename_axis(times[0])
    return frame


def _has_named_index(frame: Any) -> bool:
    """Return whether the frame's index is named, in which case it is stored like any other column."""
    return all(name is not None for name in frame.index.names)


def _column_values(pa: Any, name: str, column: Any, kind: str | None) -> Values:
    if pa.types.is_timestamp(column.type) and kind == "timestamp":
        # The put rounds the times itself, so that it can count the rows that lose digits.
        return column.cast(pa.int64()).to_pylist(), column.type.unit
    column, unit = _cast_for_field(pa, name, column, kind)
    return column.to_pylist(), unit


def _cast_for_field(pa: Any, name: str, column: Any, kind: str | None) -> tuple[Any, str | None]:
    """Return an array with values that a field of this type accepts, and their unit if they are times."""
    if kind in _INTEGER_TYPES and pa.types.is_floating(column.type):
        # Pandas stores integers as floats if any is null. Fractions are rejected later, with their row number.
        with suppress(pa.ArrowInvalid):
            column = column.cast(pa.int64())
    if pa.types.is_dictionary(column.type):
        column = column.dictionary_decode()
    if pa.types.is_timestamp(column.type):
        if kind == "bigint":
            return column.cast(pa.int64()), column.type.unit
        if kind == "date":
            return _to_dates(pa, name, column), None
        column = column.cast(pa.timestamp("ms", tz=column.type.tz), safe=False).cast(pa.int64())
    elif pa.types.is_decimal(column.type):
        column = _cast_decimals(pa, column, kind)
    return column, None


def _to_dates(pa: Any, name: str, times: Any) -> Any:
    """Convert midnights, as which pandas stores dates."""
    import pyarrow.compute as pc

    local = pc.local_timestamp(times)
    dates = local.cast(pa.date32())
    if pc.any(pc.not_equal(dates.cast(local.type), local)).as_py():
        raise ValueError(f"column {name} takes dates, but a value has a time of day: remove it with .dt.date")
    return dates


def _cast_decimals(pa: Any, decimals: Any, kind: str | None) -> Any:
    """Convert decimals directly to the type of their field."""
    if kind in _INTEGER_TYPES:
        # Fractions are rejected later, with their row number.
        with suppress(pa.ArrowInvalid):
            return decimals.cast(pa.int64())

    # Arrow's direct cast rounds twice, and so turns 0.3 into 0.30000000000000004.
    texts = decimals.cast(pa.string())
    return texts if kind == "string" else texts.cast(pa.float32() if kind == "float" else pa.float64())


def packed_columns(frame: pandas.DataFrame, field_types: dict[str, str]) -> dict[str, tuple[Any, str | None]]:
    """Convert the columns of a frame like :func:`batches`, but keep numbers and strings in Arrow's buffers."""
    pa = _import_pyarrow()
    table = pa.Table.from_pandas(_normalize_times(frame, field_types), preserve_index=False, nthreads=1)

    columns = {}
    for name, column in zip(table.column_names, table.columns, strict=True):
        if pa.types.is_string(column.type):
            column = column.cast(pa.large_string())
        array, unit = _cast_for_field(pa, name, column.combine_chunks(), field_types[name])
        columns[name] = (_pack(pa, array), unit)
    return columns


def may_be_rounded(column: pandas.Series[Any], kind: str) -> bool:
    """Return whether a column for an integer field has floats that are too large to identify an integer."""
    if kind not in _INTEGER_TYPES:
        return False
    values = column.cat.categories.to_series() if column.dtype.name == "category" else column
    if values.dtype.kind != "f":
        return False
    significant_bits = 24 if getattr(values.dtype, "itemsize", 8) == 4 else 53
    return bool((values.abs() >= 2.0**significant_bits).any())


def _pack(pa: Any, array: Any) -> tuple[str, int, list[bytes]] | list[Any]:
    """Return the type, the length and the buffers of an array, or the values if it has a less common type."""
    if pa.types.is_signed_integer(array.type):
        array = array.cast(pa.int64())
    elif array.type in (pa.float32(), pa.float64()):
        array = array.cast(pa.float64())
    elif array.type in (pa.string(), pa.large_string()):
        array = array.cast(pa.large_string())
    else:
        return array.to_pylist()

    # A slice shares the buffers of its parent, whereas those of a copy start with its first value.
    buffers = pa.concat_arrays([array]).buffers()
    return str(array.type), len(array), [b"" if buffer is None else buffer.to_pybytes() for buffer in buffers]


@contextmanager
def after_stored_rows(stored: int) -> Iterator[None]:
    """Adjust the error of a batch for the ``stored`` rows of earlier batches.

    The error must not claim that nothing was stored, and its row number must count from the start of the frame.
    """
    try:
        yield
    except (NotStoredError, UnknownOutcomeError, TypeError, ValueError) as e:
        if not stored:
            raise
        text = re.sub(r"^row (\d+):", lambda match: f"row {int(match[1]) + stored}:", str(e))
        text += f" (the first {stored} rows are stored)"
        if isinstance(e, (TypeError, ValueError)):
            raise (TypeError if isinstance(e, TypeError) else ValueError)(text) from e
        error = UnknownOutcomeError(text)
        error.code = e.code
        raise error from e


_INTEGER_TYPES = ("smallint", "int", "bigint")


def to_pandas(table: pyarrow.Table) -> pandas.DataFrame:
    """Convert an Arrow table to pandas. Integer columns with nulls stay integers, because floats would lose digits."""
    import pandas as pd

    pa = _import_pyarrow()
    types = {pa.int16(): pd.Int16Dtype(), pa.int32(): pd.Int32Dtype(), pa.int64(): pd.Int64Dtype()}
    frame: pandas.DataFrame = table.to_pandas()
    for name, column in zip(table.column_names, table.columns, strict=True):
        if column.null_count and column.type in types:
            frame[name] = column.to_pandas(types_mapper=types.get)
    return frame


_ARROW_TYPES = {
    "bool": "bool_",
    "smallint": "int16",
    "int": "int32",
    "bigint": "int64",
    "float": "float32",
    "double": "float64",
    "string": "string",
    "bytes": "binary",
}


def from_buffers(field_types: dict[str, str], rows: int, columns: list[list[bytes]]) -> pyarrow.Table:
    """Build an Arrow table from the buffers of each field."""
    pa = _import_pyarrow()
    types = {kind: getattr(pa, name)() for kind, name in _ARROW_TYPES.items()}
    types |= {"string": pa.large_string(), "timestamp": pa.timestamp("ms", tz="UTC"), "date": pa.date32()}

    arrays = [
        pa.Array.from_buffers(types[kind], rows, [pa.py_buffer(buffer) for buffer in buffers])
        for kind, buffers in zip(field_types.values(), columns, strict=True)
    ]
    return pa.table(arrays, names=list(field_types))


def from_stream(frame: object) -> pyarrow.Table:
    """Build an Arrow table that shares the buffers of a frame of the extension module."""
    return _import_pyarrow().table(frame)


def from_rows(field_types: dict[str, str], rows: list[dict[str, Any]]) -> pyarrow.Table:
    """Build an Arrow table from dicts. Without rows, the columns still have their types."""
    pa = _import_pyarrow()

    def column(name: str, kind: str) -> Any:
        values = [row[name] for row in rows]
        if kind == "timestamp":
            return pa.array(values, pa.timestamp("ms", tz="UTC"))
        if kind == "date":
            return pa.array(values).cast(pa.date32())
        return pa.array(values, getattr(pa, _ARROW_TYPES[kind])())

    return pa.table({name: column(name, kind) for name, kind in field_types.items()})
