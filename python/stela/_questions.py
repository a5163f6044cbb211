"""Questions about rows, and their answers."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, TypeAlias

from . import _frames

if TYPE_CHECKING:
    import pandas
    import pyarrow

#: The name of a column, or several.
Columns: TypeAlias = str | Sequence[str]
#: Stands for all keys, since ``None`` is a null.
ALL: Any = object()


class Aggregates(list[dict[str, Any]]):
    """The answer to a question: a row for each group and each bucket of time."""

    def __init__(self, rows: Iterable[dict[str, Any]], fields: Iterable[tuple[str, str]]) -> None:
        """Use :meth:`stela.Table.aggregate`."""
        super().__init__(rows)
        #: The types of the fields that each row has.
        self.fields = dict(fields)

    def to_arrow(self) -> pyarrow.Table:
        """The rows as an Arrow table."""
        return _frames.table(self, [{name: [row[name] for row in self] for name in self.fields}])

    def to_pandas(self) -> pandas.DataFrame:
        """The rows as a pandas DataFrame."""
        return _frames.frame(self.to_arrow())


def keys_of(key: Any, keys: Iterable[Any] | None) -> list[Any] | None:
    """The keys that a question is about; ``None``: all."""
    if isinstance(key, list | set):
        raise TypeError("several keys are given as keys=[...], and a key of several columns is a tuple")
    if keys is None:
        return None if key is ALL else [key]
    if key is not ALL or isinstance(keys, str | bytes):
        raise TypeError("give either one key, or keys=[...] with a list of them")
    return list(keys)


def words(**given: bool | Columns | None) -> list[tuple[str, str]]:
    """The words of a question with their values, as HTTP has them."""
    found = []
    for word, value in given.items():
        if value is None or value is False:
            continue
        values = ["true"] if value is True else [value] if isinstance(value, str) else value
        if not isinstance(values, Iterable):
            raise TypeError(f"{word} takes a text, such as every='1h' or avg='celsius', not {value!r}")
        found += [(word, one) for one in values]
    return found
