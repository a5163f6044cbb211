"""Starts a local cluster for the benchmark scripts in this directory."""

import ctypes
import http.client
import math
import os
import pathlib
import random
import re
import secrets
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from typing import NamedTuple

from harness import Processes, ignore_configured_cluster, wait_until

NAMESERVERS = 3
SERVERS = 6
RUNS_LEVEL = 4
SEGMENT_BYTES = 64 << 20
# After a scrape without this query, a nameserver diagnoses the cluster for minutes, which would be measured too.
METRICS_PATH = "/metrics?diagnose=false"
METRICS_TIMEOUT_SECONDS = 60
PASSWORD = secrets.token_hex(16)

ignore_configured_cluster()


class Leader(NamedTuple):
    """A partition, and the tablet that leads it."""

    table_id: str
    partition: str
    endpoint: str
    process_id: int


class RunningCluster(NamedTuple):
    """The client flags for connecting to a cluster, the process ids of its servers, and where and what they run.

    The methods that read metrics or flush do not support a secured cluster.
    """

    client: list[str]
    tablets: list[int]
    nameservers: list[int]
    binary: str
    base_port: int
    directory: pathlib.Path

    def command(self, *arguments: str) -> str:
        """Runs a command of the cluster's binary against the cluster, and returns its output."""
        return run([self.binary, *arguments, *self.client])

    def tablet_ports(self) -> range:
        """Returns the ports of the tablets, in the order of their process ids."""
        return range(self.base_port + NAMESERVERS, self.base_port + SERVERS)

    def tablet_metric(self, series: str) -> float:
        """Returns the sum of a series over the tablets that have it."""
        return sum(_metrics(port).get(series, 0) for port in self.tablet_ports())

    def wait_for_spare_segments(self) -> None:
        """Waits until the new tablets have zero-filled their logs, which would otherwise delay the measured syncs."""

        def has_spare(number: int) -> bool:
            spares = [path.stat() for path in (self.directory / str(number)).rglob("*.spare")]
            return any(spare.st_blocks * 512 >= spare.st_size >= SEGMENT_BYTES for spare in spares)

        description = "each tablet has a spare segment (TMPDIR must not compress files)"
        wait_until(description, lambda: all(map(has_spare, range(NAMESERVERS, SERVERS))))

    def run_count(self) -> float:
        """Returns the number of runs in all tablets."""
        return self.tablet_metric("stela_tablet_runs")

    def active_level(self) -> float:
        """Returns the active format level."""
        ports = range(self.base_port, self.base_port + NAMESERVERS)
        return max(_metrics(port).get("stela_format_level", 0) for port in ports)

    def supported_level(self) -> int:
        """Returns the highest format level of the binary, which reports it from level 3 on."""
        label = re.search(r'stela_build_info.*level="(\d+)"', "\n".join(_metrics(self.base_port)))
        return int(label[1]) if label else 2

    def leaders(self, table_prefix: str, db: str = "") -> list[Leader]:
        """Returns the leaders of the tables whose names have this prefix."""
        processes = {f"127.0.0.1:{port}": pid for port, pid in zip(self.tablet_ports(), self.tablets, strict=True)}
        listing = self.command("ns-client", "--cmd=showtable", *([f"--database={db}"] if db else []))
        replicas = re.findall(rf"^ *{table_prefix}\w* +(\d+) +(\d+) +(\S+) +leader ", listing, re.MULTILINE)
        if not replicas:
            sys.exit(f"showtable lists no leader of a table named {table_prefix}*:\n{listing}")
        return [Leader(table, partition, endpoint, processes[endpoint]) for table, partition, endpoint in replicas]

    def flush(self, table_prefix: str, deadline: float = math.inf, db: str = "") -> bool:
        """Flushes the leaders of these tables. Returns whether that ended before a time on the monotonic clock."""
        for leader in self.leaders(table_prefix, db):
            flags = [f"--endpoint={leader.endpoint}", f"--cmd=makesnapshot {leader.table_id} {leader.partition}"]
            result = subprocess.run([self.binary, "client", *flags], capture_output=True, text=True, check=False)
            if time.monotonic() > deadline:
                return False
            if "MakeSnapshot ok" not in result.stdout:
                sys.exit(f"makesnapshot failed for {leader}: {result.stdout}{result.stderr}")

        if self.supported_level() >= RUNS_LEVEL and not self.run_count():
            sys.exit(f"{self.binary} has no runs after makesnapshot: check the format level of its cluster")
        return True


def _metrics(port: int) -> dict[str, float]:
    """Returns the metrics of a server by series, which is the name with its labels."""
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=METRICS_TIMEOUT_SECONDS)) as connection:
        connection.request("GET", METRICS_PATH)
        lines = connection.getresponse().read().decode().splitlines()

    samples = [line.rpartition(" ") for line in lines if line.startswith("stela_")]
    return {series: float(value) for series, _, value in samples}


