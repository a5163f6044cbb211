"""Questions and conditions have the same words and results in Python, over HTTP and in ``ns_client``."""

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


def get(cluster: Cluster, table: stela.Table, what: str = "rows", **words: Any) -> dict[str, Any]:
    return http(cluster, "GET", f"/tables/{table.name}/{what}?{urlencode(words, doseq=True)}")


def typed(cluster: Cluster, line: str) -> list[list[str]]:
    """The words of each line that ``ns_client`` prints, without its greeting and rulers."""
    command = [STELA, "ns-client", f"--nameservers={cluster.nameservers}", f"--cmd={line}"]
    said = subprocess.run(command, capture_output=True, text=True, check=False).stdout
    return [line.split() for line in said.splitlines()[1:] if line.strip("- ")]


def agg(cluster: Cluster, table: stela.Table, keys: str, words: dict[str, Any]) -> list[list[str]]:
    pairs = (f'{word}="{value}"' if word == "where" else f"{word}={value}" for word, value in words.items())
    return typed(cluster, f"agg {table.name} {keys} {' '.join(pairs)}")


def test_one_question_in_every_way(cluster: Cluster, rooms: stela.Table) -> None:
    words = {"by": "room", "every": "2h", "window": "4h", "where": "n != 11", "sum": "n", "p50": "n"}
    expected = [["attic", 41, 20.5], ["attic", 86, 21.5], ["hall", 10, 10], ["hall", 35, 12]]
    keys, fields = ["hall", "attic", "hall"], ["room", "sum_n", "p50_n"]

    async def awaited() -> stela.Aggregates:
        table = await (await stela.aio.connect(cluster.nameservers)).table(rooms.name)
        return await table.aggregate(keys=keys, **words)

    found = rooms.aggregate(keys=keys, **words)
    frame = found.to_pandas().to_dict("records")
    for rows in (found, frame, asyncio.run(awaited()), get(cluster, rooms, room=keys, **words)["rows"]):
        assert [[row[field] for field in fields] for row in rows] == expected
    shown = agg(cluster, rooms, "key=hall key=attic", words)
    assert [row[1:] for row in shown] == [fields, *([str(value) for value in row] for row in expected)]
    assert [row[0] for row in shown[:3]] == ["time", str(MIDNIGHT), str(MIDNIGHT + 2 * HOUR)]


def test_empty_buckets_keep_their_types(rooms: stela.Table) -> None:
    hours = rooms.aggregate("hall", start=MIDNIGHT - HOUR, end=MIDNIGHT + 1, every="1h", fill=True, max=["n", "day"])
    assert hours.to_arrow()["max_day"].to_pylist() == [None, date(2026, 1, 10)]
    assert str(hours.to_pandas()["max_n"].dtype) == "Int64"
    assert rooms.aggregate(keys=[], every="1h", max=["n", "day"]).to_arrow().schema == hours.to_arrow().schema


