"""Scans return the same rows with and without pushdown, and EXPLAIN shows what the tablets do."""

import contextlib
import math
from collections.abc import Iterable, Iterator
from datetime import UTC, date, datetime, timedelta
from typing import Any

import psycopg
import pytest

import harness
import stela
from servers import Cluster, Connection, SqlServer

START = datetime(2026, 1, 1, tzinfo=UTC)
START_MS = 1_767_225_600_000
COLUMNS = {"k": "string", "n": "smallint", "x": "double", "f": "float", "ok": "bool", "day": "date", "note": "string"}
#: A row's position is its `id`, and the number of seconds by which its time follows `START`.
ROWS = [
    ("a", 1, 0.0, 0.1, True, date(2026, 1, 1), "it's"),
    ("a", 2, -0.0, 0.5, False, date(2026, 1, 2), "a_b"),
    ("a", None, math.nan, -math.nan, None, None, "axb"),
    ("b", 1, -math.nan, None, True, date(1969, 12, 31), ""),
    ("b", 2, math.inf, 2.0, False, None, None),
    ("", 1, None, None, None, None, "null"),
    ("-", -32768, -1.5, None, None, None, "-"),
    (None, 1, 2.5, None, None, None, "a|b"),
]
ALL = list(range(len(ROWS)))


def ids(connection: Connection, query: str, *parameters: Any) -> list[Any]:
    """Returns the first column of a query."""
    return [row[0] for row in connection.execute(query, parameters or None)]


def explain(connection: Connection, query: str) -> str:
    """Returns the physical plan of a query."""
    return "\n".join(row[-1] for row in connection.execute(f"EXPLAIN {query}") if row[0] != "logical_plan")


def check(connection: Connection, query: str, expected: Iterable[int], pushed: str = "") -> None:
    """Checks a query's ids as a possible lookup, through the optimizer, and without pushdown."""
    assert pushed in explain(connection, query)

    computed = query.replace("SELECT id", "SELECT abs(id)", 1)
    for setting, text in [("off", query), ("on", query), ("on", computed)]:
        connection.execute(f"SET stela.pushdown = {setting}")
        result = ids(connection, text)
        assert (result if "ORDER BY" in query else sorted(result)) == list(expected), (
            f"pushdown {setting}: {text[:200]}"
        )


@pytest.fixture(scope="module")
def readings_db(cluster: Cluster, module_db: str) -> str:
    """A database whose table `t` has half of `ROWS` in runs, and half in the memtable."""
    indexes = [
        stela.Index("k", "at", "by_k"),
        stela.Index(["note", "n"], "at", "by_note"),
        stela.Index(["day", "ok"], "at", "by_day"),
    ]
    table = cluster.client.create_table(
        "t", {"id": "int", "at": "timestamp", **COLUMNS}, indexes, db=module_db, partitions=2
    )
    rows = [
        {"id": number, "at": START + timedelta(seconds=number), **dict(zip(COLUMNS, row, strict=True))}
        for number, row in enumerate(ROWS)
    ]

    table.put_all(rows[::2])
    cluster.flush("t", module_db)
    table.put_all(rows[1::2])
    return module_db


@pytest.fixture
def readings(server: SqlServer, readings_db: str) -> Iterator[Connection]:
    """A connection to `readings_db`."""
    with server.connect(readings_db) as connection:
        yield connection


