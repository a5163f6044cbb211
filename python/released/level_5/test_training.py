"""Training sets must have the features that were served.

``STELA_QUERIES`` sets the number of replays, and ``STELA_SEED`` the first random seed.
"""

import math
import os
import random
from datetime import date, datetime, timedelta, timezone
from typing import Any

import pandas as pd
import pytest
from conftest import Cluster, http, ns_client

import stela

pytestmark = pytest.mark.filterwarnings("error::UserWarning")

REPLAYS = int(os.environ.get("STELA_QUERIES", "8"))
SEED = int(os.environ.get("STELA_SEED", "1"))
START = datetime(2026, 3, 1, tzinfo=timezone.utc)
UNITS = ["s", "ms", "us", "ns"]
#: The type of each column that is not a time, and its values other than null.
COLUMNS: dict[str, tuple[str, list[Any]]] = {
    "card": ("string", ["p|q", "-"]),
    "shop": ("smallint", [1, 2]),
    "n": ("int", [-3, 0, 1, 8]),
    "x": ("double", [0.1, 0.7, -2.5, 1e3] * 5 + [math.nan]),
    "f": ("float", [0.1, 4.0]),
    "tag": ("string", ["", "a", "ü"]),
    "ok": ("bool", [True, False]),
    "day": ("date", [date(1969, 1, 1), date(2026, 3, 1)]),
}
OF_ANY_TYPE = ["count", "min", "max", "first", "last", "distinct", "mode", "top2", "bottom2", "frequent2", "lag1"]
OF_NUMBERS = ["sum", "avg", "median", "p90", "stddev", "var_pop", "delta", "increase", "rate", "twa"]
AGGREGATES = [f"{function}({column})" for function in OF_ANY_TYPE for column in [*COLUMNS, "at", "seen"]]
AGGREGATES += [f"{function}({column})" for function in OF_NUMBERS for column in "nxf"]


def create_table(client: stela.Client, name: str, unit: str) -> stela.Table:
    columns = {column: kind for column, (kind, _) in COLUMNS.items()}
    columns |= {"at": "timestamp" if unit == "ms" else "bigint", "seen": "bigint"}
    declared = None if unit == "ms" else unit
    indexes = [
        stela.Index("card", "at", time_unit=declared),
        stela.Index(["shop", "ok"], "at", name="pair", time_unit=declared),
        stela.Index("day", "seen", time_unit="us"),
    ]
    return client.create_table(name, columns, indexes, partitions=2, replicas=1)


def random_events(rng: random.Random) -> list[dict[str, Any]]:
    """Return events in the order of their times. Many share a time, and some are identical."""
    events = []
    time = START
    for _ in range(50):
        time += timedelta(milliseconds=rng.choice([0, 0, 0, 1, 250, 1000]))
        event = {column: rng.choice([*values, None]) for column, (_, values) in COLUMNS.items()}
        events += [event | {"at": time, "seen": time}] * rng.choice([1, 1, 1, 2])
    return events


def random_definition(rng: random.Random, main: str, other: str) -> dict[str, Any]:
    def source(name: str) -> dict[str, Any]:
        return {
            "name": name,
            "table": rng.choice([main, main, other]),
            "index": rng.choice(["card", "pair"]),
            "range": rng.choice([None, "250ms", "1s", "3500ms"]),
            "where": rng.choice([None, None, "n > 0", "x is null or tag = 'a'"]),
        }

    windows = [source(f"w{number}") for number in range(5)]
    for window in windows:
        window["rows"] = rng.choice([1, 2, 7, None if window["range"] else 100])
        window["include_current_time"] = rng.choice([True, True, False, None])
        window["aggregates"] = ["count(*)", *rng.sample(AGGREGATES, 10)]
    lookups = [source(f"l{number}") | {"columns": ["at", "n", "tag"]} for number in range(3)]
    lookups.append(source("latest") | {"table": other, "range": None, "latest": True, "columns": ["at", "n"]})
    time = rng.choice(["at", "when"])
    return {"table": main, "time": time, "current_event": True, "windows": windows, "lookups": lookups}


