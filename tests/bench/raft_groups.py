"""Runs a group of Stela's nameservers or of etcd's members, and records when it acknowledges writes.

Both systems get their writes from the same minimal gRPC client, which opens a connection for each.
"""

import abc
import asyncio
import contextlib
import re
import signal
import struct
import subprocess
import threading
import time
from dataclasses import dataclass
from pathlib import Path

from harness import Processes, wait_until
from namespaces import BRIDGE_HOST, Network, host

WRITE_INTERVAL_SECONDS = 0.1
ROLE_INTERVAL_SECONDS = 0.2
REQUEST_TIMEOUT_SECONDS = 3
# The frame types and flags of HTTP/2.
DATA, HEADERS, RST_STREAM, SETTINGS, GOAWAY = 0, 1, 3, 4, 7
END_STREAM, END_HEADERS = 1, 4
# ConfSet and Put both take a key and a value, as the fields 1 and 2.
WRITE_REQUEST = b"\x0a\x0cauto_balance\x12\x04true"


def decode_fields(message: bytes) -> tuple[dict[int, int], dict[int, bytes]]:
    """Returns the varint fields and the length-delimited fields of a protobuf message."""
    numbers, strings = {}, {}
    remaining = iter(message)

    def read_varint(first: int) -> int:
        return first if first < 128 else (first & 127) | read_varint(next(remaining)) << 7

    for first in remaining:
        tag = read_varint(first)
        value = read_varint(next(remaining))
        if tag & 7 == 2:
            strings[tag >> 3] = bytes(next(remaining) for _ in range(value))
        else:
            numbers[tag >> 3] = value
    return numbers, strings


def encode_frame(kind: int, flags: int, stream: int, body: bytes) -> bytes:
    """Returns an HTTP/2 frame."""
    return len(body).to_bytes(3, "big") + struct.pack(">BBI", kind, flags, stream) + body


async def call_grpc(address: str, port: int, path: str, message: bytes) -> bytes:
    """Returns the reply to a call, or raises ConnectionError if the call ends without one."""
    headers = {":method": "POST", ":scheme": "http", ":path": path, ":authority": f"{address}:{port}"}
    headers |= {"content-type": "application/grpc", "te": "trailers"}
    block = "".join(f"\0{len(name):c}{name}{len(value):c}{value}" for name, value in headers.items())

    reader, writer = await asyncio.open_connection(address, port)
    with contextlib.closing(writer):
        writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + encode_frame(SETTINGS, 0, 0, b""))
        writer.write(encode_frame(HEADERS, END_HEADERS, 1, block.encode()))
        writer.write(encode_frame(DATA, END_STREAM, 1, struct.pack(">BI", 0, len(message)) + message))

        while True:
            header = await reader.readexactly(9)
            body = await reader.readexactly(int.from_bytes(header[:3], "big"))
            kind, flags = header[3:5]
            if kind == DATA and body:
                return body[5:]
            if kind in (RST_STREAM, GOAWAY) or (kind == HEADERS and flags & END_STREAM):
                raise ConnectionError("the call has ended without a reply")


@dataclass
class Write:
    """An acknowledged write."""

    member: int
    started: float
    ended: float


class Group(abc.ABC):
    """A new group with default timing. Each member is sent ten writes per second, without waiting for earlier ones."""

    peer_port: int

    def __init__(self, size: int, program: str, processes: Processes) -> None:
        """Creates the network. The servers run `program`, and end with `processes`."""
        self.members = list(range(size))
        self.network = Network(size)
        self.program = program
        self.processes = processes
        self.writes: list[Write] = []
        # The time at which each pair of a term and its leader was first seen.
        self.elections: dict[tuple[int, int], float] = {}
        # The members that get no requests, because these would use up a limited bandwidth.
        self.unprobed: set[int] = set()
        self._last_claims: dict[tuple[int, int], float] = {}
        self._servers: dict[int, subprocess.Popen[bytes]] = {}

    @abc.abstractmethod
    def command(self, member: int, directory: Path) -> list[str]:
        """Returns the command that starts a member."""

    @abc.abstractmethod
    async def write(self, address: str) -> bool:
        """Returns whether a member has acknowledged a write."""

    @abc.abstractmethod
    async def leading_term(self, address: str) -> int | None:
        """Returns the term in which a member leads, or None if it does not."""

    def diagnose(self) -> str:
        """Returns what the system reports about its own health."""
        return ""

    def boot(self) -> None:
        """Starts all members, and waits until each acknowledges writes."""
        for member in self.members:
            self.start(member)
        threading.Thread(target=lambda: asyncio.run(self._probe()), daemon=True).start()
        for member in self.members:
            self.wait_until_serving(member)

    def start(self, member: int) -> None:
        """Starts or restarts a member."""
        command = self.command(member, self.processes.directory / f"member{member}")
        self._servers[member] = self.processes.start(f"member{member}", [*self.network.inside(member), *command])

    def stop(self, member: int, how: signal.Signals = signal.SIGKILL) -> None:
        """Ends a member's process."""
        self.signal(member, how)
        self._servers[member].wait(30)

    def signal(self, member: int, how: signal.Signals) -> None:
        """Sends a signal to a member's process."""
        self._servers[member].send_signal(how)

    def hang_syncs(self, member: int) -> subprocess.Popen[bytes]:
        """Starts a tracer that keeps a member's syncs from returning until it is terminated."""
        calls = "fsync,fdatasync,msync"
        injection = ["-e", f"trace={calls}", "-e", f"inject={calls}:delay_enter=600s"]
        return self.processes.start("strace", ["strace", "-f", "-qq", "-p", str(self._servers[member].pid), *injection])

    def wait_until_serving(self, member: int) -> None:
        """Waits until a member acknowledges a write that was sent after this call."""
        since = time.monotonic()
        wait_until(
            f"member {member} acknowledges a write",
            lambda: any(write.member == member and write.started > since for write in self.writes[-60:]),
        )

    def leader(self) -> int:
        """Returns the member with the highest term among those that have claimed to lead within the last second."""

        def recent_claims() -> list[tuple[int, int]]:
            return [claim for claim, at in self._last_claims.copy().items() if at > time.monotonic() - 1]

        wait_until("a member leads", recent_claims)
        return max(recent_claims())[1]

    async def _probe(self) -> None:
        tasks = {asyncio.create_task(self._watch_role(member)) for member in self.members}
        while True:
            for member in self.members:
                if member not in self.unprobed:
                    task = asyncio.create_task(self._record_write(member))
                    tasks.add(task)
                    task.add_done_callback(tasks.discard)
                await asyncio.sleep(WRITE_INTERVAL_SECONDS / len(self.members))

    async def _record_write(self, member: int) -> None:
        started = time.monotonic()
        with contextlib.suppress(OSError, EOFError):
            if await asyncio.wait_for(self.write(host(member)), REQUEST_TIMEOUT_SECONDS):
                self.writes.append(Write(member, started, time.monotonic()))

    async def _watch_role(self, member: int) -> None:
        while True:
            await asyncio.sleep(ROLE_INTERVAL_SECONDS)
            if member in self.unprobed:
                continue

            with contextlib.suppress(OSError, EOFError):
                term = await asyncio.wait_for(self.leading_term(host(member)), REQUEST_TIMEOUT_SECONDS)
                if term is not None:
                    self.elections.setdefault((term, member), time.monotonic())
                    self._last_claims[term, member] = time.monotonic()


