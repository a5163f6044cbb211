//! The definition of an OpenMLDB table, with the replicas of its partitions that were found on disk.

use crate::partition::FoundPartition;
use crate::schema::{Column, Index, SchemaVersion};

/// A table, as described by the metadata of its replicas.
#[derive(Clone, Debug, PartialEq)]
pub struct Table {
    /// The database. Tables from before there were databases have none.
    pub db: String,
    /// The name.
    pub name: String,
    /// The table's id in its cluster.
    pub tid: u32,
    /// The columns. A table without a schema has none.
    pub columns: Vec<Column>,
    /// The names of the columns that have a default value.
    pub defaults: Vec<String>,
    /// The number of columns that the table was created with.
    pub first_columns: usize,
    /// The schema versions with their column counts. Version 1 has the original columns.
    pub versions: Vec<SchemaVersion>,
    /// The indexes. Dropped indexes keep their positions.
    pub indexes: Vec<Index>,
    /// Whether each value is compressed.
    pub compressed: bool,
    /// The number of partitions.
    pub partitions: u32,
    /// The number of replicas per partition when the table was created.
    pub replicas: u32,
    /// The reason why the rows cannot be read, if the table is unsupported.
    pub unsupported: Option<String>,
    /// All partitions in order, including those without any replica.
    pub parts: Vec<FoundPartition>,
    /// Contradictions between the replicas' `table_meta.txt` files, and signs of corruption in them. These files have
    /// no checksums.
    pub differences: Vec<String>,
}
