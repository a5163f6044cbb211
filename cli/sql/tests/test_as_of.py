"""Joins with the newest earlier row: generated ones are compared with DuckDB's."""

import random
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import duckdb
import psycopg
import pyarrow
import pytest

import stela
from servers import Cluster, Connection, SqlServer

START = datetime(2026, 3, 1, tzinfo=UTC)
NAMES = ["a", "b", "-", "a|b", "", None]
#: `events` has more rows than one batch.
EVENT_COUNT = 2500
QUERY_COUNT = 60

Row = dict[str, Any]


def generate_tables() -> dict[str, list[Row]]:
    """Returns events, and states whose times are distinct, because DuckDB's choice among ties is not defined."""
    rng = random.Random(1)
    events = [
        {
            "id": number,
            "name": rng.choice([*NAMES, "missing"]),
            "shop": rng.choice([1, 2, 3, None, 2**40]),
            "ts": START + timedelta(milliseconds=250 * rng.randrange(-20, 1700)),
            "due": rng.choice([None, START + timedelta(seconds=rng.randrange(400))]),
            "step": rng.choice([None, -1, 0, rng.randrange(400)]),
        }
        for number in range(EVENT_COUNT)
    ]
    states = [
        {
            "name": rng.choice(NAMES),
            "shop": rng.choice([1, 2, None]),
            "ts": START + timedelta(seconds=second),
            "step": second,
            "level": rng.choice([None, rng.random()]),
            "ok": rng.random() < 0.5,
        }
        for second in [0, *rng.sample(range(1, 400), 200)]
    ]
    return {"events": events, "states": states}


def generate_query(rng: random.Random) -> str:
    """Returns a join that one of the indexes of `states` can apply."""
    keys, time, bounds = rng.choice(
        [
            (["name"], "ts", ["e.ts", "e.due", "e.ts - interval '90 seconds'"]),
            (["shop", "name"], "ts", ["e.ts", "e.due"]),
            (["shop"], "step", ["e.step", "e.step - 1", "e.id"]),
        ]
    )
    bound = rng.choice(bounds)
    conditions = [rng.choice([f"e.{key} = s.{key}", f"s.{key} = e.{key}"]) for key in keys]
    equal = rng.choice(["", "="])
    conditions.append(rng.choice([f"{bound} >{equal} s.{time}", f"s.{time} <{equal} {bound}"]))
    rng.shuffle(conditions)

    left = rng.choice(["events e", "(SELECT * FROM events WHERE id % 3 = 0) e"])
    right = rng.choice(["states s", "(SELECT level, ok, step, ts, shop, name FROM states) s"])
    join = f"{left} ASOF {rng.choice(['', 'LEFT'])} JOIN {right} ON {' AND '.join(conditions)}"
    later = rng.choice(
        [
            "",
            "JOIN states o ON o.step = s.step",
            "ASOF LEFT JOIN states o ON o.name = s.name AND s.ts > o.ts",
        ]
    )
    where = rng.choice(["true", "e.name = 'a'", "s.ok", "s.level IS NULL", "s.name = 'b' OR e.shop = 2"])
    outputs = "e.id, s.name, s.shop, s.step, s.level" + (", o.step" if later else "")
    return f"SELECT {outputs} FROM {join} {later} WHERE {where} ORDER BY e.id"


@pytest.fixture(scope="module")
def session(cluster: Cluster, server: SqlServer, module_db: str) -> Iterator[Connection]:
    """A connection to a database with the generated tables."""
    common = {"name": "string", "ts": "timestamp", "step": "bigint"}
    events = cluster.client.create_table(
        "events",
        {"id": "int", "shop": "bigint", "due": "timestamp", **common},
        stela.Index("id", "ts"),
        db=module_db,
        partitions=2,
    )
    indexes = [stela.Index(["name", "shop"], "ts"), stela.Index("name", "ts", "by_name"), stela.Index("shop", "step")]
    columns = {"shop": "int", "level": "double", "ok": "bool", **common}
    states = cluster.client.create_table("states", columns, indexes, db=module_db, partitions=3)

    tables = generate_tables()
    events.put_all(tables["events"])
    states.put_all(tables["states"][:100])
    cluster.flush("states", module_db)
    states.put_all(tables["states"][100:])
    with server.connect(module_db) as opened:
        yield opened


def test_generated_joins_agree_with_duckdb(session: Connection) -> None:
    oracle = duckdb.connect()
    for name, rows in generate_tables().items():
        oracle.from_arrow(pyarrow.Table.from_pylist(rows)).create(name)

    rng = random.Random(2)
    for query in (generate_query(rng) for _ in range(QUERY_COUNT)):
        assert session.execute(query.encode()).fetchall() == oracle.execute(query).fetchall(), query


