"""Datetimes on a ``bigint`` time column that does not count in ms."""

from collections.abc import Iterator
from datetime import datetime, timedelta, timezone

import pandas
import pytest

import stela

NOON = datetime(2031, 3, 4, 12, tzinfo=timezone.utc)
MINUTE = timedelta(minutes=1)
PER_SECOND = {"s": 1, "ms": 10**3, "us": 10**6, "ns": 10**9}
COLUMNS = {"meter": "string", "at": "bigint", "checked": "timestamp"}


@pytest.fixture
def name(client: stela.Client) -> Iterator[str]:
    yield "meters"
    client.drop_table("meters")


@pytest.mark.parametrize("unit", PER_SECOND)
def test_datetimes_convert_to_the_declared_unit(client: stela.Client, name: str, unit: str) -> None:
    table = client.create_table(name, COLUMNS, stela.Index("meter", "at", time_unit=unit), partitions=1)
    times = [(int(NOON.timestamp()) + 60 * minute) * PER_SECOND[unit] for minute in range(4)]
    table.put_all([("m", times[0], None), {"meter": "m", "at": NOON + MINUTE}])
    table.put_all(pandas.DataFrame({"meter": "m", "at": [NOON + 2 * MINUTE, NOON + 3 * MINUTE]}))
    assert [row["at"] for row in table.scan("m", oldest_first=True)] == times
    assert table.count("m", start=NOON + timedelta(seconds=0.25), end=NOON + 3 * MINUTE) == 2
    assert table.count("m", after=NOON, until=NOON + 3 * MINUTE) == 3
    assert table.get("m", at=NOON + MINUTE) == {"meter": "m", "at": times[1], "checked": None}
    buckets = table.aggregate(start=NOON + MINUTE, every="2m", count=True)
    assert [(row["time"], row["count"]) for row in buckets] == [(NOON, 1), (NOON + 2 * MINUTE, 2)]
    table.delete("m", end=NOON + MINUTE)
    assert table.count("m") == 3


def test_datetimes_are_rejected_if_the_unit_is_undeclared_and_not_ms(client: stela.Client, name: str) -> None:
    table = client.create_table(name, COLUMNS, stela.Index("meter", "at"), partitions=1)
    table.put(("m", int(NOON.timestamp()), None))
    for call in (
        lambda: table.delete("m", end=NOON - MINUTE),
        lambda: table.scan_all(["m"], start=NOON),
        lambda: list(table.stream("m", start=NOON)),
        lambda: table.aggregate(start=NOON, count=True),
        lambda: table.put(("m", NOON, None)),
    ):
        with pytest.raises(stela.Error, match="time_unit"):
            call()
    assert table.count("m") == 1


def test_a_new_index_reports_the_rows_that_it_omits(client: stela.Client, name: str) -> None:
    table = client.create_table(name, COLUMNS, stela.Index("meter", "at"), partitions=1)
    table.put_all([("m", 1, NOON), ("m", 2, None), ("m", 3, None)])
    with pytest.warns(UserWarning, match="omits 2 rows"):
        assert table.add_index(stela.Index("meter", "checked", "by_check")) == 2


def test_an_index_is_still_a_tuple_of_three() -> None:
    index = stela.Index("meter", "at", time_unit="s")._replace(name="by_meter")
    assert (tuple(index), index.time_unit) == (("meter", "at", "by_meter"), "s")