def test_bad_questions_get_the_same_refusal_in_every_way(cluster: Cluster, rooms: stela.Table) -> None:
    rooms.put_all([("hall", MIDNIGHT, 2**63 - 1, None)])
    for words, code, text in [
        ({"avg": "room"}, 307, "avg needs a column of numbers"),
        ({"avg": "n", "every": "0s"}, 307, "'0s' is not a length of time"),
        ({"avg": "n", "start": MIDNIGHT // 1000}, 307, "seems to be in seconds"),
        ({"avg": "n", "start": MIDNIGHT + 1, "end": MIDNIGHT}, 307, "must not be after its end"),
        ({"avg": "n", "where": "n >"}, 307, "a value for column n is missing"),
        ({"avg": "n", "where": f"at > {MIDNIGHT // 1000}"}, 307, "seems to be in seconds"),
        ({"sum": "n"}, 307, "does not fit into 64 bits"),
        ({"avg": "n", "every": "10ms", "fill": "true"}, 177, "more than 100000 buckets"),
    ]:
        with pytest.raises(stela.Error, match=text) as refused:
            rooms.aggregate(**words)
        assert refused.value.code == code
        assert get(cluster, rooms, **words) == {"code": code, "msg": str(refused.value)}
        assert " ".join(agg(cluster, rooms, "", words)[0]).endswith(str(refused.value))


def test_every_read_takes_a_condition(cluster: Cluster, rooms: stela.Table) -> None:
    def numbers(rows: Any) -> list[int]:
        return sorted(row["n"] for row in rows)

    where = r"n in (10, 12, 23) or room like 'shed\_%' and n < 31"
    assert numbers(rooms.rows(where=where)) == numbers(get(cluster, rooms, where=where)["rows"]) == [10, 12, 23, 30]
    newest = get(cluster, rooms, where=where, newest="true")["rows"]
    assert numbers(rooms.newest(where=where)) == numbers(newest) == [23]
    assert numbers(rooms.stream("hall", where=where)) == sorted(rooms.to_pandas("hall", where=where)["n"]) == [10, 12]
    assert get(cluster, rooms, "count", room="hall", where=where, end=MIDNIGHT + 2 * HOUR)["count"] == 1
    assert rooms.count("hall", where=where, after=MIDNIGHT, until=MIDNIGHT + 2 * HOUR) == 1
    assert typed(cluster, f'count {rooms.name} hall --where="n > 10"') == [["count:", "3"]]
    assert [row[3] for row in typed(cluster, f'scan {rooms.name} hall room 0 0 2 --where="n < 13"')] == [
        "n",
        "12",
        "11",
    ]
    # A deletion has no condition, and must not ignore one.
    assert http(cluster, "DELETE", f"/tables/{rooms.name}/rows?room=hall&where=n%3D10")["code"] == 307
    for condition in ("--where=n=10", "where=n=10", '--where "n = 10"'):
        assert "takes no condition" in " ".join(typed(cluster, f"delete {rooms.name} hall room {condition}")[0])
        assert typed(cluster, f"count table_name={rooms.name} key=hall {condition}") == [["count:", "1"]]
    assert rooms.count("hall") == 4


def test_pages_count_the_rows_that_pass(cluster: Cluster, rooms: stela.Table) -> None:
    # More rows than a tablet examines for one reply, seven for each time.
    rooms.put_all(("long", MIDNIGHT + n // 7, n, None) for n in range(18_000))
    passing = [0, 1, 2, 3, 1615, 1616, 16_383, 16_384, 17_999]
    for oldest_first, expected in (("true", passing), ("false", passing[::-1])):
        words = {"room": "long", "where": f"n in {tuple(passing)}", "oldest_first": oldest_first}
        assert [row["n"] for row in get(cluster, rooms, **words)["rows"]] == expected
        pages = [get(cluster, rooms, limit=2, **words)]
        while "next" in pages[-1]:
            pages.append(get(cluster, rooms, limit=2, page=pages[-1]["next"], **words))
        assert [[row["n"] for row in page["rows"]] for page in pages] == [expected[n : n + 2] for n in range(0, 9, 2)]


def test_a_watch_goes_on_behind_the_last_row_that_passed(cluster: Cluster, rooms: stela.Table) -> None:
    watch = rooms.watch("hall", where="n > 100")
    rooms.put_all(("hall", MIDNIGHT, n, None) for n in (1, 101, 2, 102, 3))
    first = next(watch)
    assert [first.row["n"], next(watch).row["n"]] == [101, 102]
    query = urlencode({"room": "hall", "where": "n > 100", "after": first.token})
    url = f"http://{cluster.nameservers.split(',')[0]}/tables/{rooms.name}/watch?{query}"
    with urllib.request.urlopen(url, timeout=30) as events:
        assert next(json.loads(line[5:]) for line in events if line.startswith(b"data:"))["n"] == 102


def test_a_column_can_be_asked_about_as_soon_as_it_is_added(client: stela.Client, rooms: stela.Table) -> None:
    other = client.table(rooms.name)
    for name in ("a", "b", "c"):
        other.add_column(name, "double")
        assert rooms.aggregate(count=True, where=f"{name} is null")[0]["count"] == 12
        assert len(rooms.scan("hall", where=f"{name} is null")) == 4
    other.add_column("late", "int")
    other.put({"room": "hall", "at": MIDNIGHT, "late": 7})
    assert rooms.to_arrow()["late"].null_count == 12


def test_a_column_with_the_name_of_a_word_is_not_taken_for_it(cluster: Cluster, client: stela.Client) -> None:
    table = client.create_table("zones", {"zone": "string"}, "zone", partitions=1)
    table.put({"zone": "north"})
    assert "write /zone=UTC" in get(cluster, table, count="true", every="1d", zone="UTC")["msg"]
    assert get(cluster, table, count="true", every="1d", zone="north", **{"/zone": "UTC"})["rows"][0]["count"] == 1
