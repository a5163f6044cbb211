"""Small clusters, and a Feast repository for each test."""

import contextlib
import os
import subprocess
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

import stela
from feast_tests.repository import Repository, until
from harness import Processes, random_loopback_host

STELA = os.environ.get("STELA", str(Path(__file__).parents[2] / "target" / "debug" / "stela"))


def command(home: Path, *arguments: str, stdin: str = "") -> str:
    done = subprocess.run([STELA, *arguments], cwd=home, input=stdin, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    return done.stdout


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

    with Processes(home) as processes:
        processes.start_cluster(STELA, [address], [f"{host}:9527"], *flags, tablet_flags=["--threads=1"])
        until(is_ready)
        yield address


@pytest.fixture(scope="session")
def nameservers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """A cluster without authentication."""
    with running_cluster(tmp_path_factory.mktemp("open"), random_loopback_host()) as address:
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
    host, ca_file = random_loopback_host(), str(tmp_path / "ca.pem")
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
