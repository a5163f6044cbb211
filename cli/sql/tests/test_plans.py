"""Queries that DataFusion's own plans would fail or answer incorrectly. The expected rows are PostgreSQL's."""

from collections.abc import Iterator

import pytest
from psycopg import errors

import stela
from servers import Cluster, Connection, SqlServer

COLUMNS = {"id": "int", "i": "int", "v": "double", "s": "string"}
ROWS = [(3, 0, 1.1, "ab"), (1, 2, 1.3, "a\\b"), (4, None, 2.0, None), (2, 20, 1.2, "7")]
SORTED = "(SELECT id, s FROM r ORDER BY v) x"
UNIQUE = "(SELECT v, max(id) AS id FROM r GROUP BY v) x"
WIDE = "WITH w AS (SELECT id, repeat(s, 200000) AS s FROM r)"

RESULTS: dict[str, list[object]] = {
    # Functions observe the order of a subquery.
    f"SELECT array_agg(id) FROM {SORTED}": [[3, 2, 1, 4]],
    f"SELECT string_agg(id::text, '') FROM {SORTED} WHERE id < 4": ["321"],
    f"SELECT array_agg(id) FROM {SORTED} GROUP BY id < 3 ORDER BY id < 3": [[3, 4], [2, 1]],
    f"SELECT row_number() OVER () FROM {SORTED} ORDER BY id": [3, 2, 1, 4],
    "SELECT array_agg(id) FROM (SELECT id FROM r ORDER BY id DESC LIMIT 2 OFFSET 1) x": [[3, 2]],
    "SELECT array_agg(id ORDER BY v) FROM r GROUP BY id < 3 ORDER BY id < 3": [[3, 4], [2, 1]],
    f"SELECT array_agg(id ORDER BY v DESC) || array_agg(id ORDER BY v) FROM {UNIQUE}": [[4, 1, 2, 3, 3, 2, 1, 4]],
    "SELECT string_agg(s, ',' ORDER BY v DESC) || string_agg(s, ',' ORDER BY v) FROM r WHERE id > 1": ["7,abab,7"],
    "SELECT array_agg(DISTINCT id / 2 ORDER BY id / 2 DESC) FROM r": [[2, 1, 0]],
    # One operand protects another.
    "SELECT id FROM r WHERE i <> 0 AND 10 / i > 1": [1],
    "SELECT id FROM r WHERE i > 2 AND 10 / (id - 4) < 0": [2],
    "SELECT id FROM r WHERE id < 9 AND (i = 0 OR 10 / i > 1) ORDER BY id": [1, 3],
    "SELECT id FROM r WHERE s ~ '^[0-9]+$' AND s::int > 1": [2],
    "SELECT i <> 0 AND 10 / i > 1 FROM r ORDER BY id": [True, False, False, None],
    "SELECT CASE WHEN i = 0 OR 10 / i > 1 THEN id END FROM r ORDER BY r.id": [1, None, 3, None],
    "SELECT count(*) FROM r a JOIN r b ON a.id <> b.id AND 3 / (a.id - b.id) = 3": [3],
    # A join carries long strings.
    f"{WIDE} SELECT max(length(a.s)) FROM w a JOIN w b ON a.s = b.s": [600_000],
    f"{WIDE} SELECT max(length(w.s) + r.id) FROM w, r": [600_004],
    f"{WIDE} SELECT count(*) FROM w WHERE s IN (SELECT s FROM w)": [3],
    f"{WIDE} SELECT id FROM w WHERE s = (SELECT min(s) FROM w)": [2],
    # A cast differs from its operand.
    "SELECT count(DISTINCT v) - count(DISTINCT v::int) FROM r": [2],
    "SELECT v::int FROM r GROUP BY v::int, v::text ORDER BY v::int": [1, 1, 1, 2],
    "SELECT count(*) FROM r GROUP BY v::int, v": [1, 1, 1, 1],
    "SELECT rank() OVER (ORDER BY v) - rank() OVER (ORDER BY v::int) FROM r ORDER BY v": [0, 1, 2, 0],
    f"SELECT id FROM {UNIQUE} ORDER BY v::int, id": [1, 2, 3, 4],
    f"SELECT count(*) FROM {UNIQUE} GROUP BY v::int, id": [1, 1, 1, 1],
    # A regular expression keeps its meaning.
    r"SELECT id FROM r WHERE s ~ 'a\\b'": [1],
    r"SELECT id FROM r WHERE regexp_like(s, 'z|^a\\' || 'b')": [1],
    "SELECT s ~ '.*' FROM r WHERE id = 4": [None],
}


@pytest.fixture(scope="module")
def table(cluster: Cluster, module_db: str) -> None:
    created = cluster.client.create_table("r", COLUMNS, stela.Index("id"), db=module_db, partitions=1)
    created.put_all(dict(zip(COLUMNS, row, strict=True)) for row in ROWS)


@pytest.fixture(scope="module", params=["on", "off"])
def session(request: pytest.FixtureRequest, server: SqlServer, module_db: str, table: None) -> Iterator[Connection]:
    with server.connect(module_db) as connection:
        connection.execute(f"SET stela.pushdown = {request.param}")
        yield connection


@pytest.mark.parametrize("query", RESULTS)
def test_results(session: Connection, query: str) -> None:
    assert [value for (value,) in session.execute(query)] == RESULTS[query]


def test_an_unprotected_operand_still_fails(session: Connection) -> None:
    with pytest.raises(errors.DivisionByZero):
        session.execute("SELECT id FROM r WHERE id > 1 AND (i = 2 OR 10 / i > 1)")


def test_labels_do_not_rename_columns(session: Connection) -> None:
    cursor = session.execute("SELECT id::text, sum(i::float8), sum(i) FROM r WHERE id = %s GROUP BY 1", [1])
    assert [column.name for column in cursor.description or []] == ["id", "sum", "sum"]
    assert repr(cursor.fetchall()) == "[('1', 2.0, 2)]"


@pytest.mark.parametrize(
    ("query", "remedy"),
    [
        ("SELECT (SELECT max(v) FROM r x WHERE x.id < r.id) FROM r", "LEFT JOIN"),
        ("SELECT EXISTS (SELECT 1 FROM r x WHERE x.i = r.id) FROM r", "count"),
        ("SELECT id FROM r WHERE id IN (SELECT id FROM r x WHERE x.s = r.s ORDER BY v LIMIT 1)", "row_number"),
    ],
)
def test_an_unsupported_subquery_has_a_remedy(session: Connection, query: str, remedy: str) -> None:
    with pytest.raises(errors.FeatureNotSupported, match=remedy):
        session.execute(query)


def test_invalid_arguments_are_not_an_internal_error(session: Connection) -> None:
    with pytest.raises(errors.UndefinedFunction, match=r"^function substr.*regexp_match"):
        session.execute("SELECT substr(s, true) FROM r")