@pytest.mark.parametrize(
    ("condition", "expected", "pushed"),
    [
        ("k = 'a'", [0, 1, 2], "index=by_k, keys=1, columns=[id]"),
        ("'b' = k OR k = 'a' OR k = 'b'", range(5), "keys=2"),
        ("k IN ('b', 'b', 'c', 'd', 'e')", [3, 4], "keys=4"),
        ("k = ANY (ARRAY['b', 'c'])", [3, 4], "keys=2"),
        ("k = ''", [5], "keys=1"),
        ("k = '-'", [6], "keys=1"),
        ("k IS NULL", [7], "keys=1"),
        ("k = NULL", [], ""),
        ("k IN ('b', NULL)", [3, 4], ""),
        ("k NOT IN ('b', NULL)", [], ""),
        ("k NOT IN ('a', 'b', 'c', 'd')", [5, 6], "keys=all, filter="),
        ("k IN ('a', 'b') AND k IN ('b', '')", [3, 4], "keys=1"),
        ("k = 'a' AND k = 'b'", [], ""),
        ("k = 'b' OR n = 2", [1, 3, 4], "keys=all, filter="),
        ("note IN ('a|b', 'null', '') AND n IN (1, 2)", [3, 5, 7], "index=by_note, keys=6"),
        ("(note = 'a_b' AND n = 2) OR (note = 'axb' AND n IS NULL)", [1, 2], "index=by_note, keys=2"),
        ("k = 'b' AND note = 'a_b' AND n = 2", [], "index=by_note, keys=1, filter="),
        ("day = '2026-01-02' AND ok = false", [1], "index=by_day, keys=1"),
        ("day = '1969-12-31' AND ok", [3], "index=by_day, keys=1"),
        ("note = 'it''s'", [0], "index=by_k, keys=all, filter="),
        ("note LIKE 'a%'", [1, 2, 7], "filter="),
        ("note NOT LIKE 'a%'", [0, 3, 5, 6], "filter="),
        (r"note LIKE 'a\_%'", [1], "filter="),
        ("k = 'a' AND note LIKE 'a_b%'", [1, 2], "FilterExec"),
        ("NOT (n = 1 OR ok)", [1, 4], "filter="),
        ("k = 'a' AND n < 100000", [0, 1], ""),
        ("k = 'a' AND n >= 1.5", [1], ""),
        ("n NOT IN (1, 2, 3, 4) OR n NOT IN (5, 6, 7, 8)", [0, 1, 3, 4, 5, 6, 7], "filter="),
        ("n IN (1, 2, 3, 4) AND n NOT IN (1, 7, 8, NULL)", [], ""),
        ("n IN (id + 1, 9) AND n IN (2, 8)", [1], ""),
        ("((n = 1 OR n = 2) AND (n = 3 OR n = 4)) IS NULL", [2], ""),
        ("x = 0", [0, 1], "filter="),
        ("x IN (0, 1, 2, 2.5)", [0, 1, 7], "filter="),
        ("x = 0 OR x = 1 OR x = 2 OR x = 3", [0, 1], "filter="),
        ("x < 0", [6], "filter="),
        ("x > 1e300", [2, 3, 4], "filter="),
        ("x = 'NaN'::float8", [2, 3], ""),
        ("x > 'Infinity'::float8", [2, 3], "filter="),
        ("f >= 0.5", [1, 2, 4], "filter="),
        ("k = 'a' AND f > 0.1", [0, 1, 2], ""),
        ("k = 'a' AND f = 0.1::real", [0], "filter="),
        (
            "at > '2026-01-01T00:00:01Z' AND at < '2026-01-01T00:00:03Z'",
            [2],
            f"start={START_MS + 1001}, end={START_MS + 3000}",
        ),
        ("k = 'a' AND at BETWEEN '2026-01-01 00:00:01' AND '2026-01-01 00:00:02'", [1, 2], f"end={START_MS + 2001}"),
        ("k = 'a' AND at NOT BETWEEN '2026-01-01 00:00:00.0001' AND '2026-01-01 00:00:01.9999'", [0, 2], "filter="),
        ("k = 'a' AND at >= '2026-01-01 00:00:01.0005'", [2], f"start={START_MS + 1001}"),
        ("k = 'a' AND '2026-01-01 00:00:01.0005' > at", [0, 1], f"end={START_MS + 1001}"),
        ("k = 'a' AND at = '2026-01-01 00:00:01.0005'", [], "keys=0"),
        ("k = 'a' AND at <> '2026-01-01 00:00:01.0005'", [0, 1, 2], ""),
        ("at IN ('2026-01-01 00:00:01.0005', '2026-01-01 00:00:02')", [2], ""),
        ("at > '2026-01-02' AND at < '2026-01-01'", [], "keys=0"),
        ("at IN ('2026-01-01 00:00:01.0005', NULL)", [], ""),
        ("at IS DISTINCT FROM '2026-01-01 00:00:01.0005'", ALL, ""),
        ("at > '1960-01-01'", ALL, "keys=all, columns"),
        ("at < '1960-01-01'", [], "keys=0"),
        ("at > '1970-02-01' AND at < '9000-01-01'", ALL, "FilterExec"),
        ("at < now() + interval '100 years'", ALL, "end="),
    ],
)
def test_filters(readings: Connection, condition: str, expected: Iterable[int], pushed: str) -> None:
    check(readings, f"SELECT id FROM t WHERE {condition}", expected, pushed)


