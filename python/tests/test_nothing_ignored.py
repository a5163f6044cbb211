"""A request does all that it asks for, or says what it has left undone."""

import json
import os
import signal
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from datetime import datetime, timezone
from pathlib import Path

import pytest
from conftest import STELA, Cluster, http, ns_client, small_cluster, wait_until

import harness
import stela
from line_protocol import post

DB = "nothing_ignored"
TABLE = f"/dbs/{DB}/tables/t"
COLUMNS = {"user": "string", "shop": "string", "at": "timestamp"}
INDEXES = [stela.Index("user", "at"), stela.Index("shop", "at")]


@pytest.fixture
def table(client: stela.Client) -> Iterator[stela.Table]:
    client.create_db(DB)
    yield client.create_table("t", COLUMNS, INDEXES, db=DB, partitions=3)
    client.drop_table("t", db=DB)
    client.drop_db(DB)


def test_a_database_lists_only_its_own_tables(client: stela.Client, table: stela.Table, readings: stela.Table) -> None:
    assert client.tables(db=DB) == [table.name]
    assert client.tables(db="missing") == []
    assert readings.name in client.tables()


def test_unused_bodies_and_parameters_are_rejected(cluster: Cluster, client: stela.Client, table: stela.Table) -> None:
    row = ["ada", "x", 1_768_464_000_000]
    table.put(row)
    for method, path, body, remedy in [
        ("DELETE", f"{TABLE}/rows?user=ada", {"end": 1}, "must have no body"),
        ("DELETE", f"{TABLE}/rows?user=ada&to=1&to=1768464000000", None, "give to only once"),
        ("DELETE", f"{TABLE}?user=bob", None, "no parameter 'user'"),
        ("DELETE", TABLE, {"user": "bob"}, "must have no body"),
        ("DELETE", f"/dbs/{DB}?table=t", None, "no parameter 'table'"),
        ("GET", f"{TABLE}/rows", {"user": "bob"}, "must have no body"),
        ("GET", f"{TABLE}/count?user=ada", {"end": 1}, "must have no body"),
        ("GET", f"{TABLE}/watch", {"user": "bob"}, "must have no body"),
        ("POST", f"{TABLE}/rows?user=bob", row, "takes no key"),
        ("PUT", f"{TABLE}?if_absent=true", {"value": [row]}, "no parameter 'if_absent'"),
        ("PUT", TABLE, {"value": [row], "if_absent": True}, "unknown field"),
        ("PUT", f"{TABLE}/rows?index=shop", {"expected": row, "row": row}, "no parameter 'index'"),
        ("PATCH", f"{TABLE}?index=shop", {"ttl_minutes": 1}, "no parameter 'index'"),
        ("POST", f"/dbs/{DB}/tables?ttl_minutes=5", {"name": "u"}, "no parameter 'ttl_minutes'"),
        ("POST", f"/write?db={DB}&rp=weekly", None, "retention policy not found"),
        ("POST", f"/write?db={DB}&if_absent=true", None, "no parameter 'if_absent'"),
        ("POST", f"/write?db={DB}&precision=s&precision=ms", None, "give precision only once"),
        ("POST", f"/api/v2/write?bucket={DB}/weekly", None, "retention policy not found"),
    ]:
        assert remedy in str(http(cluster, method, path, body)), f"{method} {path}"

    url = f"http://{cluster.nameservers.split(',')[0]}{TABLE}/rows?user=ada"
    with pytest.raises(urllib.error.HTTPError, match="400"):
        urllib.request.urlopen(urllib.request.Request(url, headers={"If-Match": '"1"'}, method="DELETE"))
    assert (table.count("ada"), client.tables(db=DB)) == (1, ["t"])

    assert http(cluster, "DELETE", f"{TABLE}/rows?user=ada", {})["code"] == 0
    assert table.count("ada") == 0


