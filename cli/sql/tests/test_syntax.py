"""Tests syntax that DataFusion alone would ignore or misread. The expected values are those of PostgreSQL 15."""

from collections.abc import Iterator
from datetime import date

import psycopg
import pytest

from servers import Connection, SqlServer

TABLE = "WITH r(n, k, i) AS (VALUES (1, 'a', 1), (2, 'a', NULL), (3, 'b', 2), (4, NULL, NULL)) "

# Each expression has one value per row of the table.
EXPRESSIONS: list[tuple[str, list[object]]] = [
    ("sum(n) OVER (by_key ORDER BY n)", [1, 3, 3, 4]),
    ("sum(n) OVER descending", [3, 2, 3, 4]),
    ("sum(n) OVER (descending ROWS 1 PRECEDING)", [3, 2, 3, 4]),
    ("(SELECT count(*) OVER by_key FROM r WINDOW by_key AS () LIMIT 1)", [4, 4, 4, 4]),
    ("i IS DISTINCT FROM 1 AND k = 'a'", [False, True, False, None]),
    ("i IS NOT DISTINCT FROM n - 1 OR n = 1", [True, False, True, False]),
    ("lag(i, 1, n * 10) OVER (ORDER BY n)", [10, 1, None, 2]),
    ("lead(n, 1, -n) OVER descending", [-1, 1, -3, -4]),
    ("lag(n, 2, n) OVER (ORDER BY n) + lag(n, 2, i) OVER (ORDER BY n)", [2, None, 2, 4]),
    ("CASE WHEN n > 2 THEN n * 5 ELSE '7' END", [7, 7, 15, 20]),
    ("CASE WHEN n > 2 THEN '7' ELSE i END", [1, None, 7, 7]),
    ("greatest(n * 5, '7')", [7, 10, 15, 20]),
    ("coalesce(i > 1, 'true')", [False, True, True, True]),
    ("coalesce(date '2026-01-01' + i::int, '2026-01-09')", [date(2026, 1, day) for day in [2, 9, 3, 9]]),
    ("lpad(k, (i * 3 - 4)::int, 'x')", ["", None, "xb", None]),
    (r"regexp_replace(k, '(a)', '$1\1')", ["$1a", "$1a", "b", None]),
    ("encode(k::bytea, 'base64')", ["YQ==", "YQ==", "Yg==", None]),
    (r"k::bytea IN ('\x61', '\xff')", [True, True, False, None]),
    ("count(*) OVER (ORDER BY (i + 32765)::smallint RANGE BETWEEN CURRENT ROW AND 1 FOLLOWING)", [2, 2, 1, 2]),
    ("-n ^ 2", [1, 4, 9, 16]),
    ("(k, i) = (k, i)", [True, None, True, None]),
    ("ROW(k, i) <> ROW('a', 1)", [False, None, True, None]),
    ("(k, i) < ('b', 2)", [True, True, False, None]),
    ("(k, i, n) >= ('a', 1, 1)", [True, None, True, None]),
    ("(k, i) IN (('b', 2), ('c', 1))", [False, False, True, None]),
    ("(k, i) NOT IN (('a', 1), ('c', NULL))", [False, None, True, None]),
    ("(k, i) NOT BETWEEN ('a', 0) AND ('b', 1)", [False, None, True, None]),
    ("(k, i) IS NULL", [False, False, False, True]),
    ("(k, i) IS NOT NULL", [True, False, True, False]),
    ("(k, i) IS DISTINCT FROM ('a', NULL)", [True, False, True, True]),
    ("(k || 'éz')::varchar(2)", ["aé", "aé", "bé", None]),
    ("mod(n + 1, 3) * sign(n - 3)", [-2, 0, 0, 2]),
]
WINDOWS = "WINDOW by_key AS (PARTITION BY k), descending AS (by_key ORDER BY n DESC)"

