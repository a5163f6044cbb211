//! Row commands: `put`, `get`, `scan`, `count`, `agg`, `delete`, `preview`. Requests go directly to the tablet that
//! leads the partition.

mod agg;
mod count;
pub(super) mod delete;
mod get;
mod preview;
mod put;
mod scan;
mod watch;

pub(super) use agg::agg;
pub(super) use count::count;
pub(super) use delete::delete;
pub(super) use get::get;
pub(super) use preview::{Limits as PreviewLimits, preview};
pub(super) use put::put;
pub(super) use scan::scan;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use stela_client::{ReadFrom, TableHandle};
use stela_types::code::{Code, Refusal};
use stela_types::row::{RowError, Value};

use super::{NO_DATABASE_HINT, Session};
use crate::print::{Answer, Cell, Table};

/// How long to wait for a nameserver before falling back to a cached table handle.
const TABLE_REFRESH_TIMEOUT: Duration = Duration::from_millis(50);

/// Opens the table `name` of the selected database. A cached table stays usable while no nameserver responds.
///
/// `verb` and `word` are only for the error message: the command, and the argument as typed, such as `table_name=t1`.
async fn open(
    session: &Session,
    verb: &str,
    word: &str,
    name: &str,
) -> Result<Arc<TableHandle>, Answer> {
    let id = (session.db(), name.to_owned());
    let cached = session.tables.lock().get(&id).cloned();
    let lookup = session.client.table(&id.0, name);
    let refresh_timeout = session.client.extend_timeout(TABLE_REFRESH_TIMEOUT);

    let result = match cached {
        None => lookup.await,
        Some(cached) => match tokio::time::timeout(refresh_timeout, lookup).await {
            Ok(Err(e)) if matches!(e.code, Code::RpcFailed | Code::NotLeader | Code::Busy) => {
                Ok(cached)
            }
            Ok(result) => result,
            Err(_) => Ok(cached),
        },
    };

    match result {
        Ok(table) => {
            session.tables.lock().insert(id, table.clone());
            Ok(table)
        }
        Err(e) if matches!(e.code, Code::TableNotFound | Code::DatabaseNotFound) => {
            let answer = Answer::failed(format!("{verb} failed! table {word} does not exist"));
            Err(if id.0.is_empty() { answer.because(NO_DATABASE_HINT) } else { answer })
        }
        Err(e) => Err(Answer::refused("failed to get table info. error msg: ", &e)),
    }
}

/// Runs `get` or `scan` as a watch. Returns `None` if `--watch` is not among the arguments.
async fn watch_if_requested(session: &Session, args: &[&str]) -> Option<Answer> {
    let (args, filters) = split_filters(args);
    Some(match watch::WatchArgs::read(&args)? {
        Ok(request) => watch::watch(session, request, filters).await,
        Err(text) => Answer::failed(text),
    })
}

/// Splits the arguments into the ordinary ones and the `--where=..` filters. A bare `where=..` also counts as a filter
/// in positions where it cannot be a table or a key.
fn split_filters<'a>(args: &[&'a str]) -> (Vec<&'a str>, Vec<&'a str>) {
    let by_name = args.first().is_some_and(|word| word.starts_with("table_name="));
    let mut others = Vec::new();
    let mut filters = Vec::new();

    let mut words = args.iter();
    while let Some(word) = words.next() {
        let has_table_and_key = others.len() >= 2;
        if *word == "--where" && has_table_and_key {
            filters.push(words.next().copied().unwrap_or_default());
            continue;
        }

        let bare = word.strip_prefix("where=").filter(|_| by_name || has_table_and_key);
        match word.strip_prefix("--where=").or(bare) {
            Some(condition) => filters.push(condition),
            None => others.push(*word),
        }
    }
    (others, filters)
}

/// Returns an error if a command that does not support filters was given one. Such commands ignore unknown arguments,
/// so the filter would be dropped silently.
fn reject_filter(command: &str, args: &[&str]) -> Option<Answer> {
    let (_, filters) = split_filters(args);
    if filters.is_empty() {
        return None;
    }
    Some(Answer::failed(format!("{command} takes no condition: scan, count, agg and --watch do")))
}

/// Returns the number of the index with this name, or of the default index.
fn index_of(table: &TableHandle, name: Option<&str>) -> Result<u32, Refusal> {
    match name {
        None => Ok(table.first_index()),
        Some(name) => table
            .schema()
            .index(name)
            .and_then(|position| u32::try_from(position).ok())
            .ok_or_else(|| Code::IndexNotFound.into()),
    }
}

