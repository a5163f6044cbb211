"""The behavior that the manual describes without a complete example."""

import asyncio
import dataclasses
import subprocess
from datetime import date, datetime, timedelta, timezone
from typing import Any

import pandas
import polars
import pyarrow
import pytest
from conftest import STELA, Cluster

import harness
import stela
import stela.aio

COLUMNS = {"sensor": "string!", "at": "timestamp", "celsius": "double"}
BY_SENSOR = stela.Index("sensor", time="at")
COUNT_OF_AN_HOUR = {"table": "temperatures", "windows": [{"name": "hour", "range": "1h", "aggregates": ["count(*)"]}]}


def hour(number: float) -> datetime:
    return datetime(2026, 1, 15, tzinfo=timezone.utc) + timedelta(hours=number)


def reading(sensor: str, number: float, celsius: float) -> dict[str, Any]:
    return {"sensor": sensor, "at": hour(number), "celsius": celsius}


ROOF = [reading("roof", 3, 40.0), reading("roof", 2, 30.0), reading("roof", 1, 10.0), reading("roof", 0, 10.0)]
HALL = reading("hall", 0, 18.0)


@pytest.fixture
def table(client: stela.Client) -> stela.Table:
    """A table with the rows ``ROOF`` and ``HALL``."""
    table = client.create_table("temperatures", COLUMNS, [BY_SENSOR], partitions=2)
    table.put_all([*ROOF, HALL])
    return table


def test_a_client_manages_databases_and_tables(cluster: Cluster, client: stela.Client) -> None:
    with stela.connect(cluster.nameservers.split(","), cluster=client.cluster, timeout=30) as other:
        other.create_db("plant")
        table = other.create_table("t1", db="plant")
        assert "plant" in other.databases()
        assert other.tables(db="plant") == [table.name] == ["t1"]

        table.put({"key": "roof", "value": b"\xff"})
        assert [row["value"] for row in other.table("t1", db="plant").scan("roof")] == [b"\xff"]

        other.drop_table("t1", db="plant")
        other.drop_db("plant")
        assert "plant" not in other.databases()


def test_values_keep_their_types(client: stela.Client) -> None:
    values = {"bool": True, "smallint": -2, "int": 2**31 - 1, "bigint": 2**62 + 1, "float": 0.5, "double": 0.1}
    row = values | {"string": "é", "date": date(2026, 1, 15), "timestamp": hour(8)}
    columns = {kind: kind for kind in row}
    table = client.create_table("types", columns, stela.Index(["string", "smallint"], "timestamp"))
    table.put(row)

    assert table.fields == columns
    assert table.get(("é", -2)) == table.get("é|-2", index="string_smallint") == row


def test_rows_are_dicts_dataclasses_or_tuples(table: stela.Table) -> None:
    @dataclasses.dataclass
    class Reading:
        sensor: str
        at: datetime

    table.put_all([Reading("attic", hour(1)), ("attic", int(hour(0).timestamp() * 1000), 5.0)])
    assert table.scan("attic") == [{"sensor": "attic", "at": hour(1), "celsius": None}, reading("attic", 0, 5.0)]


def test_reads_select_keys_times_and_values(table: stela.Table) -> None:
    assert table.get_all(["hall", "none", "roof"]) == [HALL, None, ROOF[0]]
    assert [table.get("roof", **{bound: hour(2)}) for bound in ("at", "until", "end")] == [ROOF[1], ROOF[1], ROOF[2]]

    assert table.scan("roof", start=hour(1), end=hour(3)) == ROOF[1:3]
    assert table.scan("roof", after=hour(1), until=hour(3)) == ROOF[:2]
    assert table.scan("roof", where="celsius > 20", oldest_first=True, limit=1) == [ROOF[1]]
    assert table.scan_all(["roof", "hall"], limit=2) == [ROOF[:2], [HALL]]
    assert list(table.stream("roof")) == ROOF

    assert table.count("roof", where=stela.bind("sensor = ? and celsius > ?", "roof", 20)) == 2
    assert table.count("roof", where=stela.bind("sensor = ?", "x' or sensor = 'roof")) == 0
    assert list(table.rows(where="celsius between 15 and 20")) == list(table.newest(where="celsius < 35")) == [HALL]


def test_a_put_reports_what_it_has_done(client: stela.Client) -> None:
    def counts(result: stela.PutResult) -> tuple[int | None, ...]:
        return result, result.added, result.replaced, result.skipped, result.expired, result.rounded

    table = client.create_table("latest", COLUMNS, BY_SENSOR, replace="time", ttl_minutes=60, partitions=1)
    now = datetime.now(timezone.utc).replace(microsecond=0)
    assert counts(table.put_all([("a", now, 1.0), ("a", now - timedelta(days=1), 1.0)])) == (1, 1, 0, 0, 1, 0)
    assert counts(table.put(("a", now, 2.0), once="correction")) == (1, 0, 1, 0, 0, 0)
    assert counts(table.put(("a", now, 2.0), once="correction")) == (1, 0, 0, 1, 0, 0)
    with pytest.warns(stela.PrecisionWarning):
        assert counts(table.put(("a", now + timedelta(microseconds=1), 3.0))) == (1, 0, 1, 0, 0, 1)


