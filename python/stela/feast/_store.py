"""The implementation of Feast's ``OnlineStore`` interface."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from datetime import datetime
from functools import partial
from typing import Any, Literal, TypeAlias

from feast import Entity, FeatureView, RepoConfig
from feast.infra.online_stores.online_store import OnlineStore
from feast.infra.supported_async_methods import SupportedAsyncMethods
from feast.protos.feast.types.EntityKey_pb2 import EntityKey
from feast.protos.feast.types.Value_pb2 import Value

from .. import Table
from . import _names, _rows, _secrets
from ._project import TABLE_NOT_FOUND, ignoring, project, project_async
from ._rows import StoredEvent
from ._settings import Settings

EventToWrite: TypeAlias = tuple[EntityKey, dict[str, Value], datetime, datetime | None]
ReadResult: TypeAlias = tuple[datetime | None, dict[str, Value] | None]
Progress: TypeAlias = Callable[[int], Any] | None

#: The number of events per write, and so between two progress reports.
BATCH_EVENTS = 5000
#: Feast writes the vectors of a feature service to a view with this prefix, which it never applies.
PRECOMPUTED_PREFIX = "__precomputed__"


# Feast looks for the store in the module of this class.
class StelaOnlineStoreConfig(Settings):
    """The section ``online_store`` of ``feature_store.yaml``."""

    type: Literal["stela.feast.StelaOnlineStore"] = "stela.feast.StelaOnlineStore"


_secrets.mask_in_repr("stela.feast.StelaOnlineStore")


class StelaOnlineStore(OnlineStore):
    """An online store with one database per project, one table per view and one row per event."""

    _versioned_read_supported = True

    @property
    def async_supported(self) -> SupportedAsyncMethods:
        """The feature server awaits reads and writes."""
        return SupportedAsyncMethods(read=True, write=True)

    def online_write_batch(
        self, config: RepoConfig, table: FeatureView, data: list[EventToWrite], progress: Progress
    ) -> None:
        """Store events, in any order. The call is safe to retry after an error."""
        name, is_precomputed = _names.table(config, table), table.name.startswith(PRECOMPUTED_PREFIX)
        if is_precomputed or _names.is_versioned(name):
            with ignoring(TABLE_NOT_FOUND):
                return _write(config, table, data, progress)
            minutes, events = (0, 1) if is_precomputed else config.online_store.limits(table)
            project(config).ensure_table(name, minutes, events)
        _write(config, table, data, progress)

    async def online_write_batch_async(
        self, config: RepoConfig, table: FeatureView, data: list[EventToWrite], progress: Progress
    ) -> None:
        """Store events on a worker thread, because encoding many events would block the event loop."""
        await asyncio.to_thread(self.online_write_batch, config, table, data, progress)

    def online_read(
        self,
        config: RepoConfig,
        table: FeatureView,
        entity_keys: list[EntityKey],
        requested_features: list[str] | None = None,
    ) -> list[ReadResult]:
        """Read the newest event of each entity."""
        keys = [_rows.key(config, entity) for entity in entity_keys]
        name = _names.table(config, table)
        with _ignore_missing_version_table(name):
            rows = project(config).with_table(name, lambda opened: opened.get_all(keys))
            return [_read(row, requested_features) for row in rows]
        return [(None, None)] * len(keys)

    async def online_read_async(
        self,
        config: RepoConfig,
        table: FeatureView,
        entity_keys: list[EntityKey],
        requested_features: list[str] | None = None,
    ) -> list[ReadResult]:
        """The asynchronous form of :meth:`online_read`."""
        keys = [_rows.key(config, entity) for entity in entity_keys]
        name, tables = _names.table(config, table), await project_async(config)
        with _ignore_missing_version_table(name):
            rows = await tables.with_table_async(name, lambda opened: opened.get_all(keys))
            return [_read(row, requested_features) for row in rows]
        return [(None, None)] * len(keys)

    def update(
        self,
        config: RepoConfig,
        tables_to_delete: Sequence[FeatureView],
        tables_to_keep: Sequence[FeatureView],
        entities_to_delete: Sequence[Entity],
        entities_to_keep: Sequence[Entity],
        partial: bool,
    ) -> None:
        """Create and drop the tables of views, and set their retention."""
        # All tags are checked before anything changes.
        kept = {_names.table(config, view): config.online_store.limits(view) for view in tables_to_keep}
        tables = project(config)
        for name, (minutes, events) in kept.items():
            tables.ensure_table(name, minutes, events)
        # A view whose type changes is in both lists, and its table must be kept.
        tables.drop(lambda name: name not in kept and any(_names.belongs_to(name, view) for view in tables_to_delete))

    def teardown(self, config: RepoConfig, tables: Sequence[FeatureView], entities: Sequence[Entity]) -> None:
        """Drop the tables of all views. ``tables`` is ignored, because it lacks stream views and on-demand views."""
        project(config).drop(lambda name: name.startswith(_names.VIEW_PREFIX))
        project(config).drop_database()


def _ignore_missing_version_table(name: str) -> AbstractContextManager[None]:
    """Feast does not pass the number of an unpromoted version to ``update``, so its first write creates its table."""
    return ignoring(TABLE_NOT_FOUND) if _names.is_versioned(name) else ignoring()


def _read(row: dict[str, Any] | None, features: list[str] | None) -> ReadResult:
    if row is None:
        return None, None
    stored = StoredEvent.decode(row["value"])
    return _rows.from_micros(stored.event), stored.values(features)


def _write(config: RepoConfig, view: FeatureView, data: list[EventToWrite], progress: Progress) -> None:
    for first in range(0, len(data), BATCH_EVENTS):
        events = [
            (_rows.key(config, entity), StoredEvent.of(features, event, created))
            for entity, features, event, created in data[first : first + BATCH_EVENTS]
        ]
        project(config).with_table(_names.table(config, view), partial(_put, events))
        if progress:
            progress(len(events))


def _put(events: list[tuple[bytes, StoredEvent]], table: Table) -> None:
    """Store events. A row replaces any row with the same millisecond, so events already superseded are skipped."""
    known: dict[tuple[bytes, int], StoredEvent] = {}
    for row in filter(None, table.get_all({key for key, _ in events})):
        newest = StoredEvent.decode(row["value"])
        known[row["key"], _rows.row_time(newest.event)] = newest
    new: dict[tuple[bytes, int], StoredEvent] = {}
    for key, event in events:
        key_and_time = key, _rows.row_time(event.event)
        if key_and_time not in known or not known[key_and_time].supersedes(event):
            known[key_and_time] = new[key_and_time] = event
    table.put_all({"key": key, "time": time, "value": event.encode()} for (key, time), event in new.items())
