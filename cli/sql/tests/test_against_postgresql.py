"""Runs the same statements on the same tables in PostgreSQL, and compares the results."""

import math
import re
from collections.abc import Iterator
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any

import psycopg
import pytest

import stela
from servers import Cluster, Connection, SqlServer

ZONE = "Europe/Lisbon"
#: The clocks of the zone skip an hour on the next day.
START = datetime(2026, 3, 28, 10, 37, 12, 500_000, tzinfo=UTC)
#: The name, the type in Stela and the type in PostgreSQL of each column of `net`.
COLUMNS = [
    ("host", "string", "text"),
    ("at", "timestamp", "timestamptz"),
    ("errors", "bigint", "bigint"),
    ("packets", "bigint", "bigint"),
    ("port", "int", "int"),
    ("load", "float", "real"),
    ("ok", "bool", "boolean"),
    ("note", "string", "text"),
    ("day", "date", "date"),
]
NOTES = ["", None, "a\tb\\c", 'say "x", y', "line\r\nbreak", "\\.", "\\N", "a_b", "a/b%", "é|"]
ROWS = [
    (f"h{n % 3}", START + timedelta(hours=7 * n), n % 4, 1000 + n, n, n / 10, n % 2 == 0, note, date(2026, 3, n + 1))
    for n, note in enumerate(NOTES)
]


def lines_of(name: str) -> list[str]:
    """Returns the lines of an adjacent file, without comments."""
    return [line for line in Path(__file__).with_name(name).read_text().splitlines() if line and line[0] != "#"]


def to_query(line: str) -> str:
    """Completes a select list."""
    return line if line.startswith(("SELECT", "WITH")) else f"SELECT port, {line} FROM net"


CORRECTIONS = [line.split(" | ", 2) for line in lines_of("corrections.txt")]
#: The OIDs of smallint, integer, bigint, double precision and numeric.
NUMBER_TYPES = (21, 23, 20, 701, 1700)