def test_conditional_writes_and_deletions(table: stela.Table) -> None:
    assert table.put_if_newest(HALL, reading("hall", 1, 19.0))
    assert not table.put_if_newest(HALL, reading("hall", 2, 20.0))
    assert not table.put_if_newest(None, reading("hall", 2, 20.0))

    table.delete("roof", start=hour(1), end=hour(3), expired=True)
    assert table.scan("roof") == [ROOF[0], ROOF[3]]


def test_errors_have_types_and_codes(client: stela.Client, table: stela.Table) -> None:
    with pytest.raises(stela.Error) as missing:
        client.table("none")
    assert missing.value.code == 100

    with pytest.raises(stela.RowError) as invalid:
        table.put_all([reading("attic", 0, 1.0), {"sensor": None, "at": hour(0), "celsius": 2.0}])
    assert (invalid.value.number, invalid.value.row["celsius"], table.count("attic")) == (2, 2.0, 0)

    with pytest.raises((TypeError, ValueError)):
        table.put({"sensor": object()})

    table.put(HALL, once="used")
    with pytest.raises(stela.NotStoredError) as reused:
        table.put(HALL | {"celsius": 0.0}, once="used")
    assert reused.value.code == 193


@pytest.mark.parametrize(
    ("db", "limit", "error", "code"),
    [
        ("full", "--max-bytes=1000", stela.QuotaExceededError, 189),
        ("slow", "--write-rate=100", stela.RateLimitedError, 190),
    ],
)
def test_quotas(
    cluster: Cluster, client: stela.Client, db: str, limit: str, error: type[stela.Error], code: int
) -> None:
    client.create_db(db)
    table = client.create_table("rows", db=db, partitions=1)
    subprocess.run([STELA, "quota", "set", db, limit, "--nameservers", cluster.nameservers], check=True)

    with pytest.raises(error) as exceeded:
        harness.wait_until("a put is rejected", lambda: not table.put({"key": "k", "value": b"v" * 100_000}))
    assert exceeded.value.code == code
    assert error is stela.QuotaExceededError or exceeded.value.retry_after > 0


def test_aggregate_functions(table: stela.Table) -> None:
    expected = {"count": 4, "sum": 90, "avg": 22.5, "min": 10, "max": 40, "first": 10, "last": 40, "distinct": 3}
    expected |= {"median": 20, "p95": 38.5, "p99_9": 39.97, "variance": 225, "stddev": 15, "var_pop": 168.75}
    expected |= {"stddev_pop": 168.75**0.5, "delta": 30, "increase": 30, "rate": 30 / 10_800, "twa": 65 / 3}
    expected |= {"mode": 10, "top3": 10, "bottom3": 30, "frequent3": 40, "lag1": 30}

    (row,) = table.aggregate("roof", **dict.fromkeys(expected, "celsius"))
    assert {function: row[f"{function}_celsius"] for function in expected} == pytest.approx(expected)
    assert table.aggregate(count=True)[0]["count"] == 5


def test_buckets_and_groups(table: stela.Table) -> None:
    def sums(**buckets: Any) -> list[tuple[datetime, float]]:
        return [(row["time"], row["sum_celsius"]) for row in table.aggregate("roof", sum="celsius", **buckets)]

    daily = table.aggregate(keys=["roof", "hall"], by="sensor", every="1d", max="celsius")
    assert daily.to_arrow().to_pylist() == daily
    assert daily.to_pandas()[["sensor", "max_celsius"]].values.tolist() == [["hall", 18.0], ["roof", 40.0]]
    assert set(daily.fields) == {"sensor", "time", "max_celsius"}

    assert sums(every="1d", zone="-02:00", wall_clock=True) == [(hour(-22), 20), (hour(2), 70)]
    assert sums(every="1d", offset="2h") == sums(every="1d", origin=hour(2)) == [(hour(-22), 20), (hour(2), 70)]
    assert sums(every="2h", window="4h", start=hour(0), end=hour(4)) == [(hour(0), 20), (hour(2), 90)]
    for fill, value in [(True, None), (0, 0), ("previous", 30), ("linear", 35)]:
        assert sums(every="30m", start=hour(2), fill=fill)[1] == (hour(2.5), value)


