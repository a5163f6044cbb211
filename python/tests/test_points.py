"""Lines merge into points in every kind of table. ``influx_tests`` compares the plain case with InfluxDB."""

import os
import signal
import socket
import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from conftest import STELA, Cluster, wait_until

import harness
import stela
from line_protocol import START_NS, post

DB = "points"
Write = Callable[..., None]


@pytest.fixture
def write(cluster: Cluster, client: stela.Client) -> Iterator[Write]:
    """Yield a function that stores lines in an empty database, through one of the nameservers."""

    def store(*lines: str, server: int = 0) -> None:
        address = cluster.nameservers.split(",")[server % 3]
        assert post(address, f"/write?db={DB}", "\n".join(lines)) == (204, "")

    client.create_db(DB)
    yield store
    client.drop_table("m", db=DB)
    client.drop_db(DB)


def test_equal_events_are_kept_apart_by_their_nanoseconds(write: Write, client: stela.Client) -> None:
    write(f"m v=1 {START_NS}", server=1)
    for _ in range(2):
        write(*(f"m v=1 {START_NS + n}" for n in range(1, 2000)))
    # This server has cached the table without its new column.
    write(f"m v=5 {START_NS}", server=1)
    rows = client.table("m", db=DB).scan("m")
    assert sorted((row["_nanos"] or 0, row["v"]) for row in rows) == [(0, 5), *((n, 1) for n in range(1, 2000))]


@pytest.mark.parametrize("indexed", [None, "host", "state"])
def test_concurrent_writers_lose_no_field(write: Write, client: stela.Client, indexed: str | None) -> None:
    write(f'm,host=h state="new" {START_NS}')
    if indexed:
        client.table("m", db=DB).add_index(stela.Index(indexed, "time", name="other"))

    def count_up(writer: int) -> None:
        for value in range(10):
            write(*(f'm,host=h f{writer}={value}i,state="s{value}" {START_NS + n}' for n in range(20)), server=writer)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(count_up, range(4)))
    table = client.table("m", db=DB)
    rows = table.scan("m,host=h")
    assert [[row[f"f{n}"] for n in range(4)] for row in rows] == [[9] * 4] * 20
    if indexed:
        copies = [row for key in ["h", "new", *(f"s{n}" for n in range(10))] for row in table.scan(key, index="other")]
        assert sorted(copies, key=repr) == sorted(rows, key=repr)


def test_a_replacing_table_merges_fields_in_all_indexes(write: Write, client: stela.Client) -> None:
    columns = {"host": "string", "time": "timestamp", "state": "string", "v": "double"}
    indexes = [stela.Index("host", "time"), stela.Index("state", "time", name="state")]
    table = client.create_table("m", columns, indexes, db=DB, replace="time")
    for fields in ['v=1,state="a"', 'state="b"']:
        write(f"m,host=h {fields} {START_NS}")
    assert [[row["v"] for row in table.scan(state, index="state")] for state in "ab"] == [[], [1]]


