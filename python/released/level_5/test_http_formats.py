"""Line protocol, gzip, RFC 3339 and CSV at the HTTP API of a real cluster."""

import gzip
import json
import subprocess
import urllib.error
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timezone
from email.message import Message
from pathlib import Path
from typing import NamedTuple

import pytest
from conftest import STELA, Cluster, ns_client, small_cluster, wait_until

import stela

DB = "line_protocol"
WRITE = f"/write?db={DB}&precision=s"
GZIP = {"Content-Encoding": "gzip"}
SECONDS = 1_766_200_000


class Response(NamedTuple):
    """The answer to an HTTP request."""

    status: int
    text: str
    headers: Message


def send(
    cluster: Cluster, path: str, body: str | bytes | None = None, headers: dict[str, str] | None = None
) -> Response:
    data = body.encode() if isinstance(body, str) else body
    request = urllib.request.Request(f"http://{cluster.nameservers.split(',')[0]}{path}", data, headers or {})
    try:
        with urllib.request.urlopen(request) as response:
            return Response(response.status, response.read().decode(), response.headers)
    except urllib.error.HTTPError as error:
        return Response(error.code, error.read().decode(), error.headers)


@pytest.fixture(scope="module", autouse=True)
def database(cluster: Cluster, client: stela.Client) -> Iterator[None]:
    for form in [f"q=CREATE+DATABASE+%22{DB}%22", f'q=CREATE DATABASE "{DB}"']:
        assert send(cluster, "/query", form).status == 200
    yield
    # The list of a database also has the tables that belong to none.
    for table in set(client.tables(db=DB)) - set(client.tables()):
        client.drop_table(table, db=DB)
    client.drop_db(DB)


def test_points_create_their_table_and_columns_and_are_stored_once(cluster: Cluster, client: stela.Client) -> None:
    first = f'cpu,zone=a,host=h usage=1.5,n=7i {SECONDS}\ncpu,host=h,zone=a up=true,my\\ note="x" {SECONDS}'
    for body in [first, first, f"cpu,rack=r usage=2 {SECONDS}", first]:
        assert send(cluster, WRITE, body).status == 204
    table = client.table("cpu", db=DB)
    assert list(table.fields) == ["_series", "time", "host", "zone", "usage", "n", "up", "my_note", "rack"]
    rows = [
        {name: value for name, value in row.items() if value is not None} for row in table.scan("cpu,host=h,zone=a")
    ]
    series = {
        "_series": "cpu,host=h,zone=a",
        "time": datetime.fromtimestamp(SECONDS, timezone.utc),
        "host": "h",
        "zone": "a",
    }
    assert rows == [series | {"up": True, "my_note": "x", "usage": 1.5, "n": 7}]
    assert table.count("cpu,rack=r") == 1


def test_invalid_lines_are_reported_and_the_others_stored(cluster: Cluster, client: stela.Client) -> None:
    lines = [
        "mixed v=1 1",
        "mixed",
        "mixed v=1i 2",
        "mixed time=1",
        "mixed v=2 -1",
        f"mixed v=2 {SECONDS}000",
        "mixed v=3 3",
    ]
    response = send(cluster, f"/api/v2/write?org=o&bucket={DB}/autogen&precision=s", "\n".join(lines))
    error = json.loads(response.text)
    assert (response.status, error["code"]) == (400, "invalid")
    reasons = ["partial write: line 2: unable to parse", "line 3: field type conflict", "line 4: 'time' is reserved"]
    reasons += ["before 1970", "check the parameter 'precision'", "stored=2 dropped=5"]
    assert [reason for reason in reasons if reason not in error["message"]] == [], error
    assert [row["v"] for row in client.table("mixed", db=DB).scan("mixed")] == [3, 1]


