"""A statement that exceeds a limit fails with its SQLSTATE, and affects neither its session nor any other."""

import contextlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from psycopg import errors

import harness
from servers import Cluster, Connection, SqlServer

MAX_PEAK_MEMORY_MIB = 600
ENDLESS = "range(1, 1000000000000)"
MILLION = "range(1, 1000000)"


def nest(template: str, innermost: str, depth: int) -> str:
    for _ in range(depth):
        innermost = template.format(innermost)
    return innermost


def chain_ctes(template: str, length: int) -> str:
    """Returns a query in which each CTE reads the column `a` of the previous one."""
    ctes = "".join(f", c{number + 1} AS ({template.format(f'c{number}')})" for number in range(length))
    return f"WITH c0 AS (SELECT value AS a FROM range(1, 2)){ctes} SELECT a FROM c{length} WHERE a > 0"


TOO_COMPLEX = {
    "huge sum": "SELECT 1" + "+1" * 200_000,
    "long sum": "SELECT 1" + "+1" * 9000,
    "casts": "SELECT 1" + "::int" * 4000,
    "unions": "SELECT 1" + " UNION SELECT 1" * 4000,
    "parentheses": "SELECT " + nest("({})", "1", 5000),
    "subqueries": nest("SELECT * FROM ({}) s", "SELECT 1", 500),
    "intervals": "SELECT " + "interval " * 9000 + "'1'",
    "array type": "SELECT NULL::int" + "[]" * 4000,
    "backtracking in casts": "SELECT " + nest("CAST({} AS int)", "1 1", 40),
    "backtracking in tables": nest("SELECT * FROM (({}))", "SELECT * FROM", 25),
    "joins": "SELECT 1 FROM " + ", ".join(f"(SELECT 1) t{number}" for number in range(100)),
    "doubling CTEs": chain_ctes("SELECT a FROM {0} UNION ALL SELECT a FROM {0}", 40),
    "doubling columns": chain_ctes("SELECT a + a AS a FROM {}", 40),
    "doubling coalesce": "SELECT " + nest("coalesce({}, 1)", "random()", 20),
    "doubling between": "SELECT " + nest("({} BETWEEN false AND true)", "true", 30),
    "doubling case": "SELECT " + nest("abs(CASE WHEN true THEN {} END)", "1", 30),
    "doubling any": "SELECT " + nest("({} > ANY(ARRAY[true]))", "true", 30),
    "cube": f"SELECT 1 FROM {MILLION} GROUP BY CUBE({', '.join(f'value + {number}' for number in range(40))})",
}

PERMITTED = {
    "sum": ("SELECT value" + " + 1" * 250 + " FROM range(1, 2)", 251),
    "unions": ("SELECT count(*) FROM (SELECT 1" + " UNION ALL SELECT 1" * 400 + ") s", 401),
    "concatenation": ("SELECT 'a'" + " || value::text" * 100 + " FROM range(1)", "a" + "0" * 100),
    "huge limit": ("SELECT max(value) AS m FROM range(5) GROUP BY value / 5 ORDER BY m DESC LIMIT 100000000000", 4),
    "semi join": ("SELECT count(*) FROM range(9) WHERE value IN (SELECT value % 2 FROM range(5))", 2),
    "anti join": ("SELECT count(*) FROM (VALUES (1), (7), (NULL)) t(a) WHERE a NOT IN (SELECT * FROM range(5))", 1),
    "anti join with null": (
        "SELECT count(*) FROM range(9) WHERE value NOT IN (SELECT nullif(value, 1) FROM range(5))",
        0,
    ),
    "calls": ("SELECT " + nest("abs({})", "-1", 40), 1),
    "subqueries": (nest("SELECT a FROM ({}) s", "SELECT 1 AS a", 40), 1),
    "CTEs": (chain_ctes("SELECT a + 1 AS a FROM {}", 100), 101),
    "list": (f"SELECT count(*) FROM range(1, 10) WHERE value IN {tuple(range(10_000))}", 9),
    "long value": ("SELECT length(repeat('ab', 1000000) || 'c')", 2_000_001),
    "many values": ("SELECT sum(length(repeat(chr(97 + value % 2), 2000))) FROM range(100000)", 200_000_000),
    "long constant": (f"SELECT count(nullif('{'x' * 400_000}', value::text)) FROM range(3000)", 3000),
    "recursion": (
        "WITH RECURSIVE r AS (SELECT 1 AS n UNION ALL SELECT value FROM r JOIN range(10) ON value = n + 1) "
        "SELECT sum(n) FROM r",
        45,
    ),
}