QUERIES: list[tuple[str, list[object]]] = [
    *((f"SELECT {expression} FROM r {WINDOWS} ORDER BY r.n", values) for expression, values in EXPRESSIONS),
    ("SELECT count(*) FROM r JOIN r x ON r.k IS NOT DISTINCT FROM x.k AND r.n = x.n", [4]),
    ("SELECT generate_series(1, 3) * 2", [2, 4, 6]),
    ("SELECT generate_series(1, i) FROM r ORDER BY 1", [1, 1, 2]),
    ("SELECT -n AS n FROM r ORDER BY n + 0", [-1, -2, -3, -4]),
    ("SELECT -n AS n FROM r ORDER BY (n)", [-4, -3, -2, -1]),
    ("SELECT -n AS n FROM r WINDOW w AS (ORDER BY n) ORDER BY rank() OVER w", [-1, -2, -3, -4]),
    ("SELECT s.n FROM (SELECT k, -n AS n FROM r ORDER BY n + 0 LIMIT 1) s", [-1]),
    ("SELECT sum(n) n, k FROM r GROUP BY k HAVING max(n) > 2 ORDER BY sum(n)", [3, 4]),
    ("SELECT sum(n) n FROM r HAVING max(n) = 4 UNION SELECT 1 ORDER BY n", [1, 10]),
    ("SELECT DISTINCT n / 2 AS n FROM r ORDER BY n / 2", [0, 1, 2]),
    ("SELECT DISTINCT ON (2) n, k FROM r ORDER BY 2, 1 DESC", [2, 3, 4]),
    ("SELECT DISTINCT ON (1) n / 2 AS n FROM r ORDER BY 1, -n", [0, 1, 2]),
    ("SELECT count(*), upper(k) FROM r GROUP BY ROLLUP (2) ORDER BY 1", [1, 1, 2, 4]),
    ("SELECT i FROM r GROUP BY (k, i) ORDER BY k, i", [1, None, 2, None]),
    ("SELECT count(*), k FROM r GROUP BY (2, (n > 0, k)) ORDER BY k", [2, 1, 1]),
    ("SELECT max(x) FROM (SELECT n * 5 AS x FROM r UNION ALL SELECT '7') u", [20]),
    ("SELECT '7' AS x UNION SELECT 10 UNION SELECT '8' ORDER BY x", [7, 8, 10]),
    (r"SELECT length('\xc3a9ff'::bytea)", [3]),
    ("SELECT date(timestamp '2025-07-02 12:00:00')", [date(2025, 7, 2)]),
    ("SELECT localtimestamp = now()::timestamp", [True]),
    ("SELECT pg_advisory_unlock_all(); CLOSE ALL; UNLISTEN *; RESET ALL", [""]),
]


@pytest.fixture(scope="module")
def session(server: SqlServer) -> Iterator[Connection]:
    """A connection for queries without tables."""
    with server.connect("stela") as opened:
        yield opened


@pytest.mark.parametrize(("query", "values"), QUERIES)
def test_values(session: Connection, query: str, values: list[object]) -> None:
    assert [row[0] for row in session.execute((TABLE + query).encode())] == values


@pytest.mark.parametrize(
    ("query", "message"),
    [
        ("SELECT sum(n) OVER (w) FROM r", "does not exist"),
        (f"SELECT sum(n) OVER (descending ORDER BY i) FROM r {WINDOWS}", "cannot override"),
        ("SELECT rank() OVER w FROM r WINDOW w AS (ORDER BY rank() OVER w)", "must not contain"),
        ("SELECT k SIMILAR TO 'a' FROM r", "use LIKE"),
        ("SELECT count(x.*) FROM r LEFT JOIN r x ON false", "name a column"),
        ("SELECT abs(sum(n)) FILTER (WHERE n > 1) FROM r", "move the clause"),
        ("SELECT k::char(2) FROM r", "use varchar"),
        (r"SELECT 'a\b'::bytea", "hex format"),
        ("SELECT k ISNULL FROM r", "write IS NULL"),
        ("SELECT 'a'\n'b'", "adjacent strings"),
        ("SELECT (1, 2) = (1, 2, 3)", "equal lengths"),
        ("SELECT (random(), 1) < (0.5, 1)", "evaluated repeatedly"),
        ("SELECT DISTINCT ON (2) *, n FROM r", "name the column"),
        pytest.param("SELECT " + "(" * 20 + "true" + ", 1) < (true, 1)" * 20, "expand to more", id="nested rows"),
    ],
)
def test_errors(session: Connection, query: str, message: str) -> None:
    with pytest.raises(psycopg.Error, match=message):
        session.execute((TABLE + query).encode())


@pytest.mark.parametrize(
    ("expression", "types"),
    [
        ("left(k, $1) || substr(k, $2)", ["int4", "int4"]),
        ("round(n::numeric, $1)", ["int4"]),
        ("lag(n, $1) OVER (ORDER BY n) + ntile($2) OVER (ORDER BY n) + (ARRAY[n])[$3]", ["int4"] * 3),
        ("coalesce(i::int, $1)", ["int4"]),
        ("date_bin($1, now(), $2)", ["interval", "timestamptz"]),
    ],
)
def test_parameters_of_functions_have_types(session: Connection, expression: str, types: list[str]) -> None:
    assert not session.pgconn.prepare(b"", f"{TABLE} SELECT {expression} FROM r".encode()).error_message
    description = session.pgconn.describe_prepared(b"")
    assert [session.adapters.types[description.param_type(n)].name for n in range(description.nparams)] == types
