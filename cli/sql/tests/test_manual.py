"""Runs the examples of the manual on the tutorial's table."""

import re
import shlex
from collections.abc import Iterator
from datetime import UTC, datetime

import pytest

from servers import REPOSITORY, STELA_SQL, Cluster, Connection, SqlServer, run

PAGE = (REPOSITORY / "docs/develop/sql.md").read_text()
REFERENCE = (REPOSITORY / "docs/reference/sql.md").read_text()
TUTORIAL = (REPOSITORY / "docs/start/tutorial.md").read_text()
#: What Grafana substitutes for a dashboard that shows June 1, in intervals of a day.
GRAFANA_MACROS = {
    "$__timeFilter(at)": "at BETWEEN '2026-06-01T00:00:00Z' AND '2026-06-02T00:00:00Z'",
    "$__timeGroupAlias(at, $__interval)": 'floor(extract(epoch from at)/86400)*86400 AS "time"',
    "$sensor": "'roof','hall'",
}


def code_blocks(heading: str, language: str) -> list[str]:
    """Returns the code in a section of the page."""
    section = PAGE.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall(rf"```{language}\n(.*?)```", section, re.DOTALL)


@pytest.fixture(scope="module")
def readings(
    cluster: Cluster, server: SqlServer, module_db: str, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Connection]:
    """A connection to a database with the table that the tutorial creates and imports."""
    [create] = re.findall(r"^stela (table create .*)", TUTORIAL.replace("\\\n", ""), re.MULTILINE)
    cluster.command(*create.split(), f"--db={module_db}")

    file = tmp_path_factory.mktemp("tutorial") / "readings.csv"
    file.write_text(TUTORIAL.split("EOF\n")[1])
    cluster.command("import", "--table=readings", f"--db={module_db}", str(file))

    with server.connect(module_db) as opened:
        yield opened


@pytest.mark.usefixtures("readings")
def test_commands_print_the_documented_rows(cluster: Cluster, module_db: str) -> None:
    def output(page: str, *flags: str) -> str:
        [arguments] = re.findall(r"stela-sql (-c '.*?')", page)
        return run(STELA_SQL, *cluster.flags(), f"--db={module_db}", *shlex.split(arguments), *flags).stdout

    [expected] = code_blocks("Run a query", "text")
    assert output(PAGE).split() == expected.split()
    assert sorted(output(TUTORIAL, "--format=csv").split()[1:]) == ["hall,2", "roof,1"]


def test_the_as_of_join_finds_the_previous_reading(readings: Connection) -> None:
    [query] = code_blocks("Join the newest earlier row", "sql")
    lagged = "SELECT at, celsius - lag(celsius) OVER (PARTITION BY sensor ORDER BY at) FROM readings"
    expected = [row for row in readings.execute(lagged) if row[1] is not None]
    assert expected
    assert sorted(readings.execute(query)) == sorted(expected)


def test_explain_prints_the_documented_scan(readings: Connection) -> None:
    [query] = code_blocks("Make a query fast", "sql")
    [expected] = code_blocks("Make a query fast", "text")
    assert expected.strip() in "\n".join(row[-1] for row in readings.execute(query))


def test_panel_queries_return_their_series(readings: Connection) -> None:
    queries = code_blocks("Build a Grafana dashboard", "sql")
    for macro, expansion in GRAFANA_MACROS.items():
        queries = [query.replace(macro, expansion) for query in queries]

    midnight = datetime(2026, 6, 1, tzinfo=UTC).timestamp()
    assert [readings.execute(query).fetchall() for query in queries] == [
        [("hall",), ("roof",)],
        [(midnight, "hall", 21), (midnight, "roof", 23)],
        [(datetime(2026, 6, 2, 9, tzinfo=UTC), 16)],
    ]


def test_values_of_a_table_without_columns_can_be_decoded(cluster: Cluster, db: str, connection: Connection) -> None:
    cluster.client.create_table("t1", db=db, partitions=1).put({"key": "roof", "value": "21.5"})
    assert connection.execute("SELECT value::text FROM t1 WHERE key = 'roof'").fetchall() == [("21.5",)]


def test_every_limit_is_documented_with_its_default() -> None:
    help_text = " ".join(run(STELA_SQL, "--help").stdout.split())
    defaults = dict(re.findall(r"(--[a-z-]+) <(?:N|DURATION)>.*?\[default: (\w+)\]", help_text))
    assert defaults
    assert dict(re.findall(r"^\| `(--[a-z-]+)` \| `(\w+)` \|", REFERENCE, re.MULTILINE)) == defaults