TOO_LARGE = {
    "sort": f"SELECT repeat(value::text, 100) AS s FROM {ENDLESS} ORDER BY s",
    "groups": f"SELECT count(DISTINCT repeat(value::text, 100)) FROM {ENDLESS}",
    "cross join": f"SELECT max(a.value + b.value) FROM {ENDLESS} a, {ENDLESS} b",
    "window": f"SELECT sum(value) OVER () FROM {ENDLESS}",
    "repeat": "SELECT repeat('x', 1000000000)",
    "repeat per row": f"SELECT repeat('x', 500000) FROM {MILLION}",
    "many columns": "SELECT " + ", ".join(f"repeat('x', {10_000_000 + number})" for number in range(100)),
    "lpad": "SELECT lpad('x', 1000000000)",
    "replace": "SELECT replace(repeat('x', 30000), 'x', repeat('y', 30000))",
    "range": "SELECT range(100000000)",
    "array_repeat": "SELECT array_repeat(1, 9223372036854775807)",
    "array_resize": "SELECT array_resize(ARRAY[1], 100000000)",
    "doubling": "WITH RECURSIVE r AS (SELECT 'x' AS s UNION ALL SELECT s || s FROM r) SELECT max(length(s)) FROM r",
    "levenshtein": "SELECT levenshtein(repeat('x', 10000), repeat('y', 10000))",
    "separators": "SELECT array_to_string(range(30000), repeat('x', 30000))",
    "unnest": "SELECT s, unnest(range(2000)) FROM (SELECT string_agg(value::text, '') AS s FROM range(100000)) a",
    "arrays": nest("SELECT ARRAY[a, a, a, a] AS a FROM ({}) s", "SELECT repeat('x', 1000000) AS a", 4),
    "copies": f"SELECT s, value FROM (SELECT string_agg(value::text, '') AS s FROM range(100000)) a, {MILLION}",
}

TOO_SLOW = {
    "scan": f"SELECT sum(value % 2) FROM {ENDLESS}",
    "cross join": f"SELECT max(a.value + b.value) FROM {MILLION} a, {MILLION} b",
    "semi join": f"SELECT count(*) FROM {MILLION} WHERE value % 2 IN (SELECT value % 2 FROM {MILLION})",
    "loop join": f"SELECT 1 FROM {MILLION} a JOIN {MILLION} b ON a.value + b.value < 0",
    "hash join": f"SELECT 1 FROM range(200000) a JOIN {MILLION} b ON a.value % 2 = b.value % 2 AND a.value < -b.value",
    "recursion": "WITH RECURSIVE r AS (SELECT 1 AS n UNION ALL SELECT n FROM r) SELECT count(*) FROM r",
}


@pytest.fixture(scope="module")
def small_server(cluster: Cluster) -> Iterator[SqlServer]:
    with cluster.sql_server("--max-memory-mb=64", "--max-query-memory-mb=48", "--statement-timeout=60") as running:
        yield running


@pytest.fixture
def limited(small_server: SqlServer, module_db: str) -> Iterator[Connection]:
    """A connection that must be usable, and must have released its memory, after the test."""
    harness.wait_until("earlier sessions have ended", lambda: not small_server.workers())
    with small_server.connect(module_db) as connection:
        yield connection

        connection.execute("DISCARD ALL")
        assert connection.execute("SELECT octet_length(repeat('x', 45000000))").fetchall() == [(45_000_000,)]
        assert small_server.peak_memory_mib() < MAX_PEAK_MEMORY_MIB


@pytest.mark.parametrize("name", TOO_COMPLEX)
def test_a_complex_statement_is_rejected(limited: Connection, name: str) -> None:
    with pytest.raises(errors.StatementTooComplex):
        limited.execute(TOO_COMPLEX[name])


@pytest.mark.parametrize("name", PERMITTED)
def test_a_statement_within_the_limits_is_answered(limited: Connection, name: str) -> None:
    sql, expected = PERMITTED[name]
    assert limited.execute(sql).fetchall() == [(expected,)]


@pytest.mark.parametrize("name", TOO_LARGE)
def test_a_query_runs_out_of_memory(limited: Connection, name: str) -> None:
    with pytest.raises(errors.OutOfMemory, match="--max-query-memory-mb"):
        limited.execute(TOO_LARGE[name])


@pytest.mark.parametrize("name", TOO_SLOW)
def test_a_query_times_out(limited: Connection, name: str) -> None:
    with pytest.raises(errors.QueryCanceled, match="statement timeout"), limited.transaction():
        limited.execute(f"SET LOCAL statement_timeout = '1s'; {TOO_SLOW[name]}")


def test_the_timeout_cannot_exceed_that_of_the_server(limited: Connection) -> None:
    for requested in ["0", "'1d'", "99999999999999999999999"]:
        limited.execute(f"SET statement_timeout = {requested}")
        assert limited.execute("SHOW statement_timeout").fetchall() == [("1min",)]


def test_cursors_and_savepoints_are_limited(limited: Connection) -> None:
    for statement in ["DECLARE c{} CURSOR FOR SELECT 1", "SAVEPOINT s{}"]:
        with pytest.raises(errors.ProgramLimitExceeded), limited.transaction():
            limited.execute(";".join(statement.format(number) for number in range(1001)))


def test_busy_sessions_block_neither_others_nor_their_cancellation(server: SqlServer, module_db: str) -> None:
    with contextlib.ExitStack() as stack, ThreadPoolExecutor(len(TOO_SLOW)) as threads:
        busy = [stack.enter_context(server.connect(module_db, options="-c statement_timeout=60s")) for _ in TOO_SLOW]
        queries = [threads.submit(session.execute, sql) for session, sql in zip(busy, TOO_SLOW.values(), strict=True)]

        for number in range(10):
            with server.connect(module_db) as other:
                assert other.execute("SELECT %s", [number]).fetchall() == [(number,)]
        assert not any(query.done() for query in queries)

        def cancel_all() -> bool:
            for session in busy:
                session.cancel_safe()
            return all(query.done() for query in queries)

        harness.wait_until("all queries are cancelled", cancel_all)
        assert all("user request" in str(query.exception()) for query in queries)