def test_filters_beyond_the_limits_of_tablets_still_apply(readings: Connection) -> None:
    numbers = ", ".join(str(number) for number in range(2, 200))
    strings = ", ".join(f"'{number}'" for number in range(200))
    ranges = " AND ".join(f"id NOT BETWEEN {low} AND {low + 1}" for low in range(110, 5, -2))

    check(readings, f"SELECT id FROM t WHERE note IN ('a_b', {strings}) AND n IN ({numbers})", [1], "keys=all")
    check(readings, f"SELECT id FROM t WHERE {ranges}", range(6), "FilterExec")
    check(readings, f"SELECT id FROM t WHERE k IN ('b', '{'x' * 70_000}')", [3, 4], "keys=1")
    assert ids(readings, f"SELECT count(*) FROM t WHERE {ranges}") == [6]


@pytest.mark.parametrize(
    ("clauses", "expected", "pushed"),
    [
        ("k = 'a' ORDER BY at DESC LIMIT 2", [2, 1], "limit=2"),
        ("k = 'a' ORDER BY at DESC NULLS LAST LIMIT 1 OFFSET 1", [1], "limit=2"),
        ("k = 'a' ORDER BY at DESC LIMIT 0", [], ""),
        ("k = 'a' AND n = 1 ORDER BY at DESC LIMIT 1", [0], "limit=1"),
        ("k = 'a' AND note LIKE '%s' ORDER BY at DESC LIMIT 1", [0], "FilterExec"),
        ("k = 'a' ORDER BY at LIMIT 2", [0, 1], "SortExec"),
        ("k = 'a' ORDER BY note DESC LIMIT 1", [0], "SortExec"),
        ("k IN ('a', 'b') ORDER BY at DESC LIMIT 3", [4, 3, 2], "limit_per_key=3"),
        ("k IN ('a', 'b') ORDER BY at DESC LIMIT 1 OFFSET 1", [3], "limit_per_key=2"),
        ("k IN ('a', 'b') AND note LIKE '%s' ORDER BY at DESC LIMIT 1", [0], "FilterExec"),
        ("n = 1 ORDER BY at DESC LIMIT 2", [7, 5], "SortExec"),
    ],
)
def test_order_and_limit(readings: Connection, clauses: str, expected: list[int], pushed: str) -> None:
    check(readings, f"SELECT id FROM t WHERE {clauses}", expected, pushed)


def test_combined_lists_work_outside_of_filters(readings: Connection) -> None:
    both = "n IN (1, 2) AND n IN (3, 4)"
    query = f"SELECT {both}, count({both}) FROM t GROUP BY 1 ORDER BY 1"
    assert readings.execute(query).fetchall() == [(False, 7), (None, 0)]
    assert ids(readings, f"SELECT count({both}) OVER () FROM t") == [7] * len(ROWS)


def test_pushdown_can_be_disabled(readings: Connection) -> None:
    newest = "SELECT id FROM t WHERE k = 'a' ORDER BY at DESC LIMIT 2"
    assert "SortExec" not in explain(readings, newest)
    assert "limit=2" in explain(readings, "SELECT id FROM t LIMIT 2")

    readings.execute("SET stela.pushdown = off")
    assert "keys=all, columns" in explain(readings, newest)
    assert "limit=2" not in explain(readings, "SELECT id FROM t LIMIT 2")


