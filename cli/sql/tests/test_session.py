"""Settings, transactions, cursors and prepared statements, and that no statement writes or reads a file."""

from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import psycopg
import pytest
from psycopg import errors
from psycopg.pq import TransactionStatus

import harness
import stela
from servers import Cluster, Connection, SqlServer

NOON = datetime(2026, 1, 15, 12, tzinfo=UTC)


def value(connection: Connection, sql: str, *parameters: Any, prepare: bool = False) -> Any:
    [(result,)] = connection.execute(sql, parameters or None, prepare=prepare).fetchall()
    return result


def sqlstate(connection: Connection, sql: str) -> str | None:
    with pytest.raises(psycopg.Error) as failure:
        connection.execute(sql)
    return failure.value.sqlstate


@pytest.fixture
def table(cluster: Cluster, db: str) -> stela.Table:
    created = cluster.client.create_table("t", {"k": "string", "at": "timestamp"}, stela.Index("k", "at"), db=db)
    created.put_all([{"k": "a", "at": NOON}])
    return created


@pytest.mark.usefixtures("table")
def test_writes_are_rejected(connection: Connection) -> None:
    for sql in [
        "INSERT INTO t VALUES ('b', now())",
        "UPDATE t SET k = 'b'",
        "/* comment */ delete FROM t",
        "SELECT 1; TRUNCATE t",
        "DROP TABLE t",
        "CREATE VIEW v AS SELECT 1",
        "SELECT * INTO u FROM t",
        "SELECT * FROM t FOR UPDATE",
        "WITH gone AS (DELETE FROM t RETURNING k) SELECT * FROM gone",
        "WITH u AS (SELECT * FROM t) INSERT INTO t SELECT * FROM u",
        "EXPLAIN ANALYZE SELECT * INTO u FROM t",
    ]:
        assert sqlstate(connection, sql) == "25006", sql
    assert sqlstate(connection, "EXPLAIN ANALYZE DELETE FROM t") == "0A000"
    assert value(connection, "SELECT k FROM t") == "a"


def test_files_are_out_of_reach(connection: Connection, tmp_path: Path) -> None:
    source = tmp_path / "source.csv"
    source.write_text("a\n1\n")

    for sql, expected in [
        (f"COPY (SELECT 1) TO '{tmp_path}/copy.csv'", "0A000"),
        (f"EXPLAIN ANALYZE COPY (SELECT 1) TO '{tmp_path}/copy.csv'", "0A000"),
        (f"CREATE EXTERNAL TABLE e STORED AS CSV LOCATION '{source}'", "25006"),
        (f"SELECT * FROM '{source}'", "42P01"),
        (f'SELECT * FROM "file://{source}"', "42P01"),
        (f"SELECT * FROM read_csv('{source}')", "42883"),
        (f"SET datafusion.runtime.temp_directory = '{tmp_path}'", "42704"),
    ]:
        assert sqlstate(connection, sql) == expected, sql
    assert list(tmp_path.iterdir()) == [source]


@pytest.mark.usefixtures("table")
def test_errors_have_their_sqlstate(connection: Connection) -> None:
    expected = {
        "SELEC 1": "42601",
        "SELECT 'open": "42601",
        "SELECT missing FROM t": "42703",
        "SELECT k FROM t x, t y": "42702",
        "SELECT missing(1)": "42883",
        "SELECT k, count(*) FROM t": "42803",
        "SELECT 1 / 0": "22012",
        "SELECT k::int FROM t": "22P02",
        "SELECT 100000::smallint": "22003",
        "SELECT (SELECT * FROM range(1, 3))": "21000",
        "SELECT $1": "42P02",
        "SELECT $99999999999": "42P02",
        "SELECT arrow_cast(1, 'Int8')": "42883",
        "SELECT array_agg(k) OVER () FROM t": "0A000",
        "SELECT range(now(), now(), interval '1 day')": "0A000",
        "SELECT NULL::int[3]": "0A000",
        "SELECT approx_percentile_cont(0.5, 100) WITHIN GROUP (ORDER BY value) FROM range(5)": "0A000",
        "SHOW missing": "42704",
        "SET server_version = '1'": "55P02",
        "SET TIME ZONE 'Mars/Olympus'": "22023",
        "SET TIME ZONE 'NaN'": "22023",
        "SET statement_timeout = -1": "22023",
        "SET client_encoding = 'LATIN1'": "0A000",
        "SET standard_conforming_strings = off": "0A000",
        "SET ROLE root": "0A000",
        "BEGIN ISOLATION LEVEL SERIALIZABLE": "0A000",
        "SAVEPOINT s": "25P01",
        "DECLARE c CURSOR FOR SELECT 1": "25P01",
        "FETCH 1 FROM c": "34000",
    }
    assert {sql: sqlstate(connection, sql) for sql in expected} == expected


