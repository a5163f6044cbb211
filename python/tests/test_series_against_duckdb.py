"""Compares counter functions, rankings and filled gaps with DuckDB's window functions.

Half of the rows are in column blocks and half in the memtable, and many have the same time. ``STELA_QUERIES`` sets the
number of queries, and ``STELA_SEED`` the random seed.
"""

import math
import os
import random
from datetime import datetime, timedelta, timezone
from typing import Any

import duckdb
import pyarrow
from conftest import Cluster, ns_client, wait_until

import stela

QUERIES = int(os.environ.get("STELA_QUERIES", "40"))
SEED = int(os.environ.get("STELA_SEED", "1"))
TABLE = "series_vs_duckdb"
#: The rows span Europe's change to summer time.
BEGIN, STEP, STEPS = datetime(2026, 3, 27, tzinfo=timezone.utc), timedelta(minutes=10), 600
SENSORS = ["hall", "roof"]
#: The SQL of each result field. ``value`` is the column, and ``before`` its previous non-null value in the bucket.
DURATION = "nullif(epoch(max(ts) filter (value is not null) - min(ts) filter (value is not null)), 0)"
INCREASE = "sum(if(value < before, value, value - before))"
FREQUENT = "list(distinct (-occurrences, value) order by (-occurrences, value)) filter (value is not null)"
FUNCTIONS = {
    "avg": {"avg": "avg(value)"},
    "delta": {"delta": "sum(value - before)"},
    "increase": {"increase": INCREASE},
    "rate": {"rate": f"{INCREASE} / {DURATION}"},
    "twa": {"twa": f"sum((value + before) / 2 * epoch(ts - time_before)) / {DURATION}"},
    "mode": {"mode": f"{FREQUENT}[1][2]"},
    "frequent2": {f"frequent{n}": f"{FREQUENT}[{n}][2]" for n in (1, 2)},
    "top2": {f"top{n}": f"max(value, 2)[{n}]" for n in (1, 2)},
    "bottom3": {f"bottom{n}": f"min(value, 3)[{n}]" for n in (1, 2, 3)},
    "lag1": {"lag1": "list(value order by ts desc, id desc)[2]"},
}
#: The SQL of each ``fill``, in terms of the time and the value of the nearest results.
FILLS = {
    True: "null",
    0: "0",
    "previous": "earlier[2]",
    "linear": "earlier[2] + (later[2] - earlier[2]) * epoch(time - earlier[1]) / epoch(later[1] - earlier[1])",
}


def random_query(rng: random.Random) -> tuple[dict[str, Any], dict[str, str]]:
    """Return the parameters of a query, and the SQL for each field of its result."""
    function, fill, hours = rng.choice(list(FUNCTIONS)), rng.choice(list(FILLS)), rng.choice([1, 6, 24])
    # The interpolation of integers is rounded, which SQL's is not.
    column = "x" if fill == "linear" else rng.choice(["n", "x"])
    zone, where = rng.choice(["UTC", "Europe/Vienna"]), rng.choice(["n > -1", "n between 2 and 7", "not x < 5"])
    parameters = {function: column, "by": "sensor", "where": where, "fill": fill}
    parameters |= {"every": f"{hours}h", "zone": zone, "wall_clock": True, "start": BEGIN, "end": BEGIN + STEPS * STEP}
    bucket = f"timezone('{zone}', time_bucket(interval {hours} hours, timezone('{zone}', ts)))"
    # The fields of a ranking are filled together, where the first is null.
    first = next(iter(FUNCTIONS[function].values()))
    return parameters, {
        f"{name}_{column}": f"""
        with matching as (select id, sensor, ts, {column} as value, {bucket} as time from stored where {where}),
        steps as (
            select *, count(*) over (partition by sensor, time, value) as occurrences,
                lag(value ignore nulls) over w as before,
                lag(if(value is null, null, ts) ignore nulls) over w as time_before
            from matching window w as (partition by sensor, time order by ts, id)),
        results as (select sensor, time,
            if(({first}) is null, null, row(time, ({sql})::double)) as known
            from steps group by sensor, time),
        buckets as (select distinct sensor, {bucket} as time from (select distinct sensor from matching), all_times),
        neighbors as (
            select *, lag(known ignore nulls) over w as earlier, lead(known ignore nulls) over w as later
            from buckets left join results using (sensor, time) window w as (partition by sensor order by time))
        select sensor, time, if(known is null, {FILLS[fill]}, known[2]) as result
        from neighbors order by sensor, time"""
        for name, sql in FUNCTIONS[function].items()
    }


def test_series_match_duckdb(client: stela.Client, cluster: Cluster) -> None:
    rng = random.Random(SEED)
    times = [BEGIN + step * STEP for step in range(STEPS)]
    rows = [
        {"id": number, "sensor": rng.choice(SENSORS), "ts": rng.choice(times[40:200] + times[260:560])}
        | {name: rng.randrange(10) * unit if rng.random() < 0.85 else None for name, unit in [("n", 1), ("x", 1.25)]}
        for number in range(1200)
    ]
    columns = {"id": "int", "sensor": "string", "ts": "timestamp", "n": "int", "x": "double"}
    table = client.create_table(TABLE, columns, stela.Index("sensor", "ts"), partitions=1)
    table.put_all(rows[:600])
    ns_client(cluster.nameservers, f"makesnapshot {TABLE} 0")
    wait_until(lambda: "kDone" in ns_client(cluster.nameservers, f"showopstatus {TABLE}"))
    table.put_all(rows[600:])
    peer = duckdb.connect()
    peer.execute("set TimeZone = 'UTC'; set threads = 1")
    peer.from_arrow(pyarrow.Table.from_pylist(rows)).create("stored")
    peer.from_arrow(pyarrow.table({"ts": times})).create("all_times")
    for _ in range(QUERIES):
        parameters, fields = random_query(rng)
        found = table.aggregate(**parameters)
        for field, sql in fields.items():
            for one, other in zip(found, pyarrow.table(peer.sql(sql)).to_pylist(), strict=True):
                values = one[field], other["result"]
                is_equal = values == (None, None) if None in values else math.isclose(*values, abs_tol=1e-12)
                assert (one["sensor"], one["time"]) == (other["sensor"], other["time"]), parameters
                assert is_equal, (parameters, one, other)
    client.drop_table(table.name)