def test_lookups_resolve_aliases_and_repeated_columns(readings: Connection) -> None:
    assert ids(readings, "SELECT note AS at FROM t WHERE k = 'a' ORDER BY at DESC LIMIT 1") == ["it's"]
    assert ids(readings, "SELECT id FROM (SELECT id, note AS k FROM t) s WHERE k = 'a_b'") == [1]
    assert readings.execute("SELECT r.id, id AS again FROM t r WHERE k = ''").fetchall() == [(5, 5)]


def test_a_prepared_lookup_takes_any_parameters(readings: Connection) -> None:
    query = "SELECT id FROM t WHERE k = %s AND at >= %s ORDER BY at DESC LIMIT %s"
    cases: list[tuple[tuple[Any, ...], list[int]]] = [
        (("a", START, 2), [2, 1]),
        (("b", START, 9), [4, 3]),
        (("a", START + timedelta(microseconds=1), 9), [2, 1]),
        (("a", "2026-01-01 00:00:00.000001", 9), [2, 1]),
        (("a", datetime(1970, 2, 1, tzinfo=UTC), 1), [2]),
        (("a", START, None), [2, 1, 0]),
        ((None, START, 9), []),
    ]
    for parameters, expected in cases:
        assert [row[0] for row in readings.execute(query, parameters, prepare=True)] == expected, parameters


def test_constants_without_a_zone_are_in_that_of_the_session(readings: Connection) -> None:
    readings.execute("SET TimeZone = 'America/New_York'")
    check(readings, "SELECT id FROM t WHERE k = 'a' AND at >= '2025-12-31 19:00:01'", [1, 2], "start=")
    check(readings, "SELECT id FROM t WHERE k = 'a' AND at >= timestamp '2025-12-31 19:00:01'", [1, 2], "start=")
    check(readings, "SELECT id FROM t WHERE k = 'a' AND at < date '2026-01-01'", [0, 1, 2], "end=")


