"""Tables of other libraries: pandas, Polars, and whatever has Arrow columns."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

from ._stela import NotStoredError, UnknownOutcomeError

if TYPE_CHECKING:
    import pandas
    import pyarrow

    from ._questions import Aggregates
    from ._stela import Table as _Table


#: How many rows are converted at a time. It never changes, since requests with an id have as many.
ROWS = 20_000
#: The values of a column, and their unit if they are points in time that must be converted to the unit of the table.
Values: TypeAlias = tuple[list[Any], str | None]


def is_frame(rows: Any) -> bool:
    """Whether it is a table with columns."""
    return any(hasattr(rows, name) for name in ("__arrow_c_stream__", "__dataframe__", "to_arrow"))


def _arrow() -> Any:
    try:
        import pyarrow
    except ImportError as e:
        raise ImportError("tables with columns need pyarrow: pip install pyarrow pandas") from e
    return pyarrow


class Batch(NamedTuple):
    """The rows of one write request, by column."""

    names: list[str]
    columns: list[Values]
    request_id: str | None


def batches(rows: Any, kinds: dict[str, str], request_id: str | None) -> Iterator[Batch]:
    """Convert a table to lists, some rows at a time. Times without a zone are taken as UTC.

    ``kinds`` has the types of the fields of the table that they are stored in.
    """
    pa = _arrow()
    if type(rows).__module__.startswith("pandas"):
        rows = _with_times(rows, kinds)
        found = pa.Table.from_pandas(rows, preserve_index=_named_index(rows))
    else:
        found = pa.table(rows)
    for number, batch in enumerate(found.combine_chunks().to_batches(max_chunksize=ROWS)):
        columns = zip(found.column_names, batch.columns, strict=True)
        values = [_list(pa, column, kinds.get(name)) for name, column in columns]
        yield Batch(found.column_names, values, None if request_id is None else f"{number} {request_id}")


def _with_times(frame: pandas.DataFrame, kinds: dict[str, str]) -> pandas.DataFrame:
    """Give periods the time of their start, and times in an index without a name that of the column they are for."""
    import pandas as pd

    frame = frame.copy(deep=False)
    for name, kind in frame.dtypes.items():
        if isinstance(kind, pd.PeriodDtype):
            frame[name] = frame[name].dt.to_timestamp()
    if isinstance(frame.index, pd.PeriodIndex):
        frame.index = frame.index.to_timestamp()
    if frame.index.name is None and isinstance(frame.index, pd.DatetimeIndex):
        times = [name for name, kind in kinds.items() if kind == "timestamp"]
        if any(name in frame.columns for name in times):
            # The rows have their times. The index says nothing about another column.
            return frame
        if len(times) > 1:
            names = " or ".join(times)
            raise ValueError(f"the index has times: name it {names}, for example with rename_axis({times[0]!r})")
        if times:
            return frame.rename_axis(times[0])
    return frame


def _named_index(frame: Any) -> bool:
    """Whether the index has names: then it is a column like the others."""
    return all(name is not None for name in frame.index.names)


def _list(pa: Any, column: Any, kind: str | None) -> Values:
    if kind in _INTEGERS and pa.types.is_floating(column.type):
        # Pandas makes floats of integers if one is missing. Others are refused later, with their row.
        with suppress(pa.ArrowInvalid):
            column = column.cast(pa.int64())
    if pa.types.is_dictionary(column.type):
        column = column.dictionary_decode()
    if pa.types.is_timestamp(column.type):
        if kind == "bigint":
            return column.cast(pa.int64()).to_pylist(), column.type.unit
        column = column.cast(pa.timestamp("ms", tz=column.type.tz), safe=False).cast(pa.int64())
    elif pa.types.is_decimal(column.type):
        column = column.cast(pa.float64())
    return column.to_pylist(), None


@contextmanager
def behind(stored: int) -> Iterator[None]:
    """Rows were stored before: an error must not say that nothing was, and counts its row from the first one."""
    try:
        yield
    except (NotStoredError, UnknownOutcomeError, TypeError, ValueError) as e:
        if not stored:
            raise
        text = re.sub(r"^row (\d+):", lambda found: f"row {int(found[1]) + stored}:", str(e))
        text += f" (the first {stored} rows are stored)"
        if isinstance(e, (TypeError, ValueError)):
            raise (TypeError if isinstance(e, TypeError) else ValueError)(text) from e
        error = UnknownOutcomeError(text)
        error.code = e.code
        raise error from e


_INTEGERS = ("smallint", "int", "bigint")


def frame(found: pyarrow.Table) -> pandas.DataFrame:
    """Convert to pandas. Integers of which some are missing stay integers: floats would lose digits."""
    import pandas as pd

    pa = _arrow()
    types = {pa.int16(): pd.Int16Dtype(), pa.int32(): pd.Int32Dtype(), pa.int64(): pd.Int64Dtype()}
    made: pandas.DataFrame = found.to_pandas()
    for name, column in zip(found.column_names, found.columns, strict=True):
        if column.null_count and column.type in types:
            made[name] = column.to_pandas(types_mapper=types.get)
    return made


_TYPES = {
    "bool": "bool_",
    "smallint": "int16",
    "int": "int32",
    "bigint": "int64",
    "float": "float32",
    "double": "float64",
    "string": "string",
    "bytes": "binary",
}


def table(of: _Table | Aggregates, parts: Iterable[dict[str, list[Any]]]) -> pyarrow.Table:
    """Build an Arrow table of lists. A column that is added meanwhile is null in the earlier ones."""
    pa = _arrow()

    def column(name: str, values: list[Any]) -> Any:
        kind = dict(of.fields)[name]
        if kind == "timestamp":
            return pa.array(values, pa.timestamp("ms", tz="UTC"))
        if kind == "date":
            return pa.array(values).cast(pa.date32())
        return pa.array(values, getattr(pa, _TYPES[kind])())

    tables = [pa.table({name: column(name, values) for name, values in part.items()}) for part in parts]
    # Without rows, the columns still have their types.
    empty = pa.table({name: column(name, []) for name in dict(of.fields)})
    return pa.concat_tables([empty, *tables], promote_options="default")
