"""Real clients with TLS and a login, and the encoding of values."""

import math
from collections.abc import Iterator
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path

import pandas as pd
import psycopg
import pytest
import sqlalchemy

import stela
from servers import ADMIN_PASSWORD, ADMIN_USER, JDBC_JAR, Cluster, Connection, SqlServer, run

START = datetime(2026, 1, 15, tzinfo=UTC)
VALUES = [
    *[None, True, -7, 2**31 - 1, -(2**63), 0.1, 1e300, -math.inf, "", "Zürich's", b"\0\xff\\"],
    *[date(1999, 12, 31), time(1, 2, 3, 400), START + timedelta(microseconds=1), START.replace(year=1, tzinfo=None)],
    *[[1, None, 3], [START], [b"\\"], timedelta(days=-2, seconds=3, microseconds=5)],
]


@pytest.fixture(scope="module")
def session(server: SqlServer) -> Iterator[Connection]:
    with server.connect("stela", options="-c TimeZone=Asia/Kolkata") as connection:
        yield connection


@pytest.fixture
def readings_db(secure_cluster: Cluster, secure_db: str) -> str:
    """A database whose table `readings` has one row for each of ten seconds."""
    columns = {"sensor": "string", "at": "timestamp", "celsius": "double"}
    table = secure_cluster.client.create_table("readings", columns, stela.Index("sensor", "at"), db=secure_db)
    table.put_all([{"sensor": "roof", "at": START + timedelta(seconds=n), "celsius": n + 0.5} for n in range(10)])
    return secure_db


@pytest.mark.parametrize("value", VALUES, ids=repr)
def test_values_survive_a_round_trip(session: Connection, value: object) -> None:
    for statement in ["select %t", "select %b"]:
        for binary in [False, True]:
            assert session.execute(statement, [value], binary=binary).fetchall() == [(value,)]


@pytest.mark.parametrize("binary", [False, True])
def test_decimals_and_string_arrays(session: Connection, binary: bool) -> None:
    placeholder = "%b" if binary else "%t"
    for text in ["0", "-12.5", "10000", "0.00001", "123456789012345678901234567890.12345"]:
        row = session.execute(f"select '{text}'::numeric(38, 5), {placeholder}", [Decimal(text)], binary=binary)
        assert row.fetchall() == [(Decimal(text), Decimal(text))]
    with pytest.raises(psycopg.DataError, match="use double precision"):
        session.execute(f"select {placeholder}", [Decimal("1e-30")])

    strings = ["a", "", None, "NULL", 'b, "c" \\ {}']
    assert session.execute(f"select {placeholder}::text[]", [strings], binary=binary).fetchall() == [(strings,)]


@pytest.mark.parametrize(
    ("expression", "text"),
    [
        ("'2026-01-15 20:00:00.25Z'::timestamptz", b"2026-01-16 01:30:00.25+05:30"),
        ("'1900-01-01 00:00:00Z'::timestamptz", b"1900-01-01 05:21:10+05:21:10"),
        ("'2026-01-15 03:00:00'::timestamp - '2026-01-13'::timestamp", b"2 days 03:00:00"),
        ("interval '14 months -2 days 3 hours'", b"1 year 2 mons -2 days +03:00:00"),
        ("null::interval", None),
        ("'Infinity'::float8", b"Infinity"),
        ("'NaN'::float8", b"NaN"),
        ("0.1::float4", b"0.1"),
        ("20::float8", b"20"),
    ],
)
def test_text_format(session: Connection, expression: str, text: bytes | None) -> None:
    result = session.execute(f"select {expression}").pgresult
    assert result is not None
    assert result.get_value(0, 0) == text


def test_a_time_outside_the_calendar_is_an_error(session: Connection) -> None:
    with pytest.raises(psycopg.errors.DatetimeFieldOverflow):
        session.execute("select to_timestamp_millis(value) from range(9000000000000000, 9000000000000001)")


def test_psql(secure_server: SqlServer, readings_db: str) -> None:
    statement = "select * from readings order by at desc limit 1"
    output = secure_server.psql(readings_db, "--csv", "-c", statement).stdout
    assert output == "sensor,at,celsius\nroof,2026-01-15 00:00:09+00,9.5\n"


def test_psycopg(secure_server: SqlServer, readings_db: str) -> None:
    statement = "select celsius from readings where sensor = any(%s) and at >= %s order by at limit %s"
    with secure_server.connect(readings_db, autocommit=False) as connection:
        # psycopg prepares a statement once it has run five times.
        with connection.pipeline():
            cursors = [connection.execute(statement, [["roof"], START + timedelta(seconds=n), 1]) for n in range(10)]
        assert [cursor.fetchall() for cursor in cursors] == [[(n + 0.5,)] for n in range(10)]

        with connection.cursor("named") as cursor:
            cursor.execute("select celsius from readings order by at")
            assert cursor.fetchmany(2) == [(0.5,), (1.5,)]


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_pandas(secure_server: SqlServer, readings_db: str, driver: str) -> None:
    parameters = psycopg.conninfo.conninfo_to_dict(secure_server.conninfo(readings_db))
    engine = sqlalchemy.create_engine(f"postgresql+{driver}://", connect_args=parameters, poolclass=sqlalchemy.NullPool)
    frame = pd.read_sql("select at, celsius from readings where at <= %(end)s", engine, params={"end": START})
    assert frame.to_dict("records") == [{"at": START, "celsius": 0.5}]


def test_jdbc(secure_cluster: Cluster, secure_server: SqlServer, readings_db: str) -> None:
    address = f"{secure_server.host}:{secure_server.port}/{readings_db}"
    url = f"jdbc:postgresql://{address}?sslmode=verify-full&sslrootcert={secure_cluster.certificates.ca}"
    source = str(Path(__file__).with_name("JdbcClient.java"))
    output = run(
        "java", "-Duser.timezone=Asia/Kolkata", "-cp", JDBC_JAR, source, url, ADMIN_USER, ADMIN_PASSWORD
    ).stdout

    lookups = [f"2026-01-15T00:00:0{n}Z {n}.5" for n in range(1, 10)]
    assert output.splitlines() == [*lookups, "fetched 10", "error 25006", "error 57014", "valid true"]
