"""Basic writes, reads and errors of the blocking client."""

import dataclasses
import socket
from datetime import date, datetime, timedelta, timezone

import numpy as np
import pytest
from conftest import Cluster

import stela

NOON = datetime(2026, 12, 20, 12, tzinfo=timezone.utc)


def test_a_row_keeps_its_types(readings: stela.Table) -> None:
    row = {"sensor": "roof", "at": NOON, "celsius": 21.5, "count": 3, "ok": True, "day": NOON.date(), "short": 0.1}
    assert readings.put(row) == 1
    assert readings.get("roof") == row
    assert readings.get(date(2026, 12, 20), index="day") == row
    assert readings.get("none") is None
    assert (readings.get("roof", at=NOON), readings.get("roof", at=NOON - timedelta(days=1))) == (row, None)


def test_rows_are_dicts_tuples_and_dataclasses(readings: stela.Table) -> None:
    @dataclasses.dataclass
    class Reading:
        sensor: str
        at: datetime
        celsius: float | None = None

    later = NOON + timedelta(milliseconds=1)
    readings.put(Reading("a", NOON))
    readings.put(("a", np.datetime64("2026-12-20T12:00:00.001000000"), 1, None, None, None, None))
    assert [row["at"] for row in readings.scan("a")] == [later, NOON]
    assert [row["at"] for row in readings.scan("a", after=NOON)] == [later]
    assert [row["at"] for row in readings.scan("a", until=NOON)] == [NOON]
    assert (readings.count("a"), readings.count("a", until=NOON), len(readings.scan("a", limit=1))) == (2, 1, 1)
    readings.delete("a", until=NOON)
    assert readings.count("a") == 1


@pytest.mark.parametrize(
    ("row", "error", "why"),
    [
        ({"sensor": "a", "at": datetime(2026, 1, 1)}, ValueError, "at: a datetime without a time zone"),
        ({"sensor": "a", "at": 1766200000}, stela.NotStoredError, "seconds"),
        ({"sensr": "a"}, stela.NotStoredError, "no column 'sensr'"),
        ({"sensor": "a", "count": 2**40}, stela.NotStoredError, "does not fit column count"),
        ({"sensor": "a", "count": "3"}, stela.NotStoredError, "count takes an integer"),
        ({"celsius": 1.0}, stela.NotStoredError, "sensor may not be null"),
        ({"sensor": object()}, TypeError, "sensor: no column takes a value of type object"),
        ("a", TypeError, "and no str"),
        (None, TypeError, "and no NoneType"),
    ],
)
def test_an_invalid_row_is_rejected(readings: stela.Table, row: object, error: type[Exception], why: str) -> None:
    with pytest.raises(error, match=why):
        readings.put(row)
    assert list(readings.rows()) == []


def test_errors_have_a_code(client: stela.Client, cluster: Cluster) -> None:
    with pytest.raises(stela.Error, match="table none does not exist") as caught:
        client.table("none")
    assert caught.value.code == 100
    with socket.socket() as not_listening:
        not_listening.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{not_listening.getsockname()[1]}"
        with pytest.raises(stela.Error, match=address):
            stela.connect(address)
    with pytest.raises(stela.Error, match="other"):
        stela.connect(cluster.nameservers, cluster="other")


def test_only_one_compare_and_set_succeeds(readings: stela.Table) -> None:
    assert readings.put_if_newest(None, {"sensor": "a", "at": NOON})
    first = readings.get("a")
    assert first is not None
    second = first | {"at": NOON + timedelta(seconds=1)}
    assert readings.put_if_newest(first, second)
    assert not readings.put_if_newest(first, second)
    assert not readings.put_if_newest(None, second)


def test_a_watch_reports_new_rows_and_resumes(readings: stela.Table) -> None:
    watch = readings.watch("a", "b")
    for sensor in ("a", "c", "b"):
        readings.put({"sensor": sensor, "at": NOON})
    first, second = next(watch), next(watch)
    assert {first.row["sensor"], second.row["sensor"]} == {"a", "b"}
    assert next(readings.watch("a", "b", after=first.token)).row == second.row
    with pytest.raises(stela.Error, match="no token"):
        readings.watch("a", after="x")


def test_an_idempotent_put_stores_nothing_twice(readings: stela.Table) -> None:
    rows = [{"sensor": "a", "at": NOON, "count": n} for n in range(3)]
    for _ in range(2):
        readings.put_all(rows, once="file 1")
    assert readings.count("a") == 3
    readings.put_all(rows, if_absent=True)
    assert readings.count("a") == 3


def test_the_newest_row_of_every_key(readings: stela.Table) -> None:
    readings.put_all({"sensor": f"s{n % 50}", "at": NOON + timedelta(seconds=n), "count": n} for n in range(500))
    assert sorted(row["count"] for row in readings.newest()) == list(range(450, 500))
    assert [row and row["count"] for row in readings.get_all(["s7", "none", "s8"])] == [457, None, 458]


def test_a_table_without_columns_has_bytes(client: stela.Client) -> None:
    table = client.create_table("plain", ttl_rows=2)
    for value in (b"1", b"\xff", "3"):
        table.put({"key": "k", "value": value})
    assert [row["value"] for row in table.scan(b"k")] == [b"3", b"\xff"]
    assert "plain" in client.tables()
    client.drop_table("plain")
