"""Pandas DataFrames round-trip unchanged."""

import time
from datetime import date

import pandas as pd
import pyarrow as pa
import pytest

import stela
from stela import _frames


@pytest.fixture
def counts(client: stela.Client) -> stela.Table:
    """An empty table."""
    columns = {"meter": "string", "at": "timestamp", "count": "bigint", "small": "smallint"}
    return client.create_table(f"counts_{time.time_ns()}", columns, stela.Index("meter", time="at"))


def test_integer_columns_with_nulls_keep_their_precision(counts: stela.Table) -> None:
    counts.put_all([{"meter": "a", "at": 1_796_000_000_000 + n, "count": 2**53 + n or None} for n in range(3)])
    counts.put({"meter": "a", "at": 1_796_000_000_009})
    frame = counts.to_pandas("a")
    assert frame["count"].dropna().tolist() == [2**53 + 2, 2**53 + 1, 2**53]
    counts.delete("a")
    assert counts.put_all(frame) == 4
    assert counts.to_pandas("a").equals(frame)


def test_integer_columns_accept_only_integral_floats(counts: stela.Table) -> None:
    frame = pd.DataFrame({"meter": "b", "count": [5.0, None]}, index=pd.date_range("2026-02-28", periods=2, name="at"))
    assert counts.put_all(frame) == 2
    assert [row["count"] for row in counts.scan("b")] == [None, 5]
    frame["count"] = [5.0, 5.5]
    with pytest.raises(stela.NotStoredError, match="row 1: column count"):
        counts.put_all(frame)


def test_times_in_an_index_and_periods_are_kept(client: stela.Client, counts: stela.Table) -> None:
    days = pd.date_range("2026-02-28", periods=2, tz="UTC")
    for index in (days, pd.period_range("2026-02-28", periods=2, freq="D")):
        assert counts.put_all(pd.DataFrame({"meter": "c", "count": [1, 2]}, index=index)) == 2
        assert [row["at"] for row in counts.scan("c")] == list(days[::-1])
        counts.delete("c")
    frame = pd.DataFrame({"meter": "c", "at": pd.period_range("2026-01", periods=2, freq="M")})
    counts.put_all(frame)
    assert [row["at"].month for row in counts.scan("c")] == [2, 1]
    columns = {"meter": "string", "from": "timestamp", "to": "timestamp"}
    spans = client.create_table(f"spans_{time.time_ns()}", columns, stela.Index("meter", time="from"))
    with pytest.raises(ValueError, match="name it from or to"):
        spans.put_all(pd.DataFrame({"meter": "c"}, index=days))
    spans.put_all(pd.DataFrame({"meter": "c", "from": days}, index=days))
    assert [row["to"] for row in spans.scan("c")] == [None, None]


def test_a_data_frame_round_trips(readings: stela.Table) -> None:
    frame = pd.DataFrame(
        {
            "sensor": pd.Categorical(["a", "b", "a"]),
            "at": pd.to_datetime(["2026-01-01 10:00", "2026-01-02 00:30", None]).tz_localize("Europe/Lisbon"),
            "celsius": [1.5, None, 3],
            "count": pd.array([1, None, 3], dtype="Int64"),
            "day": [date(2026, 1, 1), None, None],
        }
    )
    with pytest.raises(stela.NotStoredError, match="column at: it has the time"):
        readings.put_all(frame)  # the time of the last row is missing
    assert readings.put_all(frame.iloc[:2]) == 2
    found = readings.to_pandas().sort_values("sensor").reset_index(drop=True)
    assert list(found["sensor"]) == ["a", "b"]
    assert list(found["at"]) == list(frame["at"][:2].dt.tz_convert("UTC"))
    assert found["celsius"].isna().tolist() == [False, True]
    assert list(found["count"].dropna()) == [1]
    assert readings.to_pandas("b")["sensor"].tolist() == ["b"]
    with pytest.raises(ValueError, match="need a key"):
        readings.to_pandas(after=0)


def test_a_named_index_is_a_column(readings: stela.Table) -> None:
    frame = pd.DataFrame({"sensor": ["a"]}, index=pd.DatetimeIndex(["2026-01-01"], name="at"))
    assert readings.put_all(frame) == 1
    assert readings.to_pandas("a")["at"].tolist() == [pd.Timestamp("2026-01-01", tz="UTC")]


def test_an_arrow_table_keeps_its_types_without_rows(readings: stela.Table) -> None:
    empty = readings.to_arrow()
    assert (empty.num_rows, empty.schema.field("at").type) == (0, pa.timestamp("ms", tz="UTC"))
    assert readings.put_all(empty) == 0
    rows = _frames.ROWS + 1
    table = pa.table({"sensor": ["a"] * rows, "at": range(rows), "short": pa.array([0.5] * rows)})
    assert readings.put_all(table, once="x") == rows
    readings.put_all(table, once="x")
    assert readings.to_arrow("a").num_rows == rows


def test_an_unknown_column_stores_nothing(readings: stela.Table) -> None:
    with pytest.raises(stela.NotStoredError, match="'sensr'"):
        readings.put_all(pd.DataFrame({"sensr": ["a"]}))
