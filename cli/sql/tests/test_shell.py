"""`stela sql` and `stela demo --keep` find `stela-sql` and use it."""

import json
import os
import re
import shlex
import signal
from pathlib import Path

import pytest

from servers import STELA, STELA_SQL, Cluster, run

TUTORIAL = """
CREATE DATABASE demo_db;
USE demo_db;
SET @@execute_mode='online';
CREATE TABLE demo_table1(c1 string, c2 int, c3 bigint, c4 float, c5 double, c6 timestamp, c7 date,
    INDEX(KEY=c1, TS=c6));
INSERT INTO demo_table1 VALUES ("aa", 11, 22, 1.2, 1.3, 1635247427000, "2021-05-20"),
    ("it's", NULL, 0, 0, 0, 20200520101112, NULL);
SELECT * FROM demo_table1 WHERE c1 = "aa" LIMIT 10;
SELECT `c2`, c3 # a comment
  / 2 AS `Half`, '' AS empty FROM demo_table1 WHERE c1 = "it's";
DROP TABLE demo_table1;
DROP DATABASE demo_db;
"""


@pytest.fixture(autouse=True)
def _installed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(Path(STELA_SQL).absolute().parent), prepend=os.pathsep)


def test_the_statements_of_a_tutorial_run_with_the_shells_login(secure_cluster: Cluster) -> None:
    output = secure_cluster.command("sql", "--strict-exit", stdin=TUTORIAL)
    lines = [" ".join(line.split()) for line in output.splitlines() if line.strip(" -")]
    assert lines[6:12] == [
        "c1 c2 c3 c4 c5 c6 c7",
        "aa 11 22 1.2 1.3 2021-10-26 11:23:47+00 2021-05-20",
        "1 rows in set",
        "c2 Half empty",
        "NULL 0",
        "1 rows in set",
    ]


def test_json_keeps_the_types(cluster: Cluster) -> None:
    output = cluster.command("sql", "--output=json", "--cmd=SELECT 1 AS n, NULL AS none, '1' AS text")
    assert json.loads(output) == [{"n": 1, "none": None, "text": "1"}]


@pytest.mark.parametrize(
    ("query", "cause"),
    [("SELECT missing", "SQLSTATE 42703"), ("SELECT repeat('x', 1000) FROM range(1000000000)", "add LIMIT")],
)
def test_a_failed_query_prints_one_line(cluster: Cluster, query: str, cause: str) -> None:
    result = run(STELA, "sql", "--strict-exit", f"--cmd={query}", *cluster.flags(), check=False)
    [line] = result.stdout.splitlines()
    assert (result.returncode, line.startswith("Error: "), cause in line) == (1, True, True), line


def test_the_demo_prints_a_command_for_psql(tmp_path: Path) -> None:
    output = run(STELA, "demo", "--keep", f"--dir={tmp_path}/demo").stdout
    pids = re.findall(r"kill ([\d ]+) &&", output)[0].split()
    try:
        [command] = re.findall(r"psql .*", output)
        assert int(run(*shlex.split(command), "--no-psqlrc", "--no-align", "--tuples-only").stdout) > 0
        assert Path(f"/proc/{pids[-1]}/comm").read_text() == "stela-sql\n"
    finally:
        for pid in pids:
            os.kill(int(pid), signal.SIGKILL)
