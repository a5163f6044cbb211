"""Common tasks and mistakes of new users, in Python and over HTTP."""

import subprocess
import time
from datetime import datetime, timedelta, timezone

import pyarrow as pa
import pytest
from conftest import STELA, Cluster, http

import stela

NOW = datetime(2026, 12, 1, 12, tzinfo=timezone.utc)


@pytest.fixture
def visits(client: stela.Client) -> stela.Table:
    """An empty table with columns that are named like HTTP parameters."""
    columns = {"user": "string", "at": "timestamp", "page": "string", "from": "double", "id": "bigint"}
    return client.create_table(f"visits_{time.time_ns()}", columns, stela.Index("user", time="at"))


def test_a_range_in_seconds_deletes_nothing(cluster: Cluster, visits: stela.Table) -> None:
    visits.put_all([{"user": "ada", "at": NOW - timedelta(days=day)} for day in range(3)])
    last_hour = int(time.time()) - 3600
    for invalid in (last_hour, last_hour * 1_000_000):
        for request in (visits.delete, visits.count, visits.scan):
            with pytest.raises(stela.Error, match="seconds"):
                request("ada", after=invalid)
        output = http(cluster, "DELETE", f"/tables/{visits.name}/rows?key=ada&/from={invalid}")
        assert "seconds" in output["msg"]
    assert visits.count("ada", until=datetime.max.replace(tzinfo=timezone.utc)) == 3


def test_an_error_names_the_rejected_row(cluster: Cluster, visits: stela.Table) -> None:
    rows = [{"user": "ada", "at": 1_796_000_000_000 + n, "from": 1.0} for n in range(9)]
    rows[6]["from"] = "x"
    with pytest.raises(stela.NotStoredError, match="row 7: column from"):
        visits.put_all(rows)
    output = http(cluster, "POST", f"/tables/{visits.name}/rows", rows)
    assert output["msg"].startswith("row 7: column from") and output["stored"] == 0
    rows[6]["from"] = {1}
    with pytest.raises(TypeError, match="row 7: column from"):
        visits.put_all(rows)
    with pytest.raises(stela.NotStoredError, match=r"^column from"):
        visits.put({**rows[0], "from": "x"})


def test_row_numbers_in_errors_count_across_batches(visits: stela.Table) -> None:
    number = 25_000
    users = ["ada"] * number + ["a" * 70_000]
    times = pa.array([1_796_000_000_000 + n for n in range(len(users))], pa.timestamp("ms", tz="UTC"))
    with pytest.raises(stela.UnknownOutcomeError, match=r"^row 25001: a key .*first 20000 rows are stored"):
        visits.put_all(pa.table({"user": users, "at": times}))


def test_a_parameter_and_a_column_may_have_the_same_name(cluster: Cluster, visits: stela.Table) -> None:
    visits.put_all([{"user": "ada", "at": NOW - timedelta(seconds=n), "page": "/shop"} for n in range(5)])
    rows = f"/tables/{visits.name}/rows"
    for key in ("key=ada&limit=3&page=", "user=ada&limit=3&/page="):
        first = http(cluster, "GET", f"{rows}?{key.rpartition('&')[0]}")
        second = http(cluster, "GET", f"{rows}?{key}{first['next']}")
        assert (len(first["rows"]), len(second["rows"])) == (3, 2)
    assert "write /page=" in http(cluster, "GET", f"{rows}?user=ada&page=x")["msg"]


def test_non_finite_floats_and_large_integers_round_trip_through_json(cluster: Cluster, visits: stela.Table) -> None:
    rows = f"/tables/{visits.name}/rows"
    for number in (float("nan"), float("inf"), -float("inf")):
        visits.put({"user": "ada", "at": NOW, "from": number, "id": 2**60 + 1})
        read = http(cluster, "GET", f"{rows}?key=ada&newest=true&numbers=text")["rows"][0]
        assert read["id"] == str(2**60 + 1)
        new = {**read, "at": read["at"] + 1, "from": 1}
        assert http(cluster, "PUT", rows, {"expected": read, "row": new})["stored"] == 1
        assert visits.scan("ada", limit=1)[0]["id"] == 2**60 + 1
        visits.delete("ada")


