//! Columns and indexes of a table.

/// A column.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Column {
    /// The name.
    pub name: String,
    /// The type.
    pub kind: Kind,
    /// Whether it always has a value.
    pub not_null: bool,
}

/// The type of a column.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)] // they are called as in SQL
pub enum Kind {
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
    /// A type that is not supported, as OpenMLDB calls it.
    Other(String),
}

/// An index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Index {
    /// The name.
    pub name: String,
    /// The columns of the key, in their order.
    pub columns: Vec<String>,
    /// The column with the time of a row; `None`: the time of its insertion counts.
    pub time: Option<String>,
    /// How long rows are kept.
    pub ttl: Ttl,
    /// Whether it was dropped.
    pub dropped: bool,
}

/// How long rows are kept. 0 sets no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ttl {
    /// Which limits count.
    pub kind: TtlKind,
    /// The limit for the age.
    pub minutes: u64,
    /// The limit for the number of rows with the same key.
    pub rows: u64,
}

/// Which limits of a [`Ttl`] count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TtlKind {
    /// The age.
    #[default]
    Absolute,
    /// The number.
    Latest,
    /// A row expires when it is beyond both.
    AbsAndLat,
    /// A row expires when it is beyond one of them.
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
