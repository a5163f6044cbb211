"""Dates, timestamps and intervals behave as in PostgreSQL 15, which returns the expected values of these tests."""

from collections.abc import Iterator
from datetime import date, datetime, timedelta

import psycopg
import pytest

import stela
from servers import Cluster, Connection, SqlServer

#: New York skips 02:30 on the day after the first time, and repeats 01:30 on the day after the last.
TIMES = ["2026-03-07 02:30-05", "2026-03-08 00:00-05", "2026-03-09 22:15:10.25-04", "2026-10-31 01:30-04"]
ROWS = [{"k": "a", "n": n, "at": datetime.fromisoformat(at), "d": date(2026, 3, 8)} for n, at in enumerate(TIMES)]


@pytest.fixture(scope="module")
def new_york(cluster: Cluster, server: SqlServer, module_db: str) -> Iterator[Connection]:
    """A connection in New York's zone, whose table `r` holds `ROWS`."""
    columns = {"k": "string", "n": "int", "at": "timestamp", "d": "date"}
    cluster.client.create_table("r", columns, stela.Index("k", "at"), db=module_db, partitions=1).put_all(ROWS)
    with server.connect(module_db) as opened:
        opened.execute("SET timezone = 'America/New_York'")
        yield opened


@pytest.mark.parametrize(
    ("predicate", "parameters", "expected"),
    [
        ("at - d < interval '1 day'", [], [0, 1]),
        ("at - d > '30 hours'", [], [2, 3]),
        ("at - d > %s", [timedelta(days=2)], [3]),
        ("at - d BETWEEN %s AND '1 month'", ["36:00"], [2]),
        ("n * interval '12 hours' IN ('1 day', '0')", [], [0, 2]),
        ("n * interval '1 day' IN (SELECT interval '48 hours')", [], [2]),
        ("at = to_timestamp(%s)", [1772946000], [1]),
        ("at < date '2026-03-07' + interval '8 hours'", [], [0]),
        ("date_trunc('day', at) = at::date", [], [0, 1, 2, 3]),
        ("at >= (SELECT min(d) + 2 FROM r)", [], [3]),
        ("at IN (SELECT d FROM r)", [], [1]),
        ("at = '2026-03-07 02:30'", [], [0]),
        ("at = '2026-03-07 02:30:00+09'::timestamp", [], [0]),
        ("at > %s", ["2026-03-08 02:30"], [2, 3]),
        ("at > %s", [datetime.fromisoformat("2026-03-08 02:30")], [2, 3]),
        ("at + interval '1 day' IN ('2026-03-08 03:30-04', '2026-11-01 01:30-05')", [], [0, 3]),
    ],
)
def test_filters(new_york: Connection, predicate: str, parameters: list[object], expected: list[int]) -> None:
    for key in ["k = 'a'", "true"]:
        rows = new_york.execute(f"SELECT n FROM r WHERE {key} AND {predicate}", parameters)
        assert sorted(n for (n,) in rows) == expected


@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        ("at::timestamp", "2026-03-09 22:15:10.250000"),
        ("coalesce(d, at)", "2026-03-08 00:00:00-05:00"),
        ("date_bin('1 day', at, '2026-01-01')", "2026-03-09 01:00:00-04:00"),
        ("d - interval '01:30:00'", "2026-03-07 22:30:00"),
        ("timestamp '2026-03-29 02:30' AT TIME ZONE 'Europe/Paris'", "2026-03-28 21:30:00-04:00"),
        ("extract(hour FROM at - d)", "21"),
        ("extract(minute FROM at - d)", "15"),
        ("date_part('second', at - d)", "10.25"),
        ("date_part('epoch', at - d)", "162910.25"),
        ("extract(second FROM at)::float8", "10.25"),
        ("(at - d) / 2", "22:37:35.125000"),
        ("d + -interval '1 day 2 hours'", "2026-03-06 22:00:00"),
        ("'2026-03-08 23:00-05'::date", "2026-03-08"),
        ("(SELECT count(*) FROM generate_series(timestamptz '2026-03-07 02:30', '2026-03-10', '1 day'))", "3"),
        ("(SELECT count(*) FROM generate_series(timestamptz '2026-12-01 01:30', '2026-10-01', '-1 month'))", "3"),
        ("coalesce(nullif(at, at), '2026-01-01')", "2026-01-01 00:00:00-05:00"),
        ("'60'::interval", "0:01:00"),
        ("(SELECT max(g) FROM generate_series(date '2026-03-07', '2026-03-09', '1 day') g) - d", "23:00:00"),
        ("(SELECT x FROM (VALUES (interval '1 day'), (interval '36h')) t (x) ORDER BY x LIMIT 1)", "1 day, 0:00:00"),
    ],
)
def test_values(new_york: Connection, expression: str, expected: str) -> None:
    assert [str(value) for (value,) in new_york.execute(f"SELECT {expression} FROM r WHERE n = 2")] == [expected]


@pytest.mark.parametrize("expression", ["to_timestamp(1e18)", "interval '1 day' * 1e18", "(at - d) * 'NaN'::float8"])
def test_overflow_is_an_error(new_york: Connection, expression: str) -> None:
    with pytest.raises(psycopg.errors.DatetimeFieldOverflow):
        new_york.execute(f"SELECT {expression} FROM r")


@pytest.mark.parametrize("bound", ["current_date", "current_date - interval '1 hour'", "now() - 2 * interval '1 day'"])
def test_computed_bounds_are_pushed_down(new_york: Connection, bound: str) -> None:
    plan = str(new_york.execute(f"EXPLAIN SELECT n FROM r WHERE at > {bound}").fetchall())
    assert "start=" in plan
    assert "FilterExec" not in plan


def test_a_range_frame_is_exact_or_fails(new_york: Connection) -> None:
    def counts(frame: str) -> list[int]:
        query = f"SELECT count(*) OVER (ORDER BY at RANGE {frame}), rank() OVER (ORDER BY at) FROM r ORDER BY n"
        return [count for count, _ in new_york.execute(query)]

    assert counts("interval '2 days' PRECEDING") == [1, 2, 2, 1]
    assert counts("BETWEEN CURRENT ROW AND interval '24 hours' FOLLOWING") == [2, 1, 1, 1]
    with pytest.raises(psycopg.errors.DatetimeFieldOverflow, match="in hours"):
        counts("BETWEEN CURRENT ROW AND interval '1 day' FOLLOWING")
