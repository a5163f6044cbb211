"""Measures the latency of Stela and of etcd while one follower stalls or loses packets. `failover` runs this script.

It must run in a network namespace of its own. The follower runs in a second one, behind a veth pair. Puts and gets
arrive at a fixed rate over HTTP, and each latency counts from the time at which the request was due.
"""

import asyncio
import base64
import contextlib
import json
import pathlib
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple

from cluster import run
from harness import Processes, wait_until

STELA = str(pathlib.Path(__file__).parents[2] / "target/release/stela")
NEAR_HOST = "192.0.2.1"
FAR_HOST = "192.0.2.2"
PARTITIONS = 8
KEYS = 1000
VALUE = "v" * 100
REQUESTS_PER_SECOND = 100
REQUEST_TIMEOUT_SECONDS = 5
STALL_SECONDS = 0.7
STALL_PERIOD_SECONDS = 2
LOSS_RATE = 0.1
MAX_RATIO = 1.5
ALLOWED_P99_SECONDS = 0.15


class Request(NamedTuple):
    """An HTTP request."""

    method: str
    path: str
    body: str = ""


class System(NamedTuple):
    """A running cluster: a healthy server's port, the follower's process, and the requests for a key."""

    port: int
    follower: subprocess.Popen[bytes]
    put: Callable[[str], Request]
    get: Callable[[str], Request]