def test_rows_that_version_0_4_kept_apart_are_neither_removed_nor_repeated(write: Write, client: stela.Client) -> None:
    columns = {"_series": "string!", "time": "timestamp!", "a": "double", "b": "double"}
    table = client.create_table("m", columns, stela.Index("_series", "time"), db=DB)
    for fields in [{"a": 1}, {"b": 2}]:
        table.put({"_series": "m", "time": START_NS // 10**6, **fields})
    for fields, expected in [("a=1,b=2", 2), ("b=3", 3)]:
        write(f"m {fields} {START_NS}")
        assert [(row["a"], row["b"]) for row in table.scan("m")] == [(None, expected), (1, None)]


def test_a_point_that_grows_too_large_blocks_no_other(write: Write, cluster: Cluster, client: stela.Client) -> None:
    large = "x" * (5 << 20)
    write(f'm a="{large}" 0')
    status, text = post(cluster.nameservers, f"/write?db={DB}", f'm b="{large}" 0\nm b="small" {START_NS}')
    assert status == 400 and "stored=1 dropped=1" in text
    assert [row["b"] for row in client.table("m", db=DB).scan("m")] == ["small", None]


def test_a_point_merges_after_it_has_expired_in_the_first_index(
    write: Write, cluster: Cluster, client: stela.Client
) -> None:
    write(f"m,host=h a=0,b=0 {START_NS}")
    table = client.table("m", db=DB)
    table.add_index(stela.Index("host", "time", name="host"))
    command = [
        "ns-client",
        f"--nameservers={cluster.nameservers}",
        f"--database={DB}",
        "--cmd=setttl m latest 1 series",
    ]
    subprocess.run([STELA, *command], check=True)
    for field in ["a=1", "b=2"]:
        write(f"m,host=h {field} {START_NS - 10**9}", server=1)
    assert len(table.scan("m,host=h")) == 1
    assert [(row["a"], row["b"]) for row in table.scan("h", index="host")] == [(0, 0), (1, 2)]

    # Concurrent lines for such a point lose none of their fields.
    times = [START_NS - seconds * 10**9 for seconds in range(2, 42)]
    for value in (3, 4):
        lines = [[f"m,host=h {field}={value} {at}" for at in times] for field in "ab"]
        with ThreadPoolExecutor() as pool:
            for written in [pool.submit(write, *batch, server=1) for batch in lines]:
                written.result()
        assert [(row["a"], row["b"]) for row in table.scan("h", index="host")[2:]] == [(value, value)] * len(times)

    # The points stay expired in the first index when its TTL is lifted.
    table.set_ttl(index="series")
    write(*(f"m,host=h a=5 {at}" for at in times), server=2)
    assert [(row["a"], row["b"]) for row in table.scan("h", index="host")[2:]] == [(5, 4)] * len(times)


@pytest.mark.parametrize("path", [f"/write?db={DB}", f"/api/v2/write?bucket={DB}"])
def test_a_truncated_body_is_retried(write: Write, cluster: Cluster, client: stela.Client, path: str) -> None:
    write(f"m v=1 {START_NS}")
    host, port = cluster.nameservers.split(",")[0].split(":")
    with socket.create_connection((host, int(port)), timeout=60) as connection:
        connection.sendall(f"POST {path} HTTP/1.1\r\nHost: {host}\r\nContent-Length: 99\r\n\r\nm v=2\n".encode())
        connection.shutdown(socket.SHUT_WR)
        assert connection.recv(4096).startswith(b"HTTP/1.1 503")
    assert [row["v"] for row in client.table("m", db=DB).scan("m")] == [1]


def test_own_columns_keep_their_meaning(write: Write, client: stela.Client) -> None:
    columns = {"_series": "string", "time": "timestamp", "_nanos": "bigint", "host": "string", "status": "string"}
    client.create_table("m", columns, stela.Index("_series", "time"), db=DB)
    write(f'm,host=h status="old" {START_NS}')
    write(f'm,host=h,status=tag host="field",status="new" {START_NS + 7}')
    [row] = client.table("m", db=DB).scan("m,host=h,status=tag")
    expected = {"_nanos": 7, "host": "h", "host_field": "field", "status": "new", "status_tag": "tag"}
    assert {name: row[name] for name in expected} == expected


def test_a_repeated_write_leaves_no_old_version_in_another_index(tmp_path: Path) -> None:
    host = harness.random_loopback_host()
    nameserver = f"{host}:6527"
    failing = f"{host}:9528"
    with harness.Processes(tmp_path) as processes:
        pids = processes.start_cluster(STELA, [nameserver], [f"{host}:9527", failing])
        client = stela.connect(nameserver)
        client.create_db(DB)
        columns = {"_series": "string", "time": "timestamp", "state": "string"}
        indexes = [stela.Index("_series", "time"), stela.Index("state", "time")]
        table = client.create_table("m", columns, indexes, db=DB, partitions=2, replicas=1)
        impatient = stela.connect(nameserver, timeout=1).table("m", db=DB)

        def write(number: int, state: str) -> int:
            return post(nameserver, f"/write?db={DB}", f'm,n={number} state="{state}{number}" {START_NS}')[0]

        def is_available(key: str, index: str) -> bool:
            try:
                return impatient.count(key, index=index) == 1
            except stela.Error:
                return False

        assert [write(number, "old") for number in range(20)] == [204] * 20
        os.kill(pids[failing], signal.SIGKILL)
        number = next(
            number
            for number in range(20)
            if is_available(f"m,n={number}", "_series") and not is_available(f"old{number}", "state")
        )
        assert write(number, "new") == 503

        flags = [f"--nameservers={nameserver}", f"--endpoint={failing}", f"--db_root_path={tmp_path}/2"]
        processes.start("restarted", [STELA, "--role=tablet", *flags])
        wait_until(lambda: write(number, "new") == 204)
        assert [table.count(f"{state}{number}", index="state") for state in ("old", "new")] == [0, 1]


def test_a_backfill_keeps_no_old_version(write: Write, client: stela.Client) -> None:
    def update(value: int) -> None:
        write(*(f"m,host={host} v={value} {START_NS}" for host in range(20)))

    update(0)
    table = client.table("m", db=DB)
    with ThreadPoolExecutor(1) as pool:
        backfills = pool.submit(lambda: [table.add_index(stela.Index("host", "time", name=name)) for name in "abc"])
        value = 0
        while not backfills.done():
            value += 1
            update(value)
        backfills.result()
    for name in "abc":
        assert [row["v"] for host in range(20) for row in table.scan(str(host), index=name)] == [value] * 20