/// Rejects OpenMLDB's argument `ts_name`, unless it names the time column of the index.
fn check_ts_name(table: &TableHandle, index: u32, ts_name: Option<&str>) -> Result<(), Refusal> {
    let index = &table.schema().indexes[index as usize];
    match ts_name {
        Some(name) if index.ts.as_deref() != Some(name) => {
            let text = format!(
                "{name} is not the time column of index {}: name an index that has it",
                index.name
            );
            Err(Refusal::new(Code::InvalidParameter, text))
        }
        _ => Ok(()),
    }
}

/// Converts a key argument to its stored form. Both null and the string `-` are displayed as `-`, so `-` means null if
/// any row has a null key there, and the string otherwise.
async fn stored_key(
    session: &Session,
    table: &TableHandle,
    index: u32,
    word: &str,
) -> Result<Bytes, Refusal> {
    let key = table.normalize_key(index, word)?;
    let definition = table.schema().indexes.get(index as usize);

    // The empty key is stored escaped.
    if let Some(definition) = definition.filter(|index| word.is_empty() && index.columns.len() == 1)
    {
        return Ok(table.schema().key_of(definition, &[Some(word)]).0);
    }

    // `key` reads each `-` as null. If the string `-` is stored differently, the existing rows decide between the two.
    let Some(literal_key) = definition.and_then(|index| index.with_dashes(&key)) else {
        return Ok(key);
    };
    let null_rows = session.client.count(table, index, &key, None, ReadFrom::Leader).await?;
    Ok(if null_rows > 0 { key } else { literal_key })
}

/// Returns the key's partition if it has no known leader, so that an error message can name it.
fn leaderless_partition(table: &TableHandle, key: &[u8]) -> Option<u32> {
    let pid = table.partition_of(key);
    table.leader(pid).is_none().then_some(pid)
}

/// Returns the answer to a failed read. `verb` and `prefix` give the command's wording.
fn read_failed(
    table: &TableHandle,
    key: &str,
    verb: &str,
    prefix: &str,
    refusal: &Refusal,
) -> Answer {
    match leaderless_partition(table, key.as_bytes()) {
        Some(pid) => Answer::failed(format!(
            "failed to {verb}. error msg: cannot find healthy endpoint. pid is {pid}"
        ))
        .because(&refusal.text),
        None => Answer::refused(prefix, refusal),
    }
}

/// Decodes a stored row of a table with a schema into cells.
fn cells(table: &TableHandle, value: &[u8]) -> Result<Vec<Cell>, RowError> {
    Ok(table.decode(value)?.into_iter().map(cell).collect())
}

fn cell(value: Value) -> Cell {
    match &value {
        Value::Null => Cell::none(),
        Value::Bool(v) => Cell { text: value.text(), json: (*v).into() },
        Value::SmallInt(v) => Cell { text: value.text(), json: (*v).into() },
        Value::Int(v) => Cell { text: value.text(), json: (*v).into() },
        Value::BigInt(v) | Value::Timestamp(v) => Cell { text: value.text(), json: (*v).into() },
        Value::Float(v) => Cell::decimal(value.text(), f64::from(*v)),
        Value::Double(v) => Cell::decimal(value.text(), *v),
        Value::Varchar(v) => Cell { text: v.clone(), json: v.as_str().into() },
        Value::Date(_) => Cell::text(value.text()),
    }
}

/// Formats rows with their keys and times as a table. If the table has a schema, the key is among its columns, and so
/// is the time if an index uses a time column.
fn rows_answer<K: AsRef<[u8]>>(
    table: &TableHandle,
    rows: impl IntoIterator<Item = (K, u64, Bytes)>,
) -> Result<Answer, Refusal> {
    let has_schema = table.schema().has_schema();
    let with_time = table.schema().time_from_request();
    let mut columns = vec!["#"];
    if has_schema {
        columns.extend(with_time.then_some("ts"));
        columns.extend(column_names(table));
    } else {
        columns.extend(["key", "ts", "data"]);
    }

    let mut output = Table::new(&columns);
    for (number, (key, ts, value)) in (1u64..).zip(rows) {
        let mut row = vec![Cell::number(number)];
        if has_schema {
            row.extend(with_time.then(|| Cell::number(ts)));
            row.extend(
                cells(table, &value).map_err(|e| Refusal::new(Code::Malformed, e.to_string()))?,
            );
        } else {
            row.extend([
                Cell::text(String::from_utf8_lossy(key.as_ref())),
                Cell::number(ts),
                Cell::text(String::from_utf8_lossy(&value)),
            ]);
        }
        output.push(row);
    }
    Ok(Answer::table(output))
}

/// Returns the names of a table's columns.
fn column_names(table: &TableHandle) -> impl Iterator<Item = &str> {
    table.schema().columns.iter().map(|column| column.name.as_str())
}
