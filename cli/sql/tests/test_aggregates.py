"""Aggregates run on the tablets where that is exact, and give the same results as a scan."""

import math
import random
from collections.abc import Iterator
from datetime import UTC, date, datetime
from typing import Any

import psycopg
import pytest

import stela
from servers import Cluster, Connection, SqlServer

HOUR_MS = 3_600_000
MAX_BIGINT = 2**63 - 1
#: The rows surround a new year and both clock changes in Europe.
DAYS = [datetime(2026, month, day, tzinfo=UTC) for month, day in [(1, 1), (3, 29), (10, 25)]]
START_MS = int(DAYS[0].timestamp()) * 1000
#: Sums of these floats are exact, so results can be compared without a tolerance.
VALUES: dict[str, tuple[str, list[Any]]] = {
    "small": ("smallint", [-32768, 1, 32767]),
    "n": ("int", [-(2**31), 0, 7, 2**31 - 1]),
    "big": ("bigint", [-(2**40), 3, 2**40]),
    "f": ("float", [-1.5, 0.25, 2.0**24]),
    "v": ("double", [-8.0, 0.0, 0.5, 1024.0]),
    "room": ("string", ["", "hall", "Hall", "été"]),
    "ok": ("bool", [False, True]),
    "born": ("date", [date(1969, 12, 31), date(2026, 2, 3)]),
    "seen": ("timestamp", DAYS),
}

Rows = list[tuple[Any, ...]]


@pytest.fixture(scope="module")
def readings_db(cluster: Cluster, module_db: str) -> str:
    """A database with the table `t`, half of whose rows are in runs."""
    columns = {"k": "string", "at": "timestamp"} | {name: kind for name, (kind, _) in VALUES.items()}
    table = cluster.client.create_table("t", columns, stela.Index("k", "at"), db=module_db, partitions=3)

    generator = random.Random(1)
    rows = []
    for _ in range(2000):
        quarter_hour = int(generator.choice(DAYS).timestamp()) * 1000 + generator.randrange(-150, 150) * HOUR_MS // 4
        row = {name: generator.choice([None, *values]) for name, (_, values) in VALUES.items()}
        rows.append(row | {"k": generator.choice("abcd"), "at": quarter_hour + generator.choice([-1, 0, 61_234])})

    table.put_all(rows[:1000])
    cluster.flush("t", module_db)
    table.put_all([*rows[1000:], {"k": "nulls", "at": START_MS}])
    return module_db


@pytest.fixture
def readings(server: SqlServer, readings_db: str) -> Iterator[Connection]:
    with server.connect(readings_db) as opened:
        yield opened


def load(cluster: Cluster, db: str, kind: str, values: dict[str, list[Any]]) -> None:
    """Creates the table `t` with each key's values in the column `v`, one per second."""
    table = cluster.client.create_table(
        "t", {"k": "string", "at": "timestamp", "v": kind}, stela.Index("k", "at"), db=db
    )
    for key, series in values.items():
        table.put_all([{"k": key, "at": START_MS + second * 1000, "v": value} for second, value in enumerate(series)])


def explain(connection: Connection, query: str) -> str:
    return str(connection.execute(f"EXPLAIN ANALYZE {query}").fetchall())


def strategy(connection: Connection, query: str) -> str:
    plan = explain(connection, query)
    if "StelaAggregate" not in plan:
        return "scan"
    assert "fallback_rows=" in plan
    return "tablets" if "fallback_rows=0" in plan else "fallback"


def check(connection: Connection, query: str, expected_strategy: str = "tablets") -> Rows:
    """Returns the rows of a query, which must run in the expected way, and agree with a scan."""
    connection.execute("SET stela.pushdown = off")
    assert strategy(connection, query) == "scan"
    scanned = connection.execute(query)

    connection.execute("SET stela.pushdown = on")
    assert strategy(connection, query) == expected_strategy
    pushed = connection.execute(query)

    rows = pushed.fetchall()
    assert repr(pushed.description) == repr(scanned.description)
    assert sorted(map(repr, rows)) == sorted(map(repr, scanned.fetchall()))
    return rows


@pytest.mark.parametrize("column", ["at", *VALUES])
def test_every_function_of_every_type(readings: Connection, column: str) -> None:
    functions = ["count", "min", "max"] + (["sum", "avg"] if column in {"small", "n", "big", "f", "v"} else [])
    calls = ", ".join(f"{function}({column})" for function in functions)
    assert len(check(readings, f"SELECT k, {calls} FROM t GROUP BY k")) == 5
    assert len(check(readings, f"SELECT {calls} FROM t")) == 1


