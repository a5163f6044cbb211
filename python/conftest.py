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
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import harness
import stela

STELA = os.environ.get("STELA", str(Path(__file__).parents[1] / "target" / "debug" / "stela"))

harness.ignore_configured_cluster()

# The tests of released/level_4/test_http_formats.py that assert a fault of that release. tests/ has their corrections.
CORRECTED_RESULTS = {
    "test_points_create_their_table_and_columns_and_are_stored_once": "the lines of a point merge",
    "test_many_points_of_one_millisecond_are_all_stored_once": "the lines of a point merge",
    "test_concurrent_writers_extend_one_table": "the lines of a point merge",
    "test_a_dropped_line_changes_no_table": "a tag and a field may share a name, and a table may gain 64 columns",
    "test_a_table_that_cannot_be_created_yet_does_not_block_the_others": "tables are created while a tablet is down",
}


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Require the released tests of corrected results to fail an assertion."""
    for item in items:
        if item.path.match("released/level_4/test_http_formats.py") and item.name in CORRECTED_RESULTS:
            item.add_marker(pytest.mark.xfail(reason=CORRECTED_RESULTS[item.name], raises=AssertionError, strict=True))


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
    """Run a command of ``ns_client`` and return its output."""
    arguments = [STELA, "ns-client", f"--nameservers={nameservers}", f"--cmd={command}"]
    return subprocess.run(arguments, capture_output=True, text=True, check=True).stdout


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
