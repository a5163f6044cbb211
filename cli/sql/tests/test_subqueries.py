"""A correlated subquery returns DuckDB's rows, or is rejected. Every shape is tried in every position."""

import itertools
from collections import Counter

import duckdb
import psycopg
import pytest

from servers import Connection

TABLE = """WITH r(n, k, v) AS (
    VALUES (1, 1, 1.1), (2, 1, 1.2), (3, 2, 2.2), (4, NULL, 1.3), (5, 2, NULL), (6, 7, 2.1), (0, 1, 0.1)
) """
CONDITIONS = ["b.k = a.n", "b.k < a.n", "b.v::int = a.n"]
POSITIONS = [
    "SELECT a.n FROM r a WHERE EXISTS ({})",
    "SELECT a.n FROM r a WHERE a.k IN ({})",
    "SELECT a.n, c FROM r a, LATERAL ({}) l",
    "SELECT a.n, c FROM r a LEFT JOIN LATERAL ({}) l ON true",
    "SELECT a.n, ({}) FROM r a",
]
#: Each shape has the number of combinations that must be answered.
SHAPES = {
    "SELECT b.n AS c FROM r b WHERE {}": 12,
    "SELECT 1 AS c FROM r b WHERE {}": 12,
    "SELECT DISTINCT b.n % 2 AS c FROM r b WHERE {}": 8,
    "SELECT count(*) AS c FROM r b WHERE {}": 3,
    "SELECT count(*) AS c FROM r b WHERE {} HAVING count(*) < 3": 0,
    "SELECT count(*) AS c FROM r b WHERE {} GROUP BY b.n % 2": 4,
    "SELECT count(*) AS c FROM r b WHERE {} GROUP BY ROLLUP (b.n)": 0,
    "SELECT 1 AS c FROM r b WHERE {} LIMIT 1": 3,
    "SELECT 1 AS c FROM r b WHERE {} OFFSET 2": 0,
    "SELECT c FROM (SELECT b.n AS c FROM r b WHERE {} ORDER BY b.n LIMIT 1) x WHERE c > 0": 0,
    "SELECT row_number() OVER (ORDER BY b.n) AS c FROM r b WHERE {}": 0,
    "SELECT x.n AS c FROM r x LEFT JOIN r b ON b.n = x.k WHERE {}": 12,
    "SELECT y.n AS c FROM r x LEFT JOIN (SELECT * FROM r b WHERE {}) y ON y.n = x.k": 0,
    "SELECT b.n AS c FROM r b WHERE {} UNION ALL SELECT 1": 0,
    "SELECT b.n AS c FROM r b WHERE {} EXCEPT SELECT 1": 0,
    "SELECT 1 AS c EXCEPT SELECT b.n FROM r b WHERE {}": 0,
}


@pytest.mark.parametrize("shape", SHAPES)
def test_no_result_is_wrong(connection: Connection, shape: str) -> None:
    answered = 0
    wrong = []
    for position, condition in itertools.product(POSITIONS, CONDITIONS):
        query = position.format(shape.format(condition))
        try:
            rows = connection.execute(TABLE + query).fetchall()
        except (psycopg.NotSupportedError, psycopg.ProgrammingError):
            continue

        answered += 1
        if Counter(rows) != Counter(duckdb.execute(TABLE + query).fetchall()):
            wrong.append(query)

    assert not wrong, "\n".join(wrong)
    assert answered >= SHAPES[shape]
