//! `put`: writes one row.

use bytes::Bytes;
use stela_client::{Row, TableHandle};
use stela_common::clock::wall_ms;
use stela_types::row::{RowError, Value};

use super::super::Session;
use super::{leaderless_partition, open};
use crate::print::Answer;
use crate::shell::unsigned;

const USAGE: &str =
    "put format error. eg: put table_name pk ts value | put table_name [ts] field1 field2 ...";
const SCHEMA_MISMATCH: &str = "put format error! input value does not match the schema";

pub(crate) async fn put(session: &Session, args: &[&str]) -> Answer {
    let [name, values @ ..] = args else { return Answer::failed(USAGE) };
    if values.is_empty() {
        return Answer::failed(USAGE);
    }
    let table = match open(session, "put", name, name).await {
        Ok(table) => table,
        Err(answer) => return answer,
    };

    let row = if table.schema().has_schema() {
        with_schema(&table, values)
    } else {
        without_schema(&table, values)
    };
    let (row, values) = match row {
        Ok(row) => row,
        Err(answer) => return answer,
    };
    if let Err(e) = table.schema().check_time_units(&values) {
        return Answer::failed("Encode data error").because(e.text);
    }

    // The put consumes the row, so what the answer needs is taken from it first.
    let expired = table.schema().expired(&values, row.time, wall_ms());
    let time = row.time;
    let key = row.dimensions.first().map(|(_, key)| key.clone()).unwrap_or_default();

    match session.client.put(&table, vec![row]).await {
        Ok(_) if expired => Answer::done("Put ok").because(
            "the row is older than the table's TTL, and cannot be read: a time is in milliseconds since 1970",
        ),
        Ok(_) => Answer::done("Put ok"),
        Err(error) => failed(&table, &key, time, &error.to_string()),
    }
}

/// Parses `pk ts value`.
fn without_schema(table: &TableHandle, values: &[&str]) -> Result<(Row, Vec<Value>), Answer> {
    let [key, time, value] = values else {
        // More than three words probably mean a value with spaces, whose end must not be dropped silently.
        return Err(Answer::failed(if values.len() < 3 { USAGE } else { SCHEMA_MISMATCH }));
    };

    let time = read_time(time)?;
    let key = Bytes::copy_from_slice(key.as_bytes());
    let value = Bytes::copy_from_slice(value.as_bytes());
    Ok((table.plain(key, value, time), Vec::new()))
}

/// Parses `[ts] field1 field2 ...`. The time is present if no index takes it from a column.
fn with_schema(table: &TableHandle, values: &[&str]) -> Result<(Row, Vec<Value>), Answer> {
    let (time, values) = match values {
        [time, values @ ..] if table.schema().time_from_request() => (read_time(time)?, values),
        values => (wall_ms(), values),
    };
    let columns = &table.schema().columns;
    if values.len() != columns.len() {
        return Err(Answer::failed(SCHEMA_MISMATCH));
    }

    let encode = |e: RowError| Answer::failed("Encode data error").because(e.to_string());
    let mut cells = columns.iter().zip(values);
    if let Some((column, text)) = cells.find(|(column, text)| Value::would_round(text, column)) {
        let reason =
            format!("column {} would round {text}: a bigint keeps its digits", column.name);
        return Err(Answer::failed("Encode data error").because(reason));
    }

    let values: Vec<Value> = columns
        .iter()
        .zip(values)
        .map(|(column, text)| Value::parse(text, column))
        .collect::<Result<_, _>>()
        .map_err(encode)?;
    Ok((table.row(&values, time).map_err(encode)?, values))
}

fn read_time(text: &str) -> Result<u64, Answer> {
    unsigned(text)
        .ok_or_else(|| Answer::failed(format!("Invalid args. ts {text} should be unsigned int")))
}

fn failed(table: &TableHandle, key: &[u8], time: u64, cause: &str) -> Answer {
    let tid = table.tid();
    let pid = table.partition_of(key);

    let text = match leaderless_partition(table, key) {
        Some(pid) => format!("put error. cannot find healthy endpoint. pid is {pid}"),
        None => {
            let endpoint = table.leader(pid).unwrap_or_default();
            // OpenMLDB's message also has the trailing space.
            format!("put failed. tid {tid} pid {pid} endpoint {endpoint} ts {time} ")
        }
    };
    Answer::failed(text).because(cause)
}
