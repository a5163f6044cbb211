"""The servers that all tests share. A test that stops a server or changes its flags starts its own with `servers`."""

import itertools
import os
import secrets
from collections.abc import Iterator

import psycopg
import pytest

import harness
from servers import Cluster, Connection, SqlServer, start_cluster

#: A busy machine must not cause a failover in a shared cluster.
SHARED_CLUSTER_FLAGS = ["--tablet_heartbeat_timeout=10000"]

_database_numbers = itertools.count(1)


def pytest_addoption(parser: pytest.Parser) -> None:
    """Adds the options of the comparison with DuckDB."""
    parser.addoption("--queries", type=int, default=2000, help="the number of queries to compare with DuckDB")
    parser.addoption("--seed", type=int, default=0, help="the seed of these queries")


def pytest_configure() -> None:
    """Keeps the user's own settings for Stela and libpq away from the tests."""
    for name in list(os.environ):
        if name.startswith(("PG", "STELA_")) and name != "STELA_SQL":
            del os.environ[name]
    harness.ignore_configured_cluster()


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster with three tablets that requires no login."""
    with start_cluster(tmp_path_factory.mktemp("open"), *SHARED_CLUSTER_FLAGS, tablets=3) as running:
        yield running


@pytest.fixture(scope="session")
def server(cluster: Cluster) -> Iterator[SqlServer]:
    """A server for `cluster`, with the default limits."""
    with cluster.sql_server() as running:
        yield running


@pytest.fixture(scope="session")
def secure_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster with one tablet that requires TLS and a login."""
    with start_cluster(tmp_path_factory.mktemp("secure"), *SHARED_CLUSTER_FLAGS, secure=True) as running:
        yield running


@pytest.fixture(scope="session")
def secure_server(secure_cluster: Cluster) -> Iterator[SqlServer]:
    """A server with TLS for `secure_cluster`. By default, connections verify it and log in as the administrator."""
    with secure_cluster.sql_server() as running:
        yield running


@pytest.fixture(scope="session")
def postgresql() -> Iterator[str]:
    """The connection string of a real PostgreSQL."""
    binaries = harness.postgresql_binaries()
    assert binaries, "PostgreSQL is missing: apt-get install postgresql"
    with harness.postgresql(binaries, secrets.token_hex(16), "fsync=off") as (conninfo, _):
        yield conninfo


@pytest.fixture
def postgresql_session(postgresql: str) -> Iterator[Connection]:
    """A connection to PostgreSQL, whose changes are rolled back after the test."""
    with psycopg.connect(postgresql) as opened, opened.transaction(force_rollback=True):
        yield opened


@pytest.fixture
def db(cluster: Cluster) -> Iterator[str]:
    """The name of an empty database in `cluster`, which is dropped after the test."""
    yield from _temporary_database(cluster)


@pytest.fixture(scope="module")
def module_db(cluster: Cluster) -> Iterator[str]:
    """The name of a database in `cluster` that the tests of a module share."""
    yield from _temporary_database(cluster)


@pytest.fixture
def secure_db(secure_cluster: Cluster) -> Iterator[str]:
    """The name of an empty database in `secure_cluster`, which is dropped after the test."""
    yield from _temporary_database(secure_cluster)


@pytest.fixture
def connection(server: SqlServer, db: str) -> Iterator[Connection]:
    """A connection to `db` in autocommit mode."""
    with server.connect(db) as opened:
        yield opened


def _temporary_database(cluster: Cluster) -> Iterator[str]:
    name = f"test{next(_database_numbers)}"
    cluster.client.create_db(name)
    yield name

    for table in cluster.client.tables(db=name):
        cluster.client.drop_table(table, db=name)
    cluster.client.drop_db(name)
