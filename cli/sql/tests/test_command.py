"""`stela-sql -c` and the flags."""

import json
import subprocess

import pytest

from servers import ADMIN_USER, COMMAND_TIMEOUT_SECONDS, STELA_SQL, Cluster, SqlServer, run


def test_formats(cluster: Cluster) -> None:
    def output(*flags: str) -> str:
        statement = """select 1 as a, null as b, '' as c, chr(27) || ',"' as d, true as e, 'NaN'::float8 as f"""
        return run(STELA_SQL, *cluster.flags(), *flags, "-c", statement).stdout

    assert output().splitlines()[2].split() == ["1", "-", "-", '\\x1b,"', "t", "NaN"]
    assert output("--format=csv") == 'a,b,c,d,e,f\n1,,"","\x1b,""",t,NaN\n'
    assert json.loads(output("--format=json")) == [{"a": 1, "b": None, "c": "", "d": '\x1b,"', "e": True, "f": "NaN"}]


@pytest.mark.parametrize("output_format", ["table", "csv", "json"])
def test_rows_are_streamed_until_the_pipe_closes(cluster: Cluster, output_format: str) -> None:
    statement = "select repeat('x', 100) from generate_series(1, 1000000000000)"
    command = [STELA_SQL, *cluster.flags(), f"--format={output_format}", "-c", statement]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert b"xxx" in process.stdout.read(1000)
        process.stdout.close()
        assert process.wait(COMMAND_TIMEOUT_SECONDS) == 0


def test_a_late_error_fails_the_command(cluster: Cluster) -> None:
    statement = "select 1 / (20000 - value) from range(1, 30000)"
    result = run(STELA_SQL, *cluster.flags(), "--format=json", "-c", statement, check=False)
    assert result.returncode == 1
    assert "SQLSTATE 22012" in result.stderr
    assert result.stdout.endswith("}")


def test_json_loses_no_column(cluster: Cluster) -> None:
    result = run(STELA_SQL, *cluster.flags(), "--format=json", "-c", "select max(1), max(2)", check=False)
    assert (result.returncode, result.stdout) == (1, "")
    assert "rename one with AS" in result.stderr


def test_login(secure_cluster: Cluster, secure_db: str) -> None:
    statement = "select current_user, current_database()"
    command = [STELA_SQL, *secure_cluster.flags(), f"--db={secure_db}", "--format=csv", "-c", statement]
    assert run(*command, *secure_cluster.admin_flags()).stdout.splitlines()[1] == f"{ADMIN_USER},{secure_db}"
    assert "log in: give --user" in run(*command, check=False).stderr


@pytest.mark.parametrize(
    "flag", ["--listen=5432", "--max-connections=0", "--write-timeout=0", "--statement-timeout=1x"]
)
def test_invalid_flags(cluster: Cluster, flag: str) -> None:
    result = run(STELA_SQL, *cluster.flags(), flag, "-c", "select 1", check=False)
    assert result.returncode == 2
    assert flag.partition("=")[0] in result.stderr


def test_a_used_port_is_reported(cluster: Cluster, server: SqlServer) -> None:
    result = run(STELA_SQL, *cluster.flags(), f"--listen={server.host}:{server.port}", check=False)
    assert result.returncode == 1
    assert "choose another address with --listen" in result.stderr
