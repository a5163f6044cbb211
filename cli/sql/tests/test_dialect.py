"""Tests the syntax, functions and column names in which DataFusion alone would differ from PostgreSQL."""

from collections.abc import Iterator
from datetime import UTC, datetime

import duckdb
import psycopg
import pytest

import stela
from servers import Cluster, Connection, SqlServer

NUMBERS = "(VALUES (9), (10)) t(n)"
WEDNESDAY = "timestamptz '2025-07-02 12:34:56Z'"


@pytest.fixture(scope="module")
def session(server: SqlServer) -> Iterator[Connection]:
    """A connection for queries without tables."""
    with server.connect("stela") as opened:
        yield opened


@pytest.mark.parametrize(
    ("query", "names"),
    [
        ("SELECT 1, 1, NULL, version()", ["?column?", "?column?", "?column?", "version"]),
        (f"SELECT count(*), count(n), max(n)::text FROM {NUMBERS}", ["count", "count", "max"]),
        (f'SELECT n::text, n, n, n AS "N", * FROM {NUMBERS}', ["n", "n", "n", "N", "n"]),
        (f"SELECT DISTINCT t.n, u.n FROM {NUMBERS}, (VALUES (1)) u(n) ORDER BY u.n", ["n", "n"]),
        (f"SELECT count FROM (SELECT count(*) FROM {NUMBERS}) counted", ["count"]),
        (f"SELECT n, count(*) FROM {NUMBERS} GROUP BY n ORDER BY count", ["n", "count"]),
        (f"SELECT t.*, n::text FROM {NUMBERS}", ["n", "n"]),
        ("SELECT 1 AS a, 2 AS a UNION SELECT 3, 3", ["a", "a"]),
        ("SELECT * FROM generate_series(1, 2), generate_series(1, 2::int) i", ["generate_series", "i"]),
    ],
)
def test_column_names(session: Connection, query: str, names: list[str]) -> None:
    assert [column.name for column in session.execute(query.encode()).description or []] == names


@pytest.mark.parametrize(
    ("query", "values"),
    [
        (f"SELECT n::text FROM {NUMBERS} ORDER BY n", ["10", "9"]),
        (f"SELECT n::text FROM {NUMBERS} ORDER BY t.n", ["9", "10"]),
        (f"SELECT n::text FROM {NUMBERS} ORDER BY n + 0", ["9", "10"]),
        (f"SELECT n FROM {NUMBERS} ORDER BY n OFFSET 1 ROW FETCH FIRST ROW ONLY", [10]),
        (f"SELECT rank() OVER (ORDER BY n) - rank() OVER (ORDER BY n DESC) FROM {NUMBERS} ORDER BY n", [-1, 1]),
        (f"SELECT (SELECT max(m) FROM (VALUES (9)) u(m) WHERE m = n) FROM {NUMBERS} ORDER BY n", [9, None]),
        (f"SELECT n = ANY ('{{9, NULL}}') FROM {NUMBERS} ORDER BY n", [True, None]),
        (r"""SELECT '{a b, "c,\"d", NULL, "NULL"}'::text[]""", [["a b", 'c,"d', None, "NULL"]]),
        ("SELECT count(*) FROM range(9) WHERE nullif(value, 8) NOT IN (SELECT value FROM range(5))", [3]),
        ("SELECT count(*) FROM range(9) WHERE value NOT IN (SELECT nullif(value, 1) FROM range(5))", [0]),
        (f"SELECT n FROM {NUMBERS} LEFT JOIN (VALUES (1)) a(n) USING (n) ORDER BY n", [9, 10]),
        ("SELECT sum(CASE value WHEN 1 THEN 7 END) FROM range(3)", [7]),
        ("SELECT 0>-1 AND 0>=-1 AND 0<>-1 AND 2>+1 AND -2<-1 AND -1<=-1 AND 0<+1", [True]),
        ("SELECT rank() OVER (ORDER BY n * interval '1 hour') FROM (VALUES (1), (1), (2)) t(n) ORDER BY 1", [1, 1, 3]),
        ("SELECT 0.123456789012::float", [0.123456789012]),
        ("SELECT current_user || '.' || current_schema", ["root.public"]),
        ("SELECT current_setting('missing', true)", [None]),
        (f"SELECT {WEDNESDAY} AT TIME ZONE 'Europe/Paris'", [datetime.fromisoformat("2025-07-02 14:34:56")]),
        ("SELECT timestamp '2025-01-01 13:00:00' AT TIME ZONE 'Europe/Paris'", [datetime(2025, 1, 1, 12, tzinfo=UTC)]),
        (f"SELECT time_bucket('1 week', {WEDNESDAY})", [datetime(2025, 6, 30, tzinfo=UTC)]),
        (f"SELECT time_bucket(interval '1 month', {WEDNESDAY})", [datetime(2025, 7, 1, tzinfo=UTC)]),
        (f"SELECT time_bucket('1 year', {WEDNESDAY})", [datetime(2025, 1, 1, tzinfo=UTC)]),
        (f"SELECT time_bucket('1 day', {WEDNESDAY}, '2000-01-01T06:00:00Z')", [datetime(2025, 7, 2, 6, tzinfo=UTC)]),
    ],
)
def test_values(session: Connection, query: str, values: list[object]) -> None:
    assert [row[0] for row in session.execute(query.encode())] == values


