"""A primary and a standby cluster of one nameserver and one tablet each."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from conftest import STELA, small_cluster, wait_until

import stela


@pytest.fixture
def sites(tmp_path: Path) -> Iterator[list[str]]:
    """The nameserver addresses of two independent clusters."""
    with small_cluster(tmp_path / "east") as east, small_cluster(tmp_path / "west") as west:
        yield [east, west]


def test_standby_serves_reads_and_a_client_follows_the_switchover(sites: list[str]) -> None:
    east, west = sites
    columns, indexes = {"key": "string", "at": "timestamp"}, [stela.Index("key", "at")]
    assert stela.connect(east).create_table("t", columns, indexes, replicas=1).staleness() == 0
    subprocess.run([STELA, "replication", "add", "west", "--standby", west, "--nameservers", east], check=True)
    table = stela.connect(f"{west},{east}").table("t")
    table.put({"key": "k", "at": 1})

    wait_until(lambda: stela.connect(west).table("t").count("k") == 1)
    copy = stela.connect(west).table("t")
    wait_until(lambda: 0 < (copy.staleness() or 0) < 5)
    with pytest.raises(stela.NotStoredError, match=east):
        copy.put({"key": "k", "at": 2})

    subprocess.run([STELA, "replication", "switchover", "west", "--nameservers", east], check=True)
    table.put({"key": "k", "at": 3})
    assert (copy.count("k"), copy.staleness()) == (2, 0)
