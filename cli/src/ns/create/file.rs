//! Reads a table definition from a file: OpenMLDB's `TableInfo` in protobuf's text format.
//!
//! ```text
//! name: "t1"  partition_num: 8  replica_num: 3
//! column_desc { name: "card" data_type: kString }
//! column_desc { name: "at" data_type: kTimestamp not_null: true }
//! replace: "time"
//! column_key { index_name: "card" col_name: "card" ts_name: "at" ttl { ttl_type: kAbsoluteTime abs_ttl: 10 } }
//! ```

use std::path::Path;

use anyhow::{Result, anyhow, bail};
use stela_common::fs;
use stela_openmldb::text::{Message, Value};
use stela_types::defaults::DEFAULT_REPLICAS;
use stela_types::defaults::{self, Unspecified};
use stela_types::options::TableOption;
use stela_types::schema::{Column, ColumnType, Index, Replace, Table, Ttl, TtlKind};

/// OpenMLDB's defaults.
const DEFAULT_PARTITIONS: u32 = 8;
/// The height limit of OpenMLDB's skip lists. Stela has no skip lists, but rejects the same files.
const MAX_SKIPLIST_HEIGHT: u64 = 12;

/// Reads a definition, and removes the settings that it specifies from `unspecified`.
pub(super) fn read(path: &str, unspecified: &mut Unspecified) -> Result<Table> {
    let text =
        fs::read_to_string(Path::new(path)).map_err(|_| anyhow!("can not open file {path}"))?;
    // Editors on Windows begin a file with a byte-order mark.
    let message =
        Message::parse_shell_file(text.trim_start_matches('\u{feff}')).ok_or_else(malformed)?;

    let table = build(&message)?;
    check(&table)?;
    remove_specified(&message, unspecified);
    Ok(table)
}

fn remove_specified(message: &Message, unspecified: &mut Unspecified) {
    for (name, value) in message {
        match (name.as_str(), value) {
            ("partition_num", _) => unspecified.remove(defaults::PARTITIONS),
            ("replica_num", _) => unspecified.remove(defaults::REPLICAS),
            ("ttl" | "ttl_desc" | "ttl_type", _) => unspecified.remove(defaults::TTL),
            ("column_key", Value::Message(index)) => remove_specified(index, unspecified),
            (option, _) => unspecified.remove(option),
        }
    }
}

fn malformed() -> anyhow::Error {
    anyhow!("table meta file format error")
}

fn build(message: &Message) -> Result<Table> {
    let mut table =
        Table { indexes: vec![], ..Table::new("", DEFAULT_PARTITIONS, DEFAULT_REPLICAS) };

    // Older files have a single TTL for the whole table, with its limit as a plain number.
    let mut table_ttl = None;
    let mut limit = None;
    let mut kind = TtlKind::Absolute;
    let mut has_own_ttl = Vec::new();

    for (name, value) in message {
        match (name.as_str(), value) {
            ("name", Value::Word(word)) => table.name.clone_from(word),
            ("partition_num", Value::Word(word)) => table.partition_num = number(word)?,
            ("replica_num", Value::Word(word)) => table.replica_num = number(word)?,
            ("key_entry_max_height", Value::Word(word)) => check_skiplist_height(number(word)?)?,
            ("column_desc" | "column_desc_v1", Value::Message(message)) => {
                table.columns.push(column(message)?)
            }
            ("column_key", Value::Message(message)) => {
                table.indexes.push(index(message)?);
                has_own_ttl.push(message.iter().any(|(field, _)| field == "ttl"));
            }
            ("ttl" | "ttl_desc", Value::Message(message)) => table_ttl = Some(ttl(message)?),
            ("ttl", Value::Word(word)) => limit = Some(number(word)?),
            ("ttl_type", Value::Word(word)) => kind = ttl_kind(word)?,
            // This field is a Stela extension.
            ("replace", Value::Word(word)) => {
                table.options.replace = Replace::parse(word).ok_or_else(malformed)?;
            }
            // These fields are Stela extensions too.
            (_, Value::Word(word)) if is_file_option(name) => table.options.set(name, word)?,
            // These fields are ignored. The database comes from the session.
            ("seg_cnt" | "compress_type" | "storage_mode" | "format_version" | "db", _) => {}
            _ => return Err(malformed()),
        }
    }

    // A table without a schema has one implicit index.
    if table.columns.is_empty() && table.indexes.is_empty() {
        table.indexes.push(Index::new(Table::KEY, &[]));
        has_own_ttl.push(false);
    }

    // The TTL of the table applies to the indexes that have none of their own.
    if table_ttl.is_none()
        && let Some(limit) = limit
    {
        table_ttl = Some(ttl_from_limit(kind, limit)?);
    }
    if let Some(ttl) = table_ttl {
        for (index, has_own_ttl) in table.indexes.iter_mut().zip(has_own_ttl) {
            if !has_own_ttl {
                index.ttl = ttl;
            }
        }
    }
    Ok(table)
}