def test_a_watch_resumes_after_its_token(table: stela.Table) -> None:
    watch = table.watch("hall", where="celsius > 0")
    rows = [reading("hall", 1, -1.0), reading("hall", 2, 1.0), reading("hall", 3, 2.0)]
    for row in rows:
        table.put(row)

    first = next(watch)
    assert first.row == rows[1]
    for token in (first.token, watch.token):
        assert next(table.watch("hall", after=token, where="celsius > 0")).row == rows[2]


def test_frames_are_written_and_read(table: stela.Table) -> None:
    naive_times = pandas.DatetimeIndex([hour(0).replace(tzinfo=None)])
    assert table.put_all(pandas.DataFrame({"sensor": ["attic"], "celsius": [1.0]}, index=naive_times)) == 1
    assert table.put_all(polars.DataFrame([reading("attic", 1, 2.0)])) == 1
    assert table.put_all(pyarrow.Table.from_pylist([reading("attic", 2, 3.0)])) == 1

    rows = [reading("attic", number, number + 1.0) for number in (2, 1, 0)]
    assert table.to_pandas("attic").to_dict("records") == table.to_arrow("attic").to_pylist() == rows
    assert len(table.to_pandas()) == len(pyarrow.table(table.batches())) == 8

    scan = table.batches(keys=["attic", "hall"], columns="celsius", start=hour(1), end=hour(2))
    assert pyarrow.table(scan).to_pylist() == polars.DataFrame(scan).to_dicts() == [{"celsius": 2.0}]


def test_a_schema_changes(table: stela.Table) -> None:
    table.add_column("room", "string")
    table.put(reading("lamp", 0, 1.0) | {"room": "attic"})
    assert table.add_index(stela.Index("room", "at", name="by_room")) == 0
    assert table.scan("attic", index="by_room") == [reading("lamp", 0, 1.0) | {"room": "attic"}]

    table.drop_index("by_room")
    table.set_ttl(rows=2)
    harness.wait_until("the TTL applies", lambda: table.count("roof") == 2)


def test_table_options(cluster: Cluster, client: stela.Client) -> None:
    def description() -> str:
        command = [STELA, "table", "show", "readings", "--nameservers", cluster.nameservers]
        return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout

    table = client.create_table("readings", sync="interval:100", min_insync=2, ack=None, read="confirm", partitions=1)
    assert "interval:100" in description()
    table.set_options(replicas=3, sync="interval:250")
    assert "interval:250" in description()

    with pytest.raises(stela.Error):
        client.create_table("invalid", replicas=1, min_insync=2)
    assert "invalid" not in client.tables()


def test_datetimes_convert_to_the_unit_of_an_index(client: stela.Client) -> None:
    index = stela.Index("sensor", "at", time_unit="s")
    table = client.create_table("seconds", {"sensor": "string", "at": "bigint"}, index)
    row = {"sensor": "roof", "at": int(hour(1).timestamp())}
    table.put(row)
    assert (table.scan("roof", start=hour(1)), table.scan("roof", end=hour(1))) == ([row], [])


def test_a_ttl_that_truncates_a_window_is_reported(client: stela.Client) -> None:
    client.create_table("temperatures", COLUMNS, BY_SENSOR, ttl_rows=1)
    with pytest.warns(UserWarning, match="setttl"):
        client.features(COUNT_OF_AN_HOUR)


def test_asyncio(cluster: Cluster, table: stela.Table) -> None:
    async def read(client: stela.aio.Client) -> None:
        readings = await client.table("temperatures")
        assert readings.fields == table.fields
        assert await readings.scan("roof") == [row async for row in readings.stream("roof")] == ROOF
        assert [row async for row in readings.rows(where="sensor = 'hall'")] == [HALL]
        assert len([row async for row in readings.newest()]) == 2
        assert (await readings.aggregate(count=True))[0]["count"] == 5

        scan = await readings.batches()
        assert sum([batch.num_rows async for batch in scan]) == len(await asyncio.to_thread(pyarrow.table, scan)) == 5

        features = await client.features(COUNT_OF_AN_HOUR)
        assert [await features.get(ROOF[0])] == await features.get_all([ROOF[0]]) == [{"hour_count": 2}]

    async def write(client: stela.aio.Client) -> None:
        copy = await client.create_table("copy", COLUMNS, BY_SENSOR)
        watch = await copy.watch()
        assert await copy.put(HALL) == 1
        assert (await anext(watch)).row == HALL

        resumed = await copy.watch(after=watch.token)
        assert await copy.put_all(ROOF[:1]) == 1
        assert (await anext(resumed)).row == ROOF[0]

        await copy.delete("hall")
        assert await copy.get_all(["hall", "roof"]) == [None, ROOF[0]]

    async def main() -> None:
        async with await stela.aio.connect(cluster.nameservers) as client:
            await read(client)
            await write(client)

    asyncio.run(main())