QUERIES = [
    # A quotient has a fraction exactly if an operand is no integer in PostgreSQL.
    "SELECT host, sum(errors) / sum(packets) * 100 FROM net GROUP BY host",
    "SELECT e / p FROM (SELECT sum(errors) AS e, sum(packets) AS p FROM net) s",
    "WITH s AS (SELECT host, sum(packets) AS p FROM net GROUP BY 1) SELECT max(p) / count(*), sum(p) / 7 FROM s",
    "SELECT errors / sum(errors) OVER (), errors / (SELECT sum(packets) FROM net) FROM net",
    "SELECT coalesce(sum(errors), 0) / 7, -sum(errors) / 7, 100 * sum(errors) / nullif(sum(packets), 0) FROM net",
    "SELECT x / 7 FROM (SELECT 1::bigint AS x UNION ALL SELECT sum(errors) FROM net) s",
    "SELECT host FROM net GROUP BY host HAVING sum(errors) / sum(packets) > 0.0013",
    "SELECT host, ok, sum(errors) / 7 FROM net GROUP BY ROLLUP (host, ok)",
    "SELECT sum(port) / 7, sum(port + 1) / 7, sum(errors)::bigint / 7, max(packets) / 7, count(*) / 7 FROM net",
    "SELECT sum(CASE WHEN ok THEN 1 ELSE 0 END) / count(*), sum(1) / 3 FROM net",
    "SELECT sum(n) / 4 FROM generate_series(1, 5) n",
    "SELECT extract(hour FROM at) + extract(minute FROM at) / 60, date_part('day', at) / 7 FROM net",
    "SELECT floor(extract(hour FROM at) / 6), count(*) FROM net GROUP BY 1",
    "SELECT round(port) / 4, floor(port) / 4, port / 4, load * 3, errors::numeric(10) / 7 FROM net",
    "SELECT load::float8 / nullif(port, 0), NULL::float8 / port FROM net",
    "SELECT port FROM net WHERE load <> 0 AND 1 / load > 2",
    # These are everyday forms.
    "SELECT host, count(*) FROM net a JOIN net b USING (host) WHERE host = 'h1' GROUP BY host HAVING host > 'a'",
    "SELECT upper(host), n FROM net LEFT JOIN (SELECT 'h1' AS host, 1 AS n) s USING (host) WHERE host <> 'h2'",
    "SELECT host FROM net a JOIN net b USING (host, port) WHERE port IN (SELECT port + 1 FROM net WHERE host = 'h0')",
    "SELECT port, ok <> 'f', 'yes' = ok, ok IN ('t', 'no') FROM net WHERE ok = 'true'",
    *(f"SELECT port FROM net WHERE at::date {operator} '2026-03-29'" for operator in ["=", "<>", "<", "<=", ">", ">="]),
    "SELECT port FROM net WHERE NOT date(at) BETWEEN '2026-03-29' AND date '2026-03-29'",
    "SELECT at::text, day::text, (at - timestamptz '2026-03-01')::text, load::text, 'at ' || at FROM net",
    "SELECT to_char(at, 'YYYY-MM-DD HH24:MI:SS.MS'), to_char(day, 'dd.mm.yyyy') FROM net",
    "SELECT note LIKE 'a/_b' ESCAPE '/', note LIKE 'a//b/%' ESCAPE '/', note LIKE '%\\c' ESCAPE '' FROM net",
    "SELECT format('%s: %I, 100%%', note, host || 'X') FROM net",
    "SELECT DISTINCT ON (host, at) * FROM net ORDER BY host, at, at DESC",
    "(SELECT -port AS port FROM net) ORDER BY port + 0 LIMIT 1",
    "SELECT lag(port, 1, 0.5) OVER (ORDER BY at) FROM net",
    "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c WHERE n < 5) SELECT sum(n) / 4 FROM c",
    "SELECT ARRAY[note, NULL]::text, ARRAY[at]::text FROM net",
    # Superset filters by time, and has these grains.
    "SELECT port FROM net WHERE at >= TO_TIMESTAMP('2026-03-30 05:37:12.500000', 'YYYY-MM-DD HH24:MI:SS.US')",
    "SELECT port FROM net WHERE day < TO_DATE('2026-03-05', 'YYYY-MM-DD')",
    "SELECT DATE_TRUNC('minute', at) + INTERVAL '5 seconds' * FLOOR(EXTRACT(SECOND FROM at) / 5) FROM net",
    "SELECT DATE_TRUNC('hour', at) + INTERVAL '15 minutes' * FLOOR(EXTRACT(MINUTE FROM at) / 15) FROM net",
    *(f"SELECT DATE_TRUNC('{unit}', at), count(*) FROM net GROUP BY 1" for unit in ["day", "week", "quarter"]),
    # Metabase groups and subtracts times like this.
    """SELECT CAST("public"."net"."at" AS date), CAST(extract(dow FROM at) AS integer) + 1 FROM "public"."net" """,
    "SELECT DATE_TRUNC('week', at + INTERVAL '1 day') + INTERVAL '-1 day', CAST(at AS date) - day FROM net",
    "SELECT CAST(DATE_TRUNC('month', day) AS date), CAST(SUM(errors) AS DOUBLE PRECISION) / 7 FROM net GROUP BY 1",
]
#: PostgreSQL answers these, but DataFusion would give other values. Each has a part of its error message.
REJECTED = [
    ("1e-30::numeric", "use double precision"),
    ("count(*) OVER (ORDER BY port * 0.1 RANGE 0.1 PRECEDING)", "cast its sort key"),
    ("1e400", "out of range"),
    (r"note ~ '\bx\b'", r"write \y"),
    ("regexp_replace('abc', 'a|ab', '')", "longer alternative first"),
    (r"regexp_replace('id=12', '.*?(\d+)', '')", "only lazy quantifiers"),
    ("regexp_replace('a1b2', '[a-z]+.*?', '')", "only greedy quantifiers"),
    ("date_part(CASE WHEN ok THEN 'hour' END, at)", "write extract"),
    ("regexp_like(note, 'a', 'q')", "the flag 'q'"),
    ("ARRAY[1, NULL] @> ARRAY[NULL::int]", "array_remove"),
    ("ARRAY[1, 2] < ARRAY[1, NULL]", "array_remove"),
    ("array_dims(ARRAY[1, 2])", "array_length"),
    ("interval '1.5' hour", "put the unit in the quotes"),
    ("SELECT x FROM (VALUES (date '2026-07-01'), (timestamptz '2026-07-01 10:00')) t(x)", "cast the date"),
    ("SELECT k / 2 FROM (VALUES (1)) a(k) JOIN (VALUES (1::float8)) b(k) USING (k)", "use ON"),
    ("SELECT k FROM (SELECT day AS k FROM net) a JOIN (SELECT day::timestamp AS k FROM net) b USING (k)", "use ON"),
    ("SELECT percentile_cont(0.5) WITHIN GROUP (ORDER BY at - day) FROM net", "use extract"),
    ("SELECT * FROM ((VALUES (1, 2)) a(x, k) JOIN (VALUES (2)) b(k) USING (k)) j", "omit the alias"),
    ("SELECT *, a.* FROM net a JOIN net b USING (host)", "list the columns"),
    ("WITH r AS (SELECT random() AS x) SELECT a.x = b.x FROM r a, r b", "only once"),
    ("WITH r AS (SELECT random() AS x), s AS (SELECT * FROM r) SELECT x = (SELECT x FROM s) FROM s", "only once"),
    ("(SELECT count(*) FROM net a JOIN net b ON a.ok = b.ok AND b.port = net.port)", "move it to WHERE"),
    ("(SELECT count(*) FROM net a, net b WHERE a.host = net.host AND b.host = net.note)", "rename one"),
    ("SELECT 1 FROM net WHERE port IN (SELECT a.port FROM net a, net b WHERE b.port = net.errors)", "rename one"),
    ("(SELECT sum(errors) FROM net a WHERE a.host = net.host HAVING count(*) < 4)", "filtering an ungrouped"),
    ("SELECT s.* FROM net, LATERAL (SELECT count(*), 'x' FROM net a WHERE a.note = net.note) s", "a constant beside"),
]
COPIES = [
    "COPY net TO STDOUT",
    "COPY public.net (note, at) TO STDOUT WITH CSV HEADER",
    "COPY (SELECT note FROM net) TO STDOUT (FORMAT csv)",
    "COPY (SELECT note AS header FROM net) TO STDOUT (FORMAT csv, HEADER off)",
    "COPY (SELECT note FROM net) TO STDOUT (HEADER 'on')",
    "COPY net TO STDOUT (FORMAT csv, DELIMITER '|', NULL 'a_b')",
    "COPY net TO STDOUT (HEADER, DELIMITER '|', NULL '-')",
    "COPY (SELECT * FROM net ORDER BY at) TO STDOUT WITH BINARY",
    'COPY (SELECT host FROM net WHERE false) TO STDOUT (FORMAT "binary")',
]