def test_a_deletion_reports_or_finds_the_rows_that_only_another_index_keeps(
    cluster: Cluster, table: stela.Table
) -> None:
    now = int(time.time() * 1000)
    table.set_ttl(rows=1, index="user")
    table.put_all([(user, "x", now - age) for user in ("ada", "bob") for age in (3, 2, 1)])
    wait_until(lambda: table.count("ada") == 1)

    def users_of_shop() -> list[str]:
        return sorted(row["user"] for row in table.scan("x", index="shop"))

    with pytest.warns(UserWarning, match="may remain in shop"):
        table.delete("ada")
    assert http(cluster, "DELETE", f"{TABLE}/rows?user=ada")["may_remain_in"] == ["shop"]
    assert users_of_shop() == ["ada"] * 2 + ["bob"] * 3

    # The rows stay expired, although the table no longer shows why.
    table.set_ttl(index="user")
    with pytest.warns(UserWarning, match="may remain in shop"):
        stela.connect(cluster.nameservers).table("t", db=DB).delete("ada")
    table.delete("ada", end=now - 2, expired=True)
    assert users_of_shop() == ["ada"] + ["bob"] * 3
    assert http(cluster, "DELETE", f"{TABLE}/rows?user=ada&expired=true") == {"code": 0, "msg": "ok"}
    assert users_of_shop() == ["bob"] * 3


@pytest.mark.parametrize("same_time_rows", [1, 20])
@pytest.mark.parametrize("is_flushed", [False, True])
def test_a_retry_after_a_new_column_stores_no_duplicate(
    cluster: Cluster, readings: stela.Table, same_time_rows: int, is_flushed: bool
) -> None:
    rows = [{"sensor": "a", "at": 1_768_464_000_000, "count": count} for count in range(same_time_rows)]
    readings.put_all(rows, once="first")
    if is_flushed:
        subprocess.run([STELA, "table", "merge", readings.name, f"--nameservers={cluster.nameservers}"], check=True)
    for number in range(2):
        readings.add_column(f"added_{number}", "int")

    assert readings.put_all(rows, once="first").skipped == same_time_rows
    # A tablet compares the bytes until it has learned of the columns, which a row with one of them waits for.
    wait_until(lambda: readings.put({**rows[0], "added_1": 1}, if_absent=True).skipped == 1)
    assert readings.put_all(rows, if_absent=True).skipped == same_time_rows
    assert readings.count("a") == same_time_rows + 1


def test_a_restore_brings_back_the_quota(tmp_path: Path) -> None:
    with small_cluster(tmp_path / "cluster") as nameserver, stela.connect(nameserver) as client:

        def run(*words: str) -> str:
            command = [STELA, *words, f"--nameservers={nameserver}"]
            return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout

        client.create_db("shop")
        client.create_table("orders", db="shop", partitions=1)
        harness.wait_until(
            "the format level allows a quota",
            lambda: run("quota", "set", "shop", "--max-bytes=10GiB"),
            retry_on=(subprocess.CalledProcessError,),
        )
        (tmp_path / "backups").mkdir()
        run("backup", "create", f"--to={tmp_path}/backups")
        run("restore", f"--from={tmp_path}/backups", "--db=shop", "--as=copy")
        quotas = json.loads(run("quota", "show", "--output=json"))
        assert [row["max_bytes"] for row in quotas] == [10 << 30] * 2, quotas


