"""A repeated lookup reuses its plan, but never an earlier constant, setting or definition."""

import psycopg
import pytest

import harness
import stela
from servers import Cluster, Connection, SqlServer

NEW_YEAR_MS = 1_767_225_600_000
HOUR_MS = 3_600_000


@pytest.fixture(autouse=True)
def table(cluster: Cluster, db: str) -> None:
    columns = {"k": "string", "at": "timestamp", "n": "smallint"}
    created = cluster.client.create_table("t", columns, stela.Index("k", "at"), db=db)
    created.put_all({"k": ["a", "b'", "7"][n % 3], "at": NEW_YEAR_MS + n * HOUR_MS, "n": n} for n in range(30))


@pytest.mark.parametrize(
    ("condition", "constants"),
    [
        ("k = {}", ["'a'", "'b'''", "'7'", "''", "NULL"]),
        ("k IN ('a', {})", ["'a'", "'7'"]),
        ("k = 'a' AND n < {}", ["5", "20", "100000", "-1", "-2", "6.5", "'9'"]),
        ("k = 'a' AND at >= {}", ["'2026-01-01 06:00'", "'2026-01-01 06:00:00.0001'", "'2026-01-02'"]),
        ("k = 'a' AND at < {}::timestamptz", ["'2026-01-01 09:00'", "'2026-01-01 09:00+05'"]),
    ],
)
def test_constants_and_zones_vary(server: SqlServer, db: str, condition: str, constants: list[str]) -> None:
    with server.connect(db) as pushed, server.connect(db, options="-c stela.pushdown=off") as scanned:
        for zone in ["UTC", "America/New_York"]:
            for session in (pushed, scanned):
                session.execute(f"SET TimeZone = '{zone}'")

            for constant in constants * 2:
                query = f"SELECT n, at FROM t WHERE {condition.format(constant)} ORDER BY at DESC LIMIT 20"
                assert pushed.execute(query).fetchall() == scanned.execute(query).fetchall(), query


def test_the_table_changes(cluster: Cluster, db: str, connection: Connection) -> None:
    def width() -> int:
        return len(connection.execute("SELECT * FROM t WHERE k = 'a' LIMIT 1", prepare=False).fetchall()[0])

    assert [width(), width()] == [3, 3]
    cluster.ns_client("addtablefield t added int32", db)
    harness.wait_until("the column appears", lambda: width() == 4)

    cluster.client.drop_table("t", db=db)
    with pytest.raises(psycopg.errors.UndefinedTable):
        harness.wait_until("the table disappears", lambda: not width())


@pytest.mark.parametrize("pushdown", ["on", "off"])
def test_a_key_can_be_given_as_it_is_printed(cluster: Cluster, db: str, connection: Connection, pushdown: str) -> None:
    cluster.ns_client("create pairs 0 1 1", db)
    cluster.ns_client("put pairs abc 1780000000000 found", db)
    connection.execute(f"SET stela.pushdown = {pushdown}")

    for key in ["'abc'", r"'\x616263'", r"'\x616263'::bytea", r"'\x616263'::text::bytea"]:
        query = f"SELECT value FROM pairs WHERE key = {key}"
        assert connection.execute(query).fetchall() == [(b"found",)]
        assert ("keys=1" in str(connection.execute(f"EXPLAIN {query}").fetchall())) == (pushdown == "on")
