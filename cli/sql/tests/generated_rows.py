"""The tables on which Stela is compared with DuckDB.

Finite floating-point values are multiples of 1/4, so their sums are exact in any order.
"""

import math
import random
from collections.abc import Sequence
from datetime import UTC, date, datetime, timedelta
from typing import Any, NamedTuple

import stela

#: The four days of the rows include the start of a week, a month and a year.
START = datetime(2025, 12, 28, 12, tzinfo=UTC)
QUARTER_HOURS = 4 * 24 * 4
#: This key has enough rows for blocks that record their minimum, maximum and sum.
HOT_SENSOR = "roof"

Row = dict[str, Any]


class Column(NamedTuple):
    """The type of a column, and the values from which its rows choose."""

    type: str
    values: Sequence[Any] = ()


class Table(NamedTuple):
    """A table and its rows. Every table has a unique `id`, the key `sensor` and the time `ts`."""

    name: str
    columns: list[str]
    indexes: list[stela.Index]
    rows: list[Row]


COLUMNS = {
    "id": Column("bigint"),
    "ts": Column("timestamp"),
    # These strings include those that have a meaning in keys, filters or patterns.
    "sensor": Column("string", [HOT_SENSOR, "hall", "Hall", "cellar", "a|b", "it's", "küche", "-", "", None]),
    "room": Column("string", ["north", "north|1", "south", "s%", "", None]),
    "note": Column("string", ["ok", "okay", "OK", "o_", "?", "back\\slash", "né", "日本", " ", "", None]),
    "storey": Column("smallint", [-1, 0, 1, 2, None]),
    "device": Column("int", [-(2**31), -7, 0, 1, 2, 3, 2**31 - 1]),
    "amount": Column("int", [*range(-20, 60), *[None] * 10]),
    "counter": Column("bigint", [-(2**53) - 1, -(2**53), -1, 0, 2**31, 2**53, 2**53 + 1, None]),
    "celsius": Column("double", [*(quarters / 4 for quarters in range(-40, 160)), *[None] * 20]),
    "ratio": Column("float", [*(quarters / 4 for quarters in range(-4, 9)), None]),
    "extreme": Column("double", [math.nan, math.inf, -math.inf, -0.0, *[0.0, 1.5, -2.25, 1024.0, None] * 4]),
    "ok": Column("bool", [True, False, None]),
    "due": Column("date", [date(1969, 12, 31), date(1970, 1, 1), date(2024, 2, 29), date(2026, 1, 1), None]),
}


def _table(name: str, names: str, indexes: list[stela.Index], times: list[datetime], hot_rows: int = 0) -> Table:
    rng = random.Random(name)
    columns = names.split()
    rows = [
        {"id": number, "ts": time, **{column: rng.choice(COLUMNS[column].values) for column in columns}}
        for number, time in enumerate(times)
    ]

    for row in rng.sample(rows, hot_rows):
        row["sensor"] = HOT_SENSOR
    return Table(name, ["id", "ts", *columns], indexes, rows)


def _times(count: int, tick: timedelta, *, unique: bool) -> list[datetime]:
    """Returns unordered times, most of which are on the boundary of a bucket or one tick away from it."""
    rng = random.Random(count)
    offsets = [-tick, timedelta(0), tick, timedelta(seconds=421)]
    times = [START + timedelta(minutes=15 * quarter) + offset for quarter in range(QUARTER_HOURS) for offset in offsets]
    return rng.sample(times, count) if unique else rng.choices(times, k=count)


READINGS = _table(
    "readings",
    "sensor room note storey amount counter celsius ratio extreme ok due",
    [stela.Index("sensor", "ts"), stela.Index(["room", "storey"], "ts"), stela.Index("due", "ts")],
    _times(900, timedelta(milliseconds=1), unique=False),
    hot_rows=450,
)
EVENTS = _table(
    "events",
    "sensor device note amount celsius extreme ok",
    [stela.Index("device", "ts", time_unit="us"), stela.Index("sensor", "ts", time_unit="us")],
    _times(150, timedelta(microseconds=1), unique=True),
)
SENSORS = _table(
    "sensors",
    "sensor room storey amount celsius ok",
    [stela.Index("sensor", "ts", time_unit="s")],
    _times(12, timedelta(seconds=1), unique=True),
)
TABLES = [READINGS, EVENTS, SENSORS]