def test_commands_reject_arguments_that_they_would_ignore(cluster: Cluster, readings: stela.Table) -> None:
    readings.put({"sensor": "a", "at": 1_768_464_000_000})
    name = readings.name
    for command in (
        f"delete {name} a sensor 1",
        f"count table_name={name} key=a st=5",
        f"get table_name={name} key=a key=b ts=0",
        f"scan table_name={name} key=a st=0 et=0 limt=1",
        f"scan {name} a sensor 0 0 1 2",
        f"get {name} a sensor 0 at",
        f"preview {name} 1 2",
    ):
        arguments = [STELA, "ns-client", f"--nameservers={cluster.nameservers}", f"--cmd={command}"]
        assert "format error" in subprocess.run(arguments, capture_output=True, text=True, check=False).stdout, command

    for command, error in (
        (f"get table_name={name} key=a ts=0 ts_name=count", "not the time column"),
        (f"count table_name={name} key=a ts_name=count", "not the time column"),
        (f"scan table_name={name} key=a st=0 et=0 ts_name=count", "not the time column"),
        (f"agg {name} count=true index=sensor index=day", "given twice"),
        (f"setttl {name} latest 5 sensor day", "bad setttl format"),
        (f"addindex {name} other count at 5", "Bad format"),
    ):
        arguments = [STELA, "ns-client", f"--nameservers={cluster.nameservers}", f"--cmd={command}"]
        assert error in subprocess.run(arguments, capture_output=True, text=True, check=False).stdout, command
    at_least = f"scan table_name={name} key=a st=0 et=1768464000000 ts_name=at atleast=1"
    assert "1768464000000" in ns_client(cluster.nameservers, at_least)

    for flag in ("--skip=1", "--columns=at,sensor"):
        arguments = [STELA, "import", f"--nameservers={cluster.nameservers}", f"--table={name}", flag]
        line = json.dumps(dict.fromkeys(readings.fields) | {"sensor": "a", "at": 1_768_464_000_001})
        imported = subprocess.run(arguments, input=line, capture_output=True, text=True, check=False)
        assert "only to delimited text" in imported.stderr
    assert readings.count("a") == 1


def test_values_that_would_be_misread_are_rejected(client: stela.Client, table: stela.Table) -> None:
    columns = {"key": "string", "at": "bigint", "value": "double"}
    trades = client.create_table("trades", columns, [stela.Index("key", "at", time_unit="us")], db=DB)
    now = datetime.now(timezone.utc)
    trades.put_all([("k", now, 2**53), ("k", now, 2**60), ("k", now, 1152921504606847000)])

    with pytest.raises(stela.Error, match="a bigint keeps more"):
        trades.put(("k", now, 2**53 + 1))
    with pytest.raises(stela.Error, match="with a time in ms"):
        trades.scan("k", where=stela.bind("at > ?", now))
    with pytest.raises(ValueError, match="give either at"):
        trades.get("k", at=now, end=now)
    client.drop_table("trades", db=DB)

    table.set_ttl(minutes=1)
    with pytest.raises(stela.NotStoredError, match="too old for the TTL"):
        table.put_if_newest(None, ("ada", "x", 1_768_464_000_000))


def test_line_protocol_reports_rounding_and_rejects_an_unsafe_retry(cluster: Cluster, table: stela.Table) -> None:
    url = f"http://{cluster.nameservers.split(',')[0]}/write?db={DB}"
    for nanos, warning in [(0, ""), (1, "rounded=1")]:
        line = f't,user=ada shop="x" {1_768_464_000 * 10**9 + nanos}'
        with urllib.request.urlopen(url, line.encode()) as response:
            assert response.headers.get("stela-warning", "").split(":")[0] == warning

    with pytest.raises(urllib.error.HTTPError) as rejected:
        urllib.request.urlopen(urllib.request.Request(url, b't,user=bob shop="x"', {"Idempotency-Key": "b"}))
    assert "has no Idempotency-Key" in rejected.value.read().decode()
    assert table.count("bob") == 0


def test_a_ttl_is_lengthened_only_while_every_partition_accepts_writes(tmp_path: Path) -> None:
    host = harness.random_loopback_host()
    with harness.Processes(tmp_path) as processes:
        pids = processes.start_cluster(STELA, [f"{host}:6527"], [f"{host}:9527"])
        table = stela.connect(f"{host}:6527", timeout=2).create_table("t", partitions=1, ttl_rows=5)
        os.kill(pids[f"{host}:9527"], signal.SIGKILL)
        wait_until(lambda: "yes" not in ns_client(f"{host}:6527", "showtable t"))

        with pytest.raises(stela.Error, match="would bring back its expired rows"):
            table.set_ttl(rows=6)
        assert "ok" in ns_client(f"{host}:6527", "setttl t latest 4")