@pytest.mark.parametrize(
    "join",
    [
        "ASOF JOIN states s MATCH_CONDITION (e.ts >= s.ts) ON e.name = s.name",
        "LAST JOIN states s ORDER BY s.ts ON e.name = s.name AND e.ts >= s.ts",
        'last  join "states/by_name" AS s ON (e.name = s.name AND e.ts >= s.ts)',
    ],
)
def test_other_spellings_keep_the_rows_without_a_match(session: Connection, join: str) -> None:
    # Only in OpenMLDB's join does a null key equal another.
    comparison = "IS NOT DISTINCT FROM" if "last" in join.lower() else "="
    left_join = f"LEFT JOIN states s ON (e.name {comparison} s.name) AND e.ts >= s.ts"
    expected = f"SELECT DISTINCT ON (id) * FROM events e {left_join} ORDER BY id, s.ts DESC"

    rows = session.execute(f"SELECT * FROM events e {join} ORDER BY id".encode()).fetchall()
    assert len(rows) == EVENT_COUNT
    assert rows == session.execute(expected.encode()).fetchall()


@pytest.mark.parametrize("is_flushed", [False, True])
def test_the_row_written_last_wins_a_tie(cluster: Cluster, db: str, connection: Connection, is_flushed: bool) -> None:
    columns = {"k": "string", "ts": "timestamp", "n": "int"}
    table = cluster.client.create_table("t", columns, stela.Index("k", "ts"), db=db, partitions=1)
    for number in [2, 9, 1, 5]:
        table.put({"k": "a", "ts": START, "n": number})
        if is_flushed and number != 1:
            cluster.flush("t", db)

    for bound in ["", "AND r.ts <= l.ts"]:
        query = f"SELECT DISTINCT r.n FROM t l LAST JOIN t r ORDER BY r.ts ON l.k = r.k {bound}"
        assert connection.execute(query.encode()).fetchall() == [(5,)]


def test_the_left_filter_and_parameters_reach_the_tablets(session: Connection) -> None:
    query = "SELECT s.step FROM events e ASOF LEFT JOIN states s ON s.name = %s AND s.ts <= %s WHERE e.id = 7"
    newest = max(row["step"] for row in generate_tables()["states"] if row["name"] == "a")
    assert session.execute(query, ["a", START + timedelta(days=1)]).fetchall() == [(newest,)]

    plan = "".join(row[-1] for row in session.execute(f"EXPLAIN {query}", ["a", START]))
    assert "StelaAsOfJoin: table=states, index=by_name" in plan
    assert "keys=1" in plan


def test_last_remains_a_name(session: Connection) -> None:
    query = "SELECT last FROM (SELECT 1 AS last) AS last JOIN range(2) a ON a.value = last JOIN range(1) b ON true"
    assert session.execute(query).fetchall() == [(1,)]


@pytest.mark.parametrize(
    ("join", "message"),
    [
        ("ASOF JOIN states s ON e.name = s.name", "needs a bound"),
        ("ASOF JOIN states s ON e.name = s.name AND e.ts <= s.ts", "does not support the condition"),
        ("ASOF JOIN states s ON e.name = s.name AND e.ts >= s.ts AND s.ok", "does not support the condition"),
        ("ASOF JOIN states s ON e.name = s.name AND e.ts >= s.ts AND e.id = 1", "does not support the condition"),
        ("ASOF JOIN states s ON e.name = s.name AND e.step >= s.step", r"key \(name\) and the time step"),
        ("ASOF JOIN states s ON e.ts >= s.ts", "needs an index"),
        ("ASOF JOIN states s USING (name, ts)", "needs ON"),
        ("ASOF JOIN (SELECT * FROM states WHERE ok) s ON e.name = s.name AND e.ts >= s.ts", "must be a table"),
        ("ASOF JOIN states s ON e.id = s.name AND e.ts >= s.ts", "cannot compare column name"),
        ("ASOF JOIN states s ON e.name = s.name AND e.step >= s.ts", "cannot compare column ts"),
        ("LAST JOIN states s ORDER BY s.step ON e.name = s.name AND e.ts >= s.ts", "must be ordered by"),
        ("LAST JOIN states s ORDER BY s.ts DESC ON e.name = s.name", "syntax error"),
    ],
)
def test_a_join_that_no_index_can_apply_is_rejected(session: Connection, join: str, message: str) -> None:
    with pytest.raises(psycopg.Error, match=message):
        session.execute(f"SELECT * FROM events e {join}".encode())
