//! Parses `table_meta.txt`, the table definition stored with each replica.
//!
//! * The file has no checksum. Corruption shows up as a field name that resembles a known one, as a contradiction, or
//!   as a difference from other replicas.

use std::io;
use std::num::TryFromIntError;

use crate::schema::{Column, DataType, Index, SchemaVersion, Ttl, TtlKind};
use crate::text::{Message, TextError};

/// The field names that are used, and valid names that could be mistaken for corrupted ones.
const KNOWN_FIELDS: [&str; 33] = [
    "tid",
    "pid",
    "db",
    "name",
    "mode",
    "term",
    "compress_type",
    "storage_mode",
    "column_desc",
    "added_column_desc",
    "schema_versions",
    "column_key",
    "table_partition",
    "base_table_tid",
    "schema",
    "format_version",
    "ttl",
    "ttl_type",
    "ttl_desc",
    "abs_ttl",
    "lat_ttl",
    "data_type",
    "type",
    "not_null",
    "id",
    "field_count",
    "index_name",
    "col_name",
    "ts_name",
    "flag",
    "partition_meta",
    "replicas",
    "seg_cnt",
];

/// An error in reading `table_meta.txt`.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MetaError {
    #[error("it is missing")]
    Missing,
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Text(#[from] TextError),
    #[error("it has neither columns nor partitions, so it is probably truncated")]
    Truncated,
    #[error(transparent)]
    TooManyPartitions(TryFromIntError),
    #[error("a column has no name")]
    UnnamedColumn,
    #[error("`{0}` is not a valid compress_type")]
    InvalidCompressType(String),
    #[error("`not_null: {0}` is neither true nor false")]
    InvalidNotNull(String),
    #[error("`{0}` is not a valid ttl_type")]
    InvalidTtlType(String),
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct TableMeta {
    pub(crate) tid: u32,
    pub(crate) pid: u32,
    pub(crate) db: String,
    pub(crate) name: String,
    pub(crate) columns: Vec<Column>,
    /// The names of the columns that have a default value.
    pub(crate) defaults: Vec<String>,
    /// The number of columns with which the table was created. Added columns follow them.
    pub(crate) first_columns: usize,
    pub(crate) versions: Vec<SchemaVersion>,
    pub(crate) indexes: Vec<Index>,
    pub(crate) compressed: bool,
    pub(crate) partitions: u32,
    pub(crate) replicas: u32,
    /// Whether the rows are derived from those of another table.
    pub(crate) derived: bool,
    pub(crate) unsupported: Option<String>,
    /// Signs that the file is corrupt.
    pub(crate) corruption_signs: Vec<String>,
}

impl TableMeta {
    pub(crate) fn parse(text: &[u8]) -> Result<Self, MetaError> {
        let message = Message::parse(text)?;

        let mut columns = Vec::new();
        for column in message.messages("column_desc") {
            columns.push(parse_column(column)?);
        }
        let first_columns = columns.len();
        for column in message.messages("added_column_desc") {
            // Added columns are null in earlier rows, whatever their declaration says.
            columns.push(Column { not_null: false, ..parse_column(column)? });
        }

        let mut versions = Vec::new();
        for version in message.messages("schema_versions") {
            versions.push(SchemaVersion {
                id: version.number("id")?,
                columns: version.number("field_count")?,
            });
        }

        let mut indexes = parse_indexes(&message)?;
        if columns.is_empty() {
            indexes.push(schemaless_index(&message)?);
        }

        // Even a table without a schema lists its partitions.
        let partitions: Vec<_> = message.messages("table_partition").collect();
        if columns.is_empty() && partitions.is_empty() {
            return Err(MetaError::Truncated);
        }
        let replicas =
            partitions.iter().map(|partition| partition.messages("partition_meta").count()).max();

        let mut meta = Self {
            tid: message.number("tid")?,
            pid: message.number("pid")?,
            db: message.text("db").unwrap_or_default(),
            name: message.text("name").unwrap_or_default(),
            columns,
            defaults: message
                .messages("column_desc")
                .chain(message.messages("added_column_desc"))
                .filter(|column| column.text("default_value").is_some())
                .filter_map(|column| column.text("name"))
                .collect(),
            first_columns,
            versions,
            indexes,
            compressed: match message.word("compress_type") {
                None | Some("kNoCompress") => false,
                Some("kSnappy") => true,
                Some(other) => return Err(MetaError::InvalidCompressType(other.into())),
            },
            partitions: u32::try_from(partitions.len()).map_err(MetaError::TooManyPartitions)?,
            replicas: replicas.unwrap_or(0).try_into().unwrap_or(u32::MAX),
            derived: message.number::<u32>("base_table_tid")? != 0,
            unsupported: None,
            corruption_signs: find_corrupt_names(&message),
        };
        meta.unsupported = meta.unsupported_reason(&message);
        Ok(meta)
    }

    /// Returns the reason why the table's rows cannot be read, if any.
    fn unsupported_reason(&self, message: &Message) -> Option<String> {
        if let Some(mode) = message.word("storage_mode").filter(|mode| *mode != "kMemory") {
            return Some(format!("it is kept on disk by RocksDB ({mode})"));
        }

        let has_old_schema = message.text("schema").is_some_and(|schema| !schema.is_empty());
        let is_schemaless = self.columns.is_empty();
        if has_old_schema && (is_schemaless || message.number::<u32>("format_version") == Ok(0)) {
            return Some("its rows have the format of releases before 0.1.5".into());
        }
        if is_schemaless {
            return None;
        }

        for column in &self.columns {
            if let DataType::Other(kind) = &column.kind {
                return Some(format!("column `{}` has the type `{kind}`", column.name));
            }
        }

        for (index, message) in self.indexes.iter().zip(message.messages("column_key")) {
            if let Some(kind) = message.word("type").filter(|kind| *kind != "kCovering") {
                return Some(format!("index `{}` has the type `{kind}`", index.name));
            }
            let mut columns = index.columns.iter().chain(&index.time);
            if let Some(name) =
                columns.find(|name| !self.columns.iter().any(|column| column.name == **name))
            {
                return Some(format!(
                    "index `{}` names a column `{name}` that is missing",
                    index.name
                ));
            }
        }

        match self.indexes.first() {
            None => Some("it has no index".into()),
            Some(first) if first.dropped => Some("its first index is dropped".into()),
            Some(_) => None,
        }
    }
}

fn parse_column(message: &Message) -> Result<Column, MetaError> {
    let kind = message.word("data_type").map(str::to_owned);
    let kind = kind.or_else(|| message.text("type")).unwrap_or_else(|| "none".into());

    Ok(Column {
        name: message.text("name").ok_or(MetaError::UnnamedColumn)?,
        kind: match kind.as_str() {
            "kBool" | "bool" => DataType::Bool,
            "kSmallInt" | "int16" => DataType::SmallInt,
            "kInt" | "int32" => DataType::Int,
            "kBigInt" | "int64" => DataType::BigInt,
            "kFloat" | "float" => DataType::Float,
            "kDouble" | "double" => DataType::Double,
            "kDate" | "date" => DataType::Date,
            "kTimestamp" | "timestamp" => DataType::Timestamp,
            "kVarchar" | "kString" | "string" => DataType::Text,
            _ => DataType::Other(kind),
        },
        not_null: match message.word("not_null") {
            None | Some("false") => false,
            Some("true") => true,
            Some(other) => return Err(MetaError::InvalidNotNull(other.into())),
        },
    })
}

/// Parses the indexes of a table.
///
/// In old releases, an index may have several time columns. The extra ones become indexes at the end, so that the
/// existing index numbers stay unchanged.
fn parse_indexes(table: &Message) -> Result<Vec<Index>, MetaError> {
    let mut indexes = Vec::new();
    let mut extra_indexes = Vec::new();
    for key in table.messages("column_key") {
        let index = parse_index(key, table)?;
        extra_indexes.extend(time_columns(key).skip(1).map(|time| Index {
            name: format!("{}_{time}", index.name),
            time: Some(time),
            ..index.clone()
        }));
        indexes.push(index);
    }

    indexes.append(&mut extra_indexes);
    Ok(indexes)
}

fn parse_index(message: &Message, table: &Message) -> Result<Index, MetaError> {
    let ttl = message.messages("ttl").last();
    Ok(Index {
        name: message.text("index_name").unwrap_or_default(),
        columns: message.texts("col_name").collect(),
        time: time_columns(message).next(),
        ttl: ttl.map_or_else(|| parse_table_ttl(table), parse_ttl)?,
        dropped: message.number::<u32>("flag")? != 0,
    })
}

fn time_columns(index: &Message) -> impl Iterator<Item = String> {
    index.texts("ts_name").filter(|name| !name.is_empty())
}

fn parse_ttl(message: &Message) -> Result<Ttl, MetaError> {
    Ok(Ttl {
        kind: ttl_kind(message)?,
        minutes: message.number("abs_ttl")?,
        rows: message.number("lat_ttl")?,
    })
}

fn ttl_kind(message: &Message) -> Result<TtlKind, MetaError> {
    match message.word("ttl_type") {
        None | Some("kAbsoluteTime") => Ok(TtlKind::Absolute),
        Some("kLatestTime") => Ok(TtlKind::Latest),
        Some("kAbsAndLat") => Ok(TtlKind::AbsAndLat),
        Some("kAbsOrLat") => Ok(TtlKind::AbsOrLat),
        Some(other) => Err(MetaError::InvalidTtlType(other.into())),
    }
}

/// Parses the table-level TTL of old releases.
fn parse_table_ttl(message: &Message) -> Result<Ttl, MetaError> {
    if let Some(ttl) = message.messages("ttl_desc").last() {
        return parse_ttl(ttl);
    }

    // The single `ttl` number counts rows for `Latest`, and minutes for every other kind.
    let kind = ttl_kind(message)?;
    let limit = message.number("ttl")?;
    let rows = if kind == TtlKind::Latest { limit } else { 0 };
    Ok(Ttl { kind, minutes: limit - rows, rows })
}

/// Returns the single index of a table without a schema.
fn schemaless_index(message: &Message) -> Result<Index, MetaError> {
    let ttl = parse_table_ttl(message)?;
    Ok(Index { name: "key".into(), columns: Vec::new(), time: None, ttl, dropped: false })
}

/// Whether two names have the same length and differ in at most one byte.
pub(crate) fn is_near_match(name: &str, other: &str) -> bool {
    name.len() == other.len()
        && name.bytes().zip(other.bytes()).filter(|(a, b)| a != b).count() <= 1
}

/// Reports field names that differ from a known one in a single byte.
fn find_corrupt_names(message: &Message) -> Vec<String> {
    let mut signs = Vec::new();
    let mut messages = vec![message];
    while let Some(message) = messages.pop() {
        for name in message.names().filter(|name| !KNOWN_FIELDS.contains(name)) {
            if let Some(field) = KNOWN_FIELDS.iter().find(|field| is_near_match(field, name)) {
                signs.push(format!("its table_meta.txt is corrupt: `{field}` became `{name}`"));
            }
        }

        let nested_fields = [
            "column_desc",
            "added_column_desc",
            "column_key",
            "schema_versions",
            "table_partition",
            "ttl",
        ];
        messages.extend(nested_fields.iter().flat_map(|name| message.messages(name)));
    }
    signs
}