def test_a_table_is_opened_if_it_exists(client: stela.Client, visits: stela.Table) -> None:
    name = visits.name
    columns = {"user": "string", "at": "timestamp"}
    same = client.create_table(name, columns, stela.Index("user", time="at"), exist_ok=True)
    assert same.fields == visits.fields
    with pytest.raises(stela.Error, match="its column page is a varchar"):
        client.create_table(name, {"page": "int"}, "page", exist_ok=True)
    with pytest.raises(stela.Error, match="already exists"):
        client.create_table(name, {"user": "string"}, "user")


def test_a_row_replaces_one_with_the_same_key_and_time(cluster: Cluster, client: stela.Client) -> None:
    await_newest_level(cluster)
    name = f"corrected_{time.time_ns()}"
    columns = {"sensor": "string", "city": "string", "at": "timestamp", "celsius": "double"}
    indexes = [stela.Index("sensor", time="at"), stela.Index("city", time="at")]
    table = client.create_table(name, columns, indexes, replace="time")
    for city, celsius in (("rome", 1.0), ("rome", 2.0), ("oslo", 3.0)):
        table.put({"sensor": "a", "city": city, "at": NOW, "celsius": celsius})
    assert [row["celsius"] for row in table.scan("a")] == [3.0]
    assert [table.count(city, index="city") for city in ("rome", "oslo")] == [0, 1]
    with pytest.raises(stela.Error, match="keeps one row of a key and time"):
        client.create_table(name, columns, indexes, exist_ok=True)
    with pytest.raises(ValueError, match="replace is 'nothing' or 'time'"):
        client.create_table(f"{name}_2", columns, indexes, replace="key")
    other = {"name": f"{name}_2", "replace": "key"}
    assert "replace is 'nothing' or 'time'" in http(cluster, "POST", "/tables", other)["msg"]
    assert http(cluster, "POST", "/tables", {**other, "replace": "time"})["code"] == 0
    for value in ("1", "2"):
        http(cluster, "POST", f"/tables/{name}_2/rows", {"key": "a", "value": value, "time": 1_800_000_000_000})
    assert http(cluster, "GET", f"/tables/{name}_2/count?key=a")["count"] == 1


def test_table_names_are_scoped_by_database(client: stela.Client, visits: stela.Table) -> None:
    db = f"db_{time.time_ns()}"
    client.create_db(db)
    for _ in range(2):
        assert client.create_table(visits.name, {"k": "string"}, "k", db=db, exist_ok=True).fields["k"] == "string"


def test_a_recreated_table_is_usable_immediately(cluster: Cluster, client: stela.Client) -> None:
    name = f"again_{time.time_ns()}"
    for _ in range(3):
        client.create_table(name, {"k": "string"}, "k")
        assert http(cluster, "POST", f"/tables/{name}/rows", {"k": "a"}).get("stored") == 1
        assert http(cluster, "GET", f"/tables/{name}/count?k=a").get("count") == 1
        client.drop_table(name)


def await_newest_level(cluster: Cluster) -> None:
    """Wait until the cluster has activated the format level that these tests require."""
    command = [STELA, "cluster", "level", "--nameservers", cluster.nameservers]
    until = time.monotonic() + 60
    while "level 3 is in force" not in subprocess.run(command, capture_output=True, text=True, check=False).stdout:
        assert time.monotonic() < until
        time.sleep(0.1)


