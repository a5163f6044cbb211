"""Starts a local cluster for the benchmark scripts in this directory."""

import os
import pathlib
import secrets
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from harness import Processes, ignore_configured_cluster, wait_until

NAMESERVERS = 3
PASSWORD = secrets.token_hex(16)

ignore_configured_cluster()


class RunningCluster(NamedTuple):
    """The client flags for connecting to a cluster, and the process ids of its servers."""

    client: list[str]
    tablets: list[int]
    nameservers: list[int]


def run(command: list[str], stdin: str = "") -> str:
    result = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False)
    if result.returncode != 0:
        sys.exit(f"{' '.join(command)}: {result.stderr.strip()}")
    return result.stdout


def cpu_seconds(pids: list[int]) -> float:
    """Returns the user and system time of these processes."""
    stats = [pathlib.Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in pids]
    return sum(int(ticks) for stat in stats for ticks in stat[11:13]) / os.sysconf("SC_CLK_TCK")


@contextmanager
def cluster(
    stela: str, base: int, *, secured: bool = False, together: bool = False, wrapper: Sequence[str] = ()
) -> Iterator[RunningCluster]:
    """Runs three nameservers and three tablets, as `stela bench` does, on six ports starting at `base`.

    With `secured`, every connection uses TLS and every client must authenticate. With `together`, one tablet leads
    all partitions. `wrapper` is a command, such as valgrind, under which the tablets run.
    """
    endpoints = [f"127.0.0.1:{base + number}" for number in range(2 * NAMESERVERS)]
    nameservers = endpoints[:NAMESERVERS]
    tablets = endpoints[NAMESERVERS:]

    with tempfile.TemporaryDirectory() as directory, Processes(directory) as processes:
        shared = []
        client = [f"--nameservers={','.join(nameservers)}"]
        if wrapper:
            shared += ["--tablet_heartbeat_timeout=10000"]  # Wrapped tablets may be much slower.
        if secured:
            (pathlib.Path(directory) / "password").write_text(PASSWORD)
            run([stela, "cert", "ca", f"--dir={directory}"])
            run([stela, "cert", "server", "server", "--host=127.0.0.1", f"--dir={directory}"])
            shared += [f"--tls_{kind}={directory}/{name}.pem"
                       for kind, name in (("ca", "ca"), ("cert", "server"), ("key", "server-key"))]  # fmt: skip
            client += [f"--tls_ca={directory}/ca.pem"]

        pids = processes.start_cluster(
            stela, nameservers, tablets, *shared, tablet_flags=["--threads=1"], tablet_wrapper=wrapper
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

        yield RunningCluster(client, [pids[tablet] for tablet in tablets], [pids[server] for server in nameservers])
