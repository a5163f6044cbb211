-- The system tables that describe Stela's objects. `rows.rs` supplies the columns without a default, in their order.
-- The session's user, with OID 10, owns everything.

CREATE TABLE pg_catalog.pg_database (
    oid int, datname text, datdba int DEFAULT 10, encoding int DEFAULT 6, datlocprovider text DEFAULT 'c',
    datistemplate bool DEFAULT false, datallowconn bool DEFAULT true, datconnlimit int DEFAULT -1,
    dattablespace int DEFAULT 1663, datcollate text DEFAULT 'C', datctype text DEFAULT 'C',
    daticulocale text DEFAULT NULL, datcollversion text DEFAULT NULL, datacl text[] DEFAULT NULL
);

CREATE TABLE pg_catalog.pg_namespace (oid int, nspname text, nspowner int DEFAULT 10, nspacl text[] DEFAULT NULL);

CREATE TABLE pg_catalog.pg_class (
    oid int, relname text, relkind text, relam int, relhasindex bool, relnatts smallint, reltuples real,
    relnamespace int DEFAULT 2200, reltype int DEFAULT 0, reloftype int DEFAULT 0, relowner int DEFAULT 10,
    relfilenode int DEFAULT 0, reltablespace int DEFAULT 0, relpages int DEFAULT 0, relallvisible int DEFAULT 0,
    reltoastrelid int DEFAULT 0, relisshared bool DEFAULT false, relpersistence text DEFAULT 'p',
    relchecks smallint DEFAULT 0, relhasrules bool DEFAULT false, relhastriggers bool DEFAULT false,
    relhassubclass bool DEFAULT false, relrowsecurity bool DEFAULT false, relforcerowsecurity bool DEFAULT false,
    relispopulated bool DEFAULT true, relreplident text DEFAULT 'd', relispartition bool DEFAULT false,
    relacl text[] DEFAULT NULL, reloptions text[] DEFAULT NULL, relpartbound text DEFAULT NULL
);

CREATE TABLE pg_catalog.pg_attribute (
    attrelid int, attname text, attnum smallint, atttypid int, attlen smallint, attnotnull bool,
    attstattarget int DEFAULT -1, attndims int DEFAULT 0, atttypmod int DEFAULT -1, attstorage text DEFAULT 'p',
    attcompression text DEFAULT '', atthasdef bool DEFAULT false, atthasmissing bool DEFAULT false,
    attidentity text DEFAULT '', attgenerated text DEFAULT '', attisdropped bool DEFAULT false,
    attislocal bool DEFAULT true, attinhcount int DEFAULT 0, attcollation int DEFAULT 0, attacl text[] DEFAULT NULL,
    attoptions text[] DEFAULT NULL, attfdwoptions text[] DEFAULT NULL
);

-- PostgreSQL has no `indpositions`. It holds the subscripts of `indkey`, for the idioms in `dialect/introspection.rs`.
CREATE TABLE pg_catalog.pg_index (
    indexrelid int, indrelid int, indnatts smallint, indnkeyatts smallint, indisvalid bool,
    indkey smallint[], indpositions int[], indclass int[], indoption text,
    indisunique bool DEFAULT false, indnullsnotdistinct bool DEFAULT false, indisprimary bool DEFAULT false,
    indisexclusion bool DEFAULT false, indimmediate bool DEFAULT true, indisclustered bool DEFAULT false,
    indisready bool DEFAULT true, indislive bool DEFAULT true, indisreplident bool DEFAULT false,
    indexprs text DEFAULT NULL, indpred text DEFAULT NULL
);

CREATE TABLE pg_catalog.pg_tables (
    schemaname text DEFAULT 'public', tablename text, tableowner text, tablespace text DEFAULT NULL,
    hasindexes bool DEFAULT true, hasrules bool DEFAULT false, hastriggers bool DEFAULT false,
    rowsecurity bool DEFAULT false
);

CREATE TABLE pg_catalog.pg_indexes (
    schemaname text DEFAULT 'public', tablename text, indexname text, tablespace text DEFAULT NULL, indexdef text
);

CREATE TABLE pg_catalog.pg_roles (
    oid int DEFAULT 10, rolname text, rolsuper bool DEFAULT false, rolinherit bool DEFAULT true,
    rolcreaterole bool DEFAULT false, rolcreatedb bool DEFAULT false, rolcanlogin bool DEFAULT true,
    rolreplication bool DEFAULT false, rolconnlimit int DEFAULT -1, rolvaliduntil text DEFAULT NULL,
    rolbypassrls bool DEFAULT false
);

CREATE TABLE pg_catalog.pg_settings (name text, setting text, unit text DEFAULT NULL, short_desc text DEFAULT NULL);

CREATE TABLE information_schema.schemata (catalog_name text, schema_name text, schema_owner text);

CREATE TABLE information_schema.tables (
    table_catalog text, table_schema text DEFAULT 'public', table_name text, table_type text DEFAULT 'BASE TABLE',
    is_insertable_into text DEFAULT 'NO', is_typed text DEFAULT 'NO'
);

CREATE TABLE information_schema.columns (
    table_catalog text, table_schema text DEFAULT 'public', table_name text, column_name text, ordinal_position int,
    column_default text DEFAULT NULL, is_nullable text, data_type text, character_maximum_length int DEFAULT NULL,
    character_octet_length int DEFAULT NULL, numeric_precision int, numeric_precision_radix int, numeric_scale int,
    datetime_precision int, collation_name text DEFAULT NULL, domain_name text DEFAULT NULL,
    udt_schema text DEFAULT 'pg_catalog', udt_name text, is_identity text DEFAULT 'NO',
    is_generated text DEFAULT 'NEVER', is_updatable text DEFAULT 'NO'
);

-- The remaining tables are always empty.

CREATE TABLE pg_catalog.pg_stat_user_tables (relid int, schemaname text, relname text, n_live_tup int);

CREATE TABLE information_schema.views (table_catalog text, table_schema text, table_name text, view_definition text);

CREATE TABLE information_schema.table_constraints (
    constraint_catalog text, constraint_schema text, constraint_name text, table_catalog text, table_schema text,
    table_name text, constraint_type text
);

CREATE TABLE information_schema.key_column_usage (
    constraint_catalog text, constraint_schema text, constraint_name text, table_catalog text, table_schema text,
    table_name text, column_name text, ordinal_position int, position_in_unique_constraint int
);

CREATE TABLE information_schema.referential_constraints (
    constraint_catalog text, constraint_schema text, constraint_name text, unique_constraint_catalog text,
    unique_constraint_schema text, unique_constraint_name text, match_option text, update_rule text, delete_rule text
);
