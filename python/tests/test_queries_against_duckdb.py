"""Compares the results of random queries over random rows with those of DuckDB.

``STELA_QUERIES`` sets the number of queries, and ``STELA_SEED`` the random seed.
"""

import math
import os
import random
from datetime import date, datetime, timedelta, timezone
from typing import Any

import duckdb
import pyarrow

import stela

QUERIES = int(os.environ.get("STELA_QUERIES", os.environ.get("STELA_QUESTIONS", "120")))
SEED = int(os.environ.get("STELA_SEED", "1"))
ROWS = 4000
EXACT_VALUES = 2000
BEGIN = datetime(2025, 9, 20, tzinfo=timezone.utc)
SECONDS = 220 * 86_400
SENSORS = ["roof", "cellar", "a|b", "-"]
ZONES = ["UTC", "Europe/Vienna", "America/New_York", "Asia/Kathmandu", "Australia/Lord_Howe"]
NUMBERS = {"small": "smallint", "whole": "int", "large": "bigint", "short": "float", "exact": "double"}
VALUES = {**NUMBERS, "ok": "bool", "note": "string", "day": "date", "seen": "timestamp"}
#: For each unit: the bucket lengths to test, the unit's name in SQL, and the origin of the buckets.
UNITS = {
    "m": ([45], "minutes", None),
    "h": ([1, 6, 31], "hours", None),
    "d": ([1, 3], "days", "1970-01-01"),
    "w": ([1], "weeks", "1970-01-05"),
    "mo": ([1, 3], "months", "2000-01-01"),
    "y": ([1], "years", "2000-01-01"),
}
PERCENTILES = {"median": 0.5, "p5": 0.05, "p99_9": 0.999}
SPREADS = ["variance", "stddev", "var_pop", "stddev_pop"]
FUNCTION_SQL = {
    "first": "arg_min(r.{0}, moment)",
    "last": "arg_max(r.{0}, moment)",
    "distinct": "count(distinct r.{0})",
    "top1": "max(r.{0})",
    "lag2": "list(r.{0} order by moment desc)[3]",
}


def random_value(column: str, rng: random.Random) -> Any:
    return {
        "small": lambda: rng.randrange(-3, 4),
        "whole": lambda: rng.randrange(-(2**31), 2**31),
        "large": lambda: rng.randrange(-(2**50), 2**50),
        "short": lambda: rng.randrange(-400, 400) / 8,
        "exact": lambda: rng.lognormvariate(0, 3),
        "ok": lambda: rng.random() < 0.5,
        "note": lambda: "".join(rng.choices("aB_é' ", k=rng.randrange(4))),
        "day": lambda: date(1969, 12, 1) + timedelta(days=rng.randrange(90)),
        "seen": lambda: BEGIN + timedelta(milliseconds=rng.randrange(10**6)),
    }[column]()


def literal(value: Any) -> str:
    """Quote a value. Both databases convert a quoted literal to the type of the column."""
    text = value.isoformat() if isinstance(value, date) else str(value)
    return "'" + text.replace("'", "''") + "'"


def random_filter(rng: random.Random, depth: int = 2) -> str:
    if depth and rng.random() < 0.4:
        return f"({random_filter(rng, depth - 1)} {rng.choice(['and', 'or'])} {random_filter(rng, depth - 1)})"
    if depth and rng.random() < 0.2:
        return f"not {random_filter(rng, depth - 1)}"
    column = rng.choice(list(VALUES))
    some = [literal(random_value(column, rng)) for _ in range(3)]
    tests = [f"{column} {operator} {some[0]}" for operator in ("=", "!=", "<", "<=", ">", ">=")]
    tests += [f"{column} {test}" for no in ("", "not") for test in (f"is {no} null", f"{no} in ({', '.join(some)})")]
    tests += [f"{column} {no} between {some[0]} and {some[1]}" for no in ("", "not")]
    return rng.choice([*tests, "note like 'a%'", "note like 'é''%'", "note not like 'é%'"])


def random_buckets(rng: random.Random) -> tuple[dict[str, Any], str, str]:
    """Return query parameters, the SQL for the bucket of a row, and the SQL for the first bucket of its window."""
    zone, unit = rng.choice(ZONES), rng.choice(list(UNITS))
    lengths, name, origin = UNITS[unit]
    length, window = rng.choice(lengths), rng.choice([1, 1, 1, 4])
    if window > 1 and not origin and zone != "UTC":
        zone = "Asia/Kathmandu"  # SQL has no such rule for windows of hours around a clock change
    parameters = {
        "every": f"{length}{unit}",
        "zone": zone,
        "window": f"{length * window}{unit}" if window > 1 else None,
    }
    local, back = f"timezone('{zone}', moment)", f"interval {length * (window - 1)} {name}"
    # Shifts of whole hours from 5:00 keep these boundaries out of the hours that clocks skip or repeat.
    if (unit, length) in {("h", 6), ("d", 1), ("d", 3), ("w", 1), ("mo", 3)} and rng.random() < 0.5:
        shift = rng.choice([0, 5, -1])
        parameters |= {"offset": f"{shift}h"} if shift else {"wall_clock": True}
        if rng.random() < 0.5:
            origin = parameters["origin"] = "2024-02-01"
        shifted = f"{local} - interval ({shift}) hours"
        start = f"time_bucket(interval {length} {name}, {shifted}, timestamp '{origin or BEGIN.date()}')"
        return parameters, *(
            f"timezone('{zone}', {at} + interval ({shift}) hours)" for at in (start, f"{start} - {back}")
        )
    if origin:
        first = f"time_bucket(interval {length} {name}, {local}, timestamp '{origin}')"
        return parameters, f"timezone('{zone}', {first})", f"timezone('{zone}', {first} - {back})"
    midnight = "to_timestamp(0)" if length == 31 else f"timezone('{zone}', date_trunc('day', {local})::timestamp)"
    first = f"time_bucket(interval {length} {name}, moment, {midnight})"
    return parameters, first, f"{first} - {back}"


