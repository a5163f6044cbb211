"""A Feast repository about the trips of drivers, on local files."""

from collections.abc import Callable
from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import Any, NamedTuple

import pandas
import yaml
from feast import Entity, FeatureStore, FeatureView, Field, FileSource, PushSource, ValueType
from feast.types import Int64

import stela
from harness import wait_until
from stela.feast import history

NOW = datetime.now(timezone.utc).replace(microsecond=0)
HOUR, MICROSECOND = timedelta(hours=1), timedelta(microseconds=1)
DRIVER = Entity(name="driver", join_keys=["driver_id"], value_type=ValueType.INT64)


class Repository(NamedTuple):
    """A directory with a project."""

    path: Path
    project: str
    nameservers: str

    def store(self, *, versions: bool = False, **settings: Any) -> FeatureStore:
        """Write ``feature_store.yaml``, and open it."""
        defaults = {
            "type": "stela.feast.StelaOnlineStore",
            "nameservers": self.nameservers,
            "partitions": 2,
            "timeout": 120,
        }
        registry = {"path": "registry.db", "enable_online_feature_view_versioning": versions}
        config = {
            "project": self.project,
            "provider": "local",
            "registry": registry,
            "online_store": defaults | settings,
        }
        (self.path / "feature_store.yaml").write_text(yaml.dump(config))
        return FeatureStore(str(self.path))

    def view(self, name: str = "stats", features: dict[str, Any] | None = None, **more: Any) -> FeatureView:
        """Define a view of ``source.parquet`` that also accepts pushed events."""
        path = str(self.path / "source.parquet")
        file = FileSource(name="file", path=path, timestamp_field="at", created_timestamp_column="created")
        more = {"entities": [DRIVER], "source": PushSource(name="pushed", batch_source=file)} | more
        types = {entity.join_key: Int64 for entity in more["entities"]} | (features or {"trips": Int64})
        return FeatureView(name=name, schema=[Field(name=name, dtype=kind) for name, kind in types.items()], **more)

    def applied(self, **settings: Any) -> FeatureStore:
        """Open the store and apply the view ``stats``."""
        store = self.store(**settings)
        store.apply([DRIVER, self.view()])
        return store

    def tables(self) -> list[str]:
        """List the tables of the project in Stela."""
        return sorted(stela.connect(self.nameservers).tables(db=f"feast_{self.project}"))


def event(trips: int, at: datetime | None = NOW, **more: Any) -> dict[str, Any]:
    return {"driver_id": 1, "trips": trips, "at": at, "created": NOW} | more


def write(store: FeatureStore, *events: dict[str, Any], view: str = "stats") -> None:
    store.write_to_online_store(view, pandas.DataFrame(events))


def served(store: FeatureStore, view: str = "stats", feature: str = "trips", driver: int = 1) -> Any:
    return store.get_online_features([f"{view}:{feature}"], [{"driver_id": driver}]).to_dict()[feature][0]


def trips(store: FeatureStore, view: str = "stats", **arguments: Any) -> list[int]:
    return [one.features["trips"] for one in history(store, view, [{"driver_id": 1}], **arguments)[0]]


def until(predicate: Callable[[], object]) -> None:
    wait_until("the predicate holds", predicate, timeout_seconds=180)
