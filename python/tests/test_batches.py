"""Columnar scans, read by the real libraries and compared with the rows of the row-based methods."""

import asyncio
import multiprocessing
import os
import random
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from datetime import date, datetime, timedelta, timezone
from pathlib import Path
from typing import Any

import duckdb
import pandas
import polars
import pyarrow
import pytest
from conftest import Cluster, ns_client, wait_until

import stela
import stela.aio

START = datetime(2026, 1, 1, tzinfo=timezone.utc)
#: The type of each column in Stela and in Arrow, and the values to choose from.
COLUMNS = {
    "id": ("int!", pyarrow.int32(), [0]),
    "sensor": ("string", pyarrow.string(), ["roof", "hall", "a|b", "é", None]),
    "ts": ("timestamp", pyarrow.timestamp("ms", "UTC"), [START + timedelta(hours=hour) for hour in range(40)]),
    "ok": ("bool", pyarrow.bool_(), [True, False, None]),
    "small": ("smallint", pyarrow.int16(), [-(2**15), 7, None]),
    "big": ("bigint", pyarrow.int64(), [-(2**63), 2**63 - 1, None]),
    "short": ("float", pyarrow.float32(), [0.5, -3.0, None]),
    "celsius": ("double", pyarrow.float64(), [21.1, -1e300, None]),
    "day": ("date", pyarrow.date32(), [date(1969, 12, 31), date(2026, 2, 28), None]),
    "note": ("string", pyarrow.string(), ["", "x\0y", "ü" * 30, None]),
}
SCHEMA = pyarrow.schema({name: arrow_type for name, (_, arrow_type, _) in COLUMNS.items()})
ROWS = 600

Read = Callable[[Any], pyarrow.Table]
LIBRARIES: dict[str, Read] = {
    "pyarrow": pyarrow.table,
    "polars": lambda batches: polars.DataFrame(batches).to_arrow(),
    "duckdb": lambda batches: pyarrow.table(duckdb.sql("select * from batches")),
    "iterator": pyarrow.Table.from_batches,
}
each_library = pytest.mark.parametrize("read", LIBRARIES.values(), ids=LIBRARIES)


