"""TLS, logins and roles. The rules for clients outside loopback have a unit test in `server/login.rs`."""

import contextlib
import dataclasses
import select
from pathlib import Path
from typing import Any

import psycopg
import pytest

import harness
import stela
from servers import (
    ADMIN_PASSWORD,
    ADMIN_USER,
    COMMAND_TIMEOUT_SECONDS,
    STELA,
    STELA_SQL,
    Cluster,
    Connection,
    SqlServer,
    run,
    start_cluster,
)


@pytest.fixture
def reader(secure_cluster: Cluster, secure_db: str) -> str:
    """The name of a user with the password `stela_secret`, who may read the table `t` in `secure_db`."""
    columns = {"k": "string", "at": "timestamp"}
    table = secure_cluster.client.create_table("t", columns, stela.Index("k", "at"), db=secure_db)
    table.put_all([{"k": "a", "at": 1_766_200_000_000}])
    secure_cluster.add_user(f"{secure_db}_reader", "stela_secret", f"{secure_db}=reader")
    return f"{secure_db}_reader"


def can_read(connection: Connection) -> bool:
    try:
        assert connection.execute("select k from t where k = 'a'", prepare=True).fetchall() == [("a",)]
    except psycopg.errors.InsufficientPrivilege:
        return False
    return True


def login_error(server: SqlServer, database: str = "stela", **parameters: Any) -> str:
    try:
        server.connect(database, **parameters).close()
    except psycopg.OperationalError as error:
        return str(error)
    return ""


def test_invalid_credentials_are_rejected_and_logged(secure_server: SqlServer) -> None:
    assert "password authentication failed" in login_error(secure_server, password="canary")
    assert "password authentication failed" in login_error(secure_server, user="nobody", password="stela_canary")
    assert "must not contain ':'" in login_error(secure_server, user="a:b")

    log = secure_server.log.read_text()
    assert "login failed peer=127.0.0.1" in log
    assert "canary" not in log


def test_tls_is_optional_on_loopback(secure_server: SqlServer, server: SqlServer) -> None:
    assert not login_error(secure_server, sslmode="verify-full")
    assert not login_error(secure_server, sslmode="disable")
    assert "does not support SSL" in login_error(server, sslmode="require")


def test_a_missing_ca_is_reported_before_the_password_is_sent(secure_cluster: Cluster) -> None:
    with dataclasses.replace(secure_cluster, is_secure=False).sql_server() as server:
        assert "start stela-sql with --tls-ca" in login_error(server, password=None)


def test_a_token_logs_in_as_its_owner(
    secure_cluster: Cluster, secure_server: SqlServer, secure_db: str, reader: str
) -> None:
    token = secure_cluster.command("user", "token", reader, "sql").strip()
    with secure_server.connect(secure_db, user=ADMIN_USER, password=token) as connection:
        assert connection.execute("select current_user").fetchall() == [(reader,)]
        harness.wait_until("the token is accepted", lambda: can_read(connection))


def test_a_session_has_only_the_roles_of_its_user(
    secure_cluster: Cluster, secure_server: SqlServer, secure_db: str, reader: str
) -> None:
    secure_cluster.add_user("outsider", "secret")
    assert secure_db in login_error(secure_server, secure_db, user="outsider", password="secret")

    with secure_server.connect(secure_db, user=reader, password="stela_secret") as connection:
        harness.wait_until("the user is accepted", lambda: can_read(connection))
        with (
            secure_server.connect("stela", user="outsider", password="secret") as outsider,
            pytest.raises(psycopg.errors.InsufficientPrivilege),
        ):
            outsider.execute(f"select * from {secure_db}.public.t")

        secure_cluster.command("user", "set", reader, f"--role={secure_db}=")
        harness.wait_until("the open session is denied", lambda: not can_read(connection))


