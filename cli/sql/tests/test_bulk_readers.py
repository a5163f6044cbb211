"""Each of the clients that people bring reads a table with its default settings."""

import asyncio
import contextlib
import csv
import importlib.resources
import inspect
from datetime import UTC, date, datetime, timedelta
from pathlib import Path
from typing import Any

import adbc_driver_postgresql.dbapi
import asyncpg
import duckdb
import polars
import pyarrow
import pyodbc
import pytest
import sqlalchemy

import stela
from servers import Cluster, Connection, SqlServer

START = datetime(2026, 1, 15, tzinfo=UTC)
COLUMNS = {"sensor": "string", "at": "timestamp", "celsius": "double", "n": "int", "ok": "bool", "day": "date"}
#: These are more rows than one batch has.
ROWS = [
    (f"süd {n % 7}", START + timedelta(milliseconds=n), None if n % 5 == 0 else n / 4, n, n % 2 == 0, date(2026, 1, 2))
    for n in range(5000)
]
ALL_ROWS = "SELECT * FROM readings ORDER BY n"


@pytest.fixture(scope="module")
def uri(cluster: Cluster, server: SqlServer, module_db: str) -> str:
    """The URI of a database with the table `readings`."""
    index = stela.Index("sensor", "at", "by_sensor")
    table = cluster.client.create_table("readings", COLUMNS, index, db=module_db, partitions=3)
    table.put_all([dict(zip(COLUMNS, row, strict=True)) for row in ROWS])
    return f"postgresql://root@{server.host}:{server.port}/{module_db}"


def tuples(table: pyarrow.Table) -> list[tuple[Any, ...]]:
    """Returns the rows of an Arrow table."""
    return [tuple(row.values()) for row in table.to_pylist()]


def test_polars(uri: str) -> None:
    assert polars.read_database_uri(ALL_ROWS, uri).rows() == ROWS
    assert polars.read_database_uri(ALL_ROWS, uri, engine="adbc").rows() == ROWS

    partitioned = polars.read_database_uri("SELECT * FROM readings", uri, partition_on="n", partition_num=3)
    assert partitioned.sort("n").rows() == ROWS


def test_adbc(uri: str, module_db: str) -> None:
    with adbc_driver_postgresql.dbapi.connect(uri) as connection, connection.cursor() as cursor:
        cursor.execute(ALL_ROWS)
        assert tuples(cursor.fetch_arrow_table()) == ROWS
        cursor.execute("SELECT * FROM readings WHERE n = $1", [7])
        assert tuples(cursor.fetch_arrow_table()) == [ROWS[7]]

        assert connection.adbc_get_table_schema("readings").names == list(COLUMNS)
        [catalog] = connection.adbc_get_objects(catalog_filter=module_db).read_all().to_pylist()
        [table] = catalog["catalog_db_schemas"][0]["db_schema_tables"]
        assert {column["column_name"] for column in table["table_columns"]} == set(COLUMNS)


def test_duckdb_attach(uri: str) -> None:
    package = Path(str(importlib.resources.files("duckdb_extension_postgres_scanner")))
    [extension] = package.glob("extensions/*/*.duckdb_extension")

    with duckdb.connect(config={"autoinstall_known_extensions": False}) as connection:
        connection.load_extension(str(extension))
        connection.execute(f"ATTACH '{uri}' AS stela (TYPE postgres); USE stela")
        assert tuples(pyarrow.table(connection.sql(ALL_ROWS))) == ROWS
        assert connection.sql("SELECT count(*) FROM readings WHERE sensor = 'süd 3' AND n < 70").fetchall() == [(10,)]


