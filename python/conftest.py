"""The cluster that all tests share, started with ``stela demo --keep``.

The tests in ``released`` never change, so the fixtures and helpers that they use must remain compatible.
"""

import contextlib
import json
import os
import re
import signal
import subprocess
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import stela

STELA = os.environ.get("STELA", str(Path(__file__).parents[1] / "target" / "debug" / "stela"))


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


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Start a cluster, and stop it after the last test."""
    home = tmp_path_factory.mktemp("stela") / "demo"
    output = subprocess.run([STELA, "demo", "--keep", "--dir", home], capture_output=True, text=True, check=True).stdout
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
