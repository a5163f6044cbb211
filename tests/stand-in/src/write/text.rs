//! Formats `table_meta.txt`.

use std::fmt::Write;

use stela_openmldb::survey::Table;
use stela_openmldb::survey::{DataType, SchemaVersion, TtlKind};

/// Returns the table definition that a replica of a partition stores.
pub(super) fn meta(table: &Table, pid: u32) -> String {
    let mut text = format!(
        "tid: {}\nname: {}\npid: {pid}\nmode: kTableLeader\nterm: 1\n",
        table.tid,
        quoted(&table.name)
    );
    let compressed = if table.compressed { "kSnappy" } else { "kNoCompress" };
    text += &format!("compress_type: {compressed}\n");

    text += &columns(table);
    text += &indexes(table);
    text += &format!("db: {}\n", quoted(&table.db));
    for SchemaVersion { id, columns: count } in &table.versions {
        text += &format!("schema_versions {{\n  id: {id}\n  field_count: {count}\n}}\n");
    }

    text += &partitions(table);
    text + "storage_mode: kMemory\nbase_table_tid: 0\n"
}

/// Formats the original and the added columns.
fn columns(table: &Table) -> String {
    let mut text = String::new();
    for (i, column) in table.columns.iter().enumerate() {
        let field = if i < table.first_columns { "column_desc" } else { "added_column_desc" };
        let kind = match &column.kind {
            DataType::Bool => "kBool",
            DataType::SmallInt => "kSmallInt",
            DataType::Int => "kInt",
            DataType::BigInt => "kBigInt",
            DataType::Float => "kFloat",
            DataType::Double => "kDouble",
            DataType::Date => "kDate",
            DataType::Timestamp => "kTimestamp",
            DataType::Text => "kString",
            DataType::Other(kind) => kind,
        };

        let name = quoted(&column.name);
        let not_null = column.not_null;
        text += &format!(
            "{field} {{\n  name: {name}\n  data_type: {kind}\n  not_null: {not_null}\n}}\n"
        );
    }
    text
}

/// Formats the indexes with their TTLs.
fn indexes(table: &Table) -> String {
    let mut text = String::new();
    for index in &table.indexes {
        text += &format!("column_key {{\n  index_name: {}\n", quoted(&index.name));
        for column in &index.columns {
            text += &format!("  col_name: {}\n", quoted(column));
        }
        if let Some(column) = &index.time {
            text += &format!("  ts_name: {}\n", quoted(column));
        }

        let kind = match index.ttl.kind {
            TtlKind::Absolute => "kAbsoluteTime",
            TtlKind::Latest => "kLatestTime",
            TtlKind::AbsAndLat => "kAbsAndLat",
            TtlKind::AbsOrLat => "kAbsOrLat",
        };
        let minutes = index.ttl.minutes;
        let rows = index.ttl.rows;
        text += &format!("  flag: {}\n", u32::from(index.dropped));
        text += &format!(
            "  ttl {{\n    ttl_type: {kind}\n    abs_ttl: {minutes}\n    lat_ttl: {rows}\n  }}\n}}\n"
        );
    }
    text
}

/// Formats the partitions, each of which is led by its first replica.
fn partitions(table: &Table) -> String {
    let mut text = String::new();
    for pid in 0..table.partitions {
        text += &format!("table_partition {{\n  pid: {pid}\n");
        for i in 0..table.replicas {
            text += &format!(
                "  partition_meta {{\n    endpoint: \"tablet{i}:10921\"\n    is_leader: {}\n  }}\n",
                i == 0
            );
        }
        text += "}\n";
    }
    text
}

fn quoted(text: &str) -> String {
    let mut quoted = String::from("\"");
    for byte in text.bytes() {
        match byte {
            b'"' | b'\\' => quoted.extend(['\\', byte.into()]),
            b' '..=b'~' => quoted.push(byte.into()),
            _ => write!(quoted, "\\{byte:03o}").expect("writing to a String cannot fail"),
        }
    }
    quoted + "\""
}
