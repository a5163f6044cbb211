"""Tests how databases, tables and indexes appear to psql, SQLAlchemy and pgJDBC, and that they follow changes."""

import os
import signal
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pandas
import psycopg
import pytest
import sqlalchemy

import harness
import stela
from servers import JDBC_JAR, Cluster, Connection, SqlServer, run, start_cluster

NOON = datetime(2025, 6, 1, 12, tzinfo=UTC)
#: The name, the type in Stela and the type in PostgreSQL of each column of `orders`.
COLUMNS = [
    ("card", "string", "text"),
    ("at", "timestamp", "timestamp with time zone"),
    ("shop", "int", "integer"),
    ("paid", "bool", "boolean"),
    ("items", "smallint", "smallint"),
    ("cents", "bigint", "bigint"),
    ("weight", "float", "real"),
    ("Rate", "double", "double precision"),
    ("due", "date", "date"),
]


@pytest.fixture(scope="module")
def shop(cluster: Cluster, module_db: str) -> str:
    """A database with the table `orders`, which has two indexes and one row, and the key-value table `Blobs`."""
    indexes = [stela.Index("card", "at", "by_card"), stela.Index(["shop", "paid"], "at", "by_shop")]
    columns = {name: kind for name, kind, _ in COLUMNS}
    orders = cluster.client.create_table("orders", columns, indexes, db=module_db, partitions=1)
    orders.put_all([{"card": "a", "at": NOON, "shop": 1, "paid": True}])
    cluster.client.create_table("Blobs", db=module_db, partitions=1)
    return module_db


@pytest.fixture(params=["psycopg", "psycopg2"])
def engine(request: pytest.FixtureRequest, server: SqlServer, shop: str) -> Iterator[sqlalchemy.Engine]:
    """An engine of SQLAlchemy. The first driver binds parameters on the server, and the second on the client."""
    opened = sqlalchemy.create_engine(f"postgresql+{request.param}://root@{server.host}:{server.port}/{shop}")
    yield opened
    opened.dispose()


def create_events(cluster: Cluster, db: str, key: str, name: str = "events") -> stela.Table:
    """Creates a table with one row."""
    table = cluster.client.create_table(
        name, {"k": "string", "at": "timestamp"}, stela.Index("k", "at"), db=db, partitions=1
    )
    table.put_all([{"k": key, "at": NOON}])
    return table


def first_column(connection: Connection, query: str) -> list[object]:
    """Returns the first value of each row of a query."""
    return [row[0] for row in connection.execute(query.encode())]


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        (r"\dt", ["public | Blobs | table | root public | orders | table | root (2 rows)"]),
        (r"\d", ["public | orders | table", "(2 rows)"]),
        (r"\dt+ public.ord*", ["orders | table | root | permanent | heap |", "(1 row)"]),
        (r"\di", ["orders/by_shop | index | root | orders", "(3 rows)"]),
        (r"\dn+", ["public | root", "(1 row)"]),
        (r"\l", ["{db} | root | UTF8", "stela | root | UTF8"]),
        (r"\l+", ["{db} | root | UTF8"]),
        (r"\du", ["root |"]),
        (r"\dp", ["public | orders | table |", "(2 rows)"]),
        (r"\df", ["(0 rows)"]),
        (r"\d orders", [f"{name} | {kind} |" for name, _, kind in COLUMNS]),
        (r"\d+ orders", ['"orders/by_card" btree (card, at DESC) "orders/by_shop" btree (shop, paid, at DESC)']),
        (r'\d "Blobs"', ["key | bytea", "value | bytea", "time | timestamp with time zone"]),
        (r"\d orders/by_shop", ["paid | boolean | yes | paid", 'btree, for table "public.orders"']),
    ],
)
def test_psql_describes_objects(server: SqlServer, shop: str, command: str, expected: list[str]) -> None:
    output = " ".join(server.psql(shop, "-c", command).stdout.split())
    for fragment in expected:
        assert fragment.format(db=shop) in output


