"""The exceptions of puts that exceed the quota of a database."""

import subprocess
import time
from collections.abc import Iterator

import pytest
from conftest import STELA, Cluster

import stela


@pytest.fixture
def db(request: pytest.FixtureRequest) -> str:
    """A database name for this test alone, because tablets keep the quota of a dropped database for a second."""
    return str(request.node.name)


@pytest.fixture
def table(client: stela.Client, db: str) -> Iterator[stela.Table]:
    """A table with one partition, in a database of its own."""
    client.create_db(db)
    yield client.create_table("rows", db=db, partitions=1)
    client.drop_table("rows", db=db)
    client.drop_db(db)


def put_until_rejected(cluster: Cluster, db: str, table: stela.Table, *limit: str) -> None:
    subprocess.run([STELA, "quota", "set", db, *limit, "--nameservers", cluster.nameservers], check=True)
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline:
        table.put({"key": "k", "value": b"v" * 100_000})


def test_a_full_database_rejects_puts(cluster: Cluster, db: str, table: stela.Table) -> None:
    with pytest.raises(stela.QuotaExceededError, match="storage quota") as caught:
        put_until_rejected(cluster, db, table, "--max-bytes", "1000")
    assert isinstance(caught.value, stela.NotStoredError)
    assert caught.value.code == 189
    table.delete("k")


def test_a_put_that_cannot_wait_states_the_delay(cluster: Cluster, db: str, table: stela.Table) -> None:
    with pytest.raises(stela.RateLimitedError, match="write rate quota") as caught:
        put_until_rejected(cluster, db, table, "--write-rate", "100")
    assert isinstance(caught.value, stela.NotStoredError)
    assert caught.value.code == 190
    assert caught.value.retry_after > 0