@pytest.fixture(scope="module")
def ours(cluster: Cluster, server: SqlServer, module_db: str) -> Iterator[Connection]:
    """A connection to a database with the table `net`."""
    columns = {name: kind for name, kind, _ in COLUMNS}
    table = cluster.client.create_table("net", columns, stela.Index("host", "at"), db=module_db, partitions=2)
    table.put_all([dict(zip(columns, row, strict=True)) for row in ROWS])
    with server.connect(module_db, options=f"-c TimeZone={ZONE}") as opened:
        yield opened


@pytest.fixture
def theirs(postgresql_session: Connection) -> Connection:
    """A connection to PostgreSQL, which has the same table."""
    columns = ", ".join(f"{name} {kind}" for name, _, kind in COLUMNS)
    postgresql_session.execute(f"SET TimeZone = '{ZONE}'; CREATE TABLE net ({columns})".encode())
    with postgresql_session.cursor().copy("COPY net FROM STDIN") as copy:
        for row in ROWS:
            copy.write_row(row)
    return postgresql_session


def rows_of(connection: Connection, query: str) -> list[tuple[Any, ...]]:
    """Returns the sorted rows of a query, with every number as a float of 12 digits."""

    def normalize(value: object) -> object:
        is_number = isinstance(value, int | float | Decimal) and not isinstance(value, bool)
        return float(f"{value:.12g}") if is_number else value

    return sorted((tuple(map(normalize, row)) for row in connection.execute(query.encode())), key=str)


