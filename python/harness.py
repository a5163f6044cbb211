"""Starts servers and waits for conditions, for all tests and benchmarks that are written in Python.

This module needs only the standard library. Scripts in other directories import it through a symbolic link.
"""

import contextlib
import os
import random
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

LOG_EXCERPT_CHARACTERS = 2000


def wait_until(
    description: str,
    condition: Callable[[], object],
    timeout_seconds: float = 60,
    *,
    interval_seconds: float = 0.05,
    retry_on: tuple[type[Exception], ...] = (),
) -> None:
    """Polls until the condition is true, or raises AssertionError. An exception in `retry_on` counts as false."""
    deadline = time.monotonic() + timeout_seconds
    while True:
        try:
            if outcome := condition():
                return
        except retry_on as error:
            outcome = error

        if time.monotonic() > deadline:
            raise AssertionError(f"waited {timeout_seconds} s until {description}; the last result was: {outcome}")
        time.sleep(interval_seconds)


def ignore_configured_cluster() -> None:
    """Keeps commands from finding the user's own cluster, in the environment or in the package's cluster.conf."""
    os.environ["STELA_CLUSTER_CONF"] = ""
    os.environ.pop("STELA_NAMESERVERS", None)
    os.environ.pop("STELA_ZK_CLUSTER", None)


def random_loopback_host() -> str:
    """Returns a random loopback address, so that concurrent tests can use the same ports."""
    return "127." + ".".join(str(random.randrange(1, 255)) for _ in range(3))


def free_port() -> int:
    """Returns a free port on 127.0.0.1, below the ephemeral port range."""
    while True:
        port = random.randrange(20000, 32000)
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return port


def is_listening(port: int) -> bool:
    """Returns whether a server accepts connections at this port of 127.0.0.1."""
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def child_processes(pid: int) -> list[int]:
    """Returns the IDs of a process's children."""
    children = []
    for process in Path("/proc").glob("[0-9]*"):
        if _status_field(int(process.name), "PPid") == pid:
            children.append(int(process.name))
    return children


def memory_mib(pid: int, field: str) -> float:
    """Returns a size from the status of a process, such as `VmHWM`, or 0 if the process has exited."""
    return _status_field(pid, field) / 1024


def _status_field(pid: int, field: str) -> int:
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        for line in Path(f"/proc/{pid}/status").read_text(errors="replace").splitlines():
            if line.startswith(f"{field}:"):
                return int(line.split()[1])
    return 0


class Processes(contextlib.ExitStack):
    """Runs named servers in a directory, each with its own log, and kills them on exit."""

    def __init__(self, directory: str | Path) -> None:
        """Uses an existing directory for the servers' data and logs."""
        super().__init__()
        self.directory = Path(directory).absolute()
        self._by_name: dict[str, subprocess.Popen[bytes]] = {}

    def start(
        self, name: str, command: Sequence[str], environment: Mapping[str, str] | None = None
    ) -> subprocess.Popen[bytes]:
        """Starts a server without waiting for it. `environment` is added to the variables of this process."""
        arguments = [_resolve_program(command[0]), *command[1:]]
        variables = {**os.environ, **(environment or {})}
        with self.log(name).open("wb") as log:
            process = subprocess.Popen(arguments, cwd=self.directory, env=variables, stdout=log, stderr=log)

        self.callback(process.wait)
        self.callback(process.kill)
        self._by_name[name] = process
        return process

    def start_cluster(
        self,
        stela: str,
        nameservers: Sequence[str],
        tablets: Sequence[str],
        *flags: str,
        tablet_flags: Sequence[str] = (),
        tablet_wrapper: Sequence[str] = (),
    ) -> dict[str, int]:
        """Starts a new cluster at these endpoints, waits until it is ready, and returns the process IDs by endpoint.

        `tablet_wrapper` is a command, such as valgrind, under which the tablets run.
        """
        common = [_resolve_program(stela), f"--nameservers={','.join(nameservers)}", *flags]
        commands = dict.fromkeys(nameservers, (*common, "--role=nameserver", "--bootstrap"))
        commands |= dict.fromkeys(tablets, (*tablet_wrapper, *common, "--role=tablet", *tablet_flags))

        pids = {}
        for number, (endpoint, command) in enumerate(commands.items()):
            own_flags = [f"--endpoint={endpoint}", f"--db_root_path={self.directory}/{number}"]
            pids[endpoint] = self.start(endpoint, [*command, *own_flags]).pid

        for endpoint in pids:
            self.wait_until_ready(endpoint)
        return pids

    def log(self, name: str) -> Path:
        """Returns the file that receives a server's output."""
        return self.directory / f"{name}.log"

    def wait_until_ready(self, name: str, text: str = " ready at ") -> None:
        """Waits until a server logs `text`, by default Stela's ready line. Fails immediately if the server exits."""

        def is_ready() -> bool:
            status = self._by_name[name].poll()
            output = self.log(name).read_text(errors="replace")
            assert status is None, f"{name} exited with status {status}:\n{output[-LOG_EXCERPT_CHARACTERS:]}"
            return text in output

        wait_until(f"{name} logs {text!r}", is_ready)


def postgresql_binaries() -> Path | None:
    """Returns the directory of the programs of Debian's package `postgresql`, if that is installed."""
    return max((path.parent for path in Path("/usr/lib/postgresql").glob("*/bin/initdb")), default=None)


@contextlib.contextmanager
def postgresql(binaries: Path, password: str, *settings: str) -> Iterator[tuple[str, int]]:
    """Runs PostgreSQL in UTC, with settings such as `work_mem=1GB`. Yields its connection string and its process ID."""
    port = free_port()
    settings += (f"port={port}", "listen_addresses=127.0.0.1", "unix_socket_directories=", "timezone=UTC")

    with tempfile.TemporaryDirectory() as directory, Processes(directory) as processes:
        # PostgreSQL must not run as root.
        as_owner = []
        if os.geteuid() == 0:
            shutil.chown(directory, "postgres")
            as_owner = ["setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups"]

        Path(directory, "password").write_text(password)
        login = ["--username=admin", "--auth=scram-sha-256", f"--pwfile={directory}/password"]
        initdb = [*as_owner, f"{binaries}/initdb", *login, "--no-locale", "--encoding=UTF8", "data"]
        subprocess.run(initdb, cwd=directory, stdout=subprocess.DEVNULL, check=True)

        command = [*as_owner, f"{binaries}/postgres", "-D", "data", *(f"--{setting}" for setting in settings)]
        process = processes.start("postgres", command)
        # Unlike SIGKILL, this signal also stops the child processes and frees the shared memory.
        processes.callback(process.wait)
        processes.callback(process.send_signal, signal.SIGQUIT)
        processes.wait_until_ready("postgres", "ready to accept connections")
        yield f"host=127.0.0.1 port={port} dbname=postgres user=admin password={password}", process.pid


def _resolve_program(program: str) -> str:
    """Makes a relative path absolute, because servers run in their own directory. A bare name is left to PATH."""
    return os.path.abspath(program) if os.sep in program else program
