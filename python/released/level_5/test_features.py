"""Feature windows through the blocking client, asyncio and HTTP, and training sets."""

import asyncio
import json
import urllib.request
from datetime import datetime, timedelta, timezone
from typing import Any

import pandas as pd
import pytest
from conftest import Cluster, http, ns_client

import stela
import stela.aio

START = datetime(2026, 3, 1, tzinfo=timezone.utc)


def definition(table: stela.Table) -> dict[str, Any]:
    window = {"name": "recent", "range": "2m", "aggregates": ["count(*)", "sum(count)", "lag1(count)"]}
    return {"table": table.name, "current_event": True, "windows": [window]}


def event(minute: int) -> dict[str, Any]:
    return {"sensor": "roof", "at": START + timedelta(minutes=minute), "count": 10**minute}


def test_training_rows_equal_what_was_served(client: stela.Client, readings: stela.Table) -> None:
    features, served = client.features(definition(readings)), []
    for minute in range(4):
        served.append(features.get(event(minute)))
        readings.put(event(minute))
    assert served[3] == {"recent_count": 3, "recent_sum_count": 1110, "recent_lag1_count": 100}

    labeled = pd.DataFrame([event(minute) | {"label": minute} for minute in range(4)], index=[7, 7, 1, 0])
    training = features.training_set(labeled)
    assert list(training.index) == [7, 7, 1, 0] and list(training["label"]) == [0, 1, 2, 3]
    assert [
        {name: None if pd.isna(row[name]) else row[name] for name in features.fields}
        for row in training.to_dict("records")
    ] == served
    assert list(features.training_set(labeled[:0]).columns) == list(training.columns)
    with pytest.raises(ValueError, match="every row needs a time in column 'at'"):
        features.training_set(labeled.drop(columns="at"))
    with pytest.raises(ValueError, match="lacks the key column 'sensor'"):
        features.training_set(labeled.drop(columns="sensor"))


def test_a_training_set_names_its_invalid_row(client: stela.Client, readings: stela.Table) -> None:
    features = client.features(definition(readings))
    with pytest.raises(stela.Error, match="entity 1002: "):
        features.training_set(pd.DataFrame([event(0)] * 1001 + [event(10)]))
    with pytest.raises(TypeError, match="takes a pandas DataFrame, not a list"):
        features.training_set([event(0)])  # type: ignore[arg-type]


def test_a_replaced_index_is_not_read_with_the_old_key(client: stela.Client) -> None:
    columns = {"a": "string", "b": "string", "c": "string", "at": "timestamp"}
    table = client.create_table("reindexed", columns, [stela.Index("a", "at"), stela.Index("b", "at", name="other")])
    window = {"name": "w", "index": "other", "rows": 5, "aggregates": ["count(*)"]}
    features = client.features({"table": table.name, "windows": [window]})
    table.drop_index("other")
    table.add_index(stela.Index("c", "at", name="other"))
    with pytest.raises(stela.Error, match="index other of table reindexed has changed"):
        features.get({"b": "x"})
    client.drop_table(table.name)


def test_all_clients_agree(client: stela.Client, cluster: Cluster, readings: stela.Table) -> None:
    readings.put_all(map(event, range(3)))
    expected = client.features(definition(readings)).get(event(3))

    async def get() -> dict[str, Any]:
        async with await stela.aio.connect(cluster.nameservers) as other:
            return await (await other.features(definition(readings))).get(event(3))

    assert asyncio.run(get()) == expected
    entity = event(3) | {"at": "2026-03-01T01:03:00+01:00"}
    request = {"definition": definition(readings), "entities": [entity]}
    assert http(cluster, "POST", "/features", request)["rows"] == [expected]
    assert http(cluster, "POST", "/features?numbers=text", request)["rows"][0]["recent_sum_count"] == "1110"
    assert "use format=csv" in http(cluster, "POST", "/features?format=xml", request)["msg"]


