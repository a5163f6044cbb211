"""Generated questions about generated rows have the answers that DuckDB gives.

``STELA_QUESTIONS`` says how many are asked, and ``STELA_SEED`` which ones.
"""

import math
import os
import random
from datetime import date, datetime, timedelta, timezone
from typing import Any

import duckdb
import pyarrow

import stela

QUESTIONS = int(os.environ.get("STELA_QUESTIONS", "120"))
SEED = int(os.environ.get("STELA_SEED", "1"))
ROWS = 4000
EXACT_VALUES = 2000
BEGIN = datetime(2025, 9, 20, tzinfo=timezone.utc)
SECONDS = 220 * 86_400
SENSORS = ["roof", "cellar", "a|b", "-"]
ZONES = ["UTC", "Europe/Vienna", "America/New_York", "Asia/Kathmandu", "Australia/Lord_Howe"]
NUMBERS = {"small": "smallint", "whole": "int", "large": "bigint", "short": "float", "exact": "double"}
VALUES = {**NUMBERS, "ok": "bool", "note": "string", "day": "date", "seen": "timestamp"}
#: Each unit with the lengths that are asked for, its name in SQL, and a time at which a bucket begins.
UNITS = {
    "m": ([45], "minutes", None),
    "h": ([1, 6, 31], "hours", None),
    "d": ([1, 3], "days", "1970-01-01"),
    "w": ([1], "weeks", "1970-01-05"),
    "mo": ([1, 3], "months", "2000-01-01"),
    "y": ([1], "years", "2000-01-01"),
}
PERCENTILES = {"median": 0.5, "p5": 0.05, "p99_9": 0.999}


def value(column: str, by: random.Random) -> Any:
    return {
        "small": lambda: by.randrange(-3, 4),
        "whole": lambda: by.randrange(-(2**31), 2**31),
        "large": lambda: by.randrange(-(2**50), 2**50),
        "short": lambda: by.randrange(-400, 400) / 8,
        "exact": lambda: by.lognormvariate(0, 3),
        "ok": lambda: by.random() < 0.5,
        "note": lambda: "".join(by.choices("aB_é' ", k=by.randrange(4))),
        "day": lambda: date(1969, 12, 1) + timedelta(days=by.randrange(90)),
        "seen": lambda: BEGIN + timedelta(milliseconds=by.randrange(10**6)),
    }[column]()


def literal(value: Any) -> str:
    """In quotes, both read it as a value of the column's type."""
    text = value.isoformat() if isinstance(value, date) else str(value)
    return "'" + text.replace("'", "''") + "'"


def condition(by: random.Random, depth: int = 2) -> str:
    if depth and by.random() < 0.4:
        return f"({condition(by, depth - 1)} {by.choice(['and', 'or'])} {condition(by, depth - 1)})"
    column = by.choice(list(VALUES))
    some = [literal(value(column, by)) for _ in range(3)]
    tests = [f"{column} {sign} {some[0]}" for sign in ("=", "!=", "<", "<=", ">", ">=")]
    tests += [f"{column} {test}" for no in ("", "not") for test in (f"is {no} null", f"{no} in ({', '.join(some)})")]
    return by.choice([*tests, "note like 'a%'", "note like 'é''%'"])


def buckets(by: random.Random) -> tuple[dict[str, Any], str, str]:
    """Words of a question, the SQL for the bucket of a row, and that for the first bucket of its window."""
    zone, unit = by.choice(ZONES), by.choice(list(UNITS))
    lengths, name, origin = UNITS[unit]
    length, window = by.choice(lengths), by.choice([1, 1, 1, 4])
    if window > 1 and not origin and zone != "UTC":
        zone = "Asia/Kathmandu"  # SQL has no such rule for windows of hours around a clock change
    words = {"every": f"{length}{unit}", "zone": zone, "window": f"{length * window}{unit}" if window > 1 else None}
    local, back = f"timezone('{zone}', moment)", f"interval {length * (window - 1)} {name}"
    if origin:
        first = f"time_bucket(interval {length} {name}, {local}, timestamp '{origin}')"
        return words, f"timezone('{zone}', {first})", f"timezone('{zone}', {first} - {back})"
    midnight = "to_timestamp(0)" if length == 31 else f"timezone('{zone}', date_trunc('day', {local})::timestamp)"
    first = f"time_bucket(interval {length} {name}, moment, {midnight})"
    return words, first, f"{first} - {back}"


