"""Arguments and results of aggregate queries."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, TypeAlias

from . import _frames

if TYPE_CHECKING:
    import pandas
    import pyarrow

#: One or more column names.
Columns: TypeAlias = str | Sequence[str]
#: The default that selects the whole table. ``None`` cannot serve, because null is a valid key.
ALL_KEYS: Any = object()


class Aggregates(list[dict[str, Any]]):
    """The result of an aggregate query, with one row per group and time bucket."""

    def __init__(self, rows: Iterable[dict[str, Any]], fields: Iterable[tuple[str, str]]) -> None:
        """Use :meth:`stela.Table.aggregate`."""
        super().__init__(rows)
        #: The name and type of each field of the rows.
        self.fields = dict(fields)

    def to_arrow(self) -> pyarrow.Table:
        """Convert the rows to an Arrow table."""
        return _frames.from_rows(self.fields, self)

    def to_pandas(self) -> pandas.DataFrame:
        """Convert the rows to a pandas DataFrame."""
        return _frames.to_pandas(self.to_arrow())


def selected_keys(key: Any, keys: Iterable[Any] | None) -> list[Any] | None:
    """Return the keys that a query selects, or ``None`` for the whole table."""
    if isinstance(key, list | set):
        raise TypeError(f"invalid key {key!r}: pass several keys as keys=[...], and a composite key as a tuple")
    if keys is None:
        return None if key is ALL_KEYS else [key]
    if key is not ALL_KEYS or isinstance(keys, str | bytes):
        raise TypeError("pass either one key, or a list of keys as keys=[...]")
    return list(keys)


def query_parameters(**arguments: bool | Columns | None) -> list[tuple[str, str]]:
    """Convert keyword arguments to the name-value pairs that the HTTP API also uses. The Rust client validates them."""
    parameters = []
    for name, value in arguments.items():
        if value is None or value is False:
            continue
        values = ["true"] if value is True else [value] if isinstance(value, str) else value
        if not isinstance(values, Iterable):
            raise TypeError(f"{name} must be a string, such as every='1h' or avg='celsius', not {value!r}")
        parameters += [(name, item) for item in values]
    return parameters