fn check_skiplist_height(height: u64) -> Result<()> {
    if height == 0 {
        bail!("Fail to create table. key_entry_max_height must be greater than 0");
    }
    if height > MAX_SKIPLIST_HEIGHT {
        let text = "is greater than the max heght";
        bail!("Fail to create table. key_entry_max_height {height} {text} {MAX_SKIPLIST_HEIGHT}");
    }
    Ok(())
}

/// Builds a TTL from the plain number of an older file, which cannot express the kinds with two limits.
fn ttl_from_limit(kind: TtlKind, limit: u64) -> Result<Ttl> {
    match kind {
        TtlKind::Absolute => Ok(Ttl { kind, abs: limit, lat: 0 }),
        TtlKind::Latest => Ok(Ttl { kind, abs: 0, lat: limit }),
        TtlKind::AbsAndLat | TtlKind::AbsOrLat => Err(malformed()),
    }
}

/// Returns whether a file can set the table option `name`. The options of the first release have no field in files.
fn is_file_option(name: &str) -> bool {
    TableOption::named(name).is_some_and(|option| !option.level.is_first())
}

fn number<N: std::str::FromStr>(word: &str) -> Result<N> {
    crate::shell::unsigned(word).ok_or_else(malformed)
}

fn column(message: &Message) -> Result<Column> {
    let mut name = String::new();
    let mut kind = None;
    let mut not_null = false;

    for (field, value) in message {
        match (field.as_str(), value) {
            ("name", Value::Word(word)) => name.clone_from(word),
            ("data_type" | "type", Value::Word(word)) => {
                // An enum name such as `kString` becomes the type name `string`.
                let plain =
                    word.strip_prefix('k').map_or_else(|| word.clone(), str::to_ascii_lowercase);
                kind = Some(
                    ColumnType::parse(&plain).ok_or_else(|| anyhow!("type {word} is invalid"))?,
                );
            }
            ("not_null", Value::Word(word)) => not_null = word == "true",
            // Older files of OpenMLDB mark key columns here. `column_key` is more precise.
            ("add_ts_idx" | "is_ts_col" | "is_constant", _) => {}
            _ => return Err(malformed()),
        }
    }

    Ok(Column { name, kind: kind.ok_or_else(malformed)?, not_null })
}

fn index(message: &Message) -> Result<Index> {
    let mut parsed = Index::new("", &[]);
    for (field, value) in message {
        match (field.as_str(), value) {
            ("index_name", Value::Word(word)) => parsed.name.clone_from(word),
            ("col_name", Value::Word(word)) => parsed.columns.push(word.clone()),
            ("ts_name", Value::Word(word)) => parsed.ts = Some(word.clone()),
            ("time_unit", Value::Word(word)) => parsed.time_unit = Some(word.parse()?),
            ("ttl", Value::Message(message)) => parsed.ttl = ttl(message)?,
            ("flag" | "type", _) => {}
            _ => return Err(malformed()),
        }
    }

    // An index without `col_name` uses the column of its own name.
    if parsed.columns.is_empty() && !parsed.name.is_empty() {
        parsed.columns.push(parsed.name.clone());
    }
    Ok(parsed)
}

fn ttl(message: &Message) -> Result<Ttl> {
    let mut parsed = Ttl::default();
    for (field, value) in message {
        let Value::Word(word) = value else { return Err(malformed()) };
        match field.as_str() {
            "ttl_type" => parsed.kind = ttl_kind(word)?,
            "abs_ttl" => parsed.abs = number(word)?,
            "lat_ttl" => parsed.lat = number(word)?,
            _ => return Err(malformed()),
        }
    }
    Ok(parsed)
}

fn ttl_kind(word: &str) -> Result<TtlKind> {
    Ok(match word {
        "kAbsoluteTime" => TtlKind::Absolute,
        "kLatestTime" => TtlKind::Latest,
        "kAbsAndLat" => TtlKind::AbsAndLat,
        "kAbsOrLat" => TtlKind::AbsOrLat,
        _ => return Err(malformed()),
    })
}

