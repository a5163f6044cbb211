"""Generated sequences of requests must leave the same points in Stela as in a real InfluxDB."""

import json
import os
import random
import re
import subprocess
import urllib.parse
from collections.abc import Iterator

import pytest
from conftest import STELA, Cluster, wait_until

import stela
from harness import Processes
from line_protocol import START_NS, post

SEQUENCES = 1000
SEQUENCES_PER_MEASUREMENT = 100
OFFSETS_NS = [0, 0, 1, 999_999, 10**6, 10**6 + 1, 10**9]
FLOATS = ["1", "2", "-0.5", "1e3"]
INTEGERS = ["0i", "7i", "-9223372036854775808i"]
STRINGS = ['"a"', '""', '"first\nfake v=1\nlast"', r'"quote \" and, =\\"', '"é"']
# Two of the names are also those of tags.
FIELDS = {"v": FLOATS, "status": INTEGERS, "host": STRINGS, "note": STRINGS, "up": ["t", "false"]}
# The first line of a measurement fixes these types, because InfluxDB rejects a batch that disagrees on a new one.
FIXED_FIELDS = 'v=0,note=""'
INVALID_FIELDS = ["v=NaN", "v=1i", "note=1", "up=yes"]

Points = dict[tuple[str, int], dict[str, object]]


@pytest.fixture(scope="module")
def influxd(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Run InfluxDB on the cluster's loopback address, and yield its endpoint."""
    home = tmp_path_factory.mktemp("influxd")
    host = cluster.nameservers.split(":")[0]
    settings = {f"{name}_DIR": str(home / name) for name in ("META", "DATA", "DATA_WAL")}
    settings |= {"HTTP_BIND_ADDRESS": f"{host}:18086", "BIND_ADDRESS": f"{host}:18088"}
    settings |= {"REPORTING_DISABLED": "true", "REPORTING_ENABLED": "false"}
    environment = {f"INFLUXDB_{name}": value for name, value in settings.items()}

    with Processes(home) as processes:
        processes.start("influxd", ["influxd", "run", "-config", os.devnull], environment)
        processes.wait_until_ready("influxd", "Listening for signals")
        yield settings["HTTP_BIND_ADDRESS"]


def generate_line(rng: random.Random, series: str) -> str:
    tags = rng.sample(["host=a", "status=ok"], rng.randrange(3))
    fields = [f"{name}={rng.choice(FIELDS[name])}" for name in rng.choices(list(FIELDS), k=rng.randint(1, 3))]
    if rng.random() < 0.01:
        fields += [f"wide{n}=1i" for n in rng.sample(range(200), 70)]
    if rng.random() < 0.1:
        fields.insert(rng.randint(0, len(fields)), rng.choice(INVALID_FIELDS))
    return f"{','.join([series, *tags])} {','.join(fields)} {START_NS + rng.choice(OFFSETS_NS)}"


def send(server: str, body: str) -> None:
    """Repeat a request until it has a final status."""
    wait_until(lambda: post(server, "/write?db=oracle", body)[0] in (204, 400))


def send_in_batches(rng: random.Random, servers: list[str], lines: list[str]) -> None:
    """Cut the lines into requests. After some of them, go back like a collector that has missed the responses."""
    start = 0
    while start < len(lines):
        end = start + rng.randint(1, 15)
        send(rng.choice(servers), "\n".join(lines[start:end]))
        start = rng.randint(max(0, start - 5), start) if rng.random() < 0.2 else end


def points_of_influxdb(address: str, measurement: str) -> Points:
    query = urllib.parse.urlencode(
        {"db": "oracle", "epoch": "ns", "q": f"SELECT *::field FROM {measurement} GROUP BY *"}
    )
    points = {}
    for series in json.loads(post(address, f"/query?{query}")[1])["results"][0]["series"]:
        tags = [f"{name}={value}" for name, value in sorted(series["tags"].items()) if value]
        for time, *values in series["values"]:
            fields = zip(series["columns"][1:], values, strict=True)
            points[",".join([measurement, *tags]), time] = {name: value for name, value in fields if value is not None}
    return points


def points_of_stela(table: stela.Table) -> Points:
    points = {}
    for row in table.rows():
        series = row.pop("_series")
        time = round(row.pop("time").timestamp() * 1000) * 10**6 + (row.pop("_nanos") or 0)
        for name, value in re.findall(r",(\w+)=(\w+)", series):
            assert row.pop(f"{name}_tag" if f"{name}_tag" in row else name) == value
        assert (series, time) not in points
        points[series, time] = {name.removesuffix("_field"): value for name, value in row.items() if value is not None}
    return points


@pytest.mark.parametrize("first_seed", range(0, SEQUENCES, SEQUENCES_PER_MEASUREMENT))
def test_same_points(cluster: Cluster, client: stela.Client, influxd: str, first_seed: int) -> None:
    measurement = f"m{first_seed}"
    systems = [[influxd], cluster.nameservers.split(",")]
    for servers in systems:
        assert post(servers[0], "/query?q=CREATE+DATABASE+oracle")[0] == 200
        assert post(servers[0], "/write?db=oracle", f"{measurement} {FIXED_FIELDS} {START_NS}")[0] == 204

    # Each system gets its own cuts and retries. Stela also flushes, so that lines merge with rows in runs.
    for seed in range(first_seed, first_seed + SEQUENCES_PER_MEASUREMENT):
        rng = random.Random(seed)
        lines = [generate_line(rng, f"{measurement},seed={seed}") for _ in range(rng.randint(5, 40))]
        send_in_batches(rng, [influxd], lines)
        send_in_batches(rng, systems[1], lines[: len(lines) // 2])
        if seed % 25 == 0:
            flush(cluster, measurement)
        send_in_batches(rng, systems[1], lines[len(lines) // 2 :])

    assert points_of_stela(client.table(measurement, db="oracle")) == points_of_influxdb(influxd, measurement)
    assert "fake" not in client.tables(db="oracle")
    client.drop_table(measurement, db="oracle")


def flush(cluster: Cluster, table: str) -> None:
    """Move the rows of all partitions of a table to runs."""
    command = [STELA, "table", "merge", f"oracle.{table}", f"--nameservers={cluster.nameservers}"]
    subprocess.run(command, check=True, capture_output=True)
