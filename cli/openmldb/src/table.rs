//! The definition of an OpenMLDB table, with the replicas of its partitions that were found on disk.

use crate::partition::Part;
use crate::schema::{Column, Index, SchemaVersion};

/// A table, as its partitions describe it.
#[derive(Clone, Debug, PartialEq)]
pub struct Table {
    /// The database. Tables from before there were databases have none.
    pub db: String,
    /// The name.
    pub name: String,
    /// The number of the table in its cluster.
    pub tid: u32,
    /// The columns; none: the table has only keys and values.
    pub columns: Vec<Column>,
    /// The names of the columns that have a default value.
    pub defaults: Vec<String>,
    /// How many columns there were when the table was created.
    pub first_columns: usize,
    /// The version of rows, and how many columns they have. Version 1 has the first ones.
    pub versions: Vec<SchemaVersion>,
    /// The indexes. Those that were dropped keep their places.
    pub indexes: Vec<Index>,
    /// Whether each value is compressed.
    pub compressed: bool,
    /// The number of partitions.
    pub partitions: u32,
    /// The number of copies of each partition when the table was created.
    pub replicas: u32,
    /// Why its rows cannot be read.
    pub unsupported: Option<String>,
    /// All partitions in their order, also those without any copy.
    pub parts: Vec<Part>,
    /// What the copies of `table_meta.txt` contradict each other in, and signs of damage in them: they have no
    /// checksums.
    pub differences: Vec<String>,
}