def function_sql(function: str, column: str) -> str:
    if function in PERCENTILES:
        return f"quantile_cont(r.{column}::double, {PERCENTILES[function]})"
    return FUNCTION_SQL.get(function, function + "(r.{0})").format(column)


def random_query(rng: random.Random) -> tuple[dict[str, Any], str]:
    """Return the same query as Stela parameters and as SQL."""
    parameters: dict[str, Any] = {"count": True}
    where, bucket, first = ["true"], "to_timestamp(0)", "to_timestamp(0)"
    if rng.random() < 0.6:
        parameters["keys"] = rng.choices(SENSORS, k=rng.randint(1, 3))
        where.append(f"sensor in ({', '.join(map(literal, parameters['keys']))})")
    if rng.random() < 0.5:
        parameters["start"], parameters["end"] = (
            BEGIN + timedelta(seconds=s) for s in sorted(rng.sample(range(SECONDS), 2))
        )
        where.append(f"moment >= {literal(parameters['start'])} and moment < {literal(parameters['end'])}")
        bucket = first = f"timestamptz {literal(parameters['start'])}"
    if rng.random() < 0.5:
        parameters["where"] = random_filter(rng)
        where.append(parameters["where"])
    if rng.random() < 0.7:
        more, bucket, first = random_buckets(rng)
        parameters |= more
    groups = parameters["by"] = rng.sample(["sensor", "ok", "small"], rng.choice([0, 0, 1, 2]))
    fields = [f"b.{column}" for column in groups] + ['b."time"', "count(r.moment) as count"]
    for function in rng.sample(["sum", "avg", "min", "max", *FUNCTION_SQL, *PERCENTILES, *SPREADS], 5):
        column = parameters[function] = rng.choice(
            list(NUMBERS if function in ("sum", "avg", *PERCENTILES, *SPREADS) else VALUES)
        )
        fields.append(f"{function_sql(function, column)} as {function}_{column}")
    # Without groups and buckets there is one result row, even if no rows match.
    source = "from r" if groups or "every" in parameters else ""
    same = "".join(f" and r.{column} is not distinct from b.{column}" for column in groups)
    return (
        parameters,
        f"""with r as (select *, {bucket} as bucket from readings where {" and ".join(where)}),
        b as (select distinct {bucket} as "time", {first} as since, {", ".join(groups)} {source})
        select {", ".join(fields)} from b left join r on r.bucket between b.since and b."time" {same}
        group by all order by all""",
    )


def agrees(field: str, found: Any, expected: dict[str, Any]) -> bool:
    function, exact = field.rpartition("_")[0], expected[field]
    if exact is None or found is None:
        return exact is found
    if function == "distinct" and exact > EXACT_VALUES:
        return math.isclose(found, exact, rel_tol=0.03)
    if function in PERCENTILES and expected["count"] > EXACT_VALUES:
        return math.isclose(found, exact, rel_tol=0.001001)
    if isinstance(exact, float) and function in ("sum", "avg", *PERCENTILES, *SPREADS):
        return math.isclose(found, exact, rel_tol=1e-9, abs_tol=1e-12)
    return found == exact


def test_results_match_duckdb(client: stela.Client) -> None:
    rng = random.Random(SEED)
    rows = [
        {"sensor": rng.choice(SENSORS), "moment": BEGIN + timedelta(seconds=second)}
        | {column: random_value(column, rng) if rng.random() < 0.85 else None for column in VALUES}
        for second in rng.sample(range(SECONDS), ROWS)
    ]
    columns = {"sensor": "string", "moment": "timestamp", **VALUES}
    table = client.create_table("against_duckdb", columns, stela.Index("sensor", "moment"), partitions=3)
    table.put_all(rows)
    peer = duckdb.connect()
    peer.execute("set TimeZone = 'UTC'; set threads = 1")
    peer.from_arrow(pyarrow.Table.from_pylist(rows)).create("readings")
    for _ in range(QUERIES):
        parameters, sql = random_query(rng)
        found, expected = table.aggregate(**parameters), pyarrow.table(peer.sql(sql)).to_pylist()
        assert len(found) == len(expected), parameters
        for one, other in zip(found, expected, strict=True):
            assert one.keys() == other.keys() and all(agrees(f, one[f], other) for f in one), (parameters, one, other)
        where, sensor = random_filter(rng), rng.choice(SENSORS)
        sql = f"from readings where sensor = {literal(sensor)} and {where} order by moment desc"
        matching = pyarrow.table(peer.sql(sql))
        assert table.scan(sensor, where=where, limit=20) == matching.slice(0, 20).to_pylist(), where
        assert table.count(sensor, where=where) == len(matching), where
    client.drop_table(table.name)