def test_a_request_above_the_memory_limit_is_rejected(tmp_path: Path) -> None:
    with small_cluster(tmp_path / "cluster", "--max_request_mb=32") as nameserver, stela.connect(nameserver) as client:
        client.create_db(DB)
        table = client.create_table("t", {f"c{number}": "int" for number in range(200)}, "c0", db=DB)
        for rows, expected in [(100, 200), (20_000, 413)]:
            status, text = post(nameserver, f"{TABLE}/rows", json.dumps([{"c0": key} for key in range(rows)]))
            assert status == expected, text
        assert "--max_request_mb" in text
        assert table.count(100) == 0


@pytest.mark.parametrize("ttl", [{"minutes": 10}, {"rows": 1}])
def test_conditions_see_a_row_that_only_another_index_keeps(table: stela.Table, ttl: dict[str, int]) -> None:
    table.set_ttl(**ttl, index="user")
    now = int(time.time() * 1000)
    table.put_all([(f"user{number}", "new", now) for number in range(9)])
    for expected in [(9, 0), (0, 9)]:
        stored = table.put_all([(f"user{number}", "x", now - 3_600_000) for number in range(9)], if_absent=True)
        assert (stored.added, stored.skipped) == expected
    assert table.count("x", index="shop") == 9

    if "minutes" in ttl:
        with pytest.raises(stela.NotStoredError, match="too old"):
            table.put_if_newest(None, ("bob", "x", now - 3_600_000))


def test_a_deletion_spares_an_equal_row_outside_its_range(client: stela.Client, table: stela.Table) -> None:
    mixed = client.create_table("mixed", COLUMNS, [stela.Index("user", "at"), stela.Index("shop")], db=DB, partitions=2)
    at = 1_768_464_000_000
    mixed.put_all([{"user": user, "shop": "x", "at": at, "time": at - age} for age, user in enumerate("aab")])
    with pytest.raises(stela.Error, match="cannot tell a row in the range"):
        mixed.delete("x", index="shop", end=at)
    mixed.delete("x", index="shop", end=at - 1)
    assert (mixed.count("a"), mixed.count("b")) == (2, 0)
    client.drop_table("mixed", db=DB)


def test_a_compare_and_set_with_another_expectation_needs_its_own_key(cluster: Cluster, table: stela.Table) -> None:
    def compare_and_set(expected: object) -> int:
        body = json.dumps({"expected": expected, "row": ["ada", "x", 1_768_464_000_001]}).encode()
        url = f"http://{cluster.nameservers.split(',')[0]}{TABLE}/rows"
        with urllib.request.urlopen(urllib.request.Request(url, body, {"Idempotency-Key": "a"}, method="PUT")) as reply:
            return int(json.load(reply)["stored"])

    assert [compare_and_set(None), compare_and_set(None)] == [1, 1]
    with pytest.raises(urllib.error.HTTPError, match="422"):
        compare_and_set(["ada", "y", 1_768_464_000_000])


def test_text_interfaces_round_no_integer(cluster: Cluster, client: stela.Client) -> None:
    doubles = client.create_table("doubles", {"key": "string", "value": "double"}, "key")
    common = [f"--nameservers={cluster.nameservers}"]
    for arguments in (["import", "--table=doubles"], ["ns-client", f"--cmd=put doubles 1768464000000 a {2**53 + 1}"]):
        line = json.dumps({"key": "a", "time": 1_768_464_000_000, "value": 2**53 + 1})
        done = subprocess.run([STELA, *arguments, *common], input=line, capture_output=True, text=True, check=False)
        assert "would round" in done.stdout + done.stderr
    assert doubles.count("a") == 0
    client.drop_table("doubles")