class Etcd(Group):
    """etcd with pre-vote, which is its default since version 3.5."""

    peer_port = 2380
    client_port = 2379

    def command(self, member: int, directory: Path) -> list[str]:
        """Returns the command that starts a member."""
        peer_url = f"http://{host(member)}:{self.peer_port}"
        client_url = f"http://{host(member)}:{self.client_port}"
        cluster = ",".join(f"m{other}=http://{host(other)}:{self.peer_port}" for other in self.members)
        return [
            self.program, f"--name=m{member}", f"--data-dir={directory}", "--pre-vote=true",
            f"--listen-peer-urls={peer_url}", f"--initial-advertise-peer-urls={peer_url}",
            f"--listen-client-urls={client_url}", f"--advertise-client-urls={client_url}",
            f"--initial-cluster={cluster}",
        ]  # fmt: skip

    async def write(self, address: str) -> bool:
        """Puts a key."""
        await call_grpc(address, self.client_port, "/etcdserverpb.KV/Put", WRITE_REQUEST)
        return True

    async def leading_term(self, address: str) -> int | None:
        """Compares the leader in a member's status with the member in the header of that reply."""
        reply = await call_grpc(address, self.client_port, "/etcdserverpb.Maintenance/Status", b"")
        status, messages = decode_fields(reply)
        header, _ = decode_fields(messages[1])
        return status[6] if status.get(4) == header[2] else None


class Stela(Group):
    """Nameservers with three tablets and one table."""

    peer_port = 6527

    def command(self, member: int, directory: Path) -> list[str]:
        """Returns the command that starts a nameserver."""
        return self._server_command("nameserver", f"{host(member)}:{self.peer_port}", directory, "--bootstrap")

    def _server_command(self, role: str, endpoint: str, directory: Path, flag: str) -> list[str]:
        own_flags = [f"--endpoint={endpoint}", f"--db_root_path={directory}"]
        return [self.program, role, flag, "--insecure", self._nameservers_flag(), *own_flags]

    def _nameservers_flag(self) -> str:
        return "--nameservers=" + ",".join(f"{host(member)}:{self.peer_port}" for member in self.members)

    def _run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        command = [self.program, *arguments, self._nameservers_flag()]
        return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=90)

    def boot(self) -> None:
        """Also starts the tablets, and creates the table."""
        super().boot()
        tablets = [f"{BRIDGE_HOST}:{port}" for port in (9527, 9528, 9529)]
        for number, endpoint in enumerate(tablets):
            directory = self.processes.directory / f"tablet{number}"
            self.processes.start(endpoint, self._server_command("tablet", endpoint, directory, "--threads=1"))
        for endpoint in tablets:
            self.processes.wait_until_ready(endpoint)

        create = ["ns-client", "--interactive=false", "--strict_exit", "--cmd=create readings 0 3 3"]
        wait_until("the table is created", lambda: self._run(*create).returncode == 0)

    async def write(self, address: str) -> bool:
        """Changes a setting."""
        reply = await call_grpc(address, self.peer_port, "/stela.nameserver.Nameserver/ConfSet", WRITE_REQUEST)
        _, messages = decode_fields(reply)
        status, _ = decode_fields(messages.get(1, b""))
        return not status.get(1)

    async def leading_term(self, address: str) -> int | None:
        """Reads a nameserver's metrics."""
        reader, writer = await asyncio.open_connection(address, self.peer_port)
        with contextlib.closing(writer):
            writer.write(f"GET /metrics?diagnose=false HTTP/1.0\r\nHost: {address}\r\n\r\n".encode())
            gauges = dict(re.findall(rb"^stela_raft_(term|is_leader) (\S+)", await reader.read(), re.MULTILINE))
        return int(float(gauges[b"term"])) if float(gauges.get(b"is_leader", 0)) else None

    def diagnose(self) -> str:
        """Returns the output of `stela doctor`."""
        return self._run("doctor").stdout