@pytest.mark.parametrize("seed", range(SEED, SEED + REPLAYS))
def test_training_equals_the_replay_of_serving(client: stela.Client, seed: int) -> None:
    rng = random.Random(seed)
    main = create_table(client, f"replay_{seed}", UNITS[seed % len(UNITS)])
    other = create_table(client, f"replay_other_{seed}", rng.choice(UNITS))
    other.put_all(random_events(rng))
    definition = random_definition(rng, main.name, other.name)
    features = client.features(definition)

    entities = []
    served = []
    for event in random_events(rng):
        entities.append(event | {definition["time"]: event["at"]})
        served.append(features.get(entities[-1]))
        main.put(event)

    expected = stela.Aggregates(served, features.fields.items()).to_pandas()
    frame = pd.DataFrame(entities).sort_values(["n", "tag"], kind="stable")
    for sample in frame, frame[frame["f"] > 1]:
        trained = features.training_set(sample)
        for name, kind in features.fields.items():
            options: dict[str, Any] = {"rtol": 1e-9} if kind == "double" else {"check_exact": True}
            pd.testing.assert_series_equal(
                trained[name].astype(expected[name].dtype), expected[name][sample.index], **options
            )
    client.drop_table(main.name)
    client.drop_table(other.name)


def definition(table: stela.Table, **options: Any) -> dict[str, Any]:
    window = {"name": "w", "range": "1h", "include_current_time": True, "aggregates": ["count(*)", "sum(celsius)"]}
    return {"table": table.name, "current_event": True, "windows": [window | options]}


def tied_events(*values: float) -> pd.DataFrame:
    return pd.DataFrame({"sensor": "roof", "at": START, "celsius": values})


def test_an_event_sees_the_rows_of_its_time_that_preceded_it(client: stela.Client, readings: stela.Table) -> None:
    features = client.features(definition(readings))

    def sums(*values: float) -> list[float]:
        return list(features.training_set(tied_events(*values))["w_sum_celsius"])

    assert sums(1, 10) == [1, 10]
    readings.put_all(tied_events(1, 10, 1, 100))
    assert sums(100, 1, 10, 1) == [112, 1, 11, 12]
    assert sums(10, 10) == [11, 11]
    with pytest.warns(UserWarning, match="entity 2: the event differs from every stored row"):
        assert sums(10, 1000) == [11, 1112]
    with pytest.warns(UserWarning, match="entity 1: the event equals several stored rows"):
        assert sums(1) == [1]
    with pytest.warns(UserWarning, match="at is before when"):
        later = tied_events(10).assign(when=START + timedelta(seconds=1))
        client.features(definition(readings) | {"time": "when"}).training_set(later)