@pytest.fixture(scope="module")
def table(cluster: Cluster, client: stela.Client) -> Iterator[stela.Table]:
    """A table with every type, nulls and equal times, whose rows are in runs and in the memtable."""
    rng = random.Random(1)
    rows = [{name: rng.choice(values) for name, (*_, values) in COLUMNS.items()} | {"id": n} for n in range(ROWS)]
    columns = {name: kind for name, (kind, *_) in COLUMNS.items()}
    indexes = [stela.Index("sensor", "ts"), stela.Index("small", "ts")]
    table = client.create_table("batched", columns, indexes, partitions=2)

    table.put_all(rows[: ROWS // 2])
    for partition in range(2):
        ns_client(cluster.nameservers, f"makesnapshot batched {partition}")
    wait_until(lambda: ns_client(cluster.nameservers, "showopstatus batched").count("kDone") >= 2)
    table.put_all(rows[ROWS // 2 :])

    yield table
    client.drop_table("batched")


def ids(batches: stela.Batches) -> list[int]:
    return sorted(pyarrow.table(batches)["id"].to_pylist())


def test_to_arrow_has_the_rows_and_the_order_of_the_row_methods(table: stela.Table) -> None:
    assert table.to_arrow().schema == table.to_arrow("nowhere").schema == SCHEMA
    for where in (None, "celsius > 0 or ok is null"):
        assert table.to_arrow(where=where).to_pylist() == list(table.rows(where=where))
        assert table.to_arrow(7, index="small", where=where).to_pylist() == table.scan(7, index="small", where=where)

    early = START + timedelta(hours=5)
    late = START + timedelta(hours=30)
    ranges = [{}, {"start": early, "end": late}, {"after": early, "until": late}, {"start": late, "end": late}]
    for bounds in [*ranges, {"after": late, "until": late}, {"end": 0}, {"until": 0}]:
        assert table.to_arrow("a|b", **bounds).to_pylist() == table.scan("a|b", **bounds), bounds


@each_library
def test_a_library_reads_every_value_any_number_of_times(table: stela.Table, read: Read) -> None:
    expected = sorted(table.rows(), key=lambda row: row["id"])
    batches = table.batches()
    for _ in range(2):
        assert read(batches).cast(SCHEMA).sort_by("id").to_pylist() == expected


@pytest.mark.skipif(not hasattr(pandas.DataFrame, "from_arrow"), reason="pandas reads Arrow streams since version 3")
def test_pandas_reads_the_stream(table: stela.Table) -> None:
    frame = pandas.DataFrame.from_arrow(table.batches("roof", columns=["ts", "celsius"]))
    pandas.testing.assert_frame_equal(frame, table.to_pandas("roof")[["ts", "celsius"]])


def test_duckdb_joins_a_scan_with_itself(table: stela.Table) -> None:
    connection = duckdb.connect().register("ids", table.batches(columns="id"))
    assert connection.sql("select count(*) from ids a join ids b on a.id = b.id + 1").fetchall() == [(ROWS - 1,)]


def test_keys_times_and_a_filter_select_rows(table: stela.Table) -> None:
    def matching(predicate: Callable[[dict[str, Any]], bool]) -> list[int]:
        return sorted(row["id"] for row in table.rows() if predicate(row))

    start = START + timedelta(hours=5)
    end = START + timedelta(hours=9)
    assert ids(table.batches(start=start, end=end)) == matching(lambda row: start <= row["ts"] < end)
    assert ids(table.batches(columns="id", where="small = 7")) == matching(lambda row: row["small"] == 7)
    assert ids(table.batches(keys=["é", None])) == matching(lambda row: row["sensor"] in ("é", None))
    assert ids(table.batches(keys=[])) == []


def test_invalid_arguments_fail_before_a_library_reads(table: stela.Table) -> None:
    for arguments in ({"columns": "missing"}, {"where": "missing > 1"}, {"index": "missing"}):
        with pytest.raises(stela.Error, match="missing"):
            table.batches(**arguments)
    with pytest.raises(ValueError, match="must not be empty"):
        table.batches(columns=[])


def test_a_schemaless_table_has_binary_fields(client: stela.Client) -> None:
    table = client.create_table("batched_bytes", partitions=1)
    row = {"key": b"\xff", "value": b"\0\xfe", "time": START}
    table.put(row)
    assert table.to_arrow().to_pylist() == pyarrow.table(table.batches(b"\xff")).to_pylist() == [row]
    client.drop_table(table.name)


def test_a_scan_keeps_its_columns_but_to_arrow_finds_new_ones(cluster: Cluster, client: stela.Client) -> None:
    table = client.create_table("batched_growing", {"k": "string"}, "k", partitions=1)
    batches = table.batches()
    with stela.connect(cluster.nameservers) as other:
        other.table(table.name).add_column("late", "int")
        other.table(table.name).put({"k": "a", "late": 7, "time": START})

    assert table.to_arrow().to_pylist() == [{"k": "a", "late": 7, "time": START}]
    assert pyarrow.table(batches).to_pylist() == [{"k": "a", "time": START}]
    client.drop_table(table.name)


def test_asyncio(cluster: Cluster, table: stela.Table) -> None:
    async def main() -> None:
        async with await stela.aio.connect(cluster.nameservers) as client:
            awaited = await client.table(table.name)
            expected = table.to_arrow("roof")
            assert await awaited.to_arrow("roof") == expected

            batches = await awaited.batches("roof")
            assert pyarrow.Table.from_batches([batch async for batch in batches]) == expected
            assert await asyncio.to_thread(pyarrow.table, batches) == expected

        with pytest.raises(RuntimeError, match="closed"):
            pyarrow.table(batches)

    asyncio.run(main())


@pytest.mark.filterwarnings("ignore:.*fork")
def test_a_forked_process_cannot_continue_a_scan(table: stela.Table) -> None:
    batches = table.batches()
    reader = pyarrow.RecordBatchReader.from_stream(batches)
    first = reader.read_next_batch()
    iterator = iter(batches)
    next(iterator)

    def use_inherited_scans() -> None:
        for use in (batches.__arrow_c_stream__, reader.read_next_batch, iterator.__next__):
            with pytest.raises((RuntimeError, OSError), match="connect after the fork"):
                use()

    process = multiprocessing.get_context("fork").Process(target=use_inherited_scans, daemon=True)
    process.start()
    process.join(60)
    assert process.exitcode == 0
    assert len(first) + len(reader.read_all()) == ROWS


def test_a_stream_survives_a_failover_and_never_ends_early_without_an_error(own_cluster: Cluster) -> None:
    # The rows exceed what a scan reads ahead.
    table = stela.connect(own_cluster.nameservers).create_table(
        "large", {"k": "string", "id": "int", "text": "string"}, "k", partitions=1, replicas=3
    )
    table.put_all({"k": str(number % 7), "id": number, "text": "x" * 50_000} for number in range(300))

    reader = pyarrow.RecordBatchReader.from_stream(table.batches())
    first = reader.read_next_batch()
    replicas = [line.split() for line in ns_client(own_cluster.nameservers, "showtable large").splitlines()]
    (leader,) = (word for words in replicas if "leader" in words for word in words if word in own_cluster.tablets)
    os.kill(own_cluster.tablets.pop(leader), signal.SIGKILL)
    assert sorted(first["id"].to_pylist() + reader.read_all()["id"].to_pylist()) == list(range(300))

    batches = stela.connect(own_cluster.nameservers, timeout=2).table("large").batches()
    reader = pyarrow.RecordBatchReader.from_stream(batches)
    reader.read_next_batch()
    for pid in own_cluster.tablets.values():
        os.kill(pid, signal.SIGKILL)

    async def read_concurrently() -> list[Any]:
        reads = [asyncio.to_thread(read, batches) for read in LIBRARIES.values()]
        return await asyncio.gather(asyncio.to_thread(reader.read_all), *reads, return_exceptions=True)

    *stream_errors, iterator_error = asyncio.run(read_concurrently())
    assert all("Io error" in str(error) for error in stream_errors), stream_errors
    assert isinstance(iterator_error, stela.Error)
    with pytest.raises(OSError, match="Io error"):
        reader.read_next_batch()


INTERRUPTED_APPLICATION = """
import os, signal, sys, threading
import polars, stela

batches = stela.connect(sys.argv[1], timeout=600).create_table("t", partitions=1).batches()
for pid in sys.argv[2:]:
    os.kill(int(pid), signal.SIGKILL)
requested = threading.Event()

class Source:
    def __arrow_c_stream__(self, requested_schema=None):
        requested.set()
        return batches.__arrow_c_stream__()

# The second thread runs only if the stream releases the GIL.
sys.setswitchinterval(600)
threading.Thread(target=lambda: requested.wait() and os.kill(os.getpid(), signal.SIGINT)).start()
signal.signal(signal.SIGINT, signal.default_int_handler)
while True:
    try:
        polars.DataFrame(Source())
    except Exception:
        pass
"""


def test_a_blocked_stream_releases_the_gil_and_ends_on_ctrl_c(own_cluster: Cluster) -> None:
    arguments = [own_cluster.nameservers, *map(str, own_cluster.tablets.values())]
    command = [sys.executable, "-c", INTERRUPTED_APPLICATION, *arguments]
    package_dir = Path(stela.__file__).parents[1]
    result = subprocess.run(command, cwd=package_dir, capture_output=True, text=True, timeout=60)
    assert result.returncode == -signal.SIGINT, result.stderr


def test_a_time_in_another_unit_is_not_labeled_as_milliseconds(client: stela.Client) -> None:
    indexes = [stela.Index("k", time="at", time_unit="s"), stela.Index("j", name="by_j")]
    table = client.create_table("batches_in_seconds", {"k": "string", "j": "string", "at": "bigint"}, indexes)
    table.put({"k": "a", "j": "b", "at": 1_700_000_000, "time": START})

    assert table.to_arrow()["time"].to_pylist() == [1_700_000_000]
    assert pyarrow.table(table.batches(index="by_j"))["time"].to_pylist() == [START]
    client.drop_table(table.name)
