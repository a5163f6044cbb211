"""Replays the catalog queries of Metabase and DBeaver, in the forms that their sources and logs show.

The tools themselves do not run here. `test_against_postgresql.py` has the expressions of Metabase and Superset.
"""

from collections.abc import Iterator
from typing import Any

import pytest
from psycopg.rows import dict_row

import stela
from servers import Cluster, Connection, SqlServer

METABASE_FIELDS = """
    SELECT c.column_name AS name,
        CASE WHEN c.udt_schema IN ('public', 'pg_catalog') THEN FORMAT('%s', c.udt_name)
            ELSE FORMAT('"%s"."%s"', c.udt_schema, c.udt_name) END AS "database-type",
        c.ordinal_position - 1 AS "database-position", pk.column_name IS NOT NULL AS "pk?",
        COL_DESCRIPTION(CAST(CAST(FORMAT('%I.%I', CAST(c.table_schema AS TEXT), CAST(c.table_name AS TEXT))
            AS REGCLASS) AS OID), c.ordinal_position) AS "field-comment",
        (column_default IS NOT NULL AND column_default LIKE '%nextval(%') OR is_identity <> 'NO' AS "auto-increment",
        column_default AS "database-default"
    FROM information_schema.columns AS c
    LEFT JOIN (
        SELECT tc.table_schema, tc.table_name, kc.column_name FROM information_schema.table_constraints AS tc
        INNER JOIN information_schema.key_column_usage AS kc ON tc.constraint_name = kc.constraint_name
        WHERE tc.constraint_type = 'PRIMARY KEY'
    ) AS pk ON c.table_schema = pk.table_schema AND c.table_name = pk.table_name AND c.column_name = pk.column_name
    WHERE c.table_schema !~ '^information_schema|catalog_history|pg_' AND c.table_schema IN ('public')
    UNION ALL
    SELECT pa.attname AS name, FORMAT('%s', pt.typname) AS "database-type", pa.attnum - 1 AS "database-position",
        FALSE AS "pk?", COL_DESCRIPTION(pc.oid, pa.attnum) AS "field-comment", FALSE AS "auto-increment",
        NULL AS "database-default"
    FROM pg_catalog.pg_class AS pc
    INNER JOIN pg_catalog.pg_attribute AS pa ON pa.attrelid = pc.oid
    INNER JOIN pg_catalog.pg_type AS pt ON pt.oid = pa.atttypid
    WHERE pc.relkind = 'm' AND pa.attnum >= 1
    ORDER BY "database-position" ASC"""