def test_a_window_spans_pages_and_time_units(client: stela.Client) -> None:
    columns = {"key": "string", "ns": "bigint", "text": "string"}
    table = client.create_table("wide_window", columns, stela.Index("key", "ns", time_unit="ns"), partitions=1)
    table.put_all({"key": "k", "ns": START - timedelta(seconds=n // 3), "text": "x" * 50_000} for n in range(300))
    limits: dict[str, dict[str, Any]] = {"range": {"range": "9s"}, "rows": {"rows": 290}, "all": {"rows": 999}}
    windows = [{"name": name, "aggregates": ["count(text)"], **limit} for name, limit in limits.items()]
    found = client.features({"table": table.name, "windows": windows}).get({"key": "k", "ns": START})
    assert list(found.values()) == [30, 290, 300]
    client.drop_table(table.name)


def test_invalid_calls_name_the_cause(client: stela.Client, readings: stela.Table) -> None:
    features = client.features(definition(readings))
    for entities, message in [
        ([event(0), {"senzor": "roof"}], "entity 2: .* no column 'senzor'"),
        ([{"sensor": "roof", "at": 1_800_000_000}], "seems to be in s"),
        ([event(0)] * 10_001, "at most 10000 entities"),
    ]:
        with pytest.raises(stela.Error, match=message):
            features.get_all(entities)
    with pytest.raises(stela.Error, match="invalid feature definition"):
        client.features("{")


def test_an_event_without_a_time_happens_now(client: stela.Client, readings: stela.Table) -> None:
    windows = [{"name": "w", "rows": 1, "aggregates": ["last(at)"]}]
    found = client.features(definition(readings) | {"windows": windows}).get({"sensor": "roof"})
    assert abs(found["w_last_at"] - datetime.now(timezone.utc)) < timedelta(minutes=1)


def test_times_in_an_undeclared_unit_are_rejected(client: stela.Client, readings: stela.Table) -> None:
    table = client.create_table("undeclared_seconds", {"sensor": "string", "s": "bigint"}, stela.Index("sensor", "s"))
    table.put(("roof", int(START.timestamp()) + 86_400))
    lookups = [{"name": "later", "table": table.name, "columns": ["s"]}]
    with pytest.raises(stela.Error, match="unit"):
        client.features({"table": readings.name, "lookups": lookups}).get(event(0))
    client.drop_table(table.name)


def test_http_follows_a_recreated_table(client: stela.Client, cluster: Cluster) -> None:
    request = {"table": "recreated", "windows": [{"name": "w", "rows": 9, "aggregates": ["count(*)"]}]}
    for count in (1, 2):
        client.create_table("recreated", {"key": "string"}, "key", partitions=1).put_all([("k",)] * count)
        answer = http(cluster, "POST", "/features", {"definition": request, "entities": [{"key": "k"}]})
        assert answer.get("rows") == [{"w_count": count}], answer
        client.drop_table("recreated")


@pytest.mark.filterwarnings("error::UserWarning")
@pytest.mark.parametrize(
    ("ttl", "limits", "remedy"),
    [
        ({"minutes": 1440}, [{"range": "30d"}, {"range": "7d"}, {"range": "1h"}], "absolute 43200"),
        ({"minutes": 1}, [{"range": "61s", "rows": 5}], "absolute 2"),
        ({"minutes": 1}, [{"range": "2000w"}], "absolute 0"),
        ({"rows": 10}, [{"rows": 30}], "latest 29"),
        ({"rows": 10}, [{"range": "1h"}], "absandlat 60 10"),
        ({"minutes": 60}, [{"rows": 5}], "absandlat 60 4"),
        ({"minutes": 60, "rows": 10}, [{"range": "2h", "rows": 5}], "absorlat 120 10"),
    ],
)
def test_a_short_ttl_is_reported_with_its_remedy(
    client: stela.Client, cluster: Cluster, readings: stela.Table, ttl: Any, limits: Any, remedy: str
) -> None:
    readings.set_ttl(**ttl)
    windows = [{"name": f"w{n}", "aggregates": ["count(*)"], **limit} for n, limit in enumerate(limits)]
    truncated = definition(readings) | {"windows": windows}
    command = f"setttl {readings.name} {remedy} sensor"
    with pytest.warns(UserWarning, match=f"window 'w0'.*: run '{command}'") as caught:
        client.features(truncated)
    assert [warning.filename for warning in caught] == [__file__]

    request = {"definition": truncated, "entities": []}
    assert http(cluster, "POST", "/features", request)["warnings"] == [str(caught[0].message)]
    url = f"http://{cluster.nameservers.split(',')[0]}/features?format=csv"
    with urllib.request.urlopen(url, json.dumps(request).encode()) as response:
        assert command in response.headers["Stela-Warning"]

    assert "ok" in ns_client(cluster.nameservers, command)
    client.features(truncated)


def test_the_remedy_for_a_ttl_names_the_database(client: stela.Client) -> None:
    client.create_db("short_lived")
    client.create_table("t", {"k": "string"}, "k", db="short_lived", partitions=1, ttl_minutes=5)
    window = {"name": "w", "range": "1h", "aggregates": ["count(*)"]}
    with pytest.warns(UserWarning, match="run 'use short_lived' and then 'setttl t absolute 60 k'"):
        client.features({"table": "t", "windows": [window]}, db="short_lived")
    client.drop_table("t", db="short_lived")
    client.drop_db("short_lived")
