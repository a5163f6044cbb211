"""Aggregate queries and filters have the same parameters and results in Python, over HTTP and in ``ns_client``."""

import asyncio
import json
import subprocess
import urllib.request
from datetime import date
from typing import Any
from urllib.parse import urlencode

import pytest
from conftest import STELA, Cluster, http

import stela
import stela.aio

HOUR = 3_600_000
MIDNIGHT = 1_796_083_200_000


@pytest.fixture
def rooms(client: stela.Client, request: pytest.FixtureRequest) -> stela.Table:
    """Three rooms, each with a row for each of four hours."""
    columns = {"room": "string", "at": "timestamp", "n": "bigint", "day": "date"}
    table = client.create_table(request.node.name, columns, stela.Index("room", "at"), partitions=2)
    bases = {"hall": 10, "attic": 20, "shed_1": 30}
    table.put_all((room, MIDNIGHT + h * HOUR, n + h, date(2026, 1, n)) for room, n in bases.items() for h in range(4))
    return table


def get(cluster: Cluster, table: stela.Table, route: str = "rows", **parameters: Any) -> dict[str, Any]:
    return http(cluster, "GET", f"/tables/{table.name}/{route}?{urlencode(parameters, doseq=True)}")


def ns_client(cluster: Cluster, line: str) -> list[list[str]]:
    """Run a command and return the words of each output line, without the banner and separator lines."""
    command = [STELA, "ns-client", f"--nameservers={cluster.nameservers}", f"--cmd={line}"]
    output = subprocess.run(command, capture_output=True, text=True, check=False).stdout
    return [line.split() for line in output.splitlines()[1:] if line.strip("- ")]


def agg(cluster: Cluster, table: stela.Table, keys: str, parameters: dict[str, Any]) -> list[list[str]]:
    pairs = (f'{name}="{value}"' if name == "where" else f"{name}={value}" for name, value in parameters.items())
    return ns_client(cluster, f"agg {table.name} {keys} {' '.join(pairs)}")


def test_a_query_has_the_same_result_in_every_interface(cluster: Cluster, rooms: stela.Table) -> None:
    parameters = {"by": "room", "every": "2h", "window": "4h", "where": "n != 11", "sum": "n", "p50": "n"}
    expected = [["attic", 41, 20.5], ["attic", 86, 21.5], ["hall", 10, 10], ["hall", 35, 12]]
    keys, fields = ["hall", "attic", "hall"], ["room", "sum_n", "p50_n"]

    async def query_async() -> stela.Aggregates:
        table = await (await stela.aio.connect(cluster.nameservers)).table(rooms.name)
        return await table.aggregate(keys=keys, **parameters)

    found = rooms.aggregate(keys=keys, **parameters)
    frame = found.to_pandas().to_dict("records")
    for rows in (found, frame, asyncio.run(query_async()), get(cluster, rooms, room=keys, **parameters)["rows"]):
        assert [[row[field] for field in fields] for row in rows] == expected
    printed = agg(cluster, rooms, "key=hall key=attic", parameters)
    assert [row[1:] for row in printed] == [fields, *([str(value) for value in row] for row in expected)]
    assert [row[0] for row in printed[:3]] == ["time", str(MIDNIGHT), str(MIDNIGHT + 2 * HOUR)]


def test_empty_buckets_keep_their_types(rooms: stela.Table) -> None:
    hours = rooms.aggregate("hall", start=MIDNIGHT - HOUR, end=MIDNIGHT + 1, every="1h", fill=True, max=["n", "day"])
    assert hours.to_arrow()["max_day"].to_pylist() == [None, date(2026, 1, 10)]
    assert str(hours.to_pandas()["max_n"].dtype) == "Int64"
    assert rooms.aggregate(keys=[], every="1h", max=["n", "day"]).to_arrow().schema == hours.to_arrow().schema


