"""Feature windows and lookups, for serving and for training."""

from __future__ import annotations

import contextlib
import json
import re
import warnings
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any

from . import _frames
from ._aggregates import Aggregates
from ._execution import BlockingExecution
from ._stela import Error

if TYPE_CHECKING:
    import pandas

    from ._stela import Features as _Features

#: The number of result fields that one call of a training set computes, which keeps it within the size limit.
FIELDS_PER_CALL = 100_000
MAX_ENTITIES_PER_CALL = 1000


def definition_json(definition: Mapping[str, Any] | str) -> str:
    """Return a definition as JSON."""
    return definition if isinstance(definition, str) else json.dumps(dict(definition))


def warn_about_ttls(features: _Features) -> _Features:
    """Report the windows that a TTL can truncate to the caller of ``Client.features``, and return the argument."""
    for message in features.warnings:
        warnings.warn(message, stacklevel=5)
    return features


@contextlib.contextmanager
def _numbering_entities_after(earlier: int) -> Iterator[None]:
    """Make the error of a call name an entity by its position among those of all calls."""
    try:
        yield
    except Error as error:
        error.args = (re.sub(r"^entity (\d+)", lambda found: f"entity {earlier + int(found[1])}", str(error)),)
        raise


class Features(BlockingExecution):
    """A feature definition that has been checked against its tables."""

    def __init__(self, features: _Features) -> None:
        """Use :meth:`stela.Client.features`."""
        self._features = features

    @property
    def fields(self) -> dict[str, str]:
        """The name and type of each field of a result."""
        return dict(self._features.fields)

    def get(self, entity: Any) -> dict[str, Any]:
        """Compute the features of an entity.

        The entity is a mapping or a dataclass with its keys, and optionally its time and the other columns of the
        current event. Without a time, the current time is used.
        """
        return self._then(self._features.get_all([entity], self._blocking), lambda rows: rows[0])

    def get_all(self, entities: Iterable[Any]) -> Aggregates:
        """Compute the features of up to 10,000 entities in one call. The result has one row for each, in order."""
        if _frames.is_frame(entities):
            raise TypeError("get_all takes a list of entities: pass a DataFrame to training_set")
        rows = self._features.get_all(entities, self._blocking)
        return self._then(rows, lambda rows: Aggregates(rows, self._features.fields))

    def training_set(self, entities: pandas.DataFrame) -> pandas.DataFrame:
        """Return a copy of a DataFrame with the features of each row as of that row's time.

        Every row must have a time. Naive times are interpreted as UTC. Other columns, such as a label, are kept.
        """
        if not hasattr(entities, "iloc"):
            raise TypeError(f"training_set takes a pandas DataFrame, not a {type(entities).__name__}")
        inputs, time = dict(self._features.inputs), self._features.time_field
        if time not in entities.columns or entities[time].isna().any():
            raise ValueError(f"every row needs a time in column {time!r}, or it would see later rows")
        if missing := [name for name in self._features.key_fields if name not in entities.columns]:
            raise ValueError(f"the DataFrame lacks the key column {missing[0]!r}")
        if clashes := [name for name in self.fields if name in entities.columns]:
            raise ValueError(f"the DataFrame already has the column {clashes[0]!r}: drop or rename it")
        known = entities[[name for name in entities.columns if name in inputs]].reset_index(drop=True)
        size = max(1, min(MAX_ENTITIES_PER_CALL, FIELDS_PER_CALL // len(self.fields)))
        rows = Aggregates([], self._features.fields)
        for start in range(0, len(known), size):
            for names, columns, _ in _frames.batches(known.iloc[start : start + size], inputs, None):
                with _numbering_entities_after(len(rows)):
                    rows += self._features.get_columns(names, columns)
        computed = rows.to_pandas()
        computed.index = entities.index
        return entities.assign(**{name: computed[name].array for name in computed.columns})
