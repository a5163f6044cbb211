"""A scan returns every row once, or fails, if the cluster changes while it runs."""

import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psycopg
import pytest

import harness
import stela
from servers import Cluster, Connection, start_cluster

#: Each of the two partitions needs several pages for these rows.
ROW_COUNT = 3000
PADDING = "x" * 4000
KEYS = range(50)

TOTALS = "SELECT count(*), sum(id) FROM t"
EXPECTED_TOTALS = [(ROW_COUNT, sum(range(ROW_COUNT)))]


def create_table(cluster: Cluster, db: str) -> None:
    """Creates the table `t` with its rows."""
    columns = {"k": "int", "id": "int", "padding": "string"}
    table = cluster.client.create_table("t", columns, "k", db=db, partitions=2, replicas=3)
    table.put_all({"k": number % len(KEYS), "id": number, "padding": PADDING} for number in range(ROW_COUNT))


def start_scan(connection: Connection, clause: str = "") -> list[int]:
    """Opens a cursor, and returns its first ids."""
    connection.execute("BEGIN")
    connection.execute(f"DECLARE scan CURSOR FOR SELECT id, padding FROM t {clause}")
    return [row[0] for row in connection.execute("FETCH 10 FROM scan")]


def finish_scan(connection: Connection) -> list[int]:
    """Returns the cursor's remaining ids."""
    return [row[0] for row in connection.execute("FETCH ALL FROM scan")]


def test_a_scan_survives_a_failover(tmp_path: Path) -> None:
    with start_cluster(tmp_path, tablets=3) as cluster, cluster.sql_server() as server:
        create_table(cluster, "")
        with server.connect("stela") as connection:
            first = start_scan(connection)
            os.kill(cluster.pids[cluster.leaders("t")[0].endpoint], signal.SIGKILL)

            assert sorted(first + finish_scan(connection)) == list(range(ROW_COUNT))


def test_an_aggregate_survives_a_failover(tmp_path: Path) -> None:
    with start_cluster(tmp_path, tablets=3) as cluster, cluster.sql_server() as server:
        create_table(cluster, "")
        with server.connect("stela") as connection:
            assert "StelaAggregate" in str(connection.execute(f"EXPLAIN {TOTALS}").fetchall())
            assert connection.execute(TOTALS).fetchall() == EXPECTED_TOTALS

            # A stopped leader still accepts the next request, but never answers it.
            os.kill(cluster.pids[cluster.leaders("t")[0].endpoint], signal.SIGSTOP)
            assert connection.execute(TOTALS).fetchall() == EXPECTED_TOTALS


def test_a_short_timeout_suffices_without_nameservers(tmp_path: Path) -> None:
    with start_cluster(tmp_path, tablets=3) as cluster, cluster.sql_server() as server:
        create_table(cluster, "")
        with server.connect("stela") as connection:
            connection.execute(f"{TOTALS}; SET statement_timeout = '2s'")
            os.kill(cluster.pids[cluster.nameservers], signal.SIGSTOP)

            # After an error, the session asks the nameservers for the table again.
            with pytest.raises(psycopg.errors.DivisionByZero):
                connection.execute("SELECT 1 / 0")
            assert connection.execute(TOTALS).fetchall() == EXPECTED_TOTALS


def test_an_aggregate_survives_a_split(cluster: Cluster, db: str, connection: Connection) -> None:
    create_table(cluster, db)
    with ThreadPoolExecutor(1) as thread:
        split = thread.submit(cluster.command, "table", "split", f"{db}.t", "--partitions=4", "--wait")
        while not split.done():
            assert connection.execute(TOTALS).fetchall() == EXPECTED_TOTALS

    split.result()
    assert connection.execute(TOTALS).fetchall() == EXPECTED_TOTALS


@pytest.mark.parametrize("clause", ["", f"WHERE k IN {tuple(KEYS)}"], ids=["all keys", "listed keys"])
def test_a_scan_survives_a_split(cluster: Cluster, db: str, connection: Connection, clause: str) -> None:
    create_table(cluster, db)
    first = start_scan(connection, clause)
    cluster.command("table", "split", f"{db}.t", "--partitions=4", "--wait")

    assert sorted(first + finish_scan(connection)) == list(range(ROW_COUNT))


def test_a_scan_fails_if_its_index_is_deleted(cluster: Cluster, db: str, connection: Connection) -> None:
    columns = {"id": "int", "k": "int", "at": "timestamp", "padding": "string"}
    table = cluster.client.create_table("t", columns, [stela.Index("id", "at"), stela.Index("k", "at")], db=db)
    table.put_all({"id": number, "k": 0, "at": 10**12 + number, "padding": PADDING} for number in range(ROW_COUNT))

    start_scan(connection, "WHERE k = 0")
    started = time.monotonic()
    assert "ok" in cluster.ns_client("deleteindex t k", db)
    harness.wait_until("the scan is older than a cached definition", lambda: time.monotonic() > started + 1)

    with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState, match="changed during the query; run it again"):
        finish_scan(connection)


def test_a_scan_fails_if_its_table_is_dropped(cluster: Cluster, db: str, connection: Connection) -> None:
    create_table(cluster, db)
    start_scan(connection)
    cluster.client.drop_table("t", db=db)

    with pytest.raises(psycopg.errors.UndefinedTable):
        finish_scan(connection)
