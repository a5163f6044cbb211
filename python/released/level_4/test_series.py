"""Functions of one key's consecutive values, filled gaps, and bound filter values, on a real cluster."""

from datetime import date, datetime, timedelta, timezone

import pytest
from conftest import Cluster, http

import stela

START = datetime(2026, 3, 1, tzinfo=timezone.utc)


def test_counter_functions_need_one_key_per_group(readings: stela.Table) -> None:
    counters = {"roof": [5, 15, 2, 12], "hall": [0, 3, 6, 9]}
    readings.put_all(
        {"sensor": sensor, "at": START + timedelta(seconds=10 * step), "count": count}
        for sensor, counts in counters.items()
        for step, count in enumerate(counts)
    )
    found = readings.aggregate(by="sensor", delta="count", increase="count", rate="count", twa="count")
    assert [list(row.values())[:5] for row in found] == [["hall", 9, 9, 0.3, 4.5], ["roof", 7, 22, 22 / 30, 8.5]]
    with pytest.raises(stela.Error, match="rate compares the rows of one key: select one key, or add by=sensor"):
        readings.aggregate(rate="count")


def test_large_counters_keep_their_small_steps(client: stela.Client, cluster: Cluster) -> None:
    table = client.create_table(
        "large_counter", {"mode": "string", "at": "timestamp", "n": "bigint"}, stela.Index("mode", "at")
    )
    table.put_all(("n", START + timedelta(seconds=step), 2**60 + step**2) for step in range(3))
    [found] = table.aggregate("n", every="1d", fill=0.5, count=True, delta="n", rate="n")
    assert (found["delta_n"], found["rate_n"]) == (4, 2)
    # As in released versions, a column that is named like a new function selects a key.
    assert http(cluster, "GET", "/tables/large_counter/rows?mode=n&count=true")["rows"][0]["count"] == 3
    client.drop_table(table.name)


def test_rate_is_per_second_in_any_time_unit(client: stela.Client) -> None:
    index = stela.Index("key", "ns", time_unit="ns")
    table = client.create_table("rate_in_ns", {"key": "string", "ns": "bigint", "n": "int"}, index)
    table.put_all({"key": "k", "ns": START + timedelta(seconds=n), "n": 5 * n} for n in range(3))
    assert table.aggregate("k", rate="n")[0]["rate_n"] == 5
    client.drop_table(table.name)


def test_an_integer_is_filled_with_a_float_that_has_no_fraction(readings: stela.Table) -> None:
    readings.put_all({"sensor": "roof", "at": START + timedelta(days=n), "count": 1} for n in (0, 2))
    found = readings.aggregate("roof", every="1d", offset="0s", fill=0.0, sum="count")
    assert [row["sum_count"] for row in found] == [1, 0, 1]


@pytest.mark.parametrize(("fill", "middle"), [(True, None), ("previous", 1), ("linear", 2), (0, 0), (-1.5, -1.5)])
def test_gaps_are_filled(readings: stela.Table, fill: bool | str | float, middle: float | None) -> None:
    readings.put_all({"sensor": "roof", "at": START + timedelta(days=n), "celsius": n + 1} for n in (0, 2))
    found = readings.aggregate("roof", every="1d", origin=START - timedelta(hours=6), fill=fill, avg="celsius")
    assert [(row["time"].hour, row["avg_celsius"]) for row in found] == [(18, 1), (18, middle), (18, 3)]


def test_bound_values_are_never_filter_syntax(readings: stela.Table, cluster: Cluster) -> None:
    hostile = "x' or sensor != '"
    row = {"at": START, "celsius": 0.1, "ok": True, "day": date(2026, 3, 1)}
    readings.put_all({"sensor": sensor, **row} for sensor in (hostile, "roof"))
    where = stela.bind("sensor = ? and at = ? and celsius = ? and ok = ? and day = ?", hostile, *row.values())
    assert [found["sensor"] for found in readings.rows(where=where)] == [hostile]
    with pytest.raises(ValueError, match="one value for each"):
        stela.bind("sensor = ?")
    with pytest.raises(ValueError, match="is null"):
        stela.bind("sensor = ?", None)
    for value, count in [("roof", 1), ("x'+or+sensor!='", 0)]:
        path = f"/tables/{readings.name}/count?sensor=roof&where=sensor%3D?&param={value}"
        assert http(cluster, "GET", path)["count"] == count