def run(command: list[str], stdin: str = "") -> str:
    result = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False)
    if result.returncode != 0:
        sys.exit(f"{' '.join(command)}: {result.stderr.strip()}")
    return result.stdout


def cpu_seconds(pids: list[int]) -> float:
    """Returns the user and system time of these processes. CPU clocks are more precise than the ticks in /proc."""
    seconds = 0.0
    for pid in pids:
        clock = ctypes.c_int()
        if error := ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(clock)):
            raise OSError(error, os.strerror(error))
        seconds += time.clock_gettime(clock.value)
    return seconds


def tcp_counters(pids: list[int], counter: str) -> dict[str, float]:
    """Returns a counter of `ss`, such as `bytes_sent`, for each TCP connection of these processes."""
    counts = {}
    for line in run(["ss", "--tcp", "--info", "--numeric", "--processes", "--oneline"]).splitlines():
        fields = re.search(rf"(\S+) +(\S+) +users:.*?pid=(\d+),.* {counter}:(\d+)", line)
        if fields and int(fields[3]) in pids:
            counts[f"{fields[1]} {fields[2]}"] = float(fields[4])

    if not counts:
        sys.exit("ss reports no connections of the servers: the kernel must support TCP socket monitoring (tcp_diag)")
    return counts


def free_base_port() -> int:
    """Returns the first of six free ports on 127.0.0.1, below the ephemeral port range."""
    while True:
        base = random.randrange(10_000, 32_000, SERVERS)
        with suppress(OSError):
            for port in range(base, base + SERVERS):
                with socket.socket() as probe:
                    probe.bind(("127.0.0.1", port))
            return base


@contextmanager
def ready_cluster(stela: str, *, together: bool = False, slow: bool = False) -> Iterator[RunningCluster]:
    """Runs a cluster on free ports, and waits until it has reached the highest format level of its binary."""
    with cluster(stela, free_base_port(), together=together, slow=slow) as running:
        level = running.supported_level()
        wait_until(f"the cluster of {stela} has format level {level}", lambda: running.active_level() == level)
        yield running


@contextmanager
def cluster(
    stela: str,
    base: int,
    *,
    secured: bool = False,
    together: bool = False,
    slow: bool = False,
    wrapper: Sequence[str] = (),
) -> Iterator[RunningCluster]:
    """Runs three nameservers and three tablets, as `stela bench` does, on six ports starting at `base`.

    With `secured`, every connection uses TLS and every client must authenticate. With `together`, one tablet leads
    all partitions. With `slow`, a tablet may stall for seconds without causing a failover. `wrapper` is a command,
    such as valgrind, under which the tablets run; it implies `slow`.
    """
    endpoints = [f"127.0.0.1:{base + number}" for number in range(SERVERS)]
    nameservers = endpoints[:NAMESERVERS]
    tablets = endpoints[NAMESERVERS:]

    with tempfile.TemporaryDirectory() as directory, Processes(directory) as processes:
        shared = []
        client = [f"--nameservers={','.join(nameservers)}"]
        if slow or wrapper:
            shared += ["--tablet_heartbeat_timeout=10000"]
        if secured:
            (pathlib.Path(directory) / "password").write_text(PASSWORD)
            run([stela, "cert", "ca", f"--dir={directory}"])
            run([stela, "cert", "server", "server", "--host=127.0.0.1", f"--dir={directory}"])
            shared += [f"--tls_{kind}={directory}/{name}.pem"
                       for kind, name in (("ca", "ca"), ("cert", "server"), ("key", "server-key"))]  # fmt: skip
            client += [f"--tls_ca={directory}/ca.pem"]

        # The daily snapshots would disturb a measurement that runs at their hour.
        tablet_flags = ["--threads=1", "--make_snapshot_time=24"]
        pids = processes.start_cluster(
            stela, nameservers, tablets, *shared, tablet_flags=tablet_flags, tablet_wrapper=wrapper
        )

        if secured:
            login = ["--user=root", f"--password_file={directory}/password"]
            run([stela, "user", "add", "root", "--role=admin", *client], stdin=f"{PASSWORD}\n")
            run([stela, "access", "on", "--tls", *client, *login])
            client += login
        if together:
            # The setting needs format level 3, which a new cluster reaches within a second.
            command = [stela, "ns-client", *client, "--cmd=confset leaders_together true"]
            wait_until("leaders are kept together", lambda: "ok" in run(command).split())

        tablet_pids = [pids[tablet] for tablet in tablets]
        nameserver_pids = [pids[nameserver] for nameserver in nameservers]
        yield RunningCluster(client, tablet_pids, nameserver_pids, stela, base, processes.directory)