def assert_session_ends(connection: Connection) -> None:
    """Waits until the server closes an idle session because of its login."""
    notices: list[str | None] = []
    connection.add_notice_handler(lambda notice: notices.append(notice.sqlstate))
    assert select.select([connection], [], [], COMMAND_TIMEOUT_SECONDS)[0]

    with pytest.raises(psycopg.OperationalError) as raised:
        connection.execute("select 1")
    assert "28000" in [*notices, raised.value.sqlstate]


@pytest.mark.parametrize("change", [["remove"], ["set", "--new-password"]], ids=["removed user", "new password"])
def test_a_session_ends_with_its_login(
    secure_cluster: Cluster, secure_server: SqlServer, secure_db: str, reader: str, change: list[str]
) -> None:
    with (
        secure_server.connect(secure_db, user=reader, password="stela_secret") as first,
        secure_server.connect(secure_db, user=reader, password="stela_secret", sslmode="disable") as second,
        secure_server.connect(secure_db) as other_user,
    ):
        secure_cluster.command("user", *change, reader, stdin="another secret\n")
        assert_session_ends(first)
        assert_session_ends(second)
        assert can_read(other_user)


def test_disabling_authentication_widens_no_session(tmp_path: Path) -> None:
    with (
        start_cluster(tmp_path, secure=True) as cluster,
        cluster.sql_server() as server,
        server.connect("stela") as connection,
    ):
        cluster.command("access", "off")
        assert_session_ends(connection)


def test_a_session_ends_if_its_cluster_is_replaced(tmp_path_factory: pytest.TempPathFactory) -> None:
    host = harness.random_loopback_host()
    with contextlib.ExitStack() as stack:
        with start_cluster(tmp_path_factory.mktemp("old"), host=host) as old:
            server = stack.enter_context(old.sql_server())
            connection = stack.enter_context(server.connect("stela"))

        with start_cluster(tmp_path_factory.mktemp("new"), host=host), server.connect("stela") as later:
            assert_session_ends(connection)
            assert later.execute("select count(*) from pg_tables").fetchall() == [(0,)]


def test_the_server_has_no_credentials(secure_cluster: Cluster) -> None:
    assert run(STELA_SQL, *secure_cluster.flags(), *secure_cluster.admin_flags(), check=False).returncode == 2

    with secure_cluster.sql_server(
        STELA_USER=ADMIN_USER,
        STELA_PASSWORD=ADMIN_PASSWORD,
        STELA_TLS_CERT=f"{secure_cluster.directory}/node.pem",
        STELA_TLS_KEY=f"{secure_cluster.directory}/node-key.pem",
    ) as server:
        assert "no password supplied" in login_error(server, password=None)
        assert "password authentication failed" in login_error(server, password="invalid")


def test_a_renewed_certificate_needs_no_restart(cluster: Cluster, tmp_path: Path) -> None:
    def issue(name: str) -> str:
        directory = tmp_path / name
        directory.mkdir()
        run(STELA, "cert", "ca", f"--dir={directory}")
        run(STELA, "cert", "server", "sql", "--host=127.0.0.1", "--cluster=none", f"--dir={directory}")
        for file in ["sql.pem", "sql-key.pem"]:
            (directory / file).replace(tmp_path / file)
        return f"{directory}/ca.pem"

    old_ca = issue("old")
    with cluster.sql_server(f"--listen-cert={tmp_path}/sql.pem", f"--listen-key={tmp_path}/sql-key.pem") as server:
        assert not login_error(server, sslmode="verify-full", sslrootcert=old_ca)
        new_ca = issue("new")
        harness.wait_until("it is reloaded", lambda: not login_error(server, sslmode="verify-full", sslrootcert=new_ca))


def test_the_server_starts_while_the_cluster_is_down(tmp_path: Path) -> None:
    with start_cluster(tmp_path) as stopped:
        pass
    with stopped.sql_server() as server:
        assert "no nameserver can check the login" in login_error(server)