@pytest.mark.parametrize(("unit", "per_second"), [("s", 1), ("ms", 10**3), ("us", 10**6), ("ns", 10**9)])
def test_a_time_with_a_unit_is_a_timestamp(
    cluster: Cluster, db: str, connection: Connection, unit: str, per_second: int
) -> None:
    columns = {"id": "int", "k": "int", "at": "bigint"}
    table = cluster.client.create_table("t", columns, stela.Index("k", "at", time_unit=unit), db=db, partitions=1)
    table.put_all({"id": second, "k": 1, "at": (START_MS // 1000 + second) * per_second} for second in range(3))

    assert ids(connection, "SELECT at FROM t WHERE id = 0") == [START]
    check(connection, "SELECT id FROM t WHERE k = 1 AND at >= '2026-01-01 00:00:00.5'", [1, 2], "start=")
    check(connection, "SELECT id FROM t WHERE k = 1 AND at > '1970-02-01'", [0, 1, 2])
    check(connection, "SELECT id FROM t WHERE at < '9999-12-31'", [0, 1, 2])
    check(connection, "SELECT id FROM t WHERE at BETWEEN '0001-01-01' AND '9999-12-31'", [0, 1, 2])


def test_a_time_without_a_unit_is_an_integer(cluster: Cluster, db: str, connection: Connection) -> None:
    table = cluster.client.create_table("t", {"k": "int", "id": "bigint"}, stela.Index("k", "id"), db=db, partitions=1)
    largest = 2**63 - 1
    table.put_all({"k": 1, "id": time} for time in (0, 1, largest))

    check(connection, "SELECT id FROM t WHERE k = 1 AND id <= 0", [0], "end=1")
    check(connection, "SELECT id FROM t WHERE k = 1 AND id > -1", [0, 1, largest])
    check(connection, f"SELECT id FROM t WHERE k = 1 AND id = {largest}", [largest], "start=")


def test_a_key_value_table(cluster: Cluster, db: str, connection: Connection) -> None:
    table = cluster.client.create_table("t", db=db, partitions=2)
    table.put_all({"key": key, "value": b"\0" + key, "time": START} for key in (b"a", b"-", b"\xff"))

    query = "SELECT * FROM t WHERE key = 'a' AND time >= '2026-01-01'"
    assert f"keys=1, start={START_MS}" in explain(connection, query)
    assert connection.execute(query).fetchall() == [(b"a", b"\0a", START)]
    assert ids(connection, "SELECT value FROM t WHERE key = %s", b"\xff") == [b"\0\xff"]
    assert ids(connection, "SELECT key FROM t WHERE value = %s", b"\0-") == [b"-"]
    assert ids(connection, "SELECT key FROM t WHERE key IS NULL OR key = ''") == []


def test_a_filter_reads_the_index_that_it_names(cluster: Cluster, db: str, connection: Connection) -> None:
    indexes = [stela.Index("id"), stela.Index("shop", name="by_shop")]
    table = cluster.client.create_table("t", {"id": "int", "shop": "int"}, indexes, db=db, partitions=1, ttl_rows=1)
    table.put_all({"id": number, "shop": 7, "time": START_MS + number} for number in range(3))

    check(connection, "SELECT id FROM t WHERE shop = 7", [2], "index=by_shop, keys=1")
    check(connection, "SELECT count(*) FROM t WHERE shop = 7", [1], "index=by_shop, keys=1")
    check(connection, 'SELECT id FROM "t/id" WHERE shop = 7', [0, 1, 2], "index=id, keys=all")


def test_a_filter_on_an_index_with_other_rows_and_columns_is_rejected(
    cluster: Cluster, db: str, connection: Connection
) -> None:
    columns = {"id": "int", "shop": "int", "at": "timestamp"}
    cluster.client.create_table("t", columns, [stela.Index("id"), stela.Index("shop", "at")], db=db, ttl_rows=1)

    with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState, match='as "t/id" or "t/shop"'):
        connection.execute("SELECT id FROM t WHERE shop = 7")


def test_a_backfilled_index_must_be_named(cluster: Cluster, db: str, connection: Connection) -> None:
    table = cluster.client.create_table("t", {"id": "int", "shop": "int"}, "id", db=db, partitions=1)
    table.put_all([{"id": 1, "shop": 7, "time": START}] * 2)
    table.add_index(stela.Index("shop", name="by_shop"))

    check(connection, "SELECT id FROM t WHERE shop = 7", [1, 1], "skipped_index=by_shop")
    check(connection, 'SELECT id FROM "t/by_shop" WHERE shop = 7', [1], "index=by_shop, keys=1")

    # The session's definition lacks the new TTL, but the first index does not stand in for the other any more.
    table.put({"id": 1, "shop": 8, "time": START_MS + 1})
    table.set_ttl(rows=1, index="id")
    with contextlib.suppress(psycopg.errors.ObjectNotInPrerequisiteState):
        assert ids(connection, "SELECT id FROM t WHERE shop = 7") == [1]
    check(connection, "SELECT id FROM t WHERE shop = 7", [1], "index=by_shop, keys=1")


def test_large_pages_are_divided_without_loss(cluster: Cluster, db: str, connection: Connection) -> None:
    table = cluster.client.create_table("t", {"k": "int", "note": "string"}, "k", db=db, partitions=1)
    notes = [str(number) if number % 7 else None for number in range(20_000)]
    table.put_all({"k": 1, "note": note, "time": START_MS - age} for age, note in enumerate(notes))

    assert ids(connection, "SELECT note FROM t WHERE k = 1 ORDER BY time DESC") == notes


def test_a_join_keeps_the_smaller_table_in_memory(cluster: Cluster, db: str, connection: Connection) -> None:
    for name, rows in [("large", 1000), ("small", 2)]:
        table = cluster.client.create_table(name, {"k": "int"}, "k", db=db, partitions=1)
        table.put_all({"k": number} for number in range(rows))

    def builds_from_small() -> bool:
        plan = explain(connection, "SELECT * FROM large JOIN small USING (k)")
        return plan.index("table=small") < plan.index("table=large")

    harness.wait_until("the join uses the reported row counts", builds_from_small)