def test_an_invalid_query_has_the_same_error_in_every_interface(cluster: Cluster, rooms: stela.Table) -> None:
    rooms.put_all([("hall", MIDNIGHT, 2**63 - 1, None)])
    for parameters, code, text in [
        ({"avg": "room"}, 307, "avg needs a column of numbers"),
        ({"avg": "n", "every": "0s"}, 307, "'0s' is not a length of time"),
        ({"avg": "n", "start": MIDNIGHT // 1000}, 307, "seems to be in seconds"),
        ({"avg": "n", "start": MIDNIGHT + 1, "end": MIDNIGHT}, 307, "must not be after its end"),
        ({"avg": "n", "where": "n >"}, 307, "a value for column n is missing"),
        ({"avg": "n", "where": f"at > {MIDNIGHT // 1000}"}, 307, "seems to be in seconds"),
        ({"sum": "n"}, 307, "does not fit into 64 bits"),
        ({"avg": "n", "every": "10ms", "fill": "true"}, 177, "more than 100000 buckets"),
    ]:
        with pytest.raises(stela.Error, match=text) as rejected:
            rooms.aggregate(**parameters)
        assert rejected.value.code == code
        assert get(cluster, rooms, **parameters) == {"code": code, "msg": str(rejected.value)}
        assert " ".join(agg(cluster, rooms, "", parameters)[0]).endswith(str(rejected.value))


def test_every_read_accepts_a_filter(cluster: Cluster, rooms: stela.Table) -> None:
    def numbers(rows: Any) -> list[int]:
        return sorted(row["n"] for row in rows)

    where = r"n in (10, 12, 23) or room like 'shed\_%' and n < 31"
    assert numbers(rooms.rows(where=where)) == numbers(get(cluster, rooms, where=where)["rows"]) == [10, 12, 23, 30]
    newest = get(cluster, rooms, where=where, newest="true")["rows"]
    assert numbers(rooms.newest(where=where)) == numbers(newest) == [23]
    assert numbers(rooms.stream("hall", where=where)) == sorted(rooms.to_pandas("hall", where=where)["n"]) == [10, 12]
    assert get(cluster, rooms, "count", room="hall", where=where, end=MIDNIGHT + 2 * HOUR)["count"] == 1
    assert rooms.count("hall", where=where, after=MIDNIGHT, until=MIDNIGHT + 2 * HOUR) == 1
    assert ns_client(cluster, f'count {rooms.name} hall --where="n > 10"') == [["count:", "3"]]
    assert [row[3] for row in ns_client(cluster, f'scan {rooms.name} hall room 0 0 2 --where="n < 13"')] == [
        "n",
        "12",
        "11",
    ]
    # Deletes do not support filters, and must reject a filter rather than ignore it.
    assert http(cluster, "DELETE", f"/tables/{rooms.name}/rows?room=hall&where=n%3D10")["code"] == 307
    for argument in ("--where=n=10", "where=n=10", '--where "n = 10"'):
        assert "takes no condition" in " ".join(ns_client(cluster, f"delete {rooms.name} hall room {argument}")[0])
        assert ns_client(cluster, f"count table_name={rooms.name} key=hall {argument}") == [["count:", "1"]]
    assert rooms.count("hall") == 4


def test_page_limits_count_only_matching_rows(cluster: Cluster, rooms: stela.Table) -> None:
    # More rows than a tablet examines for one reply, seven for each time.
    rooms.put_all(("long", MIDNIGHT + n // 7, n, None) for n in range(18_000))
    matching = [0, 1, 2, 3, 1615, 1616, 16_383, 16_384, 17_999]
    for oldest_first, expected in (("true", matching), ("false", matching[::-1])):
        parameters = {"room": "long", "where": f"n in {tuple(matching)}", "oldest_first": oldest_first}
        assert [row["n"] for row in get(cluster, rooms, **parameters)["rows"]] == expected
        pages = [get(cluster, rooms, limit=2, **parameters)]
        while "next" in pages[-1]:
            pages.append(get(cluster, rooms, limit=2, page=pages[-1]["next"], **parameters))
        assert [[row["n"] for row in page["rows"]] for page in pages] == [expected[n : n + 2] for n in range(0, 9, 2)]


def test_a_filtered_watch_resumes_after_the_last_matching_row(cluster: Cluster, rooms: stela.Table) -> None:
    watch = rooms.watch("hall", where="n > 100")
    rooms.put_all(("hall", MIDNIGHT, n, None) for n in (1, 101, 2, 102, 3))
    first = next(watch)
    assert [first.row["n"], next(watch).row["n"]] == [101, 102]
    query = urlencode({"room": "hall", "where": "n > 100", "after": first.token})
    url = f"http://{cluster.nameservers.split(',')[0]}/tables/{rooms.name}/watch?{query}"
    with urllib.request.urlopen(url, timeout=30) as events:
        assert next(json.loads(line[5:]) for line in events if line.startswith(b"data:"))["n"] == 102


def test_a_new_column_can_be_queried_immediately(client: stela.Client, rooms: stela.Table) -> None:
    other = client.table(rooms.name)
    for name in ("a", "b", "c"):
        other.add_column(name, "double")
        assert rooms.aggregate(count=True, where=f"{name} is null")[0]["count"] == 12
        assert len(rooms.scan("hall", where=f"{name} is null")) == 4
    other.add_column("late", "int")
    other.put({"room": "hall", "at": MIDNIGHT, "late": 7})
    assert rooms.to_arrow()["late"].null_count == 12


def test_a_column_named_like_a_query_parameter_needs_disambiguation(cluster: Cluster, client: stela.Client) -> None:
    table = client.create_table("zones", {"zone": "string"}, "zone", partitions=1)
    table.put({"zone": "north"})
    assert "write /zone=UTC" in get(cluster, table, count="true", every="1d", zone="UTC")["msg"]
    assert get(cluster, table, count="true", every="1d", zone="north", **{"/zone": "UTC"})["rows"][0]["count"] == 1