def texts_of(connection: Connection, query: str) -> list[list[str | None]]:
    """Returns the sorted rows of a query as they are sent. A number with a fraction is rounded to 14 digits."""
    result = connection.execute(query.encode()).pgresult
    assert result

    def text(row: int, column: int) -> str | None:
        value = result.get_value(row, column)
        if value is None or result.ftype(column) not in NUMBER_TYPES:
            return None if value is None else bytes(value).decode()
        number = Decimal(bytes(value).decode())
        return f"{number:.0f}" if number == number.to_integral() else f"{float(number):.14g}"

    return sorted(([text(row, column) for column in range(result.nfields)] for row in range(result.ntuples)), key=str)


def outcome(connection: Connection, query: str) -> str | None:
    """Returns `true` if that is the only value of a query, or its SQLSTATE."""
    try:
        rows = connection.execute(query.encode()).fetchall()
    except psycopg.Error as error:
        return error.sqlstate
    return "true" if rows == [(True,)] else repr(rows)


@pytest.mark.parametrize("query", QUERIES)
def test_queries_have_the_same_rows(ours: Connection, theirs: Connection, query: str) -> None:
    expected = rows_of(theirs, query)
    assert expected
    assert rows_of(ours, query) == expected


@pytest.mark.parametrize("line", lines_of("same_values.txt"))
def test_values_are_the_same(ours: Connection, theirs: Connection, line: str) -> None:
    expected = texts_of(theirs, to_query(line))
    assert expected
    assert texts_of(ours, to_query(line)) == expected


@pytest.mark.parametrize(("line", "message"), REJECTED)
def test_another_value_is_rejected(ours: Connection, theirs: Connection, line: str, message: str) -> None:
    assert texts_of(theirs, to_query(line))
    with pytest.raises(psycopg.Error, match=re.escape(message)):
        ours.execute(to_query(line).encode())


@pytest.mark.parametrize("kind", [float, Decimal])
@pytest.mark.parametrize("placeholder", ["%t", "%b"])
def test_parameters_compute_in_their_own_type(
    ours: Connection, theirs: Connection, kind: type[float | Decimal], placeholder: str
) -> None:
    query = "SELECT ? + ? = ?, round(?)::int, load > ?, load IN (?, ?), port * ? = ? FROM net ORDER BY port"
    values = [kind(text) for text in ["0.1", "0.2", "0.3", "2.5", "0.1", "0.1", "0.2", "1e-1", "0.3"]]
    statement = query.replace("?", placeholder).encode()
    assert ours.execute(statement, values).fetchall() == theirs.execute(statement, values).fetchall()


@pytest.mark.parametrize(
    ("columns", "values"),
    [
        ("to_char(at, %s), to_date(%s, %s)", ["YYYY-MM", "2026-03-05", "YYYY-MM-DD"]),
        ("substr(note, %s, %s), round(load::numeric, %s) > 0.45", [2, 3, 1]),
        ("at::time > %s", [time(12, 30)]),
        ("lag(port, %s) OVER (ORDER BY at), ntile(%s) OVER (ORDER BY at), (ARRAY[port])[%s]", [2, 3, 1]),
    ],
)
def test_functions_take_parameters(ours: Connection, theirs: Connection, columns: str, values: list[object]) -> None:
    statement = f"SELECT {columns} FROM net ORDER BY at".encode()
    assert ours.execute(statement, values).fetchall() == theirs.execute(statement, values).fetchall()


