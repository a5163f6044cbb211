"""The events that Feast serves and that the history returns."""

import asyncio
from datetime import datetime, timedelta, timezone

import pandas
import pytest
from feast import Entity, ValueType, types
from feast.protos.feast.types.EntityKey_pb2 import EntityKey
from feast.protos.feast.types.Value_pb2 import Value

import stela
from feast_tests.repository import DRIVER, HOUR, MICROSECOND, NOW, Repository, event, served, trips, write
from stela.feast import Event, StelaOnlineStore, history


def test_late_and_repeated_materialization(repository: Repository) -> None:
    pandas.DataFrame([event(1, NOW - 3 * HOUR), event(2, NOW - HOUR)]).to_parquet(repository.path / "source.parquet")
    store = repository.applied()
    for end in (NOW, NOW - 2 * HOUR, NOW - 2 * HOUR):
        store.materialize(end - 2 * HOUR, end)
        assert served(store) == 2
    assert trips(store) == [2, 1]
    write(store, event(3, NOW - HOUR, created=NOW + HOUR))
    store.materialize(NOW - 2 * HOUR, NOW)
    assert trips(store) == [3, 1], "a correction must not be reverted"


def test_events_of_one_millisecond(repository: Repository) -> None:
    store, at = repository.applied(), NOW + 700 * MICROSECOND
    write(store, event(1, at, created=NOW + HOUR), event(2, at), event(3, at - MICROSECOND))
    write(store, event(4, NOW, created=NOW + 2 * HOUR))
    assert history(store, "stats", [{"driver_id": 1}]) == [[Event(at, NOW + HOUR, {"trips": 1})]]
    write(store, event(5, at, created=pandas.NaT))
    assert history(store, "stats", [{"driver_id": 1}]) == [[Event(at, None, {"trips": 5})]]


def test_event_times_outside_the_range_of_row_times(repository: Repository) -> None:
    store = repository.applied()
    for day in ((1969, 7, 20), (1970, 1, 1), (1970, 2, 1), (9999, 12, 31)):
        at = datetime(*day, tzinfo=timezone.utc)
        write(store, event(1, None) | {"at": pandas.Timestamp(at).as_unit("us").to_datetime64()})
        assert history(store, "stats", [{"driver_id": 1}])[0][0].event_timestamp == at
    with pytest.raises(ValueError, match="no event timestamp"):
        write(store, event(1), event(2, None))


def test_many_entities_are_read_in_request_order(repository: Repository) -> None:
    config, view, online, progress = repository.applied().config, repository.view(), StelaOnlineStore(), []
    keys = [EntityKey(join_keys=["driver_id"], entity_values=[Value(int64_val=n)]) for n in range(5002)]
    at = NOW.astimezone(timezone(timedelta(hours=9))) + MICROSECOND
    data = [(key, {"trips": key.entity_values[0], "other": Value()}, at, None) for key in keys[1:]]
    asyncio.run(online.online_write_batch_async(config, view, data, progress.append))
    assert progress == [5000, 1]
    expected = [(None, None)] + [(at, {"trips": Value(int64_val=n)}) for n in range(1, 5002)]
    assert online.online_read(config, view, keys, ["trips", "absent"]) == expected
    assert asyncio.run(online.online_read_async(config, view, keys[::-1], ["trips"])) == expected[::-1]
    assert online.online_read(config, view, keys[1:2]) == [(at, data[0][1])]
    assert online.online_read(config, view, []) == []


def test_types_of_features(repository: Repository) -> None:
    features = {
        "trips": (types.Int64, 2**63 - 1),
        "key": (types.Bytes, b"\0\xff"),
        "time": (types.UnixTimestamp, NOW),
        "km / h": (types.Array(types.Float32), [0.5, 1.5]),
        "empty": (types.String, ""),
        "null": (types.Float64, None),
        "car": (types.Map, {"seats": 4}),
    }
    store, values = repository.store(), {name: value for name, (_, value) in features.items()}
    store.apply([DRIVER, repository.view(features={name: kind for name, (kind, _) in features.items()})])
    write(store, event(**values))
    assert {name: served(store, feature=name) for name in features} == values
    assert history(store, "stats", [{"driver_id": 1}])[0][0].features == values
    assert history(store, "stats", [{"driver_id": 1}], features=["empty"])[0][0].features == {"empty": ""}


def test_ranges_of_the_history(repository: Repository) -> None:
    store, at = repository.applied(), NOW + 500 * MICROSECOND
    write(store, *(event(n, at + n * HOUR) for n in (2, 0, 3, 1)))
    assert trips(store, limit=2) == [3, 2]
    assert trips(store, start=at + HOUR, end=at + 3 * HOUR) == [2, 1]
    assert trips(store, start=at + HOUR + MICROSECOND, end=at + 3 * HOUR + MICROSECOND) == [3, 2]
    assert trips(store, end=at.replace(tzinfo=None) + 2 * HOUR, limit=1) == [1]
    assert trips(store, start=at, end=at) == []


def test_history_with_two_entities_and_with_none(repository: Repository) -> None:
    store, city = repository.store(), Entity(name="city", value_type=ValueType.INT64)
    store.apply([DRIVER, city, repository.view(entities=[DRIVER, city]), repository.view("all", entities=[])])
    write(store, event(7, city=2))
    found = history(store, "stats", [{"city": 1, "driver_id": 2}, {"city": 2, "driver_id": 1}])
    assert found == [[], [Event(NOW, NOW, {"trips": 7})]]
    pandas.DataFrame([event(8)]).to_parquet(repository.path / "source.parquet")
    store.materialize(NOW - HOUR, NOW + HOUR, ["all"])
    assert history(store, "all", [{}]) == [[Event(NOW, NOW, {"trips": 8})]]


def test_invalid_history_arguments(repository: Repository) -> None:
    store = repository.applied()
    for invalid, message in (
        ({"features": ["trip"]}, "no feature trip: it has trips"),
        ({"features": "trips"}, "features must be a list"),
        ({"entity_rows": [{"driver": 1}]}, "needs the join key driver_id"),
        ({"entity_rows": {"driver_id": 1}}, "entity_rows must be a list"),
        ({"limit": 0}, "at least 1"),
        ({"start": NOW, "end": NOW - HOUR}, "swap them"),
    ):
        with pytest.raises((TypeError, ValueError), match=message):
            history(store, "stats", **{"entity_rows": [{"driver_id": 1}]} | invalid)


def test_the_storage_format_is_stable(repository: Repository) -> None:
    store, at = repository.applied(), datetime(2026, 1, 1, tzinfo=timezone.utc)
    write(store, event(7, at, created=pandas.NaT))
    table = stela.connect(repository.nameservers).table("view_stats", db=f"feast_{repository.project}")
    key = b"\1\0\0\0\2\0\0\0\t\0\0\0driver_id\4\0\0\0\x08\0\0\0\1\0\0\0\0\0\0\0"
    value = bytes.fromhex("01 0040204648470600 0000000000000080") + b"\n\x0b\n\5trips\x12\2\x20\7"
    assert list(table.rows()) == [{"key": key, "time": at, "value": value}]
    table.put({"key": key, "time": at, "value": b"\2" + value[1:]})
    with pytest.raises(ValueError, match="upgrade stela"):
        served(store)