def test_catalog_types_are_those_of_the_result(server: SqlServer, shop: str) -> None:
    with server.connect(shop) as connection:
        described = connection.execute(
            "SELECT column_name, data_type FROM information_schema.columns WHERE table_name = 'orders' "
            "ORDER BY ordinal_position"
        )
        assert described.fetchall() == [(name, kind) for name, _, kind in COLUMNS]

        for table in ("public.orders", '"Blobs"'):
            query = "SELECT attname, atttypid FROM pg_attribute WHERE attrelid = %s::regclass ORDER BY attnum"
            result = connection.execute(f"SELECT * FROM {table}".encode()).description
            assert result is not None
            assert connection.execute(query, [table]).fetchall() == [(field.name, field.type_code) for field in result]


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("SELECT count(*) FROM pg_trigger", [0]),
        ("SELECT (SELECT count(*) FROM pg_trigger)", [0]),
        ("SELECT NOT EXISTS (SELECT 1 FROM pg_trigger)", [True]),
        ("SELECT tablename FROM pg_trigger RIGHT JOIN pg_tables ON tgname = tablename ORDER BY 1", ["Blobs", "orders"]),
        ("SELECT tgname FROM pg_trigger UNION SELECT 'x'", ["x"]),
        ("SELECT count(*) FROM pg_class WHERE oid = ANY (SELECT indrelid FROM pg_index WHERE indisvalid)", [2]),
        ("SELECT oid::regclass FROM pg_class WHERE relkind = 'r' ORDER BY relname", ['"Blobs"', "orders"]),
        ("SELECT indexname FROM pg_indexes WHERE indexdef LIKE '%(card, at DESC)'", ["orders/by_card"]),
        ("SELECT 'public.orders'::regclass::text", ["orders"]),
        ("SELECT to_regclass('missing')", [None]),
        ("SELECT DISTINCT relnamespace::regnamespace FROM pg_class", ["public"]),
        ("SELECT count(*) FROM pg_class WHERE relnamespace = 'public'::regnamespace", [5]),
        ("SELECT oid::regtype FROM pg_type WHERE oid = 'bigint'::regtype", ["bigint"]),
        ("SELECT has_table_privilege('orders', 'SELECT') > has_table_privilege('orders', 'INSERT')", [True]),
        ('SELECT card FROM "orders/by_shop"', ["a"]),
        ("WITH orders AS (SELECT upper(card) AS card FROM orders) SELECT card FROM orders", ["A"]),
    ],
)
def test_catalog_queries(server: SqlServer, shop: str, query: str, expected: list[object]) -> None:
    with server.connect(shop) as connection:
        assert first_column(connection, query) == expected


def test_sqlalchemy_reflects_a_table(engine: sqlalchemy.Engine) -> None:
    assert sorted(sqlalchemy.inspect(engine).get_table_names()) == ["Blobs", "orders"]

    orders = sqlalchemy.Table("orders", sqlalchemy.MetaData(), autoload_with=engine)
    types = [(column.name, column.type.compile(engine.dialect).lower()) for column in orders.columns]
    assert types == [(name, kind) for name, _, kind in COLUMNS]
    indexes = {str(index.name): index.columns.keys() for index in orders.indexes}
    assert indexes == {"orders/by_card": ["card", "at"], "orders/by_shop": ["shop", "paid", "at"]}

    assert pandas.read_sql("orders", engine)["at"].tolist() == [NOON]


def test_jdbc_reads_metadata(server: SqlServer, shop: str) -> None:
    url = f"jdbc:postgresql://{server.host}:{server.port}/{shop}?user=root"
    output = run("java", "-cp", JDBC_JAR, str(Path(__file__).with_name("Metadata.java")), url).stdout
    results = dict(line.split("=", 1) for line in output.splitlines())

    assert "timestamptz" in results.pop("types").split()
    assert "ilike" in results.pop("keywords").split(",")
    assert results == {
        "schemas": "information_schema pg_catalog public",
        "tables": "Blobs orders",
        "columns": "card:text at:timestamptz shop:int4 paid:bool items:int2 cents:int8 weight:float4 Rate:float8 "
        "due:date",
        "indexes": "1:card:A 2:at:D 1:shop:A 2:paid:A 3:at:D",
        "primary keys": "",
        "foreign keys": "",
        "functions": "",
    }


