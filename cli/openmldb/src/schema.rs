//! Columns and indexes of a table.

/// A column.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Column {
    /// The name.
    pub name: String,
    /// The type.
    pub kind: DataType,
    /// Whether the column is `NOT NULL`.
    pub not_null: bool,
}

/// The type of a column.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)] // the variants are named after the SQL types
pub enum DataType {
    Bool,
    SmallInt,
    Int,
    BigInt,
    Float,
    Double,
    Date,
    Timestamp,
    /// `varchar` and `string`
    Text,
    /// An unsupported type, with OpenMLDB's name for it.
    Other(String),
}

/// An index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Index {
    /// The name.
    pub name: String,
    /// The columns of the key, in their order.
    pub columns: Vec<String>,
    /// The time column. If `None`, the insertion time is used.
    pub time: Option<String>,
    /// How long rows are kept.
    pub ttl: Ttl,
    /// Whether the index was dropped.
    pub dropped: bool,
}

/// How long rows are kept. A limit of 0 is disabled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ttl {
    /// Which limits apply.
    pub kind: TtlKind,
    /// The maximum age in minutes.
    pub minutes: u64,
    /// The maximum number of rows per key.
    pub rows: u64,
}

/// Which limits of a [`Ttl`] apply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TtlKind {
    /// Only the age limit applies.
    #[default]
    Absolute,
    /// Only the row limit applies.
    Latest,
    /// A row expires when it exceeds both limits.
    AbsAndLat,
    /// A row expires when it exceeds either limit.
    AbsOrLat,
}

impl Ttl {
    /// Whether rows never expire.
    #[must_use]
    pub fn is_forever(&self) -> bool {
        match self.kind {
            TtlKind::Absolute => self.minutes == 0,
            TtlKind::Latest => self.rows == 0,
            TtlKind::AbsAndLat => self.minutes == 0 || self.rows == 0,
            TtlKind::AbsOrLat => self.minutes == 0 && self.rows == 0,
        }
    }
}

/// A version of a table's row format. Adding a column creates a new version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SchemaVersion {
    /// The version number that each row carries in its header.
    pub id: u8,
    /// The number of columns in rows of this version.
    pub columns: usize,
}