def test_reset_returns_to_the_startup_options(server: SqlServer, db: str, connection: Connection) -> None:
    with server.connect(db, options=r"-c statement_timeout=90000 --application-name=a\ b") as configured:
        assert value(configured, "SHOW application_name") == "a b"

        for reset in ["RESET statement_timeout", "SET statement_timeout TO DEFAULT", "RESET ALL", "DISCARD ALL"]:
            configured.execute("SET statement_timeout = '120s'")
            assert ("statement_timeout", "2min") in configured.execute("SHOW ALL").fetchall()
            assert value(connection, "SHOW statement_timeout") != "2min"

            configured.execute(reset)
            assert value(configured, "SHOW statement_timeout") == "90s"


@pytest.mark.usefixtures("table")
def test_a_prepared_query_follows_the_time_zone(connection: Connection) -> None:
    query = "SELECT at, extract(hour FROM at) FROM t WHERE at = %s"

    for zone, hour in [("'utc'", 12), ("'Asia/Tokyo'", 21), ("-3", 9), ("'GMT-02:00'", 14), ("'<+01>-01'", 13)]:
        connection.execute(f"SET TIME ZONE {zone}")
        assert connection.execute(query, [f"2026-01-15 {hour:02}:00:00"], prepare=True).fetchall() == [(NOON, hour)]
        assert connection.info.parameter_status("TimeZone") == value(connection, "SHOW TIME ZONE")


def test_settings_follow_transactions(connection: Connection) -> None:
    for script, expected in [
        ("BEGIN; SET application_name = a; COMMIT", "a"),
        ("BEGIN; SET application_name = b; ROLLBACK", "a"),
        ("BEGIN; SET LOCAL application_name = c", "c"),
        ("SAVEPOINT s; SET application_name = d", "d"),
        ("ROLLBACK TO s", "c"),
        ("COMMIT", "a"),
        ("SET LOCAL application_name = e", "a"),
    ]:
        connection.execute(script)
        assert value(connection, "SHOW application_name") == expected, script


def test_an_error_aborts_the_transaction(connection: Connection) -> None:
    connection.execute("BEGIN")
    with pytest.raises(errors.DivisionByZero), connection.transaction():
        connection.execute("SELECT 1 / 0")

    assert sqlstate(connection, "DISCARD ALL") == "25001"
    assert connection.info.transaction_status == TransactionStatus.INERROR
    assert sqlstate(connection, "SELECT 1") == "25P02"
    assert connection.execute("COMMIT").statusmessage == "ROLLBACK"
    assert value(connection, "SELECT 1") == 1


def test_a_cursor_streams_until_its_transaction_ends(connection: Connection) -> None:
    with connection.transaction(), connection.cursor("endless") as cursor:
        cursor.execute("SELECT value FROM range(0, 1000000000000) WHERE value >= %s", [0])
        assert cursor.fetchmany(3) + cursor.fetchmany(9997) == [(number,) for number in range(10_000)]

        connection.execute("DECLARE plain CURSOR FOR SELECT 1; DECLARE held CURSOR WITH HOLD FOR SELECT 2")

    assert sqlstate(connection, "FETCH ALL FROM plain") == "34000"
    assert value(connection, "FETCH ALL FROM held") == 2
    assert connection.execute("FETCH NEXT FROM held").statusmessage == "FETCH 0"


def test_a_failed_cursor_never_appears_complete(connection: Connection) -> None:
    connection.execute("DECLARE c CURSOR WITH HOLD FOR SELECT 1 / (value - 9000) FROM range(1, 9001)")
    assert sqlstate(connection, "FETCH ALL FROM c") == "22012"
    assert sqlstate(connection, "FETCH ALL FROM c") == "55000"


@pytest.mark.usefixtures("table")
def test_untyped_parameters_are_inferred(connection: Connection) -> None:
    assert value(connection, "SELECT %s", "text") == "text"
    assert value(connection, "SELECT k || %s FROM t LIMIT %s", "b", "1") == "ab"
    assert value(connection, "SELECT upper(%s)", "b") == "B"
    assert value(connection, "SELECT %s::int + 1", "2") == 3
    assert value(connection, "SELECT count(*) FROM t WHERE k = %s", None) == 0
    assert value(connection, "SELECT count(*) FROM t WHERE k = ANY(%s)", ["a", "b"]) == 1
    assert value(connection, "SELECT count(*) FROM range(5) WHERE value <> ALL(%s)", "{1,2}") == 3
    assert value(connection, "SELECT count(*) FROM t WHERE at >= %s", str(NOON)) == 1
    assert value(connection, "SELECT count(*) FROM t WHERE at >= %s", str(NOON + timedelta(microseconds=1))) == 0


def test_now_advances_in_a_prepared_query(connection: Connection) -> None:
    first = value(connection, "SELECT now()", prepare=True)
    harness.wait_until("now() advances", lambda: value(connection, "SELECT now()", prepare=True) > first)


def test_a_subquery_keeps_its_order(connection: Connection) -> None:
    assert value(connection, "SELECT * FROM (SELECT value FROM range(3) ORDER BY value DESC) s LIMIT 1") == 2