def function_sql(function: str, column: str) -> str:
    if function in PERCENTILES:
        return f"quantile_cont(r.{column}::double, {PERCENTILES[function]})"
    forms = {"first": "arg_min(r.{}, moment)", "last": "arg_max(r.{}, moment)", "distinct": "count(distinct r.{})"}
    return forms.get(function, function + "(r.{})").format(column)


def question(by: random.Random) -> tuple[dict[str, Any], str]:
    """The same question for Stela and in SQL."""
    words: dict[str, Any] = {"count": True}
    where, bucket, first = ["true"], "to_timestamp(0)", "to_timestamp(0)"
    if by.random() < 0.6:
        words["keys"] = by.choices(SENSORS, k=by.randint(1, 3))
        where.append(f"sensor in ({', '.join(map(literal, words['keys']))})")
    if by.random() < 0.5:
        words["start"], words["end"] = (BEGIN + timedelta(seconds=s) for s in sorted(by.sample(range(SECONDS), 2)))
        where.append(f"moment >= {literal(words['start'])} and moment < {literal(words['end'])}")
        bucket = first = f"timestamptz {literal(words['start'])}"
    if by.random() < 0.5:
        words["where"] = condition(by)
        where.append(words["where"])
    if by.random() < 0.7:
        more, bucket, first = buckets(by)
        words |= more
    groups = words["by"] = by.sample(["sensor", "ok", "small"], by.choice([0, 0, 1, 2]))
    fields = [f"b.{column}" for column in groups] + ['b."time"', "count(r.moment) as count"]
    for function in by.sample(["sum", "avg", "min", "max", "first", "last", "distinct", *PERCENTILES], 4):
        column = words[function] = by.choice(list(NUMBERS if function in ("sum", "avg", *PERCENTILES) else VALUES))
        fields.append(f"{function_sql(function, column)} as {function}_{column}")
    # Without groups and buckets there is one answer, also about no rows.
    source = "from r" if groups or "every" in words else ""
    same = "".join(f" and r.{column} is not distinct from b.{column}" for column in groups)
    return (
        words,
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
    if isinstance(exact, float) and function in ("sum", "avg", *PERCENTILES):
        return math.isclose(found, exact, rel_tol=1e-9, abs_tol=1e-12)
    return found == exact


def test_answers_are_those_of_duckdb(client: stela.Client) -> None:
    by = random.Random(SEED)
    rows = [
        {"sensor": by.choice(SENSORS), "moment": BEGIN + timedelta(seconds=second)}
        | {column: value(column, by) if by.random() < 0.85 else None for column in VALUES}
        for second in by.sample(range(SECONDS), ROWS)
    ]
    columns = {"sensor": "string", "moment": "timestamp", **VALUES}
    table = client.create_table("beside_duckdb", columns, stela.Index("sensor", "moment"), partitions=3)
    table.put_all(rows)
    peer = duckdb.connect()
    peer.execute("set TimeZone = 'UTC'; set threads = 1")
    peer.from_arrow(pyarrow.Table.from_pylist(rows)).create("readings")
    for _ in range(QUESTIONS):
        words, sql = question(by)
        found, expected = table.aggregate(**words), pyarrow.table(peer.sql(sql)).to_pylist()
        assert len(found) == len(expected), words
        for one, other in zip(found, expected, strict=True):
            assert one.keys() == other.keys() and all(agrees(f, one[f], other) for f in one), (words, one, other)
        where, sensor = condition(by), by.choice(SENSORS)
        sql = f"from readings where sensor = {literal(sensor)} and {where} order by moment desc"
        passing = pyarrow.table(peer.sql(sql))
        assert table.scan(sensor, where=where, limit=20) == passing.slice(0, 20).to_pylist(), where
        assert table.count(sensor, where=where) == len(passing), where
    client.drop_table(table.name)
