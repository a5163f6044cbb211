"""Runs Stela clusters and `stela-sql` servers on loopback addresses.

The variables STELA and STELA_SQL override the paths of the binaries.
"""

import contextlib
import dataclasses
import os
import re
import subprocess
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import psycopg
from psycopg.conninfo import make_conninfo

import harness
import stela

REPOSITORY = Path(__file__).parents[3]
STELA = os.environ.get("STELA", str(REPOSITORY / "target/debug/stela"))
STELA_SQL = os.environ.get("STELA_SQL", str(REPOSITORY / "target/sql/debug/stela-sql"))
JDBC_JAR = os.environ.get("JDBC_JAR", "/usr/share/java/postgresql.jar")

ADMIN_USER = "root"
ADMIN_PASSWORD = "the password of root"
COMMAND_TIMEOUT_SECONDS = 120

Connection = psycopg.Connection[tuple[Any, ...]]


def run(*command: str, stdin: str = "", check: bool = True) -> subprocess.CompletedProcess[str]:
    """Runs a command and captures its output. With `check`, the command must succeed."""
    result = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_SECONDS)
    assert not check or result.returncode == 0, f"{command} failed:\n{result.stdout}{result.stderr}"
    return result


class Certificates(NamedTuple):
    """The paths of a CA's certificate, and of a certificate and its key for `stela-sql` at 127.0.0.1."""

    ca: str
    cert: str
    key: str

    def listener_flags(self) -> list[str]:
        """Returns the flags with which `stela-sql` offers TLS to its clients."""
        return [f"--listen-cert={self.cert}", f"--listen-key={self.key}"]


class Leader(NamedTuple):
    """A partition, and the tablet that leads it."""

    table_id: str
    partition: str
    endpoint: str


@dataclasses.dataclass(frozen=True)
class SqlServer:
    """A running `stela-sql`."""

    host: str
    port: int
    process: subprocess.Popen[bytes]
    log: Path
    #: The libpq parameters that a connection uses unless it overrides them.
    defaults: dict[str, str]

    def conninfo(self, database: str, **parameters: Any) -> str:
        """Returns a libpq connection string. A parameter that is None removes its default."""
        return make_conninfo(
            **{"host": self.host, "port": self.port, "dbname": database, **self.defaults, **parameters}
        )

    def connect(self, database: str, *, autocommit: bool = True, **parameters: Any) -> Connection:
        """Opens a connection with these libpq parameters."""
        return psycopg.connect(self.conninfo(database, **parameters), autocommit=autocommit)

    def psql(
        self, database: str, *arguments: str, stdin: str = "", check: bool = True, **parameters: Any
    ) -> subprocess.CompletedProcess[str]:
        """Runs psql, which stops at the first error."""
        flags = ["--no-psqlrc", "--no-password", "--set=ON_ERROR_STOP=1"]
        return run("psql", *flags, *arguments, self.conninfo(database, **parameters), stdin=stdin, check=check)

    def workers(self) -> list[int]:
        """Returns the process IDs of the open sessions."""
        return harness.child_processes(self.process.pid)

    def peak_memory_mib(self) -> float:
        """Returns the sum of the highest resident memory of the server and of each open session."""
        return sum(harness.memory_mib(pid, "VmHWM") for pid in [self.process.pid, *self.workers()])