@pytest.mark.parametrize("first_time", [0, 1_790_000_000_000])
def test_equal_times_span_pages(client: stela.Client, readings: stela.Table, first_time: int) -> None:
    frame = pd.DataFrame({"sensor": "roof", "at": [first_time + n // 700 for n in range(2000)], "celsius": range(2000)})
    readings.put_all(frame)
    features = client.features(definition(readings, rows=3))
    for sample in frame[2:], frame[5::600], frame[3:9].astype({"sensor": "category"}):
        assert list(features.training_set(sample)["w_sum_celsius"]) == list(3 * sample["celsius"] - 3)


def test_a_missing_column_of_the_event_is_named(client: stela.Client, readings: stela.Table) -> None:
    frame = tied_events(1).rename(columns={"celsius": "Celsius"})
    with pytest.raises(ValueError, match="column 'celsius': add it, or rename 'Celsius'"):
        client.features(definition(readings)).training_set(frame)
    with pytest.raises(ValueError, match="column 'ok': add it"):
        client.features(definition(readings, where="ok = true")).training_set(tied_events(1))
    without_event = client.features(definition(readings) | {"current_event": False})
    assert list(without_event.training_set(frame)["w_count"]) == [0]


def test_nan_in_an_entity_is_null(client: stela.Client, cluster: Cluster, readings: stela.Table) -> None:
    readings.put({"sensor": "roof", "at": 1, "celsius": 5})
    features = client.features(definition(readings))
    entity = {"sensor": "roof", "at": 2, "celsius": math.nan}
    request = {"definition": definition(readings), "entities": [entity | {"celsius": "NaN"}]}

    assert features.get(entity | {"count": math.nan})["w_sum_celsius"] == 5
    assert http(cluster, "POST", "/features", request)["rows"][0]["w_sum_celsius"] == 5
    assert features.training_set(pd.DataFrame([entity]))["w_sum_celsius"][0] == 5


def test_reference_data_that_was_loaded_later(client: stela.Client, readings: stela.Table) -> None:
    rooms = client.create_table("late_rooms", {"sensor": "string", "room": "string"}, "sensor", partitions=1)
    rooms.put_all([("roof", "old"), ("roof", "new")])
    entity = {"sensor": "roof", "at": datetime(2020, 1, 1, tzinfo=timezone.utc)}

    def features(**options: Any) -> stela.Features:
        lookup = {"name": "in", "table": rooms.name, "columns": ["room"], **options}
        return client.features({"table": readings.name, "current_event": True, "lookups": [lookup]})

    assert features(latest=True).get(entity) == {"in_room": "new"}
    assert list(features(latest=True).training_set(pd.DataFrame([entity]))["in_room"]) == ["new"]
    with pytest.warns(UserWarning, match="lookup 'in' misses rows that were written to table late_rooms"):
        assert features().training_set(pd.DataFrame([entity]))["in_room"].isna().all()
    with pytest.raises(stela.Error, match="'latest' ignores the entity's time"):
        features(latest=True, range="1d")
    with pytest.raises(stela.Error, match="would put later events into a training set"):
        features(latest=True, table=readings.name)
    client.drop_table(rooms.name)


def test_entities_whose_rows_have_expired_are_reported(client: stela.Client, readings: stela.Table) -> None:
    readings.set_ttl(minutes=120)
    now = datetime.now(timezone.utc).replace(microsecond=0)
    times = [now - timedelta(minutes=minutes) for minutes in (30, 90, 150)]
    with pytest.warns(UserWarning, match="entity 2 and 1 more: rows that the features need may have expired"):
        client.features(definition(readings)).training_set(tied_events(1, 2, 3).assign(at=times))


def test_times_that_serving_rounds_up_are_reported(client: stela.Client, readings: stela.Table) -> None:
    event = {"sensor": "roof", "at": START + timedelta(microseconds=700), "celsius": 1}
    readings.put_all([event, event])
    features = client.features(definition(readings))
    frame = pd.DataFrame([event, event])
    with pytest.warns(UserWarning, match="column 'at' is rounded down to ms"):
        features.training_set(frame)
    assert list(features.training_set(frame.assign(at=frame["at"].dt.round("ms")))["w_count"]) == [1, 2]


def test_another_rounded_column_is_named(client: stela.Client) -> None:
    columns = {"sensor": "string", "at": "timestamp", "celsius": "double", "seen": "timestamp"}
    table = client.create_table("rounded", columns, stela.Index("sensor", "at"), partitions=1)
    event = {"sensor": "roof", "at": START, "celsius": 1, "seen": START + timedelta(microseconds=700)}
    table.put(event)
    with pytest.warns(UserWarning, match="the event differs"), pytest.warns(UserWarning, match="'seen' is rounded"):
        client.features(definition(table)).training_set(pd.DataFrame([event]))
    client.drop_table(table.name)


def test_indexes_that_are_not_ordered_by_the_time_of_the_event(client: stela.Client) -> None:
    rng = random.Random(SEED)
    columns = {"sensor": "string", "at": "timestamp", "celsius": "double", "due": "timestamp"}
    indexes = [stela.Index("sensor", time, name=time or "arrival") for time in ("at", "due", None)]
    table = client.create_table("other_orders", columns, indexes, partitions=1)
    lookup = {"name": "any", "table": table.name, "index": "due", "columns": ["celsius"]}
    lookups = [lookup, lookup | {"name": "some", "range": "9ms", "where": "celsius > 0.5"}]
    features = client.features({"table": table.name, "current_event": True, "lookups": lookups})

    future = int(datetime.now(timezone.utc).timestamp() + 600) * 1000
    replayed = []
    for time in range(future, future + 150):
        event = {"sensor": "roof", "at": time, "celsius": rng.random(), "due": time + rng.randrange(-30, 5)}
        replayed.append(event | features.get(event))
        table.put(event)

    served = pd.DataFrame(replayed)
    events = served[list(columns)]
    for step in 1, 7, 70:
        pd.testing.assert_frame_equal(features.training_set(events[::step]), served[::step])
    with pytest.warns(UserWarning, match="ahead of the writer's clock"):
        client.features(definition(table, index="arrival")).training_set(events)

    tied = tied_events(1, 2).assign(due=START)
    table.put_all(tied)
    with pytest.warns(UserWarning, match="ignores another event with the same time"):
        features.training_set(tied)
    client.drop_table(table.name)


def test_a_ttl_by_count_is_reported_once_it_is_used_up(client: stela.Client) -> None:
    columns = {"sensor": "string", "at": "timestamp", "celsius": "double"}
    table = client.create_table("by_count", columns, stela.Index("sensor", "at"), partitions=1, ttl_rows=5)
    events = tied_events(*range(10)).assign(at=pd.date_range(START, periods=10, freq="s"))
    window = client.features(definition(table, rows=3))
    lookups = [{"name": "l", "table": table.name, "columns": ["celsius"]}]
    lookup = client.features({"table": table.name, "lookups": lookups})

    table.put_all(events[:4])
    assert list(window.training_set(events[:4])["w_count"]) == [1, 2, 3, 3]
    table.put_all(events[4:])
    for features, affected in (window, 7), (lookup, 5):
        features.training_set(events[affected:])
        with pytest.warns(UserWarning, match=f"entity 1 and {affected - 1} more: rows .* may have expired"):
            features.training_set(events)
    client.drop_table(table.name)


def test_a_ttl_that_was_shortened_is_reported(client: stela.Client, cluster: Cluster, readings: stela.Table) -> None:
    features = client.features(definition(readings))
    assert "ok" in ns_client(cluster.nameservers, f"setttl {readings.name} absolute 60")
    with pytest.warns(UserWarning, match="may have expired"):
        features.training_set(tied_events(1).assign(at=START.replace(year=2020)))


def test_a_separate_time_needs_the_time_of_the_event(client: stela.Client, readings: stela.Table) -> None:
    features = client.features(definition(readings) | {"time": "when"})
    with pytest.warns(UserWarning, match="add the column 'at'"):
        features.training_set(tied_events(1).rename(columns={"at": "when"}))


def test_keys_that_floats_have_rounded_are_rejected(client: stela.Client) -> None:
    columns = {"sensor": "bigint", "at": "timestamp", "celsius": "double"}
    table = client.create_table("large_keys", columns, stela.Index("sensor", "at"), partitions=1)
    features = client.features(definition(table))
    events = tied_events(1, 2)
    features.training_set(events.assign(sensor=pd.Series([2**53 - 1, None])))
    features.training_set(events.assign(sensor=pd.Series([2**53 + 1, None], dtype="Int64")))
    with pytest.raises(ValueError, match="column 'sensor' has floats that are too large"):
        features.training_set(events.assign(sensor=pd.Series([2**53 + 1, None])))
    client.drop_table(table.name)


def test_the_nulls_of_pandas_are_null_in_serving(client: stela.Client, readings: stela.Table) -> None:
    entity = {"sensor": "roof", "at": START, "celsius": pd.NA, "day": pd.NaT}
    assert client.features(definition(readings)).get(entity) == {"w_count": 1, "w_sum_celsius": None}