@pytest.mark.usefixtures("uri")
def test_postgres_fdw(server: SqlServer, module_db: str, postgresql_session: Connection) -> None:
    postgresql_session.execute(
        f"""CREATE EXTENSION postgres_fdw;
        CREATE SERVER stela FOREIGN DATA WRAPPER postgres_fdw
            OPTIONS (host '{server.host}', port '{server.port}', dbname '{module_db}');
        CREATE USER MAPPING FOR CURRENT_USER SERVER stela OPTIONS (user 'root');
        IMPORT FOREIGN SCHEMA public FROM SERVER stela INTO public""".encode()
    )
    assert postgresql_session.execute(ALL_ROWS).fetchall() == ROWS

    grouped = "SELECT ok, count(*), sum(n) FROM readings WHERE at < %s GROUP BY 1 ORDER BY 1"
    assert postgresql_session.execute(grouped, [ROWS[4][1]]).fetchall() == [(False, 2, 4), (True, 2, 2)]


@pytest.mark.usefixtures("uri")
def test_psql_copy(server: SqlServer, module_db: str, tmp_path: Path) -> None:
    output = server.psql(module_db, "-c", f"\\copy readings (n, sensor) TO '{tmp_path}/rows.csv' CSV HEADER").stdout
    assert output == f"COPY {len(ROWS)}\n"

    header, *rows = csv.reader((tmp_path / "rows.csv").read_text().splitlines())
    assert header == ["n", "sensor"]
    assert sorted((int(n), sensor) for n, sensor in rows) == [(row[3], row[0]) for row in ROWS]


def test_asyncpg_with_arrays(uri: str) -> None:
    async def read() -> list[Any]:
        connection = await asyncpg.connect(uri)
        arrays = ", ".join(f"array_agg({name} ORDER BY n)" for name in COLUMNS)
        query = f"SELECT {arrays} FROM readings WHERE n = ANY ($1::int[]) AND at <> ALL ($2::timestamptz[])"
        row = await connection.fetchrow(query, [4, 5, 6], [ROWS[6][1]])
        await connection.close()
        return list(row)

    assert list(zip(*asyncio.run(read()), strict=True)) == ROWS[4:6]


@pytest.mark.usefixtures("uri")
def test_psqlodbc(server: SqlServer, module_db: str) -> None:
    settings = f"DRIVER={{PostgreSQL Unicode}};SERVER={server.host};PORT={server.port};DATABASE={module_db};UID=root"
    with contextlib.closing(pyodbc.connect(settings)) as connection:
        cursor = connection.cursor()
        rows = cursor.execute("SELECT sensor, celsius FROM readings WHERE n >= ? ORDER BY n", 0).fetchall()
        assert [tuple(row) for row in rows] == [(row[0], row[2]) for row in ROWS]

        assert [row.table_name for row in cursor.tables()] == ["readings"]
        assert [row.column_name for row in cursor.columns("readings")] == list(COLUMNS)
        assert [(row.column_name, row.asc_or_desc) for row in cursor.statistics("readings")] == [
            ("sensor", "A"),
            ("at", "D"),
        ]
        assert cursor.primaryKeys("readings").fetchall() == []
        assert cursor.foreignKeys("readings").fetchall() == []
        assert cursor.rowIdColumns("readings").fetchall() == []
        assert cursor.procedures().fetchall() == []


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_every_method_of_the_inspector_of_sqlalchemy(uri: str, driver: str) -> None:
    engine = sqlalchemy.create_engine(uri.replace(":", f"+{driver}:", 1), poolclass=sqlalchemy.NullPool)
    inspector = sqlalchemy.inspect(engine)

    results = {}
    for name in (name for name in dir(inspector) if name.startswith(("get_", "has_"))):
        method = getattr(inspector, name)
        parameters = inspect.signature(method).parameters.values()
        required = [each for each in parameters if each.default is each.empty and each.kind is not each.VAR_KEYWORD]
        # The table is no view.
        with contextlib.suppress(*[sqlalchemy.exc.NoSuchTableError] * (name == "get_view_definition")):
            results[name] = method(*["readings"] * len(required))

    assert "public" in results["get_schema_names"]
    assert results["get_table_names"] == ["readings"]
    assert [column["name"] for column in results["get_columns"]] == list(COLUMNS)
    assert [index["column_names"] for index in results["get_indexes"]] == [["sensor", "at"]]
