"""Runs podman with storage and a network that are private to the test."""

import functools
import os
import subprocess
from pathlib import Path

import harness

IMAGE = "localhost/stela"
TIMEOUT_SECONDS = 180
SUBNET = "198.51.100"
# An address of the test's own where nothing listens. podman would replace one of 127.0.0.0/8 by a public resolver.
RESOLVER = "192.0.2.53"

wait_until = functools.partial(harness.wait_until, timeout_seconds=TIMEOUT_SECONDS, interval_seconds=0.2)


def work() -> Path:
    """The directory of this run."""
    return Path(os.environ["WORK"])


def attempt(*command: str) -> tuple[int, str]:
    """Returns the status and the output of a command."""
    done = subprocess.run(
        command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=3 * TIMEOUT_SECONDS
    )
    return done.returncode, (done.stdout + (done.stderr if done.returncode else "")).strip()


def run(*command: str) -> str:
    """Returns the output of a command that must succeed."""
    status, output = attempt(*command)
    assert status == 0, f"{' '.join(command)}: status {status}: {output}"
    return output


def podman(*arguments: str) -> str:
    """Returns the output of podman."""
    return run("podman", *arguments)


def logs(name: str) -> str:
    """Returns a container's output."""
    return subprocess.check_output(["podman", "logs", name], stderr=subprocess.STDOUT, text=True)


def healthy(name: str) -> bool:
    """Runs the health check that the image declares. The container must run."""
    status, output = attempt("podman", "healthcheck", "run", name)
    assert status in (0, 1), f"{name}: {output}"
    return status == 0


def ready(*names: str) -> None:
    """Waits until these containers are healthy."""
    wait_until(f"{names} are healthy", lambda: all(map(healthy, names)))


def await_log(name: str, text: str) -> None:
    """Waits until a container has printed this."""
    wait_until(f"{name} says '{text}'", lambda: text in logs(name))


def stop(name: str) -> None:
    """Stops a container, which must end cleanly, and removes it."""
    podman("stop", f"--time={TIMEOUT_SECONDS}", name)
    status = podman("inspect", "--format={{.State.ExitCode}}", name)
    assert status == "0", f"{name} ended with {status}"
    podman("rm", name)


def kill(*names: str) -> None:
    """Kills containers with SIGKILL, and removes them."""
    podman("kill", *names)
    podman("wait", *names)
    podman("rm", "--force", *names)


def clear() -> None:
    """Removes the containers and volumes of the test's storage."""
    podman("rm", "--all", "--force", "--time=0")
    podman("volume", "rm", "--all")


def prepare() -> None:
    """Sets the namespaces and podman up, and loads the image."""
    assert os.getppid() == 1 and "WORK" in os.environ, "run deploy/container/test"
    home = work()
    run("ip", "link", "set", "lo", "up")
    run("ip", "address", "add", RESOLVER, "dev", "lo")
    # podman keeps locks and the state of networks there, whatever its storage is.
    for shared in ("/run", "/dev/shm"):
        run("mount", "-t", "tmpfs", "tmpfs", shared)
    resolver = Path("/etc/resolv.conf").resolve()
    if resolver.is_relative_to("/run"):
        resolver.parent.mkdir(parents=True, exist_ok=True)
        resolver.touch()
    (home / "resolv.conf").write_text(f"nameserver {RESOLVER}\noptions timeout:1 attempts:1\n")
    run("mount", "--bind", f"{home}/resolv.conf", str(resolver))
    driver = "vfs" if run("stat", "--file-system", "--format=%T", str(home)) == "overlayfs" else "overlay"
    (home / "storage.conf").write_text(f"""
        [storage]
        driver = "{driver}"
        graphroot = "{home}/storage"
        runroot = "/run/storage"
    """)
    (home / "containers.conf").write_text(f"""
        [containers]
        default_ulimits = ["nofile=4096:4096", "nproc=1024:1024"]
        log_driver = "k8s-file"
        http_proxy = false
        [engine]
        runtime = "runc"
        cgroup_manager = "cgroupfs"
        events_logger = "file"
        pull_policy = "never"
        [network]
        network_backend = "netavark"
        network_config_dir = "{home}/networks"
    """)
    os.environ.update(CONTAINERS_CONF=f"{home}/containers.conf", CONTAINERS_STORAGE_CONF=f"{home}/storage.conf")
    podman("load", "--input", os.environ["ARCHIVE"])
    podman("network", "create", "--disable-dns", f"--subnet={SUBNET}.0/24", "cluster")
