"""Compares the results of generated queries with DuckDB's: with and without pushdown, in the memtable and in runs.

`--queries` sets their number, and `--seed` selects other queries.
"""

import contextlib
import math
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any

import duckdb
import psycopg
import pytest

from generated_queries import GENERATORS, Query, generate, literal
from generated_rows import COLUMNS, START, TABLES, Table
from servers import Cluster, Connection, start_cluster

DATABASE = "generated"
MAX_REPORTED_FAILURES = 20
EXPLAINED_QUERIES = 30
RELATIVE_TOLERANCE = 1e-12
ABSOLUTE_TOLERANCE = 1e-9
TICKS = {"s": timedelta(seconds=1), "us": timedelta(microseconds=1)}
#: Half of this key's rows are written after the flush, so that its reads merge the memtable and a run.
LATE_SENSOR = "hall"
#: The rows of this key before this time are deleted after the flush.
DELETED_SENSOR = "cellar"
DELETED_BEFORE = START + timedelta(days=1)

#: DataFusion 55 by itself returns incorrect rows for these queries, without an error.
ENGINE_FAULTS = [
    "SELECT sensor FROM readings INTERSECT ALL SELECT sensor FROM sensors",
    "SELECT sensor FROM readings EXCEPT ALL SELECT sensor FROM sensors",
    "SELECT id FROM events FULL JOIN (SELECT id + 200 AS id FROM sensors) s USING (id)",
    "SELECT id FROM events RIGHT JOIN (SELECT id + 200 AS id FROM sensors) s USING (id)",
    "SELECT id FROM sensors a WHERE EXISTS (SELECT count(*) FROM events b WHERE b.id = a.amount + 1000)",
    "SELECT id FROM events WHERE amount IN (1, 2, 3, 4, 5, 6) AND amount NOT IN (1, 7, 8, 9, NULL)",
    "SELECT id FROM events WHERE amount NOT IN (1, 2, 3, 4) OR amount NOT IN (5, 6, 7, 8)",
    "SELECT count(DISTINCT extreme), count(DISTINCT amount) FROM readings",
    "SELECT id FROM events WHERE extreme - extreme > 0",
]

Rows = list[tuple[Any, ...]]


@pytest.fixture(scope="module")
def oracle() -> Iterator[duckdb.DuckDBPyConnection]:
    """DuckDB with the same rows, and with PostgreSQL's rules for division and for the order of nulls."""
    with duckdb.connect(config={"threads": 1, "autoinstall_known_extensions": False}) as database:
        database.execute("SET integer_division = true; SET default_null_order = 'postgres'; SET TimeZone = 'UTC'")
        for table in TABLES:
            columns = ", ".join(f"{name} {COLUMNS[name].type}" for name in table.columns)
            rows = ", ".join(f"({', '.join(literal(row[name]) for name in table.columns)})" for row in table.rows)
            database.execute(f"CREATE TABLE {table.name} ({columns}); INSERT INTO {table.name} VALUES {rows}")
            database.execute(f"DELETE FROM {table.name} WHERE sensor = ? AND ts < ?", [DELETED_SENSOR, DELETED_BEFORE])
        yield database


