"""One container at a time: the entry point and the health check."""

import os
import signal

from engine import IMAGE, attempt, await_log, healthy, kill, podman, ready, run, stop, work
from rows import retry_call, values

SERVER = "127.0.0.1:6527"
SQL_IMAGE = "localhost/stela-sql"
VOLUME = "--volume=data:/var/lib/stela"


def start(*arguments: str) -> None:
    """Starts the container `one`, and waits until it is healthy."""
    podman("run", "--detach", "--name=one", *arguments)
    ready("one")


def store() -> None:
    """Stores the row of the README, idempotently, and reads it."""
    retry_call(SERVER, "/tables", {"name": "t1", "exist_ok": True})
    retry_call(SERVER, "/tables/t1/rows?if_absent=true", {"key": "roof", "value": "21.5", "time": 1_766_200_000_000})
    assert values(SERVER, "roof") == ["21.5"]


def refused(text: str, *arguments: str) -> None:
    """A container must end with status 2 and this text."""
    status, output = attempt("podman", "run", "--rm", "--network=none", *arguments)
    assert status == 2 and text in output, (status, output)


def first_row() -> None:
    """A row is stored without root, and outlives its container."""
    arguments = [f"--publish={SERVER}:6527", VOLUME, IMAGE]
    start(*arguments)
    store()
    assert podman("exec", "one", "stat", "--format=%u", "/proc/1") == "10001"
    kill("one")
    start("--read-only", "--cap-drop=all", "--env=STELA_LOG_FORMAT=json", *arguments)
    assert values(SERVER, "roof") == ["21.5"]
    await_log("one", '"level":')
    stop("one")


def first_query() -> None:
    """The image of stela-sql answers without root, and exposes an open cluster only if it is told to."""
    podman("load", "--input", os.environ["SQL_ARCHIVE"])
    start(f"--publish={SERVER}:6527", "--publish=127.0.0.1:5432:5432", IMAGE)
    store()
    container = ["--network=container:one", "--read-only", "--cap-drop=all", SQL_IMAGE, f"--nameservers={SERVER}"]
    query = "SELECT count(*) AS n FROM t1"
    psql = ["psql", "--no-psqlrc", "--no-password", "--csv", "host=127.0.0.1 port=5432 dbname=stela", "-c", query]

    assert podman("run", "--rm", *container, "--format=csv", "-c", query).split() == ["n", "1"]

    podman("run", "--detach", "--name=sql", *container)
    await_log("sql", "listening on")
    status, output = attempt(*psql)
    assert status != 0 and "--allow-anonymous" in output, output
    stop("sql")

    podman("run", "--detach", "--name=sql", *container, "--allow-anonymous")
    await_log("sql", "listening on")
    assert run(*psql).split() == ["n", "1"]
    assert podman("exec", "sql", "stat", "--format=%u", "/proc/1") == "10001"
    stop("sql")


def wrong_settings() -> None:
    """Invalid settings cause an exit with a remedy. A tablet without nameservers runs, but is not healthy."""
    settings = ["--env=STELA_ENDPOINT=tablet1:9527", f"--env=STELA_NAMESERVERS={SERVER}"]
    refused("--endpoint", IMAGE, "tablet")
    refused("name a role", *settings, IMAGE)
    refused("chown 10001", f"{VOLUME}:ro", *settings, IMAGE, "tablet")
    podman("run", "--detach", "--name=one", "--network=none", VOLUME, *settings, IMAGE, "tablet")
    await_log("one", "waits for a nameserver")
    assert not healthy("one")
    stop("one")
    podman("run", "--rm", "--network=none", VOLUME, "--entrypoint=mkdir", IMAGE, "-p", "tablet")
    refused("has a tablet and no nameserver", VOLUME, IMAGE)


def single_ends_with_a_server() -> None:
    """The single container exits when one of its two servers dies."""
    start("--network=none", IMAGE)
    [tablet] = [line for line in podman("top", "one", "hpid", "args").splitlines() if "stela tablet" in line]
    os.kill(int(tablet.split()[0]), signal.SIGKILL)
    assert podman("wait", "one") == "137"


def health_follows_settings() -> None:
    """The check finds a server whose address is in a file, under a user that the orchestrator chose."""
    flags = work() / "flags"
    for endpoint in ("127.0.0.9:7000", "[::1]:7001"):
        flags.write_text(f"--endpoint={endpoint}\n--nameservers={endpoint}\n--bootstrap\n")
        flags.chmod(0o644)
        options = ["--network=none", "--user=12345:0", f"--volume={flags}:/flags:ro"]
        start(*options, IMAGE, "--role=nameserver", "--flagfile=/flags")
        stop("one")


def health_with_tls_and_logins() -> None:
    """The check needs no credentials when authentication is enabled."""
    for command in ("ca", "server node --host 127.0.0.1"):
        podman("run", "--rm", "--network=none", VOLUME, IMAGE, "cert", *command.split())
    settings = [f"--env=STELA_TLS_{setting}.pem" for setting in ("CERT=node", "KEY=node-key", "CA=ca")]
    start("--network=none", VOLUME, *settings, IMAGE)
    for command in ("echo a-long-password | stela user add root --role admin", "stela access on --tls"):
        podman("exec", "one", "sh", "-c", f"{command} --nameservers {SERVER}")
    stop("one")
    start("--network=none", VOLUME, *settings, IMAGE)


def demo() -> None:
    """With --keep, its cluster lives as long as the container."""
    podman("run", "--detach", "--name=one", "--network=host", IMAGE, "demo", "--keep")
    await_log("one", "The cluster ends with this container.")
    ready("one")
    store()
    stop("one")
