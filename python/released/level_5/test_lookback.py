"""Counters and filled gaps that continue from earlier buckets, and from the rows before the range."""

import itertools
import random
from datetime import datetime, timedelta, timezone
from typing import Any

import pytest
from conftest import Cluster, http, ns_client

import stela

START = datetime(2026, 3, 1, tzinfo=timezone.utc)
MINUTE = timedelta(minutes=1)
HOUR = timedelta(hours=1)


def test_hourly_increases_add_up_to_the_day(readings: stela.Table, cluster: Cluster) -> None:
    readings.put_all({"sensor": "meter", "at": START + 15 * n * MINUTE, "count": 100 + n} for n in range(-9, 96))

    def increases(**options: Any) -> list[float]:
        return [row["increase_count"] for row in readings.aggregate("meter", start=START, increase="count", **options)]

    assert increases(every="1h") == [3] * 24
    assert increases(every="1h", lookback="15m") == [4] * 24
    assert increases(every="1h", lookback="14m") == [3] + [4] * 23
    assert increases(every="1h", window="3h", lookback=True) == [4, 8] + [12] * 22
    assert increases(lookback=True) == [96]
    with pytest.raises(stela.Error, match="lookback=1mo must be true, false or a fixed length"):
        increases(lookback="1mo")

    options = ["key=meter", f"start={int(START.timestamp()) * 1000}", "increase=count", "lookback=1d"]
    assert http(cluster, "GET", f"/tables/{readings.name}/rows?{'&'.join(options)}")["rows"][0]["increase_count"] == 96
    assert "96" in ns_client(cluster.nameservers, f"agg {readings.name} {' '.join(options)}").split()


def test_a_silent_sensor_keeps_its_previous_value(readings: stela.Table) -> None:
    readings.put({"sensor": "attic", "at": START - 9000 * HOUR, "celsius": 1})
    readings.put_all({"sensor": "roof", "at": START + n * HOUR, "celsius": 5 + n} for n in (-2, 1))

    def filled(**options: Any) -> list[float | None]:
        rows = readings.aggregate(by="sensor", start=START, end=START + 2 * HOUR, every="1h", avg="celsius", **options)
        return [row["avg_celsius"] for row in rows]

    assert filled(fill="previous") == [None, 6]
    assert filled(fill="previous", lookback="1d") == [3, 6]
    assert filled(fill="previous", lookback=True) == [1, 1, 3, 6]
    assert filled(fill="linear", lookback=True) == [5, 6]


@pytest.mark.parametrize("unit", ["s", "ms", "ns"])
def test_results_do_not_depend_on_the_start(client: stela.Client, unit: str) -> None:
    rng = random.Random(unit)
    columns = {"key": "string", "at": "bigint", "n": "int", "rare": "int"}
    table = client.create_table(f"lookback_{unit}", columns, stela.Index("key", "at", time_unit=unit), partitions=2)
    minutes = [0, 1, *sorted(rng.sample(range(2, 6000), 120))]
    rows = [
        ("ab"[number % 2], START + minute * MINUTE, rng.randrange(50), rng.choice([number, *[None] * 9]))
        for number, minute in enumerate(minutes)
    ]
    table.put_all(rows)
    common: dict[str, Any] = {"every": "1h", "end": START + 100 * HOUR, "lookback": True}
    functions: dict[str, Any] = {"count": True, "avg": "rare", "top2": "n", "lag1": "n", "median": "n"}
    selections: list[dict[str, Any]] = [{}, {"key": "a", "rate": "n", "twa": "n"}, {"by": "key", "delta": "rare"}]

    for selection, fill in itertools.product(selections, ["previous", "linear", True]):
        whole = table.aggregate(start=START, fill=fill, **common, **functions, **selection)
        for start in (START + hours * HOUR for hours in rng.sample(range(80), 4)):
            found = table.aggregate(start=start, fill=fill, **common, **functions, **selection)
            assert found == [row for row in whole if row["time"] >= start]

    # A start within a bucket loses no step either.
    pairs = itertools.pairwise(rows[::2])
    steps = [(at, new - old if new >= old else new) for (_, _, old, _), (_, at, new, _) in pairs]
    for start in (START + minute * MINUTE for minute in rng.sample(range(1, 6000), 5)):
        found = table.aggregate("a", start=start, increase="n", **common)
        assert sum(row["increase_n"] for row in found) == sum(step for at, step in steps if at >= start)
    client.drop_table(table.name)


def test_a_range_without_rows(readings: stela.Table) -> None:
    readings.put_all({"sensor": "roof", "at": START - n * HOUR, "count": 100 - n} for n in range(1, 50))
    common: dict[str, Any] = {"start": START, "fill": "previous", "lookback": True}

    [without_end] = readings.aggregate("roof", every="1h", last="count", **common)
    assert without_end == {"time": START, "last_count": 99}
    [without_buckets] = readings.aggregate("roof", last="count", sum="count", increase="count", **common)
    assert without_buckets == without_end | {"sum_count": None, "increase_count": None}
    [without_values] = readings.aggregate(by="sensor", every="1h", twa="celsius", rate="celsius", **common)
    assert without_values["sensor"] == "roof"


def test_the_search_of_a_key_skips_silence_and_nulls(readings: stela.Table) -> None:
    for sensor, last in ("attic", START - 9000 * HOUR), ("roof", START):
        readings.put_all({"sensor": sensor, "at": last - n * MINUTE, "count": n} for n in range(1, 200))
        readings.put_all({"sensor": sensor, "at": last - 500 * HOUR + n * MINUTE, "celsius": n} for n in (1, 3))
    query: dict[str, Any] = {"by": "sensor", "start": START, "every": "1h", "fill": "previous", "lookback": True}
    query |= {"last": "count", "avg": "celsius", "max": "short"}

    expected = readings.aggregate(**query)
    assert [(row["last_count"], row["avg_celsius"]) for row in expected] == [(1, 2)] * 2
    for keys in ["roof", "attic", "none"], ["roof", "attic", "roof"]:
        assert readings.aggregate(keys=keys, **query) == expected
