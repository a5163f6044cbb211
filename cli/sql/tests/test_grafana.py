"""Replays the statements that Grafana's PostgreSQL data source sends. Grafana itself does not run in these tests.

The statements are those that `postgresMetaQuery.ts` (commit 12f912ab) and `macros.go` (commit 02ab314b) produce in the
directories `grafana-postgresql-datasource` of github.com/grafana/grafana.
"""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

import pytest

import stela
from servers import Cluster, Connection, SqlServer

START = datetime(2025, 6, 1, tzinfo=UTC)
EPOCH = int(START.timestamp())

IN_SEARCH_PATH = """quote_ident(table_schema) IN (
    SELECT CASE WHEN trim(s[i]) = '"$user"' THEN user ELSE trim(s[i]) END
    FROM generate_series(
        array_lower(string_to_array(current_setting('search_path'),','),1),
        array_upper(string_to_array(current_setting('search_path'),','),1)
    ) as i, string_to_array(current_setting('search_path'),',') s)"""
INTERNAL_SCHEMAS = """'information_schema', 'pg_catalog', '_timescaledb_cache', '_timescaledb_catalog',
    '_timescaledb_internal', '_timescaledb_config', 'timescaledb_information', 'timescaledb_experimental'"""
#: The expansion of `$__timeFilter(at)`, which selects the minutes 1 to 8.
TIME_FILTER = "at BETWEEN '2025-06-01T00:00:00.123Z' AND '2025-06-01T00:08:00Z'"


@pytest.fixture(scope="module")
def grafana(cluster: Cluster, server: SqlServer, module_db: str) -> Iterator[Connection]:
    """A connection to a database whose table `readings` has a row per minute, with the minute as its value."""
    columns = {"sensor": "string", "at": "timestamp", "seconds": "bigint", "Celsius": "double"}
    table = cluster.client.create_table("readings", columns, stela.Index("sensor", "at"), db=module_db, partitions=2)
    table.put_all(
        [
            {
                "sensor": "roof",
                "at": START + timedelta(minutes=minute),
                "seconds": EPOCH + 60 * minute,
                "Celsius": float(minute),
            }
            for minute in range(10)
        ]
    )
    cluster.client.create_table("Raw-data", db=module_db, partitions=1)

    with server.connect(module_db) as opened:
        yield opened


def test_configuration_page_detects_the_version(grafana: Connection) -> None:
    assert grafana.execute("SELECT current_setting('server_version_num')::int/100 as version").fetchall() == [(1500,)]
    assert grafana.execute("SELECT extversion FROM pg_extension WHERE extname = 'timescaledb'").fetchall() == []


def test_query_builder_lists_schemas_and_tables(grafana: Connection) -> None:
    schemas = f"""SELECT schema_name AS "name" FROM information_schema.schemata
        WHERE schema_name NOT IN ({INTERNAL_SCHEMAS}, 'pg_toast') ORDER BY schema_name"""
    assert grafana.execute(schemas).fetchall() == [("public",)]

    in_schema = """SELECT quote_ident(table_name) AS "table" FROM information_schema.tables
        WHERE quote_ident(table_schema) = 'public' ORDER BY 1"""
    anywhere = f"""SELECT CASE WHEN {IN_SEARCH_PATH} THEN quote_ident(table_name)
            ELSE quote_ident(table_schema) || '.' || quote_ident(table_name) END AS "table"
        FROM information_schema.tables WHERE quote_ident(table_schema) NOT IN ({INTERNAL_SCHEMAS})
        ORDER BY CASE WHEN {IN_SEARCH_PATH} THEN 0 ELSE 1 END, 1"""
    for query in (in_schema, anywhere):
        assert grafana.execute(query).fetchall() == [('"Raw-data"',), ("readings",)]


@pytest.mark.parametrize("table", ["readings", "public.readings"])
def test_query_builder_lists_columns(grafana: Connection, table: str) -> None:
    query = f"""SELECT quote_ident(column_name) AS "column", data_type AS "type" FROM information_schema.columns
        WHERE CASE WHEN array_length(parse_ident('{table}'),1) = 2
            THEN quote_ident(table_schema) = (parse_ident('{table}'))[1]
                AND quote_ident(table_name) = (parse_ident('{table}'))[2]
            ELSE quote_ident(table_name) = '{table}' AND {IN_SEARCH_PATH} END"""
    assert grafana.execute(query).fetchall() == [
        ("sensor", "text"),
        ("at", "timestamp with time zone"),
        ("seconds", "bigint"),
        ('"Celsius"', "double precision"),
    ]


@pytest.mark.parametrize(
    ("group", "predicate", "times"),
    [
        pytest.param("floor(extract(epoch from at)/300)*300", TIME_FILTER, [EPOCH, EPOCH + 300], id="timeGroup"),
        pytest.param(
            "time_bucket('300.000s',at)", TIME_FILTER, [START, START + timedelta(minutes=5)], id="TimescaleDB"
        ),
        pytest.param(
            "floor((seconds)/300)*300",
            f"seconds >= {EPOCH + 1} AND seconds <= {EPOCH + 480}",
            [EPOCH, EPOCH + 300],
            id="unixEpochGroup",
        ),
    ],
)
def test_panel_groups_by_time(grafana: Connection, group: str, predicate: str, times: list[object]) -> None:
    cursor = grafana.execute(
        f"""SELECT {group} AS "time", sensor AS metric, avg("Celsius") FROM readings
        WHERE {predicate} AND sensor IN ('roof','cellar') GROUP BY 1, 2 ORDER BY time"""
    )
    assert [column.name for column in cursor.description or []] == ["time", "metric", "avg"]
    assert cursor.fetchall() == [(times[0], "roof", 2.5), (times[1], "roof", 6.5)]


@pytest.mark.parametrize(
    ("time", "expected"),
    [
        ("at", START + timedelta(minutes=1)),
        ("extract(epoch from at)", EPOCH + 60),
        ("floor(extract(epoch from at)/0.5)*0.5", EPOCH + 60),
        # Go prints an interval of 30 days with an exponent.
        ("floor(extract(epoch from at)/2.592e+06)*2.592e+06", EPOCH - EPOCH % 2_592_000),
    ],
)
def test_panel_selects_the_time(grafana: Connection, time: str, expected: object) -> None:
    query = f'SELECT {time} AS "time" FROM readings WHERE {TIME_FILTER} ORDER BY 1 LIMIT 1'
    assert grafana.execute(query).fetchall() == [(expected,)]
