//! Describes a session and its database in PostgreSQL's terms: relations, their columns, and object identifiers (OIDs).

use std::collections::BTreeMap;

use datafusion::arrow::datatypes::{DataType, FieldRef};
use datafusion::common::TableReference;
use stela_client::Refusal;
use stela_proto::nameserver::{ReplicaRow, TableRow};
use stela_types::schema::{Table, limits};

use crate::scan::{index_columns, table_schema};

/// The schema that holds all of Stela's tables.
pub const PUBLIC_SCHEMA: &str = "public";
/// The OID and the name of each schema.
pub const SCHEMAS: [(i32, &str); 3] =
    [(11, "pg_catalog"), (2200, PUBLIC_SCHEMA), (13_000, "information_schema")];
/// Clients take lower OIDs for PostgreSQL's own objects.
pub const FIRST_USER_OID: i32 = 16_384;

/// The session and the visible objects at the time at which a statement is planned.
#[derive(Debug, Default)]
pub struct Snapshot {
    pub user: String,
    pub database: String,
    pub settings: Vec<(String, String)>,
    pub databases: Vec<String>,
    /// The tables and indexes by OID.
    pub relations: BTreeMap<i32, Relation>,
    oids_by_name: BTreeMap<String, i32>,
}

/// A table or an index.
#[derive(Debug)]
pub struct Relation {
    pub oid: i32,
    /// The name of a table, or `table/index`.
    pub name: String,
    pub columns: Vec<FieldRef>,
    pub row_estimate: u64,
    /// The size of one replica of a table, including its indexes.
    pub disk_bytes: Option<u64>,
    pub index: Option<IndexDetails>,
}

/// The properties that only an index has.
#[derive(Debug)]
pub struct IndexDetails {
    pub table_oid: i32,
    pub table_name: String,
    /// The positions of the index's columns in the table, counted from 1.
    pub column_numbers: Vec<usize>,
    /// The number of key columns. A further column is the time, in descending order.
    pub key_columns: usize,
    pub is_backfilled: bool,
}

impl Snapshot {
    /// Returns a snapshot without databases and relations, which most statements do not need.
    pub fn new(user: &str, database: &str, settings: &[(String, String)]) -> Self {
        Self {
            user: user.to_owned(),
            database: database.to_owned(),
            settings: settings.to_vec(),
            ..Self::default()
        }
    }

    /// Adds the tables of a database from the nameserver's listing, which also has the tables outside any database.
    pub fn add_tables(&mut self, database: &str, listing: &[TableRow]) -> Result<(), Refusal> {
        for row in listing {
            if let Some(table) = row.table.as_ref().filter(|table| table.db == database) {
                self.add_table(&Table::try_from(table)?, row);
            }
        }
        Ok(())
    }

    fn add_table(&mut self, table: &Table, row: &TableRow) {
        let schema = table_schema(table);
        let table_oid = relation_oid(table, 0);
        let row_estimate = sum_over_partitions(row, |replica| replica.record_cnt);
        self.add_relation(Relation {
            oid: table_oid,
            name: table.name.clone(),
            columns: schema.fields().to_vec(),
            row_estimate,
            disk_bytes: Some(sum_over_partitions(row, |replica| replica.disk)),
            index: None,
        });

        for (slot, index) in table.live_indexes() {
            let (key, time) = index_columns(table, index);
            let positions: Vec<_> =
                key.iter().chain(&time).filter_map(|name| schema.index_of(name).ok()).collect();
            let details = IndexDetails {
                table_oid,
                table_name: table.name.clone(),
                column_numbers: positions.iter().map(|position| position + 1).collect(),
                key_columns: key.len(),
                is_backfilled: !index.added.filling,
            };
            self.add_relation(Relation {
                oid: relation_oid(table, slot + 1),
                name: format!("{}/{}", table.name, index.name),
                columns: positions
                    .iter()
                    .map(|&position| schema.fields()[position].clone())
                    .collect(),
                row_estimate,
                disk_bytes: None,
                index: Some(details),
            });
        }
    }

    fn add_relation(&mut self, relation: Relation) {
        self.oids_by_name.insert(relation.name.clone(), relation.oid);
        self.relations.insert(relation.oid, relation);
    }

    /// Returns the tables.
    pub fn tables(&self) -> impl Iterator<Item = &Relation> {
        self.relations.values().filter(|relation| relation.index.is_none())
    }

    /// Returns the indexes.
    pub fn indexes(&self) -> impl Iterator<Item = (&Relation, &IndexDetails)> {
        self.relations.values().filter_map(|relation| Some((relation, relation.index.as_ref()?)))
    }

    /// Finds a relation by its OID, or by its name as it is written in SQL.
    pub fn relation(&self, oid_or_name: &str) -> Option<&Relation> {
        if let Ok(oid) = oid_or_name.parse::<i32>() {
            return self.relations.get(&oid);
        }

        let name = TableReference::parse_str(oid_or_name).resolve(&self.database, PUBLIC_SCHEMA);
        let is_local = *name.catalog == *self.database && &*name.schema == PUBLIC_SCHEMA;
        self.relations.get(self.oids_by_name.get(&*name.table).filter(|_| is_local)?)
    }
}

/// Sums a statistic over the partitions of a table, taking the largest value that a partition's replicas report.
pub fn sum_over_partitions(table: &TableRow, statistic: fn(&ReplicaRow) -> u64) -> u64 {
    table
        .partitions
        .iter()
        .filter_map(|partition| partition.replicas.iter().map(statistic).max())
        .sum()
}

/// Derives an OID from the table's ID, so that all sessions and servers agree on it. Slot 0 is the table itself.
fn relation_oid(table: &Table, slot: usize) -> i32 {
    let number = i64::from(table.tid.0) * (limits::INDEXES as i64 + 1) + slot as i64;
    FIRST_USER_OID + (number % i64::from(i32::MAX - FIRST_USER_OID)) as i32
}

/// The PostgreSQL type of a table's column.
pub struct ColumnType {
    pub oid: i32,
    pub internal_name: &'static str,
    pub sql_name: &'static str,
    /// The size of a value, or -1 if it varies.
    pub bytes: i16,
    /// The precision of a number.
    pub bits: Option<i32>,
}

impl ColumnType {
    pub fn of(column: &FieldRef) -> Self {
        let (oid, internal_name, sql_name, bytes, bits) = match column.data_type() {
            DataType::Boolean => (16, "bool", "boolean", 1, None),
            DataType::Binary => (17, "bytea", "bytea", -1, None),
            DataType::Int16 => (21, "int2", "smallint", 2, Some(16)),
            DataType::Int32 => (23, "int4", "integer", 4, Some(32)),
            DataType::Int64 => (20, "int8", "bigint", 8, Some(64)),
            DataType::Float32 => (700, "float4", "real", 4, Some(24)),
            DataType::Float64 => (701, "float8", "double precision", 8, Some(53)),
            DataType::Date32 => (1082, "date", "date", 4, None),
            DataType::Timestamp(..) => (1184, "timestamptz", "timestamp with time zone", 8, None),
            _ => (25, "text", "text", -1, None),
        };
        Self { oid, internal_name, sql_name, bytes, bits }
    }
}