def test_names_select_the_database(cluster: Cluster, server: SqlServer, connection: Connection, db: str) -> None:
    create_events(cluster, db, "inside", "twin")
    create_events(cluster, "", "outside", "twin")

    assert first_column(connection, "SELECT tablename FROM pg_tables") == ["twin"]
    for name in ("twin", "public.TWIN", f"{db}.twin", f"{db}.public.twin"):
        assert first_column(connection, f"SELECT twin.k FROM {name}") == ["inside"]
    for name in ("stela.twin", '"/".public.twin'):
        assert first_column(connection, f"SELECT k FROM {name}") == ["outside"]
    for name in ("missing", "missing.twin", f"{db}.missing.twin", '"twin/missing"', "pg_catalog.twin"):
        with pytest.raises(psycopg.errors.UndefinedTable):
            first_column(connection, f"SELECT k FROM {name}")

    with server.connect("postgres") as outside:
        assert outside.execute("SELECT current_database(), k FROM twin").fetchall() == [("stela", "outside")]
    with pytest.raises(psycopg.OperationalError, match=f'"missing" does not exist.*{db}'):
        server.connect("missing")
    cluster.client.drop_table("twin")


def test_session_follows_changes(cluster: Cluster, connection: Connection, db: str) -> None:
    columns = "SELECT column_name FROM information_schema.columns ORDER BY ordinal_position"
    assert connection.execute(columns, prepare=True).fetchall() == []

    table = create_events(cluster, db, "old")
    assert connection.execute("SELECT k FROM events", prepare=True).fetchall() == [("old",)]

    table.add_column("added", "int")
    assert first_column(connection, columns) == ["k", "at", "added"]
    harness.wait_until(
        "the column appears",
        lambda: connection.execute("SELECT * FROM events", prepare=False).fetchall() == [("old", NOON, None)],
    )

    cluster.client.drop_table("events", db=db)
    assert first_column(connection, columns) == []

    def reads_the_new_table() -> bool:
        try:
            return first_column(connection, "SELECT k FROM events") == ["new"]
        except psycopg.errors.UndefinedTable:
            return False

    create_events(cluster, db, "new")
    harness.wait_until("the prepared statement reads the new table", reads_the_new_table)


def test_user_sees_only_readable_objects(secure_cluster: Cluster, secure_server: SqlServer, secure_db: str) -> None:
    password = "the password of the browser"
    secure_cluster.client.create_db("hidden")
    create_events(secure_cluster, secure_db, "visible")
    for database in ("hidden", ""):
        create_events(secure_cluster, database, "secret", "salaries")
    secure_cluster.add_user("browser", password, f"{secure_db}=reader")
    harness.wait_until(
        "the user can log in",
        lambda: secure_server.psql(secure_db, user="browser", password=password, check=False).returncode == 0,
    )

    for database, tables in ((secure_db, ["events"]), ("stela", [])):
        with secure_server.connect(database, user="browser", password=password) as connection:
            assert first_column(connection, "SELECT datname FROM pg_database ORDER BY 1") == ["stela", secure_db]
            assert first_column(connection, "SELECT tablename FROM pg_tables") == tables
            for name in ("hidden.salaries", "hidden.missing", "stela.salaries"):
                with pytest.raises(psycopg.errors.InsufficientPrivilege):
                    first_column(connection, f"SELECT * FROM {name} LIMIT 0")

    for database in ("hidden", ""):
        secure_cluster.client.drop_table("salaries", db=database)
    secure_cluster.client.drop_db("hidden")


def test_database_named_stela_and_unavailable_nameserver(tmp_path: Path) -> None:
    with start_cluster(tmp_path, tablets=3) as cluster, cluster.sql_server() as server:
        cluster.client.create_db("stela")
        create_events(cluster, "stela", "inside")
        create_events(cluster, "", "outside")

        with server.connect("stela") as connection:
            assert first_column(connection, "SELECT datname FROM pg_database ORDER BY 1") == ["/", "stela"]
            assert first_column(connection, 'SELECT k FROM "/".events') == ["outside"]
            assert first_column(connection, "SELECT k FROM events") == ["inside"]

            # After an error, the session tries to fetch the definition again.
            with pytest.raises(psycopg.errors.UndefinedColumn):
                connection.execute("SELECT missing FROM events")
            os.kill(cluster.pids[cluster.nameservers], signal.SIGSTOP)
            try:
                assert first_column(connection, "SELECT k FROM events") == ["inside"]
            finally:
                os.kill(cluster.pids[cluster.nameservers], signal.SIGCONT)
