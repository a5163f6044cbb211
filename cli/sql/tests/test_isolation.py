"""The limits also hold for a statement that cannot be interrupted, and the end of a session affects no other."""

import contextlib
import os
import resource
import signal
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest
from psycopg import errors

import harness
from servers import COMMAND_TIMEOUT_SECONDS, STELA_SQL, Cluster, Connection, SqlServer, run

LIMITS = ["--max-memory-mb=64", "--max-query-memory-mb=48"]

#: One step of this window copies a string into 900 MB, which no operator reserves.
UNRESERVED = """SELECT max(length(f)) FROM (
    SELECT first_value(CASE value WHEN 0 THEN repeat('x', 4500) ELSE '' END) OVER () AS f FROM range(200000)) s"""
#: One step of this window takes quadratic time.
UNINTERRUPTIBLE = """SELECT sum(m) FROM (
    SELECT median(value) OVER (ORDER BY value ROWS BETWEEN 1 PRECEDING AND UNBOUNDED FOLLOWING) AS m,
        ntile(2) OVER (ORDER BY value) AS n FROM range(500000)) s WHERE n > 0"""
LARGE_VALUE = "SELECT octet_length(repeat('x', 45000000))"


@pytest.fixture(scope="module", params=[False, True], ids=["plaintext", "TLS"])
def small_server(cluster: Cluster, request: pytest.FixtureRequest) -> Iterator[SqlServer]:
    with cluster.sql_server(*LIMITS, tls=request.param) as running:
        yield running


@pytest.fixture
def bystander(small_server: SqlServer) -> Iterator[Connection]:
    """A session that must survive the test, and must then get the memory of the others."""
    harness.wait_until("earlier sessions have ended", lambda: not small_server.workers())
    with small_server.connect("stela") as connection:
        yield connection

        harness.wait_until("the other sessions have ended", lambda: len(small_server.workers()) == 1)
        harness.wait_until("the pool is free", lambda: connection.execute(LARGE_VALUE), retry_on=(errors.OutOfMemory,))


@pytest.fixture
def session(small_server: SqlServer, bystander: Connection) -> Iterator[tuple[Connection, int]]:
    """Another session, and the ID of its process."""
    others = set(small_server.workers())
    with small_server.connect("stela") as connection:
        [worker] = set(small_server.workers()) - others
        yield connection, worker


def wait_until_busy(worker: int) -> None:
    # This is Linux's ID for the CPU clock of another process.
    clock = (~worker << 3) | 2
    harness.wait_until("the window is being computed", lambda: time.clock_gettime(clock) > 1.5)


@pytest.mark.parametrize("template", ["{}", "{} UNION ALL SELECT 1"], ids=["inline", "in a task"])
def test_unreserved_memory_is_limited(session: tuple[Connection, int], template: str) -> None:
    connection, worker = session
    peaks: list[float] = []
    with ThreadPoolExecutor(1) as thread:
        query = thread.submit(connection.execute, template.format(UNRESERVED))
        while not query.done():
            peaks.append(harness.memory_mib(worker, "RssAnon"))

    with pytest.raises(errors.OutOfMemory, match="terminating session"):
        query.result()
    assert 100 < max(peaks) < 400


@pytest.mark.parametrize("template", ["{}", "EXPLAIN ANALYZE {}"], ids=["inline", "in a task"])
def test_an_uninterruptible_statement_times_out(session: tuple[Connection, int], template: str) -> None:
    connection, _ = session
    with pytest.raises(errors.QueryCanceled, match="terminating session due to statement timeout"):
        connection.execute(f"SET statement_timeout = '2s'; {template.format(UNINTERRUPTIBLE)}")


def test_an_uninterruptible_statement_is_cancelled(session: tuple[Connection, int], bystander: Connection) -> None:
    connection, worker = session
    with ThreadPoolExecutor(1) as thread:
        query = thread.submit(connection.execute, UNINTERRUPTIBLE)
        wait_until_busy(worker)
        assert bystander.execute("SELECT 1").fetchall() == [(1,)]
        connection.cancel_safe()

    with pytest.raises(errors.QueryCanceled, match="terminating session due to user request"):
        query.result()