def test_a_parameter_in_a_frame_is_rejected(ours: Connection) -> None:
    with pytest.raises(psycopg.NotSupportedError, match="write them as constants"):
        ours.execute("SELECT sum(port) OVER (ORDER BY at ROWS %s PRECEDING) FROM net", [2])


def test_now_is_the_start_of_the_transaction(ours: Connection) -> None:
    def now() -> datetime:
        [(value,)] = ours.execute("SELECT now()").fetchall()
        assert isinstance(value, datetime)
        return value

    before = now()
    with ours.transaction():
        during = now()
        assert now() == during
    assert before < during < now()


@pytest.mark.parametrize("statement", COPIES)
def test_copy_sends_the_same_messages(ours: Connection, theirs: Connection, statement: str) -> None:
    def messages(connection: Connection) -> tuple[list[bytes], int]:
        cursor = connection.cursor()
        with cursor.copy(statement.encode()) as copy:
            received = [bytes(message) for message in copy]
        return sorted(received), cursor.rowcount

    assert messages(ours) == messages(theirs)


@pytest.mark.parametrize(("module", "expected", "query"), CORRECTIONS)
def test_a_corrected_query_is_right_or_rejected(
    ours: Connection, theirs: Connection, module: str, expected: str, query: str
) -> None:
    assert (Path(__file__).parents[1] / "src" / f"{module}.rs").exists()
    if module == "dialect/introspection":
        query = f"WITH only_for_catalog_queries AS (SELECT 1 FROM pg_class) {query}"

    assert outcome(theirs, query) == expected
    assert outcome(ours, query) in (expected, "0A000", "22003")


def test_a_date_bounds_the_scan(ours: Connection) -> None:
    plan = "".join(row[-1] for row in ours.execute("EXPLAIN SELECT port FROM net WHERE at::date = '2026-03-29'"))
    midnight = int(datetime(2026, 3, 29, tzinfo=UTC).timestamp()) * 1000
    assert f"start={midnight}, end={midnight + 23 * 3_600_000}" in plan


def test_a_whole_numeric_is_pushed_down(ours: Connection) -> None:
    plan = "".join(row[-1] for row in ours.execute("EXPLAIN SELECT port FROM net WHERE errors = %s", [Decimal(2)]))
    assert 'filter=["errors" = 2]' in plan


def test_a_computed_nan_is_the_greatest_value(ours: Connection) -> None:
    query = "SELECT greatest(v - v, 1), v - v IN ('NaN', 1, 2, 3) FROM (VALUES ('Infinity'::float8)) t(v)"
    [(greatest, is_listed)] = ours.execute(query).fetchall()
    assert math.isnan(greatest)
    assert is_listed


@pytest.mark.parametrize(
    ("statement", "sqlstate"),
    [
        ("COPY net FROM STDIN", "25006"),
        ("COPY net TO PROGRAM 'true'", "0A000"),
        ("COPY net TO STDOUT (FORMAT csv, QUOTE '''')", "0A000"),
        ("COPY net TO STDOUT (FORMAT parquet)", "22023"),
        ("COPY net TO STDOUT (DELIMITER 'n')", "22023"),
        ("COPY (SELECT 1 / (value - 5000) FROM range(9000)) TO STDOUT", "22012"),
    ],
)
def test_a_failed_copy_leaves_the_session_usable(ours: Connection, statement: str, sqlstate: str) -> None:
    with pytest.raises(psycopg.Error) as raised, ours.cursor().copy(statement.encode()) as copy:
        list(copy)
    assert raised.value.sqlstate == sqlstate
    assert outcome(ours, "SELECT true") == "true"


def test_repeatable_read_warns_that_there_is_no_snapshot(connection: Connection) -> None:
    warnings: list[str] = []
    connection.add_notice_handler(lambda notice: warnings.append(f"{notice.severity} {notice.message_primary}"))
    connection.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; COMMIT; BEGIN; COMMIT")
    assert [warning.split(":")[0] for warning in warnings] == ["WARNING REPEATABLE READ takes no snapshot"]
