"""A primary and a standby cluster of one nameserver and one tablet each."""

import contextlib
import random
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import stela
from conftest import STELA


def wait_until(condition: Callable[[], bool]) -> None:
    """Wait until the condition holds. An error of the cluster counts as not yet."""
    deadline = time.monotonic() + 60
    while True:
        with contextlib.suppress(stela.Error):
            if condition():
                return
        assert time.monotonic() < deadline
        time.sleep(0.05)


@pytest.fixture
def sites(tmp_path: Path) -> Iterator[list[str]]:
    """The nameserver addresses of two independent clusters."""
    hosts = [f"127.{random.randrange(1, 255)}.{random.randrange(256)}.{site}" for site in (1, 2)]
    with contextlib.ExitStack() as running:
        for host in hosts:
            for role, port, flags in (("nameserver", 6527, ["--bootstrap"]), ("tablet", 9527, [])):
                command = [STELA, role, f"--endpoint={host}:{port}", f"--nameservers={host}:6527", *flags]
                log = tmp_path / f"{host}-{role}.log"
                output = running.enter_context(log.open("wb"))
                command.append(f"--db_root_path={log.with_suffix('')}")
                server = running.enter_context(subprocess.Popen(command, stdout=output, stderr=output))
                running.callback(server.kill)
        wait_until(lambda: all(" ready at " in log.read_text() for log in tmp_path.glob("*.log")))
        yield [f"{host}:6527" for host in hosts]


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
