"""Compares random feature definitions with DuckDB's window functions and as-of joins.

``STELA_QUERIES`` sets the number of definitions, and ``STELA_SEED`` the random seed.
"""

import math
import os
import random
from datetime import datetime, timedelta, timezone
from typing import Any

import duckdb
import pyarrow

import stela

DEFINITIONS = int(os.environ.get("STELA_QUERIES", "40"))
SEED = int(os.environ.get("STELA_SEED", "1"))
#: The rows span Europe's change to summer time, and many have the same time.
BEGIN, STEP, STEPS = datetime(2026, 3, 28, tzinfo=timezone.utc), timedelta(minutes=30), 120
COLUMNS = {"card": "string", "shop": "int", "ts": "timestamp", "n": "int", "x": "double", "tag": "string"}
FILTERS = [None, None, "n > 0", "x is null or tag = 'a'", "not (n between -1 and 2)", "tag not like 'b%'"]
#: The SQL of each aggregate, over a list of the values in the frame, newest first, or over the frame itself.
AGGREGATES = {
    "count(*)": "count(*) {w}",
    "count(x)": "count(x) {w}",
    "sum(n)": "sum(n) {w}",
    "avg(x)": "avg(x) {w}",
    "min(tag)": "min(tag) {w}",
    "max(x)": "max(x) {w}",
    "stddev(x)": "stddev_samp(x) {w}",
    "var_pop(n)": "var_pop(n) {w}",
    "median(x)": "median(x) {w}",
    "distinct(tag)": "count(distinct tag) {w}",
    "first(n)": "arg_min(n, position) {w}",
    "last(tag)": "arg_max(tag, position) {w}",
    "top1(n)": "max(n) {w}",
    "lag2(x)": "list(x order by position desc) {w}[3]",
    "delta(x)": "if(count(x) {w} > 1, arg_max(x, position) {w} - arg_min(x, position) {w}, null)",
}


def random_row(rng: random.Random) -> dict[str, Any]:
    values = {"n": rng.randrange(-4, 5), "x": rng.randrange(1000) / 8, "tag": rng.choice(["a", "b", "bc"])}
    row = {
        "card": rng.choice(["p", "q|r", "-", None]),
        "shop": rng.randrange(3),
        "ts": BEGIN + rng.randrange(STEPS) * STEP,
    }
    return row | {name: value if rng.random() < 0.8 else None for name, value in values.items()}


def random_window(rng: random.Random, name: str, current_event: bool) -> tuple[dict[str, Any], str]:
    """Return a window, and the SQL for its fields for each entity."""
    key, (hours, rows) = rng.choice(["card", "shop"]), (rng.randint(1, 30), rng.randint(1, 25))
    limits = rng.choice([{"range": f"{hours}h"}, {"rows": rows}, {"range": f"{hours}h", "rows": rows}])
    window: dict[str, Any] = {"name": name, "index": key, "where": rng.choice(FILTERS), **limits}
    window |= {"aggregates": rng.sample(list(AGGREGATES), 3), "include_current_time": rng.choice([None, True, False])}
    includes_time = not current_event if window["include_current_time"] is None else window["include_current_time"]
    in_range = f"and s.ts >= e.ts - interval {hours} hours" if "range" in limits else ""
    # The entity is the last row of its partition. It counts in the frame only as the current event.
    frame = f"{rows - current_event} preceding" if "rows" in limits else "unbounded preceding"
    over = f"filter (where ({window['where'] or 'true'}) and (not is_entity or {current_event})) over w"
    fields = [
        f"{AGGREGATES[call].format(w=over)} as {name}_{call.replace('(*)', '').replace('(', '_').rstrip(')')}"
        for call in window["aggregates"]
    ]
    return (
        window,
        f"""(with history as (
            select e.id, false as is_entity, s.ts, s.id as inserted, s.n, s.x, s.tag from entities e join stored s
            on s.{key} is not distinct from e.{key} and s.ts {"<=" if includes_time else "<"} e.ts {in_range}
            union all select id, true, ts, 1000000, n, x, tag from entities),
        numbered as (select *, row_number() over (partition by id order by ts, inserted) as position from history)
        select id, {", ".join(fields)} from numbered
        window w as (partition by id order by position rows {frame}) qualify is_entity)""",
    )


def random_lookup(rng: random.Random) -> tuple[dict[str, Any], str]:
    """Return a lookup, and the SQL for its fields for each entity."""
    where = rng.choice(FILTERS)
    return (
        {"name": "found", "table": "features_vs_duckdb", "where": where, "columns": ["n", "ts"]},
        f"""(select e.id, s.n as found_n, s.ts as found_ts from entities e asof left join (
            from stored where {where or "true"} qualify id = max(id) over (partition by card, ts)
        ) s on s.card = e.card and s.ts <= e.ts)""",
    )


def agrees(found: Any, expected: Any) -> bool:
    if isinstance(found, float) and expected is not None:
        return math.isclose(found, expected, rel_tol=1e-9, abs_tol=1e-9)
    return found == expected


def test_features_match_duckdb(client: stela.Client) -> None:
    rng = random.Random(SEED)
    rows = [random_row(rng) for _ in range(500)]
    indexes = [stela.Index("card", "ts"), stela.Index("shop", "ts")]
    table = client.create_table("features_vs_duckdb", COLUMNS, indexes, partitions=3)
    table.put_all(rows)
    peer = duckdb.connect()
    peer.execute("set TimeZone = 'Europe/Berlin'; set threads = 1")
    entities = [random_row(rng) for _ in range(12)]
    for name, source in [("stored", rows), ("entities", entities)]:
        peer.from_arrow(pyarrow.Table.from_pylist([{"id": n, **row} for n, row in enumerate(source)])).create(name)
    for _ in range(DEFINITIONS):
        current_event = rng.random() < 0.5
        windows = [random_window(rng, f"w{n}", current_event) for n in range(rng.randint(1, 5))]
        lookup, lookup_sql = random_lookup(rng)
        definition = {"table": table.name, "current_event": current_event, "lookups": [lookup]}
        definition["windows"] = [window for window, _ in windows]
        joins = "".join(f" join {sql} using (id)" for _, sql in windows)
        expected = pyarrow.table(peer.sql(f"select * exclude (id) from {lookup_sql}{joins} order by id")).to_pylist()
        for one, other in zip(client.features(definition).get_all(entities), expected, strict=True):
            assert one.keys() == other.keys() and all(agrees(one[f], other[f]) for f in one), (definition, one, other)
    client.drop_table(table.name)