@pytest.mark.parametrize(
    ("query", "sqlstate"),
    [
        (f"SELECT (SELECT n FROM {NUMBERS} WHERE n > 0)", "21000"),
        ("SELECT * FROM pg_type TABLESAMPLE SYSTEM (1)", "0A000"),
        ("SELECT * FROM generate_series(1, 2) WITH ORDINALITY", "0A000"),
        (f"SELECT n FROM {NUMBERS} ORDER BY n FETCH FIRST 1 ROW WITH TIES", "0A000"),
        ("""SELECT 'a' COLLATE "de_DE" < 'B'""", "0A000"),
        (f"SELECT {WEDNESDAY} AT TIME ZONE '+02:00'", "0A000"),
        ("SELECT * FROM other.information_schema.tables", "0A000"),
        ("SELECT * FROM pg_am LAST JOIN pg_type ON amname = typname", "0A000"),
        (f"SELECT {WEDNESDAY} > 1767225600000", "42804"),
        (f"SELECT {WEDNESDAY} + 1000", "42804"),
        (f"SELECT to_char({WEDNESDAY}, 'Month')", "0A000"),
        (f"SELECT to_char({WEDNESDAY} - {WEDNESDAY}, 'HH24:MI')", "0A000"),
        ("SELECT to_timestamp('2026-03-08 10', 'YYYY-MM-DD HH24')", "0A000"),
        ("SELECT 'a#' LIKE 'a#' ESCAPE '#'", "22025"),
        ("SELECT 1 WHERE 1 NOT IN (SELECT 1 WHERE 1 NOT IN (SELECT 2))", "0A000"),
        ("SELECT 1 EXCEPT ALL SELECT 2 UNION SELECT 3", "0A000"),
        (f"SELECT n FROM ({NUMBERS} NATURAL FULL JOIN (VALUES (1)) a(n))", "0A000"),
        (f"SELECT * FROM {NUMBERS} LEFT JOIN (VALUES (1)) a(n) USING (n)", "0A000"),
        (f"SELECT n FROM {NUMBERS} WHERE 0 IN (SELECT count(*) FROM range(3) WHERE value = n)", "0A000"),
        ("SELECT '{a,'::text[]", "22P02"),
        ("SELECT current_setting('missing')", "42704"),
        ("SELECT 'missing'::regclass", "42P01"),
        pytest.param("SELECT " + "quote_ident(" * 14 + "'A'" + ")" * 14, "54000", id="nested quotes"),
        pytest.param("SELECT 1 = ANY ('{" + "1," * 20_000 + "1}')", "54000", id="long array"),
    ],
)
def test_errors(session: Connection, query: str, sqlstate: str) -> None:
    with pytest.raises(psycopg.Error) as raised:
        session.execute(query.encode())
    assert raised.value.sqlstate == sqlstate


@pytest.mark.parametrize(
    "predicate",
    [
        "(NOT (a <> 1 AND a <> 2) AND NOT (a <> 3 AND a <> 4)) IS NULL",
        "(NOT ((a <> 1 AND a <> 2) OR (a <> 3 AND a <> 4))) IS NULL",
        "((a = 1 OR a = 2 OR false) AND (a = 3 OR a = 4 OR false)) IS NULL",
        "1 NOT IN (SELECT NULL::int)",
        "1 NOT IN (SELECT b FROM u)",
        "a NOT IN (SELECT b FROM u)",
        "a NOT IN (SELECT b FROM u WHERE h = 2)",
        "a NOT IN (SELECT b FROM u WHERE h = g)",
        "a NOT IN (SELECT b FROM u WHERE h >= g)",
        "a NOT IN (SELECT b::int FROM u WHERE h >= g)",
        "NOT (1 IN (SELECT b FROM u))",
        "g = 3 OR a NOT IN (SELECT b FROM u)",
        "g = 3 OR a NOT IN (SELECT a FROM t WHERE g = 1)",
        "g = 3 OR a NOT IN (SELECT max(b) FROM u)",
        "g = 3 OR a IN (SELECT b FROM u)",
        "(a IN (SELECT b FROM u)) IS NULL",
        "a > ALL (SELECT a FROM t WHERE g = 1)",
        "a >= ALL (SELECT a FROM t other WHERE other.g = t.g)",
        "a NOT IN (SELECT a FROM t WHERE g = 1)",
    ],
)
def test_membership_with_nulls_agrees_with_duckdb(session: Connection, predicate: str) -> None:
    query = f"""WITH t(a, g) AS (VALUES (1, 1), (2, 2), (NULL, 2), (NULL, 3), (5, 2)),
        u(b, h) AS (VALUES (NULL, 1), (2, 2)) SELECT a, g FROM t WHERE {predicate} ORDER BY a, g"""
    assert session.execute(query).fetchall() == duckdb.execute(query).fetchall()


def test_prepared_statement_reads_the_current_setting(connection: Connection) -> None:
    for name in ("first", "second"):
        connection.execute(f"SET application_name = '{name}'".encode())
        assert connection.execute("SELECT current_setting('application_name')", prepare=True).fetchall() == [(name,)]


def test_column_named_user_hides_the_function(cluster: Cluster, connection: Connection, db: str) -> None:
    columns = {"user": "string", "at": "timestamp"}
    table = cluster.client.create_table("logins", columns, stela.Index("user", "at"), db=db, partitions=1)
    table.put_all([{"user": "ada", "at": datetime(2025, 1, 1, tzinfo=UTC)}])

    query = "SELECT user, current_user FROM logins WHERE user = 'ada' GROUP BY user ORDER BY user"
    assert connection.execute(query).fetchall() == [("ada", "root")]
    assert connection.execute("SELECT user").fetchall() == [("root",)]