@pytest.mark.parametrize(
    ("path", "body", "headers", "status", "message"),
    [
        ("/write", b"m v=1", {}, 400, "database is required"),
        ("/write?db=missing", b"m v=1", {}, 404, "database not found"),
        (f"/write?db={DB}&precision=d", b"m v=1", {}, 400, "invalid precision"),
        (WRITE, b"m v=1", GZIP, 400, "not valid gzip"),
        (WRITE, gzip.compress(b"#" * (17 << 20)), GZIP, 413, "longer than 16 MiB"),
        (WRITE, b"m v=1", {"Content-Encoding": "zstd"}, 400, "use gzip"),
        ("/query?q=SELECT+1", b"", {}, 400, "only CREATE DATABASE"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_invalid_requests(
    cluster: Cluster, path: str, body: bytes, headers: dict[str, str], status: int, message: str
) -> None:
    response = send(cluster, path, body, headers)
    assert response.status == status and message in json.loads(response.text)["error"], response


def test_a_dropped_line_changes_no_table(cluster: Cluster, client: stela.Client) -> None:
    wide = ",".join(f"f{n}=1" for n in range(4094))
    for body in [
        'spared,a=x,time=x a=1,v="s"\nspared v=true -5\nspared v=1 1',
        f"spared {wide}\nspared w=1,v=1i\nspared a=2 2",
    ]:
        assert "stored=1 dropped=2" in send(cluster, WRITE, body).text
    assert client.table("spared", db=DB).fields == {
        "_series": "string",
        "time": "timestamp",
        "v": "double",
        "a": "double",
    }


def test_a_line_with_too_long_a_key_creates_no_table_or_column(cluster: Cluster, client: stela.Client) -> None:
    too_long = f"long_key,tag={'x' * (64 << 10)} dropped=1 1"
    assert "must have at most 65536: send long values as fields" in send(cluster, WRITE, too_long).text
    with pytest.raises(stela.Error, match="long_key"):
        client.table("long_key", db=DB)
    # The first request creates the table, and the second one finds it.
    for _ in range(2):
        assert "stored=1 dropped=1" in send(cluster, WRITE, f"long_key v=1 1\n{too_long}").text
        assert list(client.table("long_key", db=DB).fields) == ["_series", "time", "v"]


def test_the_last_of_many_lines_of_a_point_counts(cluster: Cluster, client: stela.Client) -> None:
    body = "\n".join(f"burst v={n}i {SECONDS}" for n in range(10_000))
    assert [send(cluster, WRITE, body).status for _ in range(2)] == [204, 204]
    assert [row["v"] for row in client.table("burst", db=DB).scan("burst")] == [9999]


def test_a_table_that_cannot_be_created_yet_does_not_block_the_others(tmp_path: Path) -> None:
    with small_cluster(tmp_path / "cluster") as address:
        single, client = Cluster(address, {}), stela.connect(address)
        client.create_db(DB)
        columns = {"_series": "string", "time": "timestamp", "v": "double"}
        old = client.create_table("old", columns, stela.Index("_series", "time"), db=DB, replicas=1)
        # A second tablet joins and fails, so a new table cannot meet its minimum.
        flags = [f"--endpoint={address.split(':')[0]}:9528", f"--nameservers={address}", f"--db_root_path={tmp_path}/2"]
        with subprocess.Popen(
            [STELA, "tablet", *flags], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        ) as second:
            try:
                wait_until(lambda: ns_client(address, "showtablet").count("Healthy") == 2)
            finally:
                second.kill()
        wait_until(lambda: ns_client(address, "showtablet").count("Healthy") == 1)
        subprocess.run([STELA, "defaults", "set", DB, "min_insync=2", f"--nameservers={address}"], check=True)
        response = send(single, WRITE, "old v=1 1\nnew v=1 1\nold v=2 2")
        assert response.status == 503 and "cannot create table 'new'" in response.text, response
        assert old.count("old") == 2


def test_dropping_a_table_resolves_a_type_conflict_immediately(cluster: Cluster, client: stela.Client) -> None:
    assert send(cluster, WRITE, "retyped v=1").status == 204
    client.drop_table("retyped", db=DB)
    assert send(cluster, WRITE, "retyped v=1i").status == 204


def test_a_server_reads_the_column_that_another_has_just_added(cluster: Cluster) -> None:
    other = Cluster(cluster.nameservers.split(",")[1], {})
    for server, body in [(other, "widened v=1 1"), (cluster, "widened v=1 1"), (other, "widened w=2 2")]:
        assert send(server, WRITE, body).status == 204
    rows = json.loads(send(cluster, f"/dbs/{DB}/tables/widened/rows").text)["rows"]
    assert [row.get("w") for row in rows] == [2, None]


def test_concurrent_writers_extend_one_table(cluster: Cluster, client: stela.Client) -> None:
    with ThreadPoolExecutor(4) as pool:
        responses = list(pool.map(lambda n: send(cluster, WRITE, f"raced f{n}=1 {SECONDS}"), range(4)))
    assert [response.text for response in responses] == [""] * 4
    [row] = client.table("raced", db=DB).scan("raced")
    assert [row[f"f{n}"] for n in range(4)] == [1] * 4


def test_a_table_created_by_hand_keeps_nanoseconds(cluster: Cluster, client: stela.Client) -> None:
    index = stela.Index("host", "ns", time_unit="ns")
    table = client.create_table("exact", {"host": "string", "ns": "bigint", "v": "int"}, index, db=DB, replace="time")
    time = SECONDS * 10**9 + 1
    body = gzip.compress(f"exact,host=h v=1i {time}\nexact,host=h v=2i {time}\nexact,host=h v=3i {time + 1}".encode())
    assert send(cluster, f"/write?db={DB}", body, GZIP).status == 204
    assert [(row["ns"], row["v"]) for row in table.scan("h")] == [(time + 1, 3), (time, 2)]
    found = json.loads(send(cluster, f"/dbs/{DB}/tables/exact/rows?host=h&start=2025-12-20T03:06:40.000000002Z").text)
    assert [row["v"] for row in found["rows"]] == [3]


def test_times_in_a_url(cluster: Cluster, readings: stela.Table) -> None:
    readings.put({"sensor": "roof", "at": datetime(2026, 3, 1, 12, tzinfo=timezone.utc)})
    path = f"/tables/{readings.name}/rows?sensor=roof"
    # The server receives the unencoded plus sign as a space.
    [row] = json.loads(send(cluster, f"{path}&/count=true&every=1d&origin=2026-01-01T06:00:00+01:00").text)["rows"]
    assert row["time"] == datetime(2026, 3, 1, 5, tzinfo=timezone.utc).timestamp() * 1000
    assert "not an RFC 3339 time" in send(cluster, f"{path}&start=2026-03-01").text


def test_features_come_as_csv(cluster: Cluster, readings: stela.Table) -> None:
    definition = {"table": readings.name, "windows": [{"name": "w", "rows": 1, "aggregates": ["count(*)"]}]}
    body = json.dumps({"definition": definition, "entities": [{"sensor": "roof"}]})
    assert send(cluster, "/features?format=csv", body).text == "w_count\r\n0\r\n"


def test_json_may_be_compressed_and_rows_come_as_csv(cluster: Cluster, readings: stela.Table) -> None:
    path = f"/tables/{readings.name}/rows"
    rows = [{"sensor": "=roof", "at": f"2026-03-01T0{hour}:00:00+01:00", "celsius": hour} for hour in (1, 2, 3)]
    assert send(cluster, path, gzip.compress(json.dumps(rows).encode()), GZIP).status == 200
    page = send(cluster, f"{path}?sensor=%3Droof&end=2026-03-01T03:00:00+01:00&limit=1", headers={"Accept": "text/csv"})
    assert page.text == "sensor,at,celsius,count,ok,day,short\r\n'=roof,1772326800000,2.0,,,,\r\n"
    rest = send(cluster, f"{path}?sensor=%3Droof&format=csv&page={page.headers['Stela-Next-Page']}")
    assert rest.text.splitlines()[1:] == ["'=roof,1772323200000,1.0,,,,"]
    assert send(cluster, f"{path}?format=csv&sum=celsius").text == "sum_celsius,time\r\n6.0,0\r\n"