@pytest.fixture(scope="module", params=["memtable", "runs"])
def sessions(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[dict[str, Connection]]:
    """A connection for each value of `stela.pushdown`."""
    in_runs = request.param == "runs"
    directory = tmp_path_factory.mktemp(request.param)

    with start_cluster(directory, "--tablet_heartbeat_timeout=10000", tablets=2) as cluster:
        cluster.client.create_db(DATABASE)
        for table in TABLES:
            load(cluster, table, in_runs)

        with cluster.sql_server() as server, server.connect(DATABASE) as pushed, server.connect(DATABASE) as plain:
            plain.execute("SET stela.pushdown = off")
            yield {"on": pushed, "off": plain}
        assert (cluster.metric("stela_tablet_runs") > 0) == in_runs


def load(cluster: Cluster, table: Table, in_runs: bool) -> None:
    columns = {name: COLUMNS[name].type for name in table.columns}
    rows = table.rows
    if unit := table.indexes[0].time_unit:
        columns["ts"] = "bigint"
        rows = [{**row, "ts": (row["ts"] - datetime.fromtimestamp(0, UTC)) // TICKS[unit]} for row in rows]
    late = {row["id"] for row in rows[::2] if row["sensor"] == LATE_SENSOR}

    stored = cluster.client.create_table(table.name, columns, table.indexes, db=DATABASE, partitions=3, replicas=1)
    stored.put_all(row for row in rows if row["id"] not in late)
    if in_runs:
        cluster.flush(table.name, DATABASE)

    stored.put_all(row for row in rows if row["id"] in late)
    stored.delete(DELETED_SENSOR, end=DELETED_BEFORE, index="sensor")


def normalize(value: Any) -> Any:
    """Removes the differences between the types that the two engines choose for a result."""
    if isinstance(value, datetime) and value.tzinfo is None:
        return value.replace(tzinfo=UTC)
    if isinstance(value, Decimal):
        return int(value) if value == value.to_integral_value() else float(value)
    return value


def sort_key(value: Any) -> tuple[int, Any]:
    if value is None:
        return (2, 0)
    return (1, 0) if isinstance(value, float) and math.isnan(value) else (0, value)


def is_same(actual: Any, expected: Any) -> bool:
    if isinstance(actual, float) and isinstance(expected, float):
        both_nan = math.isnan(actual) and math.isnan(expected)
        return both_nan or math.isclose(actual, expected, rel_tol=RELATIVE_TOLERANCE, abs_tol=ABSOLUTE_TOLERANCE)
    return bool(actual == expected)


def difference(actual: Rows, expected: Rows, is_ordered: bool) -> str | None:
    """Describes the first difference between two results."""

    def canonical(rows: Rows) -> Rows:
        normalized = [tuple(map(normalize, row)) for row in rows]
        return normalized if is_ordered else sorted(normalized, key=lambda row: list(map(sort_key, row)))

    if len(actual) != len(expected):
        return f"{len(actual)} rows instead of {len(expected)}"
    for row, expected_row in zip(canonical(actual), canonical(expected), strict=True):
        if len(row) != len(expected_row) or not all(map(is_same, row, expected_row)):
            return f"{row} instead of {expected_row}"
    return None


def execute(session: Connection, query: Query, *, binary: bool = False) -> Rows:
    with psycopg.RawCursor(session) as cursor:
        return cursor.execute(query.text, query.parameters, prepare=bool(query.parameters), binary=binary).fetchall()


@pytest.mark.parametrize("kind", GENERATORS)
def test_results_agree(
    sessions: dict[str, Connection], oracle: duckdb.DuckDBPyConnection, kind: str, pytestconfig: pytest.Config
) -> None:
    count = math.ceil(pytestconfig.getoption("queries") / len(GENERATORS))
    failures = []
    empty_results = 0

    for number, query in enumerate(generate(kind, count, pytestconfig.getoption("seed"))):
        expected = oracle.execute(query.text, query.parameters).fetchall()
        empty_results += not expected

        problems = {}
        for pushdown, session in sessions.items():
            try:
                problem = difference(execute(session, query, binary=number % 2 == 0), expected, query.is_ordered)
            except psycopg.Error as error:
                problem = f"error {error.sqlstate}: {error}"
            if problem:
                problems[pushdown] = problem

        if problems:
            details = "".join(f"\n  with pushdown {pushdown}: {problem}" for pushdown, problem in problems.items())
            failures.append(f"{query.text}; {query.parameters or ''}{details}")

    if failures:
        shortest = "\n".join(sorted(failures, key=len)[:MAX_REPORTED_FAILURES])
        pytest.fail(f"{len(failures)} of {count} queries differ from DuckDB:\n{shortest}", pytrace=False)
    assert empty_results < count / 2, "most queries must return rows"


@pytest.mark.parametrize("text", ENGINE_FAULTS)
def test_engine_faults_are_corrected_or_rejected(
    sessions: dict[str, Connection], oracle: duckdb.DuckDBPyConnection, text: str
) -> None:
    expected = oracle.execute(text).fetchall()
    for session in sessions.values():
        with contextlib.suppress(psycopg.errors.FeatureNotSupported):
            assert difference(execute(session, Query(text)), expected, is_ordered=False) is None


@pytest.mark.parametrize("kind", ["groups", "buckets"])
def test_only_one_session_aggregates_on_the_tablets(sessions: dict[str, Connection], kind: str) -> None:
    queries = [Query(f"EXPLAIN {query.text}") for query in generate(kind, EXPLAINED_QUERIES, seed=0)]
    pushed = {
        pushdown: sum("StelaAggregate" in str(execute(session, query)) for query in queries)
        for pushdown, session in sessions.items()
    }

    assert pushed["on"] >= EXPLAINED_QUERIES / 5
    assert pushed["off"] == 0


@pytest.mark.parametrize(
    ("actual", "expected"),
    [
        ([(1,), (1,), (2,)], [(1,), (2,), (2,)]),
        ([(1,)], [(1, 2)]),
        ([], [(None,)]),
        ([(None,)], [(math.nan,)]),
        ([(math.inf,)], [(math.nan,)]),
        ([(2.0**53,)], [(2**53 + 1,)]),
        ([(1_767_225_600.0,)], [(1_767_225_601.0,)]),
        ([(START,)], [(START + timedelta(microseconds=1),)]),
    ],
)
def test_the_comparison_detects_small_differences(actual: Rows, expected: Rows) -> None:
    assert difference(actual, expected, is_ordered=False)
    assert not difference(expected[::-1], expected, is_ordered=False)
