"""Integers do not wrap around, and a value affects only the windows that contain it."""

import math

import psycopg
import pytest

from servers import Connection

NUMBERS = "(VALUES (9223372036854775807), (1), (NULL)) t (n)"


@pytest.mark.parametrize(
    "query",
    [
        "SELECT 9223372036854775807 + 1",
        "SELECT 65536::int * 65536::int",
        f"SELECT -2 - n FROM {NUMBERS}",
        f"SELECT -(-1 - n) FROM {NUMBERS}",
        f"SELECT 1 WHERE EXISTS (SELECT 1 FROM {NUMBERS} WHERE n * 2 < 0)",
        f"SELECT sum(n) FROM {NUMBERS}",
        f"SELECT sum(DISTINCT n), count(*) FROM {NUMBERS}",
        f"SELECT sum(n) FROM {NUMBERS} GROUP BY n > 0",
        f"SELECT sum(n) OVER () FROM {NUMBERS}",
        f"SELECT sum(n) OVER (ORDER BY n ROWS 1 PRECEDING) FROM {NUMBERS}",
    ],
)
def test_overflow_is_an_error(connection: Connection, query: str) -> None:
    with pytest.raises(psycopg.errors.NumericValueOutOfRange, match="cast the values"):
        connection.execute(query)


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        (f"SELECT -n + 1 FROM {NUMBERS} ORDER BY n LIMIT 1 + 2", [0, 2 - 2**63, None]),
        (f"SELECT CASE WHEN n < 5 THEN n + 1 END FROM {NUMBERS} ORDER BY n", [2, None, None]),
        (f"SELECT sum(n) FILTER (WHERE n - 1 = 0) FROM {NUMBERS}", [1]),
        (f"SELECT count(*) FROM {NUMBERS} GROUP BY ROLLUP (n - 1) ORDER BY 1", [1, 1, 1, 3]),
        (f"SELECT sum(n) OVER (ORDER BY n - 1 ROWS 0 PRECEDING) FROM {NUMBERS} ORDER BY n", [1, 2**63 - 1, None]),
    ],
)
def test_results_in_range(connection: Connection, query: str, expected: list[int | None]) -> None:
    assert [value for (value,) in connection.execute(query)] == expected


def test_a_cast_to_an_integer_rounds(connection: Connection) -> None:
    query = "SELECT x::int, x::real::smallint, x::numeric(2, 1)::bigint, 2.5::int FROM (VALUES (-2.7), (2.5)) t (x)"
    assert connection.execute(query).fetchall() == [(-3, -3, -3, 3), (3, 2, 3, 3)]


def test_a_sliding_window_forgets_extreme_values(connection: Connection) -> None:
    values = [1.0, math.nan, 2.0, 3.0, math.inf, -4.0, -5.0, 1e300, 6.0, 7.0, None, None, 8.0]
    rows = ", ".join(f"({position}, %s::float8)" for position in range(len(values)))
    query = f"""
        SELECT sum(v) OVER w, avg(v) OVER w, min(v) OVER w FROM (VALUES {rows}) t (i, v)
        WINDOW w AS (ORDER BY i ROWS 1 PRECEDING) ORDER BY i
    """

    expected: list[tuple[float | None, ...]] = []
    for end in range(len(values)):
        window = [value for value in values[max(end - 1, 0) : end + 1] if value is not None]
        smallest = min((value for value in window if not math.isnan(value)), default=None)
        expected.append((sum(window), sum(window) / len(window), smallest) if window else (None, None, None))
    assert repr(connection.execute(query, values).fetchall()) == repr(expected)


@pytest.mark.parametrize("kind", ["real", "float8"])
def test_floats_sort_and_partition_by_value(connection: Connection, kind: str) -> None:
    query = f"""
        SELECT v, count(*) OVER (PARTITION BY v), rank() OVER (ORDER BY v), count(*) OVER (ORDER BY v RANGE 1 PRECEDING)
        FROM (SELECT i, -(x::{kind}) AS v FROM (VALUES (1, '-0'), (2, '0'), (3, 'NaN'), (4, '1')) t (i, x)) s
        ORDER BY v, i LIMIT 4
    """
    expected = [(-1.0, 1, 1, 1), (0.0, 2, 2, 3), (-0.0, 2, 2, 3), (math.nan, 1, 4, 1)]
    assert repr(connection.execute(query).fetchall()) == repr(expected)


def test_floats_compare_by_value(connection: Connection) -> None:
    query = """
        SELECT v - v > 0, count(DISTINCT v), count(DISTINCT x)
        FROM (SELECT x, x::float8 AS v FROM (VALUES ('-0'), ('0'), ('Infinity')) t (x)) s
        GROUP BY ROLLUP (v - v > 0) ORDER BY 1
    """
    assert connection.execute(query).fetchall() == [(False, 1, 2), (True, 1, 1), (None, 2, 3)]


@pytest.mark.parametrize(
    "call",
    [
        *(f"{name}(y)" for name in ["stddev", "stddev_pop", "variance", "var_pop"]),
        *(f"{name}(y, x)" for name in ["corr", "covar_samp", "covar_pop"]),
        *(f"regr_{name}(y, x)" for name in ["slope", "intercept", "r2", "avgx", "avgy", "sxx", "syy", "sxy"]),
        "bool_or(y > 1)",
        "bool_and(y > 1)",
    ],
)
def test_a_sliding_statistic_equals_that_of_its_rows(connection: Connection, call: str) -> None:
    values = [1e9, 1, 2, 2, 7, "NULL", "NULL", "NULL", 0.1, 0.3]
    rows = ", ".join(f"({n}, {n * n + 10**8}, {value})" for n, value in enumerate(values))
    table = f"WITH t (n, x, y) AS (VALUES {rows})"
    sliding = f"{table} SELECT {call} OVER (ORDER BY n ROWS 2 PRECEDING) FROM t ORDER BY n"
    grouped = f"{table} SELECT {call} FROM t, range(10) WHERE value - n BETWEEN 0 AND 2 GROUP BY value ORDER BY value"

    expected = [value for (value,) in connection.execute(grouped)]
    assert [value for (value,) in connection.execute(sliding)] == pytest.approx(expected)
