"""The PostgreSQL protocol, message by message, and the limits of connections."""

import contextlib
import signal
import socket
import struct
import time
from collections.abc import Iterator

import psycopg
import pytest

import harness
from servers import ADMIN_PASSWORD, COMMAND_TIMEOUT_SECONDS, Cluster, SqlServer

ENDLESS_ROWS = "select * from generate_series(1, 1000000000000)"
ENDLESS_WORK = "select max(value % 7) from range(1, 1000000000000)"
CANCEL_REQUEST = 80877102


def message(tag: str, body: bytes = b"") -> bytes:
    return tag.encode() + struct.pack("!i", len(body) + 4) + body


def query(sql: str) -> bytes:
    return message("Q", f"{sql}\0".encode())


def parse(sql: str, name: str = "", *types: int) -> bytes:
    return message("P", f"{name}\0{sql}\0".encode() + struct.pack(f"!h{len(types)}i", len(types), *types))


def bind(*values: bytes, portal: str = "", statement: str = "", binary: bool = False) -> bytes:
    fields = b"".join(struct.pack("!i", len(value)) + value for value in values)
    names = f"{portal}\0{statement}\0".encode()
    return message("B", names + struct.pack("!hhh", 1, binary, len(values)) + fields + b"\0\0")


def execute(portal: str = "", rows: int = 0) -> bytes:
    return message("E", f"{portal}\0".encode() + struct.pack("!i", rows))


SYNC = message("S")
FLUSH = message("H")


class RawClient:
    """A client that sends bytes, and summarizes the replies."""

    def __init__(self, server: SqlServer) -> None:
        """Connects without sending anything."""
        self.socket = socket.create_connection((server.host, server.port), COMMAND_TIMEOUT_SECONDS)
        self.input = self.socket.makefile("rb")
        self.last_bodies: dict[str, bytes] = {}

    def close(self) -> None:
        """Disconnects without a Terminate message."""
        self.input.close()
        self.socket.close()

    def start(self, code: int = 3 << 16, body: bytes = b"user\0ann\0\0") -> str:
        """Sends a startup packet, and summarizes the replies."""
        return self.exchange(struct.pack("!ii", len(body) + 8, code) + body)

    def exchange(self, *messages: bytes, until: str = "Z") -> str:
        """Returns the replies' tags, with a row as `[value]`, an error as `<SQLSTATE>` and a disconnection as `$`."""
        self.socket.sendall(b"".join(messages))
        summary: list[str] = []
        while header := self.input.read(5):
            tag = chr(header[0])
            body = self.input.read(int.from_bytes(header[1:], "big") - 4)
            self.last_bodies[tag] = body
            if tag == "D":
                summary.append(f"[{body[6:].decode()}]")
            elif tag == "E":
                summary.append("<" + body.split(b"\0C")[1][:5].decode() + ">")
            elif tag != "S":
                summary.append(tag)
            if tag == until:
                return "".join(summary)
        return "".join(summary) + "$"

    def start_endless_work(self) -> None:
        """Returns while a statement runs. The large first result makes the server flush its buffer."""
        self.exchange(query(f"select repeat('x', 70000); {ENDLESS_WORK}"), until="D")


@contextlib.contextmanager
def logged_in(server: SqlServer) -> Iterator[RawClient]:
    with contextlib.closing(RawClient(server)) as client:
        assert client.start() == "RKZ"
        yield client


@pytest.fixture
def client(server: SqlServer) -> Iterator[RawClient]:
    with logged_in(server) as opened:
        yield opened


def start_once(server: SqlServer, code: int = 3 << 16, body: bytes = b"user\0ann\0\0") -> str:
    with contextlib.closing(RawClient(server)) as client:
        return client.start(code, body)


def test_startup(server: SqlServer) -> None:
    assert start_once(server, (3 << 16) + 2, b"user\0ann\0_pq_.new\0on\0\0") == "vRKZ"
    assert start_once(server, 2 << 16) == "<0A000>$"
    assert start_once(server, body=b"\0") == "<28000>$"
    assert start_once(server, body=b"user\0ann") == "<08P01>$"
    assert start_once(server, body=b"user\0ann\0database\0missing\0\0") == "<3D000>$"


def test_a_query_may_follow_the_password_immediately(secure_server: SqlServer) -> None:
    with contextlib.closing(RawClient(secure_server)) as client:
        body = b"user\0root\0\0"
        startup = struct.pack("!ii", len(body) + 8, 3 << 16) + body
        assert client.exchange(startup, message("p", f"{ADMIN_PASSWORD}\0".encode()), query("select 1")) == "RRKZ"
        assert client.exchange() == "T[1]CZ"


