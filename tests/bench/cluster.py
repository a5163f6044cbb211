"""A cluster on this machine for the scripts beside this file."""

import pathlib
import secrets
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

NAMESERVERS = 3
PASSWORD = secrets.token_hex(16)


class Running(NamedTuple):
    """The flags with which a client reaches a cluster, and the process ids of its tablets."""

    client: list[str]
    tablets: list[int]


def run(command: list[str], typed: str = "") -> str:
    done = subprocess.run(command, input=typed, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        sys.exit(f"{' '.join(command)}: {done.stderr.strip()}")
    return done.stdout


@contextmanager
def cluster(
    stela: str, base: int, *, secured: bool = False, together: bool = False, under: Sequence[str] = ()
) -> Iterator[Running]:
    """Three nameservers and three tablets, as `stela bench` starts them, at six ports from this one on.

    With `secured`, every connection is encrypted, and every caller has to log in. With `together`, one tablet leads
    everything. The tablets run `under` that program.
    """
    running: list[subprocess.Popen[bytes]] = []
    nameservers = ",".join(f"127.0.0.1:{base + n}" for n in range(NAMESERVERS))
    with tempfile.TemporaryDirectory() as directory:
        shared, client = [f"--nameservers={nameservers}"], [f"--nameservers={nameservers}"]
        if under:
            shared += ["--tablet_heartbeat_timeout=10000"]  # they may be much slower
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
                role, more = ("tablet", "--threads=1") if is_tablet else ("nameserver", "--bootstrap")
                command = [stela, f"--role={role}", f"--endpoint=127.0.0.1:{base + number}", *shared, more]
                command = [*(under if is_tablet else ()), *command, f"--db_root_path={directory}/{number}"]
                with (pathlib.Path(directory) / f"{number}.log").open("wb") as log:
                    running.append(subprocess.Popen(command, stdout=log, stderr=log))
            for number in range(2 * NAMESERVERS):
                wait(pathlib.Path(directory) / f"{number}.log")
            if secured:
                login = ["--user=root", f"--password_file={directory}/password"]
                run([stela, "user", "add", "root", "--role=admin", *client], typed=f"{PASSWORD}\n")
                run([stela, "access", "on", "--tls", *client, *login])
                client += login
            if together:
                # The setting needs format level 3, which a new cluster reaches within a second.
                command = [stela, "ns-client", *client, "--cmd=confset leaders_together true"]
                until(lambda: "ok" in run(command).split(), "leaders cannot be kept together")
            yield Running(client, [server.pid for server in running[NAMESERVERS:]])
        finally:
            for server in running:
                server.kill()
            for server in running:
                server.wait()


def wait(log: pathlib.Path) -> None:
    """Waits until the server that writes this log is ready."""
    until(lambda: " ready at " in log.read_text(errors="replace"), f"a server does not start: {log}")


def until(holds: Callable[[], bool], otherwise: str) -> None:
    """Waits until something holds, and ends the script after a minute."""
    deadline = time.monotonic() + 60
    while not holds():
        if time.monotonic() > deadline:
            sys.exit(otherwise)
        time.sleep(0.05)
