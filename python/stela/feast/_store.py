"""What Feast calls."""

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
from ._project import NO_TABLE, ignoring, project, project_async
from ._rows import Stored
from ._settings import Settings

Written: TypeAlias = tuple[EntityKey, dict[str, Value], datetime, datetime | None]
Read: TypeAlias = tuple[datetime | None, dict[str, Value] | None]
Progress: TypeAlias = Callable[[int], Any] | None

#: How many events are stored between two reports of progress.
BATCH = 5000
#: Feast writes the vectors of a feature service to a view with this prefix, which it never applies.
PRECOMPUTED = "__precomputed__"


# Feast looks for the store in the module of this class.
class StelaOnlineStoreConfig(Settings):
    """The section ``online_store`` of ``feature_store.yaml``."""

    type: Literal["stela.feast.StelaOnlineStore"] = "stela.feast.StelaOnlineStore"


_secrets.mask_in_repr("stela.feast.StelaOnlineStore")


class StelaOnlineStore(OnlineStore):
    """Has a database for each project, a table for each view, and a row for each event."""

    _versioned_read_supported = True

    @property
    def async_supported(self) -> SupportedAsyncMethods:
        """The feature server awaits reads and writes."""
        return SupportedAsyncMethods(read=True, write=True)

    def online_write_batch(
        self, config: RepoConfig, table: FeatureView, data: list[Written], progress: Progress
    ) -> None:
        """Store events, in any order. After an error, the call can be repeated."""
        name, is_precomputed = _names.table(config, table), table.name.startswith(PRECOMPUTED)
        if is_precomputed or _names.is_versioned(name):
            with ignoring(NO_TABLE):
                return _write(config, table, data, progress)
            minutes, events = (0, 1) if is_precomputed else config.online_store.limits(table)
            project(config).ensure(name, minutes, events)
        _write(config, table, data, progress)

    async def online_write_batch_async(
        self, config: RepoConfig, table: FeatureView, data: list[Written], progress: Progress
    ) -> None:
        """The same on a thread, since encoding many events would hold up the reads of the event loop."""
        await asyncio.to_thread(self.online_write_batch, config, table, data, progress)

    def online_read(
        self,
        config: RepoConfig,
        table: FeatureView,
        entity_keys: list[EntityKey],
        requested_features: list[str] | None = None,
    ) -> list[Read]:
        """Read the newest event of each entity."""
        keys = [_rows.key(config, entity) for entity in entity_keys]
        name = _names.table(config, table)
        with _version_may_be_empty(name):
            rows = project(config).use(name, lambda opened: opened.get_all(keys))
            return [_read(row, requested_features) for row in rows]
        return [(None, None)] * len(keys)

    async def online_read_async(
        self,
        config: RepoConfig,
        table: FeatureView,
        entity_keys: list[EntityKey],
        requested_features: list[str] | None = None,
    ) -> list[Read]:
        """The same, to be awaited."""
        keys = [_rows.key(config, entity) for entity in entity_keys]
        name, tables = _names.table(config, table), await project_async(config)
        with _version_may_be_empty(name):
            rows = await tables.use_async(name, lambda opened: opened.get_all(keys))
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
        """Create and drop the tables of views, and set what they keep."""
        # All tags are checked before anything changes.
        kept = {_names.table(config, view): config.online_store.limits(view) for view in tables_to_keep}
        tables = project(config)
        for name, (minutes, events) in kept.items():
            tables.ensure(name, minutes, events)
        # A view that becomes one of another kind is in both lists.
        tables.drop(lambda name: name not in kept and any(_names.is_of(name, view) for view in tables_to_delete))

    def teardown(self, config: RepoConfig, tables: Sequence[FeatureView], entities: Sequence[Entity]) -> None:
        """Drop the tables of all views of the project: ``tables`` lacks stream views and on-demand views."""
        project(config).drop(lambda name: name.startswith(_names.VIEW))
        project(config).drop_database()


def _version_may_be_empty(name: str) -> AbstractContextManager[None]:
    """Feast does not pass the number of an unpromoted version to ``update``, so its first write creates its table."""
    return ignoring(NO_TABLE) if _names.is_versioned(name) else ignoring()


def _read(row: dict[str, Any] | None, features: list[str] | None) -> Read:
    if row is None:
        return None, None
    stored = Stored.decode(row["value"])
    return _rows.moment(stored.event), stored.values(features)


def _write(config: RepoConfig, view: FeatureView, data: list[Written], progress: Progress) -> None:
    for first in range(0, len(data), BATCH):
        events = [
            (_rows.key(config, entity), Stored.of(features, event, created))
            for entity, features, event, created in data[first : first + BATCH]
        ]
        project(config).use(_names.table(config, view), partial(_put, events))
        if progress:
            progress(len(events))


def _put(events: list[tuple[bytes, Stored]], table: Table) -> None:
    """Store events. A row replaces that of its millisecond, so one that would take back what is served is left out."""
    known: dict[tuple[bytes, int], Stored] = {}
    for row in filter(None, table.get_all({key for key, _ in events})):
        newest = Stored.decode(row["value"])
        known[row["key"], _rows.row_time(newest.event)] = newest
    new: dict[tuple[bytes, int], Stored] = {}
    for key, event in events:
        place = key, _rows.row_time(event.event)
        if place not in known or not known[place].is_after(event):
            known[place] = new[place] = event
    table.put_all({"key": key, "time": time, "value": event.encode()} for (key, time), event in new.items())
