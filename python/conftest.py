"""The cluster that all tests share, started with ``stela demo --keep``.

The programs in ``released`` use these fixtures and helpers too.
"""

import contextlib
import json
import os
import re
import signal
import subprocess
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import harness
import stela

STELA = os.environ.get("STELA", str(Path(__file__).parents[1] / "target" / "debug" / "stela"))
COLUMNAR_LEVEL = 5

harness.ignore_configured_cluster()


class Cluster(NamedTuple):
    """The nameserver addresses (``host:port``), and the process ID of each tablet by endpoint."""

    nameservers: str
    tablets: dict[str, int]


def http(cluster: Cluster, method: str, path: str, body: object = None) -> dict[str, Any]:
    """Send an HTTP request and return the JSON response, even if its status is an error."""
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(f"http://{cluster.nameservers.split(',')[0]}{path}", data, method=method)
    try:
        with urllib.request.urlopen(request) as response:
            return json.load(response)
    except urllib.error.HTTPError as error:
        return json.load(error)


def ns_client(nameservers: str, command: str) -> str:
    """Run a command of ``ns_client`` and return its output, even if it fails."""
    arguments = [STELA, "ns-client", "--strict-exit=false", f"--nameservers={nameservers}", f"--cmd={command}"]
    return subprocess.run(arguments, capture_output=True, text=True, check=True).stdout


def format_level(nameserver: str) -> int:
    """Return the format level at which a nameserver operates."""
    with urllib.request.urlopen(f"http://{nameserver}/metrics") as metrics:
        return sum(int(line.split()[1]) for line in metrics if line.startswith(b"stela_format_level "))


def wait_until(condition: Callable[[], bool]) -> None:
    """Wait until the condition holds. An error of the cluster counts as not yet."""
    harness.wait_until("the condition holds", condition, retry_on=(stela.Error,))


@contextlib.contextmanager
def small_cluster(home: Path, *flags: str) -> Iterator[str]:
    """Run one nameserver and one tablet with these flags in a new directory, and yield the nameserver's address."""
    host = harness.random_loopback_host()
    home.mkdir()
    with harness.Processes(home) as processes:
        processes.start_cluster(STELA, [f"{host}:6527"], [f"{host}:9527"], *flags)
        yield f"{host}:6527"


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Start a cluster, and stop it after the last test."""
    home = tmp_path_factory.mktemp("stela") / "demo"
    demo = subprocess.run([STELA, "demo", "--keep", "--dir", home], capture_output=True, text=True)
    output = demo.stdout
    assert demo.returncode == 0, output + demo.stderr
    nameservers = re.findall(r"--zk_cluster=(\S+)", output)[0]
    pids = [int(pid) for pid in re.findall(r"kill ([\d ]+) &&", output)[0].split()]
    ip = nameservers.split(":")[0]
    yield Cluster(nameservers, {f"{ip}:{9527 + index}": pid for index, pid in enumerate(pids[3:])})
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):  # a test has killed it
            os.kill(pid, signal.SIGTERM)


@pytest.fixture(scope="session")
def client(cluster: Cluster) -> stela.Client:
    """A client of the cluster."""
    return stela.connect(cluster.nameservers)


@pytest.fixture
def own_cluster(tmp_path: Path) -> Iterator[Cluster]:
    """A cluster whose three tablets the test may kill."""
    host = harness.random_loopback_host()
    tablets = [f"{host}:{9527 + number}" for number in range(3)]
    with harness.Processes(tmp_path) as processes:
        pids = processes.start_cluster(STELA, [f"{host}:6527"], tablets)
        wait_until(lambda: format_level(f"{host}:6527") >= COLUMNAR_LEVEL)
        yield Cluster(f"{host}:6527", {tablet: pids[tablet] for tablet in tablets})


@pytest.fixture
def readings(client: stela.Client, request: pytest.FixtureRequest) -> Iterator[stela.Table]:
    """A table with a column of each type."""
    columns = {
        "sensor": "string!",
        "at": "timestamp",
        "celsius": "double",
        "count": "int",
        "ok": "bool",
        "day": "date",
        "short": "float",
    }
    name = re.sub(r"\W", "_", request.node.name)
    yield client.create_table(name, columns, [stela.Index("sensor", "at"), stela.Index("day", "at")])
    client.drop_table(name)
