"""The examples of the manual, with the tables and variables that their pages assume."""

import subprocess
from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import Any

import pandas
import pytest
from conftest import STELA, Cluster, small_cluster, wait_until

import harness
import stela
import stela.aio
from released.examples import LOCAL, run, source

AT = datetime(2026, 1, 15, 8, tzinfo=timezone.utc)
HOUR = timedelta(hours=1)
ROOF = {"sensor": "roof", "at": AT, "celsius": 21.5}

Output = pytest.CaptureFixture[str]


@pytest.fixture
def local(cluster: Cluster, client: stela.Client) -> dict[str, str]:
    """The replacement of the examples' address. The fixture ``client`` drops the tables that they create."""
    return {LOCAL: cluster.nameservers}


@pytest.fixture
def first_script(local: dict[str, str], capsys: Output) -> dict[str, Any]:
    """The variables of the guide's first script, which other examples continue."""
    variables: dict[str, Any] = {}
    run("python.write-and-read-rows.py", variables, local)
    capsys.readouterr()
    return variables


def stela_command(*arguments: str, stdin: str = "") -> str:
    return subprocess.run([STELA, *arguments], input=stdin, stdout=subprocess.PIPE, text=True, check=True).stdout


def test_the_readme(local: dict[str, str], capsys: Output) -> None:
    run("readme.applications.py", {}, local)
    assert capsys.readouterr().out.startswith("{'sensor': 'roof', 'at': datetime.datetime(")


def test_the_first_script_is_idempotent(local: dict[str, str], capsys: Output) -> None:
    for _ in range(2):
        run("python.write-and-read-rows.py", {}, local)
        assert capsys.readouterr().out == "21.5 1\n"


def test_the_introductions_of_the_reference(client: stela.Client, local: dict[str, str]) -> None:
    stored, note = run("reference.stela.py", {}, local)
    assert (stored, note["author"], note["text"]) == (1, "ada", "hello")

    client.create_table("readings").put({"key": "roof", "value": "21.5"})
    (reading,) = run("reference.stela.aio.py", {"stela": stela}, local)
    assert reading["value"] == b"21.5"


def test_data_frames_and_sql(first_script: dict[str, Any], capsys: Output) -> None:
    run("python.stream-a-table-by-column.py", first_script)
    assert capsys.readouterr().out == "1\n"

    run("python.use-data-frames-and-sql.py", first_script)
    assert "21.5" in capsys.readouterr().out
    assert first_script["table"].scan("roof, hourly") == [ROOF | {"sensor": "roof, hourly"}]


def test_reads(first_script: dict[str, Any], local: dict[str, str], capsys: Output) -> None:
    run("reads.read-rows.py", {}, local)
    assert capsys.readouterr().out == f"{[ROOF]}\n"

    def follower_has_the_row() -> bool:
        run("reads.read-from-followers.py", {"stela": stela}, local)
        return capsys.readouterr().out == f"{ROOF}\n"

    wait_until(follower_has_the_row)


def test_a_watch(first_script: dict[str, Any]) -> None:
    table, later = first_script["table"], ROOF | {"at": AT + HOUR}

    class TableWithWriter:
        """Stores a row as soon as the example has started its watch."""

        def watch(self, *keys: str) -> stela.Watch:
            watch = table.watch(*keys)
            table.put(later)
            return watch

    def end_the_loop(row: dict[str, Any], token: str) -> None:
        assert row == later
        assert isinstance(token, str)
        raise InterruptedError

    with pytest.raises(InterruptedError):
        run("reads.watch-for-new-rows.py", {"table": TableWithWriter(), "print": end_the_loop})


def test_writes(local: dict[str, str], capsys: Output) -> None:
    variables: dict[str, Any] = {}
    for _ in range(2):
        run("writes.use-an-idempotency-key.py", variables, local)
        assert capsys.readouterr().out == "2\n"
    table = variables["table"]

    (result,) = run("writes.skip-or-replace-existing-rows.py", variables)
    assert (result, result.skipped, table.count("cellar")) == (2, 2, 2)

    run("writes.write-conditionally.py", variables)
    assert (capsys.readouterr().out, table.get("boiler")["celsius"]) == ("", 60.0)

    run("writes.delete-rows.py", variables)
    assert (table.count("boiler"), table.count("cellar")) == (0, 2)


def test_lookback(client: stela.Client, first_script: dict[str, Any]) -> None:
    midnight = AT + 16 * HOUR
    meters = client.create_table("meters", {"id": "string", "at": "timestamp", "kwh": "int"}, stela.Index("id", "at"))
    meters.put_all([("house", midnight - HOUR, 10), ("house", midnight, 13), ("house", midnight + HOUR, 17)])
    variables = {"meters": meters, "temperatures": first_script["table"], "midnight": midnight}

    usage, chart = run("aggregates.continue-from-earlier-values.py", variables | {"now": midnight + 2 * HOUR})
    assert [row["increase_kwh"] for row in usage] == [3, 4]
    assert [(row["time"], row["last_celsius"]) for row in chart] == [(midnight, 21.5), (midnight + HOUR, 21.5)]


