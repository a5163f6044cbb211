"""Checks what the migration guide says about OpenMLDB's queries.

OpenMLDB does not run here. The expected values follow from its manual.
"""

import math
import re
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

import psycopg
import pytest

import stela
from servers import REPOSITORY, Cluster, Connection, SqlServer

GUIDE = (REPOSITORY / "docs/migrate/translate-sql.md").read_text()
SECTION = GUIDE.split("\n## Translate a query\n")[1].split("\n## ")[0]
#: OpenMLDB's forms and their translations, from the guide's two tables.
DIFFERENT = dict(re.findall(r"^\| `([^`]+)` \| [^|\n]+ \| `([^`]+)` \|$", SECTION, re.MULTILINE))
REJECTED = dict(re.findall(r"^\| `([^`]+)` \| `([^`]+)` \|$", SECTION, re.MULTILINE))

SELECT = "SELECT {} FROM payments"
FRAME = "SELECT sum(amount) OVER w FROM payments WINDOW w AS (PARTITION BY card ORDER BY at {})"
JOIN = "SELECT country FROM payments {} ON payments.card = cards.card"
#: For each form in the guide, a query to put it in, and the values that OpenMLDB defines.
CASES: dict[str, tuple[str, list[object]]] = {
    "amount / 4": (SELECT, [0.25, 2.5, 25, 250]),
    "log(amount)": (SELECT, [math.log(amount) for amount in (1, 10, 100, 1000)]),
    "first_value(amount)": (
        "SELECT {} OVER (PARTITION BY card ORDER BY at ROWS BETWEEN 1 PRECEDING AND CURRENT ROW) FROM payments",
        [1, 10, 100, 1000],
    ),
    "amount ^ 3": (SELECT, [2, 9, 103, 1003]),
    "CAST(amount AS timestamp)": ("SELECT extract(epoch FROM {}) FROM payments", [0.001, 0.01, 0.1, 1]),
    "concat(at)": (SELECT, [f"2026-06-01 {hour:02}:00:00" for hour in (8, 8, 9, 11)]),
    '"card"': (SELECT, ["card"] * 4),
    "ROWS_RANGE BETWEEN 1h PRECEDING AND CURRENT ROW": (FRAME, [1, 11, 100, 1000]),
    "ROWS BETWEEN 2 PRECEDING AND CURRENT ROW EXCLUDE CURRENT_ROW": (FRAME, [1, 11, None, None]),
    "sum_where(amount, amount > 10)": (SELECT, [1100]),
    "distinct_count(card)": (SELECT, [2]),
    "hour(at)": (SELECT, [8, 8, 9, 11]),
    "string(amount)": (SELECT, ["1", "10", "100", "1000"]),
}


@pytest.fixture(scope="module")
def payments(cluster: Cluster, server: SqlServer, module_db: str) -> Iterator[Connection]:
    """A connection, in OpenMLDB's time zone, to a database with the tables `payments` and `cards`."""

    def create(name: str, column: str, column_type: str, rows: list[tuple[str, int, object]]) -> None:
        columns = {"card": "string", "at": "timestamp", column: column_type}
        table = cluster.client.create_table(name, columns, stela.Index("card", "at"), db=module_db, partitions=2)
        start = datetime(2026, 6, 1, tzinfo=UTC)
        table.put_all(
            [{"card": card, "at": start + timedelta(hours=hour), column: value} for card, hour, value in rows]
        )

    create("payments", "amount", "int", [("a", 0, 1), ("a", 1, 10), ("a", 3, 100), ("b", 0, 1000)])
    create("cards", "country", "string", [("a", 0, "es"), ("a", 2, "pt")])

    with server.connect(module_db) as opened:
        opened.execute(re.findall(r"`(SET TimeZone.*?)`", SECTION)[0])
        yield opened


def sorted_values(connection: Connection, query: str) -> list[object]:
    """Returns the only column of a query in ascending order, with nulls last."""
    return sorted((value for (value,) in connection.execute(query)), key=lambda value: (value is None, value))


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("SELECT amount FROM payments WHERE card = 'a' AND amount BETWEEN 5 AND 500", [10, 100]),
        ("SELECT sum(amount) FROM payments GROUP BY card HAVING count(*) > 1", [111]),
        ("SELECT card FROM {db}.payments WHERE card LIKE 'a%' LIMIT 2", ["a", "a"]),
        ("WITH large AS (SELECT * FROM payments WHERE amount > 10) SELECT card FROM large", ["a", "b"]),
        ("SELECT n FROM (SELECT amount + 1 AS n FROM payments)", [2, 11, 101, 1001]),
        (JOIN.format("LEFT JOIN cards"), ["es"] * 3 + ["pt"] * 3 + [None]),
        (JOIN.format("LAST JOIN cards ORDER BY cards.at"), ["pt", "pt", "pt", None]),
        (JOIN.format("LAST JOIN cards ORDER BY cards.at") + " AND cards.at <= payments.at", ["es", "es", "pt", None]),
        ("SELECT card FROM payments UNION DISTINCT SELECT card FROM cards", ["a", "b"]),
        ("SELECT card FROM payments UNION ALL SELECT card FROM cards", ["a"] * 5 + ["b"]),
        ("SELECT CASE WHEN amount > 10 THEN 1 ELSE 0 END FROM payments", [0, 0, 1, 1]),
        (FRAME.format("ROWS BETWEEN 1 PRECEDING AND CURRENT ROW"), [1, 11, 110, 1000]),
    ],
)
def test_standard_queries_run_unchanged(
    payments: Connection, module_db: str, query: str, expected: list[object]
) -> None:
    assert sorted_values(payments, query.format(db=module_db)) == expected


def test_every_form_in_the_guide_has_a_case() -> None:
    assert [*DIFFERENT, *REJECTED] == list(CASES)


@pytest.mark.parametrize("form", CASES)
def test_translation_is_needed_and_correct(payments: Connection, form: str) -> None:
    template, expected = CASES[form]
    translation = (DIFFERENT | REJECTED)[form]
    assert sorted_values(payments, template.format(translation)) == pytest.approx(expected)

    if form in DIFFERENT:
        assert sorted_values(payments, template.format(form)) != pytest.approx(expected)
    else:
        with pytest.raises((psycopg.ProgrammingError, psycopg.NotSupportedError)):
            payments.execute(template.format(form))


def test_last_join_is_not_mistaken_for_an_inner_join_with_an_alias(payments: Connection) -> None:
    with pytest.raises(psycopg.NotSupportedError, match="as-of join"):
        payments.execute("SELECT country FROM payments LAST JOIN cards ON amount < 1000")