def test_a_column_called_time_is_the_time_of_the_row(cluster: Cluster, client: stela.Client) -> None:
    await_newest_level(cluster)
    table = client.create_table(f"time_{time.time_ns()}", {"k": "string", "time": "timestamp", "n": "int"}, "k")
    table.put_all([{"k": "a", "time": NOW + timedelta(days=day), "n": day} for day in (3, 1, 2)])
    newest = table.get("a")
    assert newest and newest["n"] == 3
    assert [row["n"] for row in table.scan("a", until=NOW + timedelta(days=2))] == [2, 1]
    assert table.put_if_newest(newest, {**newest, "time": NOW + timedelta(days=9)})


def test_a_client_can_be_closed(cluster: Cluster, visits: stela.Table) -> None:
    with stela.connect(cluster.nameservers) as client:
        table = client.table(visits.name)
        assert table.count("ada") == 0
    for request in (client.tables, lambda: table.count("ada")):
        with pytest.raises(RuntimeError, match="is closed"):
            request()


def test_the_end_of_a_range_is_exclusive(cluster: Cluster, visits: stela.Table) -> None:
    visits.put_all([{"user": "ada", "at": NOW + timedelta(hours=hour), "id": hour} for hour in range(5)])
    start, end = NOW + timedelta(hours=1), NOW + timedelta(hours=3)
    assert [row["id"] for row in visits.scan("ada", start=start, end=end)] == [2, 1]
    assert [row["id"] for row in visits.scan("ada", start=start, oldest_first=True, limit=2)] == [1, 2]
    assert [row["id"] for row in visits.stream("ada", end=end, oldest_first=True)] == [0, 1, 2]
    assert visits.scan_all(["ada", "bob"], start=start, limit=1) == [visits.scan("ada", limit=1), []]
    assert visits.count("ada", start=start, end=end) == 2
    assert visits.count("ada", end=0) == 0 and visits.scan("ada", until=0) == []
    before = visits.get("ada", end=end)
    assert before and before["id"] == 2
    with pytest.raises(ValueError, match="start and end, or after and until"):
        visits.count("ada", start=start, after=start)
    with pytest.raises(stela.Error):
        visits.count("ada", start=end, end=start)
    ms = [int(time.timestamp() * 1000) for time in (start, end)]
    path = f"/tables/{visits.name}/rows?user=ada&/start={ms[0]}&/end={ms[1]}&/oldest_first=true&/limit=1"
    first = http(cluster, "GET", path)
    assert [row["id"] for row in first["rows"]] == [1]
    assert [row["id"] for row in http(cluster, "GET", f"{path}&/page={first['next']}")["rows"]] == [2]
    visits.delete("ada", start=start, end=end)
    assert [row["id"] for row in visits.scan("ada")] == [4, 3, 0]


def test_aggregate_queries(cluster: Cluster, visits: stela.Table) -> None:
    visits.put_all(
        [{"user": user, "at": NOW + timedelta(hours=hour), "id": hour} for user in "ab" for hour in range(5)]
    )
    [total] = visits.aggregate("a", start=NOW, count=True, avg="id", last=["id", "at"])
    assert (total["count"], total["avg_id"], total["last_id"]) == (5, 2.0, 4)
    assert total["last_at"] == NOW + timedelta(hours=4) and total["time"] == NOW
    hours = visits.aggregate("a", every="1h", max="id", end=NOW + timedelta(hours=3), where="id in (0, 2, 3)")
    assert [row["max_id"] for row in hours] == [0, 2]
    assert visits.aggregate(every="1y", sum="id", count="id")[0].items() >= {"sum_id": 20, "count_id": 10}.items()
    # None selects the null key, not the whole table.
    assert visits.aggregate(None, count=True)[0]["count"] == 0
    with pytest.raises(stela.Error, match="avg needs a column of numbers, and user is a Varchar"):
        visits.aggregate("a", avg="user")
    with pytest.raises(stela.Error, match="such as count"):
        visits.aggregate("a", every="1h")