def test_a_retry_after_a_new_index_stores_no_duplicate(client: stela.Client) -> None:
    table = client.create_table("retried", COLUMNS, [stela.Index("user", "at")], partitions=8)
    rows = [("ada", f"shop{number}", 1_768_464_000_000) for number in range(10)]
    table.put_all(rows, once="first")
    table.add_index(stela.Index("shop", "at"))

    assert table.put_all(rows, once="first").skipped == 10
    assert table.put_all(rows, once="second").added == 10
    assert [table.count(shop, index="shop") for _, shop, _ in rows] == [2] * 10
    client.drop_table("retried")


def test_a_retry_after_a_new_index_does_not_bring_back_a_deleted_row(client: stela.Client) -> None:
    table = client.create_table("erased", COLUMNS, [stela.Index("user", "at")], partitions=8)
    rows = [(user, f"shop{number}", 1_768_464_000_000) for user in ("ada", "bob") for number in range(10)]
    table.put_all(rows, once="first")
    table.delete("ada")
    table.add_index(stela.Index("shop", "at"))

    table.put_all(rows, once="first")
    assert [row["user"] for number in range(10) for row in table.scan(f"shop{number}", index="shop")] == ["bob"] * 10
    client.drop_table("erased")


def test_a_deletion_warns_right_after_another_client_has_changed_a_ttl(cluster: Cluster, table: stela.Table) -> None:
    table.put(("ada", "x", 1_768_464_000_000))
    stela.connect(cluster.nameservers).table("t", db=DB).set_ttl(rows=1, index="user")
    with pytest.warns(UserWarning, match="may remain in shop"):
        table.delete("ada")


def test_a_longer_ttl_waits_for_the_successor_of_a_frozen_leader(tmp_path: Path) -> None:
    host = harness.random_loopback_host()
    nameserver = f"{host}:6527"
    with harness.Processes(tmp_path) as processes:
        pids = processes.start_cluster(STELA, [nameserver], [f"{host}:{port}" for port in (9527, 9528, 9529)])
        table = stela.connect(nameserver).create_table("t", COLUMNS, INDEXES[:1], partitions=1, ttl_minutes=1)
        (leader,) = (
            line.split()[3] for line in ns_client(nameserver, "showtable t").splitlines() if " leader " in line
        )
        table.put(("ada", "x", int(time.time() * 1000) - 59_000))
        wait_until(lambda: table.scan("ada") == [])

        os.kill(pids[leader], signal.SIGSTOP)
        wait_until(lambda: "ok" in ns_client(nameserver, "setttl t absolute 60"))
        assert table.scan("ada") == []


def test_an_earlier_ttl_hides_no_row_from_a_condition(client: stela.Client) -> None:
    table = client.create_table("lengthened", COLUMNS, INDEXES, partitions=1)
    row = ("ada", "x", int(time.time() * 1000) - 3_600_000)
    table.put(row)
    table.set_ttl(minutes=10, index="user")
    table.set_ttl(index="user")

    assert table.put_all([row], if_absent=True).skipped == 1
    assert table.count("x", index="shop") == 1
    client.drop_table("lengthened")


@pytest.mark.usefixtures("table")
def test_a_row_that_could_replace_nothing_is_rejected(cluster: Cluster, client: stela.Client) -> None:
    columns = {"user": "string", "shop": "string", "time": "timestamp", "x": "double"}
    indexes = [stela.Index("user", "time"), stela.Index("shop", "time")]
    replacing = client.create_table("replacing", columns, indexes, db=DB, replace="time")
    replacing.set_ttl(minutes=10, index="user")

    old = int(time.time() * 1000) - 3_600_000
    with pytest.raises(stela.NotStoredError, match="could not replace"):
        replacing.put(("ada", "x", old, 1.0))
    status, text = post(cluster.nameservers, f"/write?db={DB}&precision=ms", f"replacing,user=ada,shop=x x=1 {old}")
    assert status == 400 and "dropped=1" in text
    assert replacing.count("x", index="shop") == 0
    client.drop_table("replacing", db=DB)
