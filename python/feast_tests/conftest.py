"""Small clusters, and a Feast repository for each test."""

import contextlib
import os
import random
import subprocess
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

import stela
from feast_tests.repository import Repository, until

STELA = os.environ.get("STELA", str(Path(__file__).parents[2] / "target" / "debug" / "stela"))


def command(home: Path, *arguments: str, stdin: str = "") -> str:
    done = subprocess.run([STELA, *arguments], cwd=home, input=stdin, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    return done.stdout


def loopback() -> str:
    return "127." + ".".join(str(random.randrange(1, 255)) for _ in range(3))


@contextlib.contextmanager
def running_cluster(home: Path, host: str, *flags: str, tls_ca: str | None = None) -> Iterator[str]:
    """Start a nameserver and a tablet, and wait until they can create tables in the newest format."""
    address = f"{host}:6527"

    def is_ready() -> bool:
        with contextlib.suppress(stela.Error), stela.connect(address, tls_ca=tls_ca) as client:
            client.create_table("ready", replace="time", partitions=1, exist_ok=True)
            client.drop_table("ready")
            return True
        return False

    with contextlib.ExitStack() as servers:
        for role, port, role_flag in (("nameserver", 6527, "--bootstrap"), ("tablet", 9527, "--threads=1")):
            arguments = [f"--role={role}", f"--endpoint={host}:{port}", f"--nameservers={address}", role_flag, *flags]
            server = servers.enter_context(subprocess.Popen([STELA, *arguments, f"--db_root_path={role}"], cwd=home))
            servers.callback(server.kill)
        until(is_ready)
        yield address


@pytest.fixture(scope="session")
def nameservers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """A cluster without authentication."""
    with running_cluster(tmp_path_factory.mktemp("open"), loopback()) as address:
        yield address


@pytest.fixture
def repository(nameservers: str, tmp_path: Path) -> Iterator[Repository]:
    """A separate project in the shared cluster."""
    repository = Repository(tmp_path, f"p{uuid.uuid4().hex}", nameservers)
    yield repository
    repository.store().teardown()


@pytest.fixture
def secure_repository(tmp_path: Path) -> Iterator[tuple[Repository, str]]:
    """A project in a cluster with TLS and authentication, and a token of the reader `serving`. `owner` is operator."""
    host, ca_file = loopback(), str(tmp_path / "ca.pem")
    command(tmp_path, "cert", "authority")
    command(tmp_path, "cert", "server", "node", f"--host={host}")
    command(tmp_path, "cert", "user", "serving")
    tls = ["--tls_ca=ca.pem", "--tls_cert=node.pem", "--tls_key=node-key.pem"]
    with running_cluster(tmp_path, host, *tls, tls_ca=ca_file) as address:
        stela.connect(address, tls_ca=ca_file).create_db("feast_rides")
        connection = [f"--nameservers={address}", "--tls_ca=ca.pem"]
        command(tmp_path, "user", "add", "root", "--role=admin", *connection, stdin="root's password\n")
        command(
            tmp_path, "user", "add", "owner", "--role=feast_rides=operator", *connection, stdin="owner's password\n"
        )
        command(tmp_path, "user", "add", "serving", "--role=feast_rides=reader", "--no-password", *connection)
        token = command(tmp_path, "user", "token", "serving", "features", *connection).strip()
        command(tmp_path, "access", "on", "--tls", "--user=root", "--password=root's password", *connection)
        yield Repository(tmp_path, "rides", address), token