@dataclasses.dataclass(frozen=True)
class Cluster:
    """A running cluster with one nameserver."""

    nameservers: str
    #: The process ID of each server by endpoint.
    pids: dict[str, int]
    directory: Path
    #: A client with all permissions.
    client: stela.Client
    certificates: Certificates
    is_secure: bool

    def flags(self) -> list[str]:
        """Returns the flags with which `stela` and `stela-sql` reach the cluster, without credentials."""
        return [f"--nameservers={self.nameservers}", *([f"--tls-ca={self.certificates.ca}"] if self.is_secure else [])]

    def admin_flags(self) -> list[str]:
        """Returns the flags that log in as the administrator, if the cluster requires a login."""
        return [f"--user={ADMIN_USER}", f"--password-file={self.directory}/password"] if self.is_secure else []

    def command(self, *arguments: str, stdin: str = "") -> str:
        """Runs a command of `stela` as the administrator, and returns its output."""
        return run(STELA, *arguments, *self.flags(), *self.admin_flags(), stdin=stdin).stdout

    def ns_client(self, command: str, db: str = "") -> str:
        """Runs a command of `ns_client`, and returns its output."""
        database = [f"--database={db}"] if db else []
        return self.command("ns-client", "--strict-exit=false", f"--cmd={command}", *database)

    def add_user(self, name: str, password: str, *roles: str) -> None:
        """Adds a user with roles such as `reader` or `db1=reader`. Servers may take two seconds to accept it."""
        self.command("user", "add", name, *(f"--role={role}" for role in roles), stdin=f"{password}\n")

    def leaders(self, table: str, db: str = "") -> list[Leader]:
        """Returns the leader of each partition."""
        listing = self.ns_client(f"showtable {table}", db)
        rows = re.findall(rf"^ *{re.escape(table)} +(\d+) +(\d+) +(\S+) +leader ", listing, re.MULTILINE)
        assert rows, f"showtable lists no leader of {table}:\n{listing}"
        return [Leader(*row) for row in rows]

    def flush(self, table: str, db: str = "") -> None:
        """Moves the rows of the table's leaders from the memtable into runs. The cluster must be open."""
        for leader in self.leaders(table, db):
            command = f"--cmd=makesnapshot {leader.table_id} {leader.partition}"
            output = run(STELA, "client", f"--endpoint={leader.endpoint}", command).stdout
            assert "MakeSnapshot ok" in output, output

    def metric(self, series: str) -> float:
        """Returns the sum of a series, or of all series of a metric, over the servers. The cluster must be open."""
        samples = [line.rpartition(" ") for endpoint in self.pids for line in _metrics(endpoint).splitlines()]
        return sum(float(value) for name, _, value in samples if series in (name, name.partition("{")[0]))

    @contextlib.contextmanager
    def sql_server(self, *flags: str, tls: bool | None = None, **environment: str) -> Iterator[SqlServer]:
        """Runs `stela-sql` with additional flags and variables. By default, it offers TLS if the cluster is secure."""
        port = harness.free_port()
        name = f"stela-sql-{port}"
        command = [STELA_SQL, *self.flags(), f"--listen=127.0.0.1:{port}", *flags]
        defaults = {"user": ADMIN_USER, "connect_timeout": str(COMMAND_TIMEOUT_SECONDS)}

        if self.is_secure:
            defaults["password"] = ADMIN_PASSWORD
        if self.is_secure if tls is None else tls:
            command += self.certificates.listener_flags()
            defaults |= {"sslmode": "verify-full", "sslrootcert": self.certificates.ca}

        with harness.Processes(self.directory) as processes:
            process = processes.start(name, command, environment)
            processes.wait_until_ready(name, "listening on ")
            yield SqlServer("127.0.0.1", port, process, processes.log(name), defaults)

            output = processes.log(name).read_text(errors="replace")[-harness.LOG_EXCERPT_CHARACTERS :]
            assert process.poll() in (None, 0), f"stela-sql exited with status {process.returncode}:\n{output}"


@contextlib.contextmanager
def start_cluster(
    directory: Path, *flags: str, tablets: int = 1, secure: bool = False, host: str | None = None
) -> Iterator[Cluster]:
    """Runs a cluster in an existing directory. All servers get the flags. A secure cluster requires TLS and a login."""
    host = host or harness.random_loopback_host()
    nameserver = f"{host}:6527"
    tablet_endpoints = [f"{host}:{9527 + number}" for number in range(tablets)]

    run(STELA, "cert", "ca", f"--dir={directory}")
    # A certificate that names this cluster would be a credential with all permissions.
    run(STELA, "cert", "server", "sql", "--host=127.0.0.1,localhost", "--cluster=none", f"--dir={directory}")
    certificates = Certificates(*(f"{directory}/{name}.pem" for name in ("ca", "sql", "sql-key")))
    if secure:
        run(STELA, "cert", "server", "node", f"--host={host}", f"--dir={directory}")
        flags += ("--tls-ca=ca.pem", "--tls-cert=node.pem", "--tls-key=node-key.pem")

    with harness.Processes(directory) as processes:
        # The daily snapshot would flush rows that a test expects in the memtable.
        tablet_flags = ["--make_snapshot_time=24"]
        pids = processes.start_cluster(STELA, [nameserver], tablet_endpoints, *flags, tablet_flags=tablet_flags)
        harness.wait_until("the cluster has its highest format level", lambda: _has_highest_level(nameserver))

        with _require_login(nameserver, directory) if secure else stela.connect(nameserver) as client:
            yield Cluster(nameserver, pids, directory, client, certificates, secure)


def _require_login(nameserver: str, directory: Path) -> stela.Client:
    """Secures a running cluster, and returns a client of its administrator."""
    ca = f"{directory}/ca.pem"
    flags = [f"--nameservers={nameserver}", f"--tls-ca={ca}"]
    (directory / "password").write_text(ADMIN_PASSWORD)

    run(STELA, "user", "add", ADMIN_USER, "--role=admin", *flags, stdin=f"{ADMIN_PASSWORD}\n")
    run(STELA, "access", "on", "--tls", *flags, f"--user={ADMIN_USER}", f"--password-file={directory}/password")
    return stela.connect(nameserver, user=ADMIN_USER, password=ADMIN_PASSWORD, tls_ca=ca)


def _has_highest_level(nameserver: str) -> bool:
    metrics = _metrics(nameserver)
    supported = re.findall(r'stela_build_info.*level="(\d+)"', metrics)[0]
    return f"stela_format_level {supported}" in metrics


def _metrics(endpoint: str) -> str:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://{endpoint}/metrics", timeout=COMMAND_TIMEOUT_SECONDS) as response:
        return str(response.read(), "utf-8")