@contextlib.contextmanager
def far_namespace() -> Iterator[list[str]]:
    """Creates the follower's namespace, and yields the prefix that runs a command in it."""
    holding = ["unshare", "--net", "sh", "-c", "echo; exec cat"]
    with subprocess.Popen(holding, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout is not None
        holder.stdout.readline()
        far = ["nsenter", f"--target={holder.pid}", "--net"]

        run(["ip", "link", "add", "name", "near", "type", "veth", "peer", "name", "far", "netns", str(holder.pid)])
        for prefix, device, host in (([], "near", NEAR_HOST), (far, "far", FAR_HOST)):
            run([*prefix, "ip", "address", "add", f"{host}/24", "dev", device])
            run([*prefix, "ip", "link", "set", device, "up"])
            run([*prefix, "ip", "link", "set", "lo", "up"])
        yield far


@contextlib.contextmanager
def packet_loss(far: list[str]) -> Iterator[None]:
    """Drops packets in both directions. The receiver drops them, so that the sender notices only by a timeout."""

    def change_rules(action: str) -> None:
        for prefix, device in (([], "near"), (far, "far")):
            rule = ["INPUT", "-i", device, "-m", "statistic", "--mode", "random", "--probability", str(LOSS_RATE)]
            run([*prefix, "iptables", action, *rule, "-j", "DROP"])

    change_rules("-A")
    try:
        yield
    finally:
        change_rules("-D")


async def stall_repeatedly(process: subprocess.Popen[bytes]) -> None:
    while True:
        process.send_signal(signal.SIGSTOP)
        await asyncio.sleep(STALL_SECONDS)
        process.send_signal(signal.SIGCONT)
        await asyncio.sleep(STALL_PERIOD_SECONDS - STALL_SECONDS)


def start_stela(processes: Processes, far: list[str]) -> System:
    """Starts a cluster whose far tablet follows in every partition. The balancer is free to give it leaders."""
    nameservers = [f"{NEAR_HOST}:{port}" for port in (6527, 6528, 6529)]
    follower_endpoint = f"{FAR_HOST}:9527"
    shared = [f"--nameservers={','.join(nameservers)}"]

    def start(endpoint: str, role: list[str], prefix: list[str]) -> subprocess.Popen[bytes]:
        flags = [f"--endpoint={endpoint}", f"--db_root_path={endpoint}", "--insecure", *shared]
        return processes.start(endpoint, [*prefix, STELA, *role, *flags])

    def ns_client(command: str) -> str:
        return run([STELA, "ns-client", *shared, "--strict_exit", "--output=json", f"--cmd={command}"])

    def replicas_in_sync() -> int:
        return sum(row["is_alive"] in ("yes", True) for row in json.loads(ns_client("showtable bench")))

    tablet_role = ["tablet", "--threads=1"]
    near_tablets = [f"{NEAR_HOST}:{port}" for port in (9527, 9528)]
    for endpoint in nameservers:
        start(endpoint, ["nameserver", "--bootstrap"], [])
    for endpoint in near_tablets:
        start(endpoint, tablet_role, [])
    for endpoint in nameservers + near_tablets:
        processes.wait_until_ready(endpoint)
    wait_until("the tablets are healthy", lambda: ns_client("showtablet").count("kHealthy") == len(near_tablets))
    ns_client(f"create bench 0 {PARTITIONS} 2")

    follower = start(follower_endpoint, tablet_role, far)
    wait_until("the follower is healthy", lambda: ns_client("showtablet").count("kHealthy") > len(near_tablets))
    ns_client(f"addreplica bench 0-{PARTITIONS - 1} {follower_endpoint}")
    wait_until("the follower is in sync", lambda: replicas_in_sync() == 3 * PARTITIONS)

    return System(
        port=9527,
        follower=follower,
        put=lambda key: Request("POST", "/tables/bench/rows", json.dumps({"key": key, "value": VALUE})),
        get=lambda key: Request("GET", f"/tables/bench/rows?key={key}&limit=1"),
    )


def start_etcd(processes: Processes, far: list[str]) -> System:
    """Starts three members. The far one starts after the others have elected a leader."""
    members = {"first": (NEAR_HOST, 2379), "second": (NEAR_HOST, 2381), "far": (FAR_HOST, 2379)}
    peers = {name: f"http://{host}:{port + 1}" for name, (host, port) in members.items()}

    def start(name: str, prefix: list[str]) -> subprocess.Popen[bytes]:
        client = "http://{}:{}".format(*members[name])
        command = [
            "etcd", "--name", name, "--data-dir", name,
            "--initial-cluster", ",".join(f"{member}={url}" for member, url in peers.items()),
            "--listen-peer-urls", peers[name], "--initial-advertise-peer-urls", peers[name],
            "--listen-client-urls", client, "--advertise-client-urls", client,
        ]  # fmt: skip
        return processes.start(name, [*prefix, *command])

    def await_ready(name: str) -> None:
        processes.wait_until_ready(name, "ready to serve client requests")

    def encode(text: str) -> str:
        return base64.b64encode(text.encode()).decode()

    start("first", [])
    start("second", [])
    await_ready("first")
    follower = start("far", far)
    await_ready("far")

    return System(
        port=members["first"][1],
        follower=follower,
        put=lambda key: Request("POST", "/v3/kv/put", json.dumps({"key": encode(key), "value": encode(VALUE)})),
        get=lambda key: Request("POST", "/v3/kv/range", json.dumps({"key": encode(key)})),
    )


async def timed_request(port: int, request: Request, due: float) -> float:
    """Returns the latency of a request, or the timeout if it fails."""
    head = f"{request.method} {request.path} HTTP/1.1\r\nHost: {NEAR_HOST}\r\nConnection: close\r\n"
    with contextlib.suppress(OSError):
        async with asyncio.timeout(REQUEST_TIMEOUT_SECONDS):
            reader, writer = await asyncio.open_connection(NEAR_HOST, port)
            with contextlib.closing(writer):
                writer.write(f"{head}Content-Length: {len(request.body)}\r\n\r\n{request.body}".encode())
                if (await reader.read()).startswith(b"HTTP/1.1 200"):
                    return time.monotonic() - due
    return REQUEST_TIMEOUT_SECONDS


async def p99_latency(port: int, request_for: Callable[[str], Request], seconds: int) -> float:
    start = time.monotonic()
    requests = []
    for number in range(seconds * REQUESTS_PER_SECOND):
        due = start + number / REQUESTS_PER_SECOND
        await asyncio.sleep(due - time.monotonic())
        request = request_for(f"key{random.randrange(KEYS)}")
        requests.append(asyncio.create_task(timed_request(port, request, due)))

    latencies = sorted(await asyncio.gather(*requests))
    return latencies[len(latencies) * 99 // 100]


async def measure(system: System, fault: str, far: list[str], seconds: int) -> list[float]:
    """Returns the p99 latencies of puts and of gets, from the start of the fault."""
    await p99_latency(system.port, system.put, 2)

    with contextlib.ExitStack() as faults:
        if fault == "stalling-follower":
            faults.callback(asyncio.create_task(stall_repeatedly(system.follower)).cancel)
        else:
            faults.enter_context(packet_loss(far))
        loads = [p99_latency(system.port, request_for, seconds) for request_for in (system.put, system.get)]
        return await asyncio.gather(*loads)


def main() -> int:
    fault = sys.argv[1]
    seconds = int(sys.argv[2])

    results = []
    with far_namespace() as far:
        for start in (start_stela, start_etcd):
            with tempfile.TemporaryDirectory() as directory, Processes(directory) as processes:
                results.append(asyncio.run(measure(start(processes, far), fault, far, seconds)))

    has_passed = True
    for kind, ours, theirs in zip(("puts", "gets"), *results, strict=True):
        print(f"| {fault}, p99 of {kind} | {ours * 1000:.0f} ms | {theirs * 1000:.0f} ms | {ours / theirs:.2f} |")
        has_passed &= ours <= max(MAX_RATIO * theirs, ALLOWED_P99_SECONDS)
    return 0 if has_passed else 1


if __name__ == "__main__":
    sys.exit(main())
