"""Reads the earlier events of entities, which Feast has no API for."""

from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from typing import Any, NamedTuple, cast

from feast import FeatureStore, FeatureView, ValueType
from feast.feature_view import DUMMY_ENTITY_ID, DUMMY_ENTITY_VAL
from feast.protos.feast.types.EntityKey_pb2 import EntityKey
from feast.type_map import feast_value_type_to_python_type, python_values_to_proto_values

from . import _names, _rows
from ._project import project
from ._rows import StoredEvent
from ._settings import Settings


class Event(NamedTuple):
    """The features of an entity at one time."""

    event_timestamp: datetime
    created_timestamp: datetime | None
    #: ``None`` for a feature that the view did not have when the event was stored.
    features: dict[str, Any]


def history(
    store: FeatureStore,
    view: str,
    entity_rows: Iterable[Mapping[str, Any]],
    *,
    features: Sequence[str] | None = None,
    start: datetime | None = None,
    end: datetime | None = None,
    limit: int | None = None,
) -> list[list[Event]]:
    """Read up to ``limit`` events per entity, newest first, from ``start`` (inclusive) to ``end`` (exclusive).

    ``entity_rows`` contains the join keys, as in ``get_online_features``. Naive datetimes are interpreted as UTC.
    """
    config = store.config
    if not isinstance(config.online_store, Settings):
        raise ValueError("history requires an online store of type stela.feast.StelaOnlineStore")
    if limit is not None and limit < 1:
        raise ValueError("limit must be at least 1, or None for all events")
    feature_view = cast(FeatureView, store.registry.get_any_feature_view(view, store.project, allow_cache=True))
    types = _feature_types(feature_view, features)
    keys = [_rows.key(config, _entity_key(feature_view, row)) for row in entity_rows]
    since, before = _rows.to_micros(start or datetime.min), _rows.to_micros(end or datetime.max)
    if since > before:
        raise ValueError("start is later than end: swap them")
    # Row times have millisecond precision, so the first and last row may lie outside the requested range.
    start_ms, end_ms, row_limit = _rows.row_time(since), _rows.row_time(before) + 1, limit and limit + 1
    entities = project(config).with_table(
        _names.table(config, feature_view),
        lambda table: table.scan_all(keys, start=start_ms, end=end_ms, limit=row_limit),
    )
    decoded = ([StoredEvent.decode(row["value"]) for row in rows] for rows in entities)
    return [
        [_decode_event(event, types) for event in events if since <= event.event < before][:limit] for events in decoded
    ]


def _feature_types(view: FeatureView, features: Sequence[str] | None) -> dict[str, ValueType]:
    if isinstance(features, str):
        raise TypeError(f"features must be a list: pass [{features!r}]")
    types = {field.name: field.dtype.to_value_type() for field in view.features}
    if unknown := [name for name in features or () if name not in types]:
        raise ValueError(f"view {view.name} has no feature {', '.join(unknown)}: it has {', '.join(types)}")
    return {name: types[name] for name in features or types}


def _entity_key(view: FeatureView, row: Mapping[str, Any]) -> EntityKey:
    if not isinstance(row, Mapping):
        raise TypeError("entity_rows must be a list with a dict of join keys for each entity")
    # Feast uses a dummy key for views without entities.
    types = {field.name: field.dtype.to_value_type() for field in view.entity_columns}
    types, row = types or {DUMMY_ENTITY_ID: ValueType.STRING}, {DUMMY_ENTITY_ID: DUMMY_ENTITY_VAL, **row}
    if missing := [name for name in types if row.get(name) is None]:
        raise ValueError(f"view {view.name} needs the join key {', '.join(missing)} in each entity row")
    values = [python_values_to_proto_values([row[name]], kind)[0] for name, kind in types.items()]
    return EntityKey(join_keys=list(types), entity_values=values)


def _decode_event(stored: StoredEvent, types: dict[str, ValueType]) -> Event:
    values = {name: feast_value_type_to_python_type(value, types[name]) for name, value in stored.values(types).items()}
    created = None if stored.created == _rows.NO_TIME else _rows.from_micros(stored.created)
    return Event(_rows.from_micros(stored.event), created, dict.fromkeys(types) | values)