@pytest.mark.parametrize(
    "query",
    [
        "SELECT room, ok, born, small, count(*) FROM t GROUP BY 1, 2, 3, 4",
        "SELECT upper(room), n % 2, avg(v) FROM t GROUP BY 1, 2",
        "SELECT k, sum(n) FROM t WHERE k IN ('a', 'b') AND at >= '2026-03-29' AND at < '2026-10-25' GROUP BY k",
        "SELECT r.room, max(r.v) FROM t r WHERE r.n > 0 GROUP BY 1 HAVING count(*) > 5 ORDER BY 1 LIMIT 2",
        "SELECT v, sum(n) FROM (SELECT n AS v, v AS n FROM t) s GROUP BY v",
        "SELECT DISTINCT room FROM t",
        "SELECT k, count(DISTINCT room) FROM t GROUP BY k",
        "SELECT k, at FROM t WHERE v > (SELECT avg(v) FROM t)",
        "SELECT k, (SELECT count(*) FROM t i WHERE i.k = o.k AND i.v > 0) FROM t o",
        "SELECT k, sum(sum(n)) OVER (ORDER BY k) FROM t GROUP BY k",
    ],
)
def test_pushed_queries(readings: Connection, query: str) -> None:
    assert check(readings, query)


@pytest.mark.parametrize(
    "query",
    [
        "SELECT median(v), count(*) FROM t",
        "SELECT count(DISTINCT n), count(DISTINCT room) FROM t",
        "SELECT count(*) FILTER (WHERE ok) FROM t",
        "SELECT count(NULL) FROM t",
        "SELECT sum(v::bigint) FROM t",
        "SELECT max(n::text) FROM t",
        "SELECT count(*) FROM t WHERE n > v",
        "SELECT count(*) FROM (SELECT k FROM t LIMIT 5) s",
        "SELECT k, count(*) FROM t GROUP BY ROLLUP (k)",
        "SELECT at, count(*) FROM t GROUP BY at",
        "SELECT extract(hour FROM at), count(*) FROM t GROUP BY 1",
        "SELECT date_trunc('day', seen), count(*) FROM t GROUP BY 1",
        "SELECT k, random() < 2, count(*) FROM t GROUP BY 1, 2",
    ],
)
def test_other_queries_scan(readings: Connection, query: str) -> None:
    assert check(readings, query, "scan")


def test_no_matching_rows(readings: Connection) -> None:
    assert check(readings, "SELECT count(*), sum(n), avg(v), min(at) FROM t WHERE k = 'x'") == [(0, None, None, None)]
    assert check(readings, "SELECT room, count(*) FROM t WHERE k = 'x' GROUP BY 1") == []
    assert check(readings, "SELECT at::date, count(*) FROM t WHERE k = 'x' GROUP BY 1") == []
    assert check(readings, "SELECT c, count(*) FROM (SELECT 1 AS c FROM t WHERE k = 'x') s GROUP BY c", "scan") == []


@pytest.mark.parametrize(
    ("bucket", "zone", "length"),
    [
        ("date_bin('15 minutes', at, '2001-01-01')", "UTC", "15m"),
        ("date_bin('1 hour', at, '2001-01-01 00:20:00')", "UTC", "20m"),
        ("time_bucket('500 milliseconds', at)", "UTC", "500ms"),
        ("time_bucket('1 week', at)", "UTC", "24h"),
        ("date_trunc('hour', at)", "Europe/Berlin", "1h"),
        ("date_trunc('day', at)", "UTC", "24h"),
        ("date_trunc('day', at)", "Europe/Berlin", "1h"),
        ("date_trunc('month', at)", "Asia/Kathmandu", "15m"),
        ("date_trunc('year', at)", "UTC", "24h"),
        ("at::date", "America/New_York", "1h"),
        ("floor(extract(epoch from at)/300)*300", "UTC", "5m"),
    ],
)
def test_time_buckets(readings: Connection, bucket: str, zone: str, length: str) -> None:
    readings.execute(f"SET TimeZone = '{zone}'")
    query = f"SELECT {bucket}, k, count(*), avg(v), max(at) FROM t GROUP BY 1, 2"
    assert check(readings, query)
    assert f"by=[k], every={length}, aggregates=[count(*), sum(v), count(v), max(at)]" in explain(readings, query)