def test_feature_windows(client: stela.Client) -> None:
    client.create_db("shop")
    columns = {"card": "string", "shop": "string", "at": "timestamp", "amount": "double"}
    indexes = [stela.Index("card", "at"), stela.Index("shop", "at", name="by_shop")]
    payments = client.create_table("payments", columns, indexes, db="shop")
    payments.put_all([("4711", "kiosk", AT - HOUR / 2, 200.0), ("42", "kiosk", AT - 2 * HOUR, 1.0)])
    columns = {"card": "string", "at": "timestamp", "country": "string"}
    client.create_table("cards", columns, stela.Index("card", "at"), db="shop").put(("4711", AT - HOUR, "PT"))

    payment = {"card": "4711", "shop": "kiosk", "at": AT, "amount": 25.0}
    variables: dict[str, Any] = {"client": client, "now": AT, "payments": [payment]}
    variables["definition"] = source("features.define-features.json", {})
    one, several = run("features.serve-features.py", variables)
    assert several == [one]
    assert list(variables["features"].fields) == list(one)
    assert one == {
        "hour_count": 2,
        "hour_sum_amount": 225.0,
        "last10_avg_amount": 200.0,
        "last10_lag1_amount": None,
        "shop_distinct_card": 2,
        "owner_country": "PT",
    }

    variables["payments_with_labels"] = pandas.DataFrame([payment | {"fraud": True}])
    run("features.build-a-training-set.py", variables)
    (labeled,) = variables["labeled"].to_dict("records")
    assert (labeled["fraud"], labeled["hour_sum_amount"], labeled["owner_country"]) == (True, 225.0, "PT")


def test_tls_and_logins(first_script: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    host = harness.random_loopback_host()
    address = f"{host}:6527"
    stela_command("cert", "ca")
    stela_command("cert", "server", "node", f"--host={host}")
    stela_command("cert", "user", "shop")

    with harness.Processes(tmp_path) as processes:
        tls = ["--tls-ca=ca.pem", "--tls-cert=node.pem", "--tls-key=node-key.pem"]
        processes.start_cluster(STELA, [address], [f"{host}:9527"], *tls)
        wait_until(lambda: bool(stela.connect(address, tls_ca="ca.pem").create_table("ready", exist_ok=True)))

        connection = [f"--nameservers={address}", "--tls-ca=ca.pem"]
        Path("root.password").write_text("the password of root\n")
        stela_command("user", "add", "root", "--role=admin", *connection, stdin="the password of root\n")
        stela_command("user", "add", "shop", "--role=db1=writer", "--no-password", *connection)
        Path("shop.token").write_text(stela_command("user", "token", "shop", "application", *connection))
        stela_command("access", "on", "--tls", "--user=root", "--password=the password of root", *connection)

        run("python.connect-with-tls-and-a-login.py", first_script, {"10.0.0.1:6527": address})
        with stela.connect(address, tls_ca="ca.pem", tls_cert="shop.pem", tls_key="shop-key.pem") as shop:
            assert shop.table("temperatures", db="db1").scan("roof") == [ROOF]


def test_a_client_of_a_primary_and_its_standby(tmp_path: Path) -> None:
    with small_cluster(tmp_path / "east") as east, small_cluster(tmp_path / "west") as west:
        wait_until(lambda: stela.connect(east).create_table("t", exist_ok=True).staleness() == 0)
        stela_command("replication", "add", "west", "--standby", west, "--nameservers", east)

        variables: dict[str, Any] = {"stela": stela}
        addresses = {"10.0.0.1:6527": east, "10.0.0.2:6527": east, "10.1.0.1:6527": west, "10.1.0.2:6527": west}
        run("standby-clusters.connect-applications.py", variables, addresses)
        table = variables["client"].table("t")
        table.put({"key": "k", "value": "before"})

        wait_until(lambda: stela.connect(west).table("t").count("k") == 1)
        copy = stela.connect(west).table("t")
        wait_until(lambda: copy.staleness() is not None)
        with pytest.raises(stela.NotStoredError) as rejected:
            copy.put({"key": "k", "value": "rejected"})
        assert rejected.value.code == 191

        stela_command("replication", "switchover", "west", "--nameservers", east)
        table.put({"key": "k", "value": "after"})
        assert [row["value"] for row in copy.scan("k")] == [b"after", b"before"]