def test_simple_query_stops_at_the_first_error(client: RawClient) -> None:
    assert client.exchange(query("select 1; select missing; select 3")) == "T[1]C<42703>Z"
    assert client.exchange(query(" ; -- nothing")) == "IZ"


def test_extended_query(client: RawClient) -> None:
    assert client.exchange(parse("select 1::bigint + $1", "s"), message("D", b"Ss\0"), FLUSH, until="T") == "1tT"
    assert client.last_bodies["t"] == struct.pack("!hi", 1, 20)
    assert client.exchange(bind(b"2", statement="s"), message("D", b"P\0"), execute(), SYNC) == "2T[3]CZ"
    assert client.exchange(bind(statement="s"), execute(), query("select 1"), SYNC) == "<08P01>Z"
    assert client.exchange(parse("select 1", "s"), SYNC) == "<42P05>Z"
    assert client.exchange(message("C", b"Ss\0"), bind(statement="s"), SYNC) == "3<26000>Z"
    assert client.exchange(parse("select 1; select 2"), SYNC) == "<42601>Z"
    assert client.exchange(parse(""), bind(), message("D", b"P\0"), execute(), SYNC) == "12nIZ"


def test_a_portal_is_suspended_until_its_transaction_ends(client: RawClient) -> None:
    first_rows = [parse("select * from generate_series(1, 3)"), bind(portal="p"), execute("p", 2), SYNC]
    assert client.exchange(*first_rows) == "12[1][2]sZ"
    assert client.exchange(execute("p"), SYNC) == "<34000>Z"

    client.exchange(query("begin"))
    assert client.exchange(*first_rows) == "12[1][2]sZ"
    assert client.exchange(execute("p", 2), execute("p"), SYNC) == "[3]CCZ"
    client.exchange(query("commit; begin"))
    assert client.exchange(execute("p"), SYNC) == "<34000>Z"
    assert client.last_bodies["Z"] == b"E"


def test_a_failed_result_is_never_completed(client: RawClient) -> None:
    replies = client.exchange(query("select 1 / (20000 - value) from range(1, 30000)"))
    assert replies.endswith("[0]<22012>Z")


def test_malformed_messages_get_errors(client: RawClient) -> None:
    client.exchange(parse("select $1", "s", 25), SYNC)
    for valid in [parse("select $1", "t", 25), bind(b"abc", statement="s"), execute("p"), message("D", b"Ss\0")]:
        for end in range(5, len(valid)):
            assert client.exchange(message(chr(valid[0]), valid[5:end]), SYNC) == "<08P01>Z"

    for name in ["bool", "int4", "numeric", "interval", "timestamptz", "uuid"]:
        info = psycopg.postgres.types[name]
        for oid in [info.oid, info.array_oid]:
            for value in [b"", b"\x7f" * 21]:
                assert client.exchange(parse("select $1", "", oid), bind(value, binary=True), SYNC) == "1<22P03>Z"

    assert client.exchange(message("Q", b"select '\xff'\0")) == "<22021>Z"
    assert client.exchange(message("?")) == "<08P01>$"


def test_an_oversized_message_is_not_buffered(cluster: Cluster) -> None:
    with cluster.sql_server() as server, logged_in(server) as client:
        before = server.peak_memory_mib()
        assert client.exchange(query(" " * (64 << 20))) == "<54000>Z"
        assert server.peak_memory_mib() < before + 16
        assert client.exchange(query("select 1")) == "T[1]CZ"


def test_statements_and_portals_are_limited(client: RawClient) -> None:
    statements = [parse("", f"s{number}") for number in range(1001)]
    assert client.exchange(*statements, SYNC) == "1" * 1000 + "<54000>Z"
    portals = [bind(portal=f"p{number}", statement="s0") for number in range(101)]
    assert client.exchange(*portals, SYNC) == "2" * 100 + "<54000>Z"
    large_portals = [bind(b"x" * 2_000_000, portal=name) for name in "abcde"]
    assert client.exchange(parse("select $1"), *large_portals, SYNC) == "12222<54000>Z"

    assert client.exchange(query("deallocate all")) == "CZ"
    assert client.exchange(statements[0], SYNC) == "1Z"


def test_a_cancel_request_needs_the_secret(server: SqlServer, client: RawClient) -> None:
    key = client.last_bodies["K"]
    client.exchange(query("select repeat('x', 200) from generate_series(1, 100000)"), until="D")
    assert start_once(server, CANCEL_REQUEST, key[:7] + bytes([key[7] ^ 1])) == "$"
    assert client.exchange()[-3:] == "]CZ"