#: Each query has a column, and the values that a tool needs in it.
QUERIES: dict[str, tuple[str, str, list[Any]]] = {
    "Metabase: zone": ("show timezone;", "TimeZone", ["UTC"]),
    "Metabase: privileges": (
        """WITH table_privileges AS (
            SELECT NULL AS role, t.schemaname AS schema, t.objectname AS table,
                pg_catalog.has_any_column_privilege(current_user, '"' || t.objectname || '"', 'select') AS select,
                pg_catalog.has_table_privilege(current_user, '"' || t.objectname || '"', 'delete') AS delete
            FROM (
                SELECT schemaname, tablename AS objectname FROM pg_catalog.pg_tables
                UNION SELECT schemaname, viewname AS objectname FROM pg_catalog.pg_views
                UNION SELECT schemaname, matviewname AS objectname FROM pg_catalog.pg_matviews
            ) t
            WHERE t.schemaname !~ '^pg_' AND pg_catalog.has_schema_privilege(current_user, t.schemaname, 'usage')
        ) SELECT t.* FROM table_privileges t""",
        "select",
        [True],
    ),
    "Metabase: tables": (
        """SELECT n.nspname AS schema, c.relname AS name,
            CASE c.relkind WHEN 'r' THEN 'TABLE' WHEN 'v' THEN 'VIEW' ELSE NULL END AS type,
            d.description AS description, NULLIF(stat.n_live_tup, 0) AS estimated_row_count
        FROM pg_catalog.pg_class AS c
        INNER JOIN pg_catalog.pg_namespace AS n ON c.relnamespace = n.oid
        LEFT JOIN pg_catalog.pg_description AS d
            ON c.oid = d.objoid AND d.objsubid = 0 AND d.classoid = 'pg_class'::regclass
        LEFT JOIN pg_stat_user_tables AS stat ON n.nspname = stat.schemaname AND c.relname = stat.relname
        WHERE n.nspname !~ '^pg_' AND c.relkind IN ('r', 'p', 'v', 'f', 'm') ORDER BY type, schema, name""",
        "name",
        ["Readings"],
    ),
    "Metabase: enums": (
        """SELECT nspname, typname FROM pg_type t JOIN pg_namespace n ON n.oid = t.typnamespace
        WHERE t.oid IN (SELECT DISTINCT enumtypid FROM pg_enum e)""",
        "typname",
        [],
    ),
    "Metabase: fields": (METABASE_FIELDS, "database-type", ["text", "timestamptz"]),
    "Metabase: foreign keys": (
        """SELECT fk.attname AS name FROM pg_constraint AS c INNER JOIN pg_attribute AS fk ON c.conrelid = fk.attrelid
        WHERE c.contype = 'f'::char AND fk.attnum = ANY(c.conkey)""",
        "name",
        [],
    ),
    "DBeaver: session": ("SELECT current_schema(), session_user", "current_schema", ["public"]),
    "DBeaver: database": (
        "SELECT db.oid, db.* FROM pg_catalog.pg_database db WHERE datname = current_database()",
        "datallowconn",
        [True],
    ),
    "DBeaver: schemas": (
        """SELECT n.oid, n.*, d.description FROM pg_catalog.pg_namespace n
        LEFT OUTER JOIN pg_catalog.pg_description d
            ON d.objoid = n.oid AND d.objsubid = 0 AND d.classoid = 'pg_namespace'::regclass ORDER BY nspname""",
        "nspname",
        ["information_schema", "pg_catalog", "public"],
    ),
    "DBeaver: keywords": (
        """SELECT string_agg(word, ',') LIKE '%analyze%' AS found FROM pg_catalog.pg_get_keywords()
        WHERE word <> ALL ('{a,abs,absolute}'::text[])""",
        "found",
        [True],
    ),
    "DBeaver: types": (
        """SELECT t.oid, t.*, c.relkind, format_type(nullif(t.typbasetype, 0), t.typtypmod) AS base, d.description
        FROM pg_catalog.pg_type t
        LEFT OUTER JOIN pg_catalog.pg_type et ON et.oid = t.typelem
        LEFT OUTER JOIN pg_catalog.pg_class c ON c.oid = t.typrelid
        LEFT OUTER JOIN pg_catalog.pg_description d ON t.oid = d.objoid
        WHERE t.typname = 'int4' AND (c.relkind IS NULL OR c.relkind = 'c')
            AND (et.typcategory IS NULL OR et.typcategory <> 'C')""",
        "typlen",
        [4],
    ),
    "DBeaver: tables": (
        """SELECT c.oid, c.*, d.description, pg_catalog.pg_get_expr(c.relpartbound, c.oid) AS partition_expr,
            pg_catalog.pg_get_partkeydef(c.oid) AS partition_key
        FROM pg_catalog.pg_class c
        LEFT OUTER JOIN pg_catalog.pg_description d
            ON d.objoid = c.oid AND d.objsubid = 0 AND d.classoid = 'pg_class'::regclass
        WHERE c.relnamespace = 2200 AND c.relkind NOT IN ('i', 'I', 'c')""",
        "relname",
        ["Readings"],
    ),
    "DBeaver: columns": (
        """SELECT c.relname, a.*, pg_catalog.pg_get_expr(ad.adbin, ad.adrelid, true) AS def_value, dep.objid
        FROM pg_catalog.pg_attribute a
        INNER JOIN pg_catalog.pg_class c ON (a.attrelid = c.oid)
        LEFT OUTER JOIN pg_catalog.pg_attrdef ad ON (a.attrelid = ad.adrelid AND a.attnum = ad.adnum)
        LEFT OUTER JOIN pg_depend dep ON dep.refobjid = a.attrelid AND dep.deptype = 'i'
            AND dep.refobjsubid = a.attnum AND dep.classid = dep.refclassid
        WHERE NOT a.attisdropped AND c.relkind NOT IN ('i', 'I', 'c') ORDER BY a.attnum""",
        "attname",
        ["sensor", "at"],
    ),
    "DBeaver: data": ('SELECT x.* FROM public."Readings" x', "sensor", ["roof"]),
}


@pytest.fixture(scope="module")
def session(cluster: Cluster, server: SqlServer, module_db: str) -> Iterator[Connection]:
    """A connection to a database with the table `Readings`."""
    columns = {"sensor": "string", "at": "timestamp"}
    table = cluster.client.create_table("Readings", columns, stela.Index("sensor", "at"), db=module_db, partitions=1)
    table.put({"sensor": "roof", "at": 1_772_323_200_000})
    with server.connect(module_db) as opened:
        yield opened


@pytest.mark.parametrize("name", QUERIES)
def test_a_tool_finds_what_it_needs(session: Connection, name: str) -> None:
    query, column, expected = QUERIES[name]
    rows = session.cursor(row_factory=dict_row).execute(query.encode())
    assert [row[column] for row in rows] == expected