/// Runs checks that the catalog also runs, in order to report them with OpenMLDB's messages for files.
fn check(table: &Table) -> Result<()> {
    for (i, index) in table.indexes.iter().enumerate() {
        let is_same = |other: &Index| other.columns == index.columns && other.ts == index.ts;
        if table.has_schema() && table.indexes[..i].iter().any(is_same) {
            bail!("duplicate column_key");
        }
    }
    Ok(table.validate()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_text(text: &str) -> Result<Table, String> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("meta");
        fs::write(&path, text.as_bytes()).unwrap();
        read(&path.display().to_string(), &mut Unspecified::all()).map_err(|e| e.to_string())
    }

    const COLUMNS: &str = "name: 't' column_desc { name: 'card' data_type: kString } column_desc { name: 'at' data_type: kTimestamp not_null: true } column_desc { name: 'f' type: 'float' }";

    #[test]
    fn parses_a_complete_table() {
        let keys = "column_key { index_name: 'card' ts_name: 'at' ttl { ttl_type: kAbsAndLat abs_ttl: 10 lat_ttl: 2 } } partition_num: 4";
        let table = read_text(&format!("{COLUMNS} {keys}")).unwrap();
        assert_eq!((table.partition_num, table.replica_num, table.columns.len()), (4, 3, 3));
        assert!(table.columns[1].not_null && table.columns[2].kind == ColumnType::Float);
        assert_eq!(
            (table.indexes[0].columns.join(","), table.indexes[0].ts.as_deref()),
            ("card".into(), Some("at"))
        );
        assert_eq!(table.indexes[0].ttl.to_string(), "10min&&2");
        assert!(!read_text("name: 't'").unwrap().has_schema());
        assert_eq!(read_text("name: 't' replace: 'time'").unwrap().options.replace, Replace::Time);
    }

    #[test]
    fn parses_the_zone_options() {
        let table = read_text("name: 't' min_insync_zones: 2 leader_zone: 'EU-1a'").unwrap();
        assert_eq!(
            (table.options.min_insync_zones, table.options.leader_zone.as_str()),
            (2, "EU-1a")
        );
        let error = read_text("name: 't' leader_zone: 'a b'").unwrap_err();
        assert!(error.contains("'leader_zone=a b'"), "{error}");
    }

    #[test]
    fn table_ttl_is_the_default_for_indexes() {
        let ttl = |text: &str| {
            read_text(&format!("name: 't' {text}")).unwrap().indexes[0].ttl.to_string()
        };
        assert_eq!(ttl("ttl: 144000"), "144000min");
        assert_eq!(ttl("ttl: 3 ttl_type: kLatestTime"), "3");
        assert_eq!(ttl("ttl_desc { ttl_type: kAbsOrLat abs_ttl: 10 lat_ttl: 2 }"), "10min||2");
        let own =
            "column_key { index_name: 'card' ttl { abs_ttl: 5 } } column_key { index_name: 'at' }";
        let table = read_text(&format!("{COLUMNS} {own} ttl: 7")).unwrap();
        assert_eq!([table.indexes[0].ttl.abs, table.indexes[1].ttl.abs], [5, 7]);
        assert!(read_text("name: 't' ttl: 7 ttl_type: kAbsAndLat").is_err());
    }

    #[test]
    fn rejects_invalid_files() {
        for (more, text) in [
            ("colour: 3", "table meta file format error"),
            ("replace: key", "table meta file format error"),
            ("partition_num: x", "table meta file format error"),
            ("column_key { }", "not set index_name in column_key"),
            ("column_key { index_name: 'x' }", "column :x is not member of columns"),
            ("column_key { index_name: 'f' }", "float or double column can not be index"),
            ("column_key { index_name: 'card' ts_name: 'x' }", "invalid ts_name x"),
            ("column_key { index_name: 'card' ts_name: 'card' }", "invalid ts type ts_name card"),
            (
                "column_key { index_name: 'card' } column_key { index_name: 'card' ts_name: 'at' }",
                "duplicate index_name card",
            ),
            (
                "column_key { index_name: 'card' } column_key { index_name: 'b' col_name: 'card' }",
                "duplicate column_key",
            ),
            ("", "no index"),
            (
                "key_entry_max_height: 0",
                "Fail to create table. key_entry_max_height must be greater than 0",
            ),
            (
                "key_entry_max_height: 13",
                "Fail to create table. key_entry_max_height 13 is greater than the max heght 12",
            ),
        ] {
            assert_eq!(read_text(&format!("{COLUMNS} {more}")).unwrap_err(), text, "{more}");
        }
        assert_eq!(
            read("/no/such/file", &mut Unspecified::all()).unwrap_err().to_string(),
            "can not open file /no/such/file"
        );
        assert_eq!(read_text("name").unwrap_err(), "table meta file format error");
    }

    #[test]
    fn parses_every_option_added_after_the_first_release() {
        for option in TableOption::ALL.iter().filter(|option| !option.level.is_first()) {
            let table =
                read_text(&format!("name: 't' {}: '{}'", option.name, option.example)).unwrap();
            assert_eq!(option.value(&table.options), option.example);
        }
    }
}
