"""Feature windows and lookups, for serving and for training."""

from __future__ import annotations

import difflib
import json
import warnings
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

from . import _frames
from ._aggregates import Aggregates
from ._execution import BlockingExecution

if TYPE_CHECKING:
    import pandas

    from ._stela import Features as _Features


def definition_json(definition: Mapping[str, Any] | str) -> str:
    """Return a definition as JSON."""
    return definition if isinstance(definition, str) else json.dumps(dict(definition))


def warn_about_ttls(features: _Features) -> _Features:
    """Report the windows that a TTL can truncate to the caller of ``Client.features``, and return the argument."""
    for message in features.warnings:
        warnings.warn(message, stacklevel=5)
    return features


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
        current event. Without a time, the current time is used. NaN counts as null.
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

        Every row must have a time. Naive times are interpreted as UTC. Other columns, such as a label, are kept. With
        ``current_event``, the DataFrame must have the columns that the windows read, and a stored event gets the values
        that were served just before it was stored. Warns about known reasons why values may differ from those.
        """
        if not hasattr(entities, "iloc"):
            raise TypeError(f"training_set takes a pandas DataFrame, not a {type(entities).__name__}")
        self._check_columns(entities)

        inputs = dict(self._features.inputs)
        known = entities[[name for name in entities.columns if name in inputs]].reset_index(drop=True)
        self._check_integers(known)
        buffers, messages = self._features.training_set(_frames.packed_columns(known, inputs))

        # A column that no feature reads matters only if it has kept an event from finding its row.
        has_unmatched = any("the event differs" in message for message in messages)
        for name in known.columns if has_unmatched else self._features.required_fields:
            messages += self._rounding_warnings(known, name)
        for message in messages:
            warnings.warn(message, stacklevel=2)

        computed = _frames.to_pandas(_frames.from_buffers(self.fields, len(entities), buffers))
        return entities.assign(**{name: computed[name].array for name in computed.columns})

    def _check_integers(self, entities: pandas.DataFrame) -> None:
        """Reject keys that floats may have rounded, and warn about other such columns that the features read."""
        inputs = dict(self._features.inputs)
        for name in self._features.required_fields:
            if _frames.may_be_rounded(entities[name], inputs[name]):
                message = f"column {name!r} has floats that are too large to be exact: create it with dtype='Int64'"
                if name in self._features.key_fields:
                    raise ValueError(message)
                warnings.warn(message, stacklevel=3)

    def _rounding_warnings(self, entities: pandas.DataFrame, name: str) -> list[str]:
        """Report the times that have another millisecond in a DataFrame than as a ``datetime``."""
        if self._features.time_units.get(name, "ms") != "ms" or entities[name].dtype.kind != "M":
            return []
        micros = entities[name].dropna().to_numpy(dtype="datetime64[us]").view("int64")
        if not (micros % 1000 >= 500).any():
            return []
        message = (
            f"column {name!r} is rounded down to ms, whereas get and put round a datetime to the nearest ms: "
            "apply .dt.round('ms') if the events were stored that way, and .dt.floor('ms') otherwise"
        )
        return [message]

    def _check_columns(self, entities: pandas.DataFrame) -> None:
        time = self._features.time_field
        if time not in entities.columns or entities[time].isna().any():
            raise ValueError(f"every row needs a time in column {time!r}, or it would see later rows")

        if missing := [name for name in self._features.required_fields if name not in entities.columns]:
            name = missing[0]
            role = "key column" if name in self._features.key_fields else "current event's column"
            inputs = dict(self._features.inputs)
            unused = {str(other).lower(): other for other in entities.columns if other not in inputs}
            similar = difflib.get_close_matches(name.lower(), unused, n=1)
            remedy = f"add it, or rename {unused[similar[0]]!r}" if similar else "add it"
            raise ValueError(f"the DataFrame lacks the {role} {name!r}: {remedy}")

        if clashes := [name for name in self.fields if name in entities.columns]:
            raise ValueError(f"the DataFrame already has the column {clashes[0]!r}: drop or rename it")