def test_a_full_server_cancels_on_request_and_on_disconnection(cluster: Cluster) -> None:
    with cluster.sql_server("--max-connections=1") as server:
        with logged_in(server) as client:
            client.start_endless_work()
            assert start_once(server) == "<53300>$"
            assert start_once(server, CANCEL_REQUEST, client.last_bodies["K"]) == "$"
            assert client.exchange().endswith("<57014>Z")
            assert client.exchange(query("select 1")) == "T[1]CZ"
            client.start_endless_work()
        harness.wait_until("the session ends", lambda: start_once(server) == "RKZ")


def test_stalled_clients_are_disconnected(cluster: Cluster) -> None:
    with cluster.sql_server("--login-timeout=200ms") as server, contextlib.closing(RawClient(server)) as silent:
        silent.socket.settimeout(20)
        assert silent.exchange() == "$"

    with cluster.sql_server("--max-connections=1", "--write-timeout=200ms") as server, logged_in(server) as client:
        client.exchange(query(ENDLESS_ROWS), until="D")
        harness.wait_until("the session ends", lambda: start_once(server) == "RKZ")
        assert "--write-timeout" in server.log.read_text()


def test_a_slow_reader_stays_connected(cluster: Cluster) -> None:
    with cluster.sql_server("--write-timeout=3s") as server, logged_in(server) as client:
        client.exchange(query("select repeat('x', 2000) from range(100000)"), until="D")
        # The pauses limit the rate to 200 kB/s, for more than twice the timeout.
        for _ in range(70):
            client.input.read(20_000)
            time.sleep(0.1)
        assert server.workers()


def test_a_closed_connection_frees_its_slot(cluster: Cluster) -> None:
    with cluster.sql_server("--max-connections=1") as server:
        assert [start_once(server) for _ in range(20)] == ["RKZ"] * 20


def test_sighup_is_ignored(cluster: Cluster) -> None:
    with cluster.sql_server() as server, logged_in(server) as client:
        server.process.send_signal(signal.SIGHUP)
        assert start_once(server) == "RKZ"
        assert client.exchange(query("select 1")) == "T[1]CZ"


def test_only_an_unfinished_query_limits_the_idle_time(cluster: Cluster) -> None:
    suspended_portal = parse(ENDLESS_ROWS) + bind() + execute(rows=1) + SYNC
    with cluster.sql_server("--idle-cursor-timeout=200ms") as server, logged_in(server) as finished:
        finished.exchange(query("begin"))
        assert finished.exchange(parse("select 1"), bind(), execute(), SYNC) == "12[1]CZ"

        for opening in [suspended_portal, query(f"declare c cursor for {ENDLESS_ROWS}")]:
            with logged_in(server) as client:
                client.exchange(query("begin"))
                client.exchange(opening)
                assert client.exchange() == "<25P03>$"
        assert finished.exchange(query("commit")) == "CZ"


def test_idle_sockets_lock_nobody_out(cluster: Cluster) -> None:
    with cluster.sql_server("--max-connections=1", "--login-timeout=1h") as server, contextlib.ExitStack() as stack:
        idle = [stack.enter_context(contextlib.closing(RawClient(server))) for _ in range(300)]
        assert start_once(server) == "RKZ"
        assert idle[0].exchange() == "$"


def test_a_shutdown_lets_running_statements_finish(cluster: Cluster) -> None:
    with cluster.sql_server() as server, logged_in(server) as idle, logged_in(server) as busy:
        busy.exchange(query("select repeat('x', 1000) from generate_series(1, 20000)"), until="D")
        server.process.terminate()
        assert idle.exchange() == "<57P01>$"
        assert busy.exchange()[-3:] == "]CZ"
        assert server.process.wait(COMMAND_TIMEOUT_SECONDS) == 0


def test_a_shutdown_accepts_only_cancel_requests(cluster: Cluster) -> None:
    with cluster.sql_server() as server, logged_in(server) as idle, logged_in(server) as busy:
        busy.start_endless_work()
        server.process.terminate()
        assert idle.exchange() == "<57P01>$"
        assert start_once(server) == "<57P03>$"

        assert start_once(server, CANCEL_REQUEST, busy.last_bodies["K"]) == "$"
        assert busy.exchange().endswith("<57014>Z")
        assert server.process.wait(COMMAND_TIMEOUT_SECONDS) == 0
        assert "aborting" not in server.log.read_text()