def test_an_uninterruptible_statement_ends_with_its_client(
    small_server: SqlServer, session: tuple[Connection, int]
) -> None:
    connection, worker = session
    connection.pgconn.send_query(UNINTERRUPTIBLE.encode())
    wait_until_busy(worker)
    connection.close()
    harness.wait_until("the session ends", lambda: worker not in small_server.workers())


def test_a_killed_session_returns_its_memory(session: tuple[Connection, int], bystander: Connection) -> None:
    connection, worker = session
    connection.execute("DECLARE c CURSOR WITH HOLD FOR SELECT * FROM range(3500000) a, range(4000000) b")
    connection.execute("FETCH 1 FROM c")
    with pytest.raises(errors.OutOfMemory):
        bystander.execute(LARGE_VALUE)
    assert bystander.execute("SELECT 1").fetchall() == [(1,)]

    os.kill(worker, signal.SIGKILL)
    with pytest.raises(psycopg.OperationalError):
        connection.execute("FETCH 1 FROM c")


def test_an_aborted_session_gets_an_error(session: tuple[Connection, int]) -> None:
    connection, worker = session
    with ThreadPoolExecutor(1) as thread:
        query = thread.submit(connection.execute, UNINTERRUPTIBLE)
        wait_until_busy(worker)
        os.kill(worker, signal.SIGABRT)

    with pytest.raises(errors.OutOfMemory, match="terminating session"):
        query.result()


def test_an_idle_session_returns_its_memory(session: tuple[Connection, int]) -> None:
    connection, worker = session
    before = harness.memory_mib(worker, "RssAnon")
    for _ in range(3):
        connection.execute("SELECT octet_length(repeat('x', 15000000))")
    harness.wait_until("the memory is free", lambda: harness.memory_mib(worker, "RssAnon") < before + 10)


def test_a_session_that_cannot_start_gets_the_remedy(cluster: Cluster) -> None:
    with cluster.sql_server() as server, server.connect("stela") as bystander:
        pid = server.process.pid
        soft, hard = resource.prlimit(pid, resource.RLIMIT_NOFILE)

        # A login needs the most file descriptors while it starts its process, so that step fails first.
        def connect_under_falling_limit() -> None:
            for limit in range(64, 0, -1):
                resource.prlimit(pid, resource.RLIMIT_NOFILE, (limit, hard))
                server.connect("stela").close()
                harness.wait_until("the session has ended", lambda: len(server.workers()) == 1)

        with pytest.raises(psycopg.OperationalError, match=r"cannot start a session.*ulimit -n"):
            connect_under_falling_limit()
        assert bystander.execute("SELECT 1").fetchall() == [(1,)]

        resource.prlimit(pid, resource.RLIMIT_NOFILE, (soft, hard))
        server.connect("stela").close()


def test_sessions_end_with_their_server(cluster: Cluster) -> None:
    with cluster.sql_server() as server, contextlib.closing(server.connect("stela")) as connection:
        connection.pgconn.send_query(UNINTERRUPTIBLE.encode())
        wait_until_busy(server.workers()[0])
        server.process.terminate()

        with socket.socket(fileno=os.dup(connection.fileno())) as client:
            client.settimeout(COMMAND_TIMEOUT_SECONDS)
            assert client.recv(1) == b""


@pytest.mark.parametrize(
    ("query", "sqlstate"),
    [(UNRESERVED, "53200"), (f"SET statement_timeout = '2s'; {UNINTERRUPTIBLE}", "57014")],
    ids=["memory", "time"],
)
def test_the_command_has_the_same_limits(cluster: Cluster, query: str, sqlstate: str) -> None:
    result = run(STELA_SQL, *cluster.flags(), *LIMITS, "-c", query, check=False)
    assert result.returncode == 1
    assert "terminating session" in result.stderr
    assert f"SQLSTATE {sqlstate}" in result.stderr
