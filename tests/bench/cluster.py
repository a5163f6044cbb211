"""Starts a local cluster for the benchmark scripts in this directory."""

import os
import pathlib
import random
import secrets
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

NAMESERVERS = 3
PASSWORD = secrets.token_hex(16)

# No command may find the user's own cluster, in the environment or in the cluster.conf of the Debian package.
os.environ["STELA_CLUSTER_CONF"] = ""
os.environ.pop("STELA_NAMESERVERS", None)
os.environ.pop("STELA_ZK_CLUSTER", None)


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


def free_port() -> int:
    """Returns a free port on 127.0.0.1, below the ephemeral port range."""
    while True:
        port = random.randrange(20000, 32000)
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
                return port
            except OSError:
                continue


@contextmanager
def cluster(
    stela: str, base: int, *, secured: bool = False, together: bool = False, wrapper: Sequence[str] = ()
) -> Iterator[RunningCluster]:
    """Runs three nameservers and three tablets, as `stela bench` does, on six ports starting at `base`.

    With `secured`, every connection uses TLS and every client must authenticate. With `together`, one tablet leads
    all partitions. `wrapper` is a command, such as valgrind, under which the tablets run.
    """
    running: list[subprocess.Popen[bytes]] = []
    nameservers = ",".join(f"127.0.0.1:{base + n}" for n in range(NAMESERVERS))
    with tempfile.TemporaryDirectory() as directory:
        shared, client = [f"--nameservers={nameservers}"], [f"--nameservers={nameservers}"]
        if wrapper:
            shared += ["--tablet_heartbeat_timeout=10000"]  # Wrapped tablets may be much slower.
        if secured:
            (pathlib.Path(directory) / "password").write_text(PASSWORD)
            run([stela, "cert", "ca", f"--dir={directory}"])
            run([stela, "cert", "server", "server", "--host=127.0.0.1", f"--dir={directory}"])
            shared += [f"--tls_{kind}={directory}/{name}.pem"
                       for kind, name in (("ca", "ca"), ("cert", "server"), ("key", "server-key"))]  # fmt: skip
            client += [f"--tls_ca={directory}/ca.pem"]
        try:
            for number in range(2 * NAMESERVERS):
                is_tablet = number >= NAMESERVERS
                role, role_flag = ("tablet", "--threads=1") if is_tablet else ("nameserver", "--bootstrap")
                command = [stela, f"--role={role}", f"--endpoint=127.0.0.1:{base + number}", *shared, role_flag]
                command = [*(wrapper if is_tablet else ()), *command, f"--db_root_path={directory}/{number}"]
                with (pathlib.Path(directory) / f"{number}.log").open("wb") as log:
                    running.append(subprocess.Popen(command, stdout=log, stderr=log))
            for number in range(2 * NAMESERVERS):
                wait_until_ready(pathlib.Path(directory) / f"{number}.log")
            if secured:
                login = ["--user=root", f"--password_file={directory}/password"]
                run([stela, "user", "add", "root", "--role=admin", *client], stdin=f"{PASSWORD}\n")
                run([stela, "access", "on", "--tls", *client, *login])
                client += login
            if together:
                # The setting needs format level 3, which a new cluster reaches within a second.
                command = [stela, "ns-client", *client, "--cmd=confset leaders_together true"]
                wait_until(lambda: "ok" in run(command).split(), "leaders cannot be kept together")
            pids = [server.pid for server in running]
            yield RunningCluster(client, pids[NAMESERVERS:], pids[:NAMESERVERS])
        finally:
            for server in running:
                server.kill()
            for server in running:
                server.wait()


def wait_until_ready(log: pathlib.Path) -> None:
    """Waits until the server that writes this log is ready."""
    wait_until(lambda: " ready at " in log.read_text(errors="replace"), f"a server does not start: {log}")


def wait_until(condition: Callable[[], bool], timeout_message: str, timeout_seconds: float = 60) -> None:
    """Waits until `condition` is true. Exits with `timeout_message` after the timeout."""
    deadline = time.monotonic() + timeout_seconds
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(timeout_message)
        time.sleep(0.05)
