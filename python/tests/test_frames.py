"""Pandas DataFrames round-trip unchanged."""

import time

import pandas as pd
import pytest

import stela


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