def test_http_pagination_spans_several_keys(cluster: Cluster, visits: stela.Table) -> None:
    rows = [{"user": user, "at": NOW, "id": at} for user in ("ada", "bob", "eve") for at in range(3)]
    visits.put_all(rows)
    path, page, seen = f"/tables/{visits.name}/rows?/key=ada&/key=eve&/limit=2", "", []
    while page is not None:
        response = http(cluster, "GET", path + page)
        seen += [(row["user"], row["id"]) for row in response["rows"]]
        page = f"&/page={response['next']}" if "next" in response else None
    assert seen == [(user, at) for user in ("ada", "eve") for at in (2, 1, 0)]


def test_pagination_is_stable_under_concurrent_writes(cluster: Cluster, visits: stela.Table) -> None:
    times = [NOW - timedelta(seconds=second) for second in range(4)]
    visits.put_all([{"user": "ada", "at": at, "id": second} for second, at in enumerate(times)])
    path = f"/tables/{visits.name}/rows?user=ada&/limit=2"
    first = http(cluster, "GET", path)
    # The new row has the same time as the last row of the first page.
    visits.put({"user": "ada", "at": times[1], "id": 9})
    second = http(cluster, "GET", f"{path}&/page={first['next']}")
    assert [[row["id"] for row in page["rows"]] for page in (first, second)] == [[0, 1], [2, 3]]


def test_range_bounds_at_time_zero(client: stela.Client) -> None:
    table = client.create_table(f"early_{time.time_ns()}", replicas=1)
    table.put_all([{"key": "k", "value": b"v", "time": at} for at in (0, 1, 2)])
    all_ranges: list[tuple[dict[str, int], int]] = [
        ({}, 3),
        ({"start": 0}, 3),
        ({"start": 1}, 2),
        ({"after": 0}, 2),
        ({"after": 1}, 1),
        ({"end": 1}, 1),
        ({"until": 0}, 1),
        ({"start": 1, "end": 1}, 0),
    ]
    for bounds, rows in all_ranges:
        found = [len(table.scan("k", oldest_first=first, **bounds)) for first in (False, True)]
        assert (found, table.count("k", **bounds)) == ([rows, rows], rows), bounds
    table.delete("k", start=1)
    assert [row["time"].timestamp() for row in table.scan("k")] == [0]


def test_an_invalid_row_raises_row_error(visits: stela.Table) -> None:
    rows = [{"user": "ada", "at": NOW, "id": 1}, {"user": "ada", "at": NOW, "id": "x"}]
    with pytest.raises(stela.RowError, match="row 2: column id") as caught:
        visits.put_all(rows)
    assert caught.value.number == 2 and caught.value.row == rows[1]
    with pytest.raises(stela.RowError, match="column id") as caught:
        visits.put(rows[1])
    assert caught.value.number == 1


def test_columns_indexes_and_ttl_can_be_changed(cluster: Cluster, client: stela.Client, visits: stela.Table) -> None:
    other = client.table(visits.name)
    visits.put({"user": "ada", "at": NOW, "page": "home"})
    visits.add_column("unit", "string")
    later = NOW + timedelta(hours=1)
    # A handle that was opened before the column was added can write and read it.
    other.put({"user": "ada", "at": later, "page": "home", "unit": "C"})
    assert [row["unit"] for row in other.scan("ada")] == ["C", None]
    assert other.fields["unit"] == "string"
    visits.add_index(stela.Index("page", time="at"))
    assert visits.count("home", index="page") == 2
    visits.set_ttl(rows=1, index="page")
    visits.drop_index("page")
    with pytest.raises(stela.Error, match="page"):
        visits.count("home", index="page")
    change = {"add_columns": [{"name": "wind", "type": "double"}], "ttl_minutes": 5}
    assert http(cluster, "PATCH", f"/tables/{visits.name}", change)["code"] == 0
    assert http(cluster, "GET", f"/tables/{visits.name}/rows?user=ada")["rows"] == []
