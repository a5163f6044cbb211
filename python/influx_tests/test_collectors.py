"""Collectors that follow the rules of Telegraf's two outputs lose no point while the cluster is degraded."""

import os
import signal
import subprocess
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from conftest import STELA, ns_client, wait_until

import stela
from harness import Processes, random_loopback_host
from line_protocol import START_NS, post

BATCH_LINES = 1000
TIMEOUT_SECONDS = 5
MEASUREMENTS = [f"m{number}" for number in range(16)]


@dataclass
class Collector:
    """Buffers lines, and sends the oldest ones first."""

    address: str
    version: int
    buffer: list[str] = field(default_factory=list)
    collected: dict[str, int] = field(default_factory=dict)

    def collect(self, measurements: list[str], points: int) -> None:
        """Add new points to the buffer, each as two lines."""
        for name in measurements * points:
            number = self.collected[name] = self.collected.get(name, 0) + 1
            for fields in ["a=1i", f'b=1i,note="{"x" * 200}"']:
                self.buffer.append(f"{name},host=h{number % 10} {fields} {START_NS + number}")

    def flush(self) -> bool:
        """Send batches until one must be retried. Return whether the buffer is empty."""
        path = "/write?db=db" if self.version == 1 else "/api/v2/write?bucket=db"
        while self.buffer:
            try:
                status, _ = post(self.address, path, "\n".join(self.buffer[:BATCH_LINES]), TIMEOUT_SECONDS)
            except OSError:
                status = 504
            if status >= 500 or (self.version == 2 and status in (401, 403, 429)):
                return False
            del self.buffer[:BATCH_LINES]
        return True


@pytest.fixture
def servers(tmp_path: Path) -> Iterator[dict[str, int]]:
    """Run three nameservers and three tablets, and yield their process IDs by endpoint."""
    host = random_loopback_host()
    endpoints = [f"{host}:{6527 + number}" for number in range(6)]
    nameservers = ",".join(endpoints[:3])
    with Processes(tmp_path) as processes:
        pids = processes.start_cluster(STELA, endpoints[:3], endpoints[3:])
        wait_until(lambda: ns_client(nameservers, "showtablet").count("Healthy") == 3)
        yield pids


@pytest.mark.parametrize("version", [1, 2])
def test_nothing_is_lost(servers: dict[str, int], version: int) -> None:
    endpoints = list(servers)
    nameservers = ",".join(endpoints[:3])
    client = stela.connect(nameservers)
    client.create_db("db")
    collector = Collector(endpoints[3], version)
    collector.collect(MEASUREMENTS, 1)
    wait_until(collector.flush)

    # Without a quorum, known tables remain writable after their handles have expired, also with larger batches.
    for endpoint in endpoints[:2]:
        os.kill(servers[endpoint], signal.SIGSTOP)
    outage_end = time.monotonic() + 3
    while time.monotonic() < outage_end:
        collector.collect(MEASUREMENTS, 5)
        assert collector.flush()
    collector.collect(["during_outage", *MEASUREMENTS], 1)
    assert not collector.flush()
    for endpoint in endpoints[:2]:
        os.kill(servers[endpoint], signal.SIGCONT)
    wait_until(collector.flush)

    # The tablet never returns.
    os.kill(servers[endpoints[5]], signal.SIGKILL)
    collector.collect(["without_tablet", *MEASUREMENTS], 5)
    wait_until(collector.flush)

    # A batch needs more quota than one request can wait for.
    subprocess.run([STELA, "quota", "set", "db", "--write-rate=20KiB", f"--nameservers={nameservers}"], check=True)

    def is_throttled() -> bool:
        collector.collect(MEASUREMENTS, 30)
        return not collector.flush()

    wait_until(is_throttled)
    wait_until(collector.flush)

    for name, count in collector.collected.items():
        [found] = client.table(name, db="db").aggregate(count=True, sum=["a", "b"])
        assert (found["count"], found["sum_a"], found["sum_b"]) == (count, count, count), name
