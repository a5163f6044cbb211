"""Times and numbers keep their digits, or the caller learns that they have not."""

import subprocess
import time
from collections.abc import Callable, Iterator
from datetime import date, datetime, timezone
from decimal import Decimal
from pathlib import Path
from typing import Any

import duckdb
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from conftest import STELA, Cluster

import stela

NANOS = 1_772_445_600_125_017_003
Create = Callable[..., stela.Table]


@pytest.fixture
def create(client: stela.Client) -> Iterator[Create]:
    """Creates tables with one partition, and drops them afterwards."""
    names: list[str] = []

    def create_table(columns: dict[str, str], index: stela.Index | str, **options: Any) -> stela.Table:
        names.append(f"precision_{time.monotonic_ns()}")
        return client.create_table(names[-1], columns, index, partitions=1, **options)

    yield create_table
    for name in names:
        client.drop_table(name)


def run_import(cluster: Cluster, table: stela.Table, file: Path, *flags: str) -> str:
    command = [STELA, "import", f"--nameservers={cluster.nameservers}", f"--table={table.name}", *flags, str(file)]
    return subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=True).stdout


def test_decimals_are_converted_once(create: Create) -> None:
    table = create({"k": "string", "n": "bigint", "x": "double", "text": "string"}, "k")
    table.put_all(duckdb.sql("select 'frame' k, 9007199254740993::hugeint n, 0.3::decimal(38, 18) x, 1.10 as text"))
    table.put(("row", Decimal("9007199254740993.0"), Decimal("0.3"), "1.10"))
    for row in table.get_all(["frame", "row"]):
        assert row and (row["n"], row["x"], row["text"]) == (9007199254740993, 0.3, "1.10")

    for fraction in (duckdb.sql("select 'a' k, 1.5 n"), [{"k": "a", "n": Decimal("1.5")}]):
        with pytest.raises(stela.RowError, match="integer"):
            table.put_all(fraction)


@pytest.mark.parametrize("zone", [None, "Asia/Tokyo"])
def test_only_midnights_are_dates(create: Create, zone: str | None) -> None:
    table = create({"k": "string", "day": "date"}, "k")
    table.put_all(pd.DataFrame({"k": ["a", "b"], "day": pd.to_datetime(["2026-01-15", None]).tz_localize(zone)}))
    assert [row and row["day"] for row in table.get_all(["a", "b"])] == [date(2026, 1, 15), None]

    with pytest.raises(ValueError, match="column day takes dates"):
        table.put_all(pd.DataFrame({"k": ["c"], "day": pd.to_datetime(["2026-01-15 09:00"]).tz_localize(zone)}))


def test_a_put_warns_if_rounded_rows_replace_each_other(create: Create) -> None:
    rows = [("a", datetime(2026, 3, 2, 10, 0, 0, micros, timezone.utc)) for micros in (125_017, 125_217)]
    table = create({"k": "string", "at": "timestamp"}, stela.Index("k", "at"), replace="time")
    with pytest.warns(stela.PrecisionWarning, match="bigint"):
        result = table.put_all(rows)
    assert (result, result.added, result.replaced, result.rounded) == (2, 1, 1, 2)

    exact = create({"k": "string", "at": "bigint"}, stela.Index("k", "at", time_unit="us"), replace="time")
    result = exact.put_all(rows)
    assert (result.added, result.rounded) == (2, 0)


@pytest.mark.parametrize(
    ("text", "flags"),
    [
        ("2026-03-02T10:00:00.125017003Z", []),
        ("1772445600.125017003", []),
        (str(NANOS), []),
        ("02/03/26 100000.125017003", ["--time-format=%d/%m/%y %H%M%S.%f"]),
        (None, []),
    ],
)
def test_an_import_keeps_or_reports_every_digit_of_a_time(
    cluster: Cluster, create: Create, tmp_path: Path, text: str | None, flags: list[str]
) -> None:
    file = tmp_path / ("times.csv" if text else "times.parquet")
    if text:
        file.write_text(f"k,at\na,{text}\n")
    else:
        pq.write_table(pa.table({"k": ["a"], "at": pa.array([NANOS], pa.timestamp("ns", "UTC"))}), file)

    for unit, digits in [("s", 9), ("ms", 6), ("us", 3), ("ns", 0)]:
        table = create({"k": "string", "at": "bigint"}, stela.Index("k", "at", time_unit=unit))
        output = run_import(cluster, table, file, *flags)
        assert [row["at"] for row in table.rows()] == [NANOS // 10**digits], output
        assert ("1 with rounded times" in output) == (unit != "ns"), output


@pytest.mark.parametrize("text", ["2026-01-01 12:00", "20260101120000", "46023.5"])
def test_an_import_applies_the_zone_to_every_local_time(
    cluster: Cluster, create: Create, tmp_path: Path, text: str
) -> None:
    table = create({"k": "string", "at": "timestamp"}, stela.Index("k", "at"))
    file = tmp_path / "times.csv"
    file.write_text(f"k,at\na,{text}\n")
    run_import(cluster, table, file, "--time-zone=Asia/Tokyo", *(["--time-unit=days"] if "." in text else []))
    assert [row["at"] for row in table.rows()] == [datetime(2026, 1, 1, 3, tzinfo=timezone.utc)]


def test_features_see_the_current_second_of_other_tables(client: stela.Client, create: Create) -> None:
    payments = create({"card": "string", "at": "bigint"}, stela.Index("card", "at", time_unit="s"))
    cards = create({"card": "string", "at": "bigint", "n": "int"}, stela.Index("card", "at", time_unit="ns"))
    features = client.features(
        {"table": payments.name, "lookups": [{"name": "c", "table": cards.name, "columns": ["n"]}]}
    )
    for number in range(5):
        cards.put(("a", time.time_ns(), number))
        assert features.get({"card": "a"})["c_n"] == number