@pytest.mark.parametrize(("unit", "per_second"), [("s", 1), ("us", 10**6), ("ns", 10**9)])
def test_time_units(cluster: Cluster, db: str, connection: Connection, unit: Any, per_second: int) -> None:
    table = cluster.client.create_table(
        "t", {"k": "string", "at": "bigint"}, stela.Index("k", "at", time_unit=unit), db=db
    )
    table.put_all([{"k": "a", "at": START_MS // 1000 * per_second + step} for step in [-1, 0, 1]])

    rows = check(connection, "SELECT date_trunc('minute', at), count(*), min(at) FROM t GROUP BY 1 ORDER BY 1")
    assert rows[1:] == [(DAYS[0], 2, DAYS[0])]


def test_a_key_value_table(cluster: Cluster, db: str, connection: Connection) -> None:
    table = cluster.client.create_table("t", db=db)
    table.put_all([{"key": "a", "value": b"x", "time": START_MS + step} for step in [0, 1]])

    assert check(connection, "SELECT date_trunc('day', time), count(*) FROM t GROUP BY 1") == [(DAYS[0], 2)]
    assert check(connection, "SELECT key, min(time) FROM t GROUP BY 1", "scan") == [(b"a", DAYS[0])]


def test_a_bucket_that_spans_two_groups_falls_back(cluster: Cluster, db: str, connection: Connection) -> None:
    # In 2010, Venezuela's offset was -04:30 instead of -04:00.
    midnight = int(datetime(2010, 6, 1, 4, 30, tzinfo=UTC).timestamp()) * 1000
    table = cluster.client.create_table("t", {"k": "string", "at": "timestamp"}, stela.Index("k", "at"), db=db)
    table.put_all([{"k": "a", "at": midnight + step} for step in [-1, 0, 1]])

    connection.execute("SET TimeZone = 'America/Caracas'")
    rows = check(connection, "SELECT at::date, count(*) FROM t GROUP BY 1 ORDER BY 1", "fallback")
    assert rows == [(date(2010, 5, 31), 1), (date(2010, 6, 1), 2)]


def test_too_many_groups_fall_back(cluster: Cluster, db: str, connection: Connection) -> None:
    load(cluster, db, "int", {"a": [*range(100_001), None, 0], "b": [1]})
    groups = "SELECT count(*) AS total, count(v) AS present, avg(v) AS mean FROM t WHERE k = 'a' GROUP BY v"
    rows = check(connection, f"SELECT count(*), sum(total), sum(present), max(mean) FROM ({groups}) g", "fallback")
    assert rows == [(100_002, 100_003, 100_002, 100_000.0)]


def test_groups_that_exceed_the_memory_limit_fall_back(cluster: Cluster, db: str) -> None:
    load(cluster, db, "int", {"a": list(range(80_000))})
    with cluster.sql_server("--max-query-memory-mb=8") as server, server.connect(db) as connection:
        rows = check(connection, "SELECT v % 2, count(*) FROM t GROUP BY 1 ORDER BY 1", "fallback")
    assert rows == [(0, 40_000), (1, 40_000)]


def test_a_sum_fails_only_if_its_result_overflows(cluster: Cluster, db: str, connection: Connection) -> None:
    load(cluster, db, "bigint", {"a": [MAX_BIGINT, MAX_BIGINT], "A": [-MAX_BIGINT, -1]})
    assert check(connection, "SELECT sum(v) FROM t") == [(MAX_BIGINT - 1,)]
    assert check(connection, "SELECT sum(v) FROM t GROUP BY upper(k)", "fallback") == [(MAX_BIGINT - 1,)]
    assert check(connection, "SELECT avg(v) FROM t WHERE k = 'a'", "fallback") == [(float(MAX_BIGINT),)]
    assert check(connection, "SELECT sum(v::numeric(38)) FROM t WHERE k = 'a'", "scan") == [(2 * MAX_BIGINT,)]

    with pytest.raises(psycopg.errors.NumericValueOutOfRange, match=str(2 * MAX_BIGINT)):
        connection.execute("SELECT sum(v) FROM t GROUP BY k")


@pytest.mark.parametrize("kind", ["float", "double"])
def test_nan_and_infinity(cluster: Cluster, db: str, connection: Connection, kind: str) -> None:
    inf = math.inf
    nan = math.nan
    load(cluster, db, kind, {"a": [-inf], "b": [-0.0, 0.0], "c": [inf], "d": [inf, -inf], "e": [1.0, -nan, 2.0]})

    rows = check(connection, "SELECT min(v), max(v), sum(v), avg(v) FROM t GROUP BY k ORDER BY 3, k")
    assert repr(rows) == repr([(-inf,) * 4, (0.0,) * 4, (inf,) * 4, (-inf, inf, nan, nan), (1.0, nan, nan, nan)])
    assert check(connection, "SELECT k FROM t GROUP BY k HAVING avg(v) > 0 ORDER BY k") == [("c",), ("d",), ("e",)]
