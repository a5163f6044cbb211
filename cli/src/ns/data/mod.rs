//! Rows: `put`, `get`, `scan`, `count`, `agg`, `delete`, `preview`. Requests go directly to the tablet that leads the
//! partition.

mod agg;
mod count;
mod delete;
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

use super::{NO_DATABASE, Session};
use crate::print::{Answer, Cell, Table};

/// How long a nameserver is waited for if the table is known already.
const GLANCE: Duration = Duration::from_millis(50);

/// Opens a table of the selected database. `verb` is the command's name in messages, `word` the name of the table on
/// the line. Rows of a table that is known can be read and written while no nameserver answers.
async fn open(
    session: &Session,
    verb: &str,
    word: &str,
    name: &str,
) -> Result<Arc<TableHandle>, Answer> {
    let id = (session.db(), name.to_owned());
    let known = session.tables.lock().get(&id).cloned();
    let asked = session.client.table(&id.0, name);
    let found = match known {
        None => asked.await,
        Some(known) => match tokio::time::timeout(GLANCE, asked).await {
            Ok(Err(e)) if matches!(e.code, Code::RpcFailed | Code::NotLeader | Code::Busy) => {
                Ok(known)
            }
            Ok(found) => found,
            Err(_) => Ok(known),
        },
    };
    match found {
        Ok(table) => {
            session.tables.lock().insert(id, table.clone());
            Ok(table)
        }
        Err(e) if matches!(e.code, Code::TableNotFound | Code::DatabaseNotFound) => {
            let answer = Answer::failed(format!("{verb} failed! table {word} does not exist"));
            Err(if id.0.is_empty() { answer.because(NO_DATABASE) } else { answer })
        }
        Err(e) => Err(Answer::refused("failed to get table info. error msg: ", &e)),
    }
}

/// `get` and `scan` with `--watch`. `None`: the flag is not there.
async fn watched(session: &Session, args: &[&str]) -> Option<Answer> {
    let (args, conditions) = without_conditions(args);
    Some(match watch::Asked::read(&args)? {
        Ok(asked) => watch::watch(session, asked, conditions).await,
        Err(text) => Answer::failed(text),
    })
}

/// The arguments without `--where=..`, and those conditions. Where it cannot be a table or a key, `where=..` is one, too.
fn without_conditions<'a>(args: &[&'a str]) -> (Vec<&'a str>, Vec<&'a str>) {
    let by_name = args.first().is_some_and(|word| word.starts_with("table_name="));
    let (mut others, mut conditions) = (Vec::new(), Vec::new());
    let mut words = args.iter();
    while let Some(word) = words.next() {
        if *word == "--where" && others.len() >= 2 {
            conditions.push(words.next().copied().unwrap_or_default());
            continue;
        }
        let bare = word.strip_prefix("where=").filter(|_| by_name || others.len() >= 2);
        match word.strip_prefix("--where=").or(bare) {
            Some(condition) => conditions.push(condition),
            None => others.push(*word),
        }
    }
    (others, conditions)
}

/// The refusal of a command that takes no condition, if it has got one. It ignores other words that it does not know.
fn refuse_condition(command: &str, args: &[&str]) -> Option<Answer> {
    let has_one = !without_conditions(args).1.is_empty();
    has_one.then(|| {
        Answer::failed(format!("{command} takes no condition: scan, count, agg and --watch do"))
    })
}

/// The number of the index with this name, or of the default index.
fn index_of(table: &TableHandle, name: Option<&str>) -> Result<u32, Refusal> {
    match name {
        None => Ok(table.first_index()),
        Some(name) => table
            .schema()
            .index(name)
            .and_then(|at| u32::try_from(at).ok())
            .ok_or_else(|| Code::IndexNotFound.into()),
    }
}

/// The key that a word stands for: the way it is stored. Null is shown as `-`, and so is that text. So a `-` stands for the
/// text if no row has null there.
async fn key_of(
    session: &Session,
    table: &TableHandle,
    index: u32,
    word: &str,
) -> Result<Bytes, Refusal> {
    let null = table.spell_key(index, word)?;
    let definition = table.schema().indexes.get(index as usize);
    if let Some(definition) = definition.filter(|index| word.is_empty() && index.columns.len() == 1)
    {
        return Ok(table.schema().key_of(definition, &[Some(word)]).0);
    }
    let Some(text) = definition.and_then(|index| index.with_dashes(&null)) else { return Ok(null) };
    let rows = session.client.count(table, index, &null, None, ReadFrom::Leader).await?;
    Ok(if rows > 0 { null } else { text })
}

/// The partition of a key, if it has no known leader. Answers to failed requests then name it.
fn nobody_leads(table: &TableHandle, key: &[u8]) -> Option<u32> {
    let pid = table.partition_of(key);
    table.leader(pid).is_none().then_some(pid)
}

/// The answer to a failed read, with the texts of the command.
fn read_failed(
    table: &TableHandle,
    key: &str,
    verb: &str,
    words: &str,
    refusal: &Refusal,
) -> Answer {
    match nobody_leads(table, key.as_bytes()) {
        Some(pid) => Answer::failed(format!(
            "failed to {verb}. error msg: cannot find healthy endpoint. pid is {pid}"
        ))
        .because(&refusal.text),
        None => Answer::refused(words, refusal),
    }
}

/// The cells of a stored row of a table with a schema.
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

/// Rows with their keys and times, as a table. If the table has a schema, the key is among its columns, and so is the
/// time if an index uses a time column.
fn shown<K: AsRef<[u8]>>(
    table: &TableHandle,
    rows: impl IntoIterator<Item = (K, u64, Bytes)>,
) -> Result<Answer, Refusal> {
    let schema = table.schema().has_schema();
    let with_time = table.schema().time_from_request();
    let mut columns = vec!["#"];
    if schema {
        columns.extend(with_time.then_some("ts"));
        columns.extend(column_names(table));
    } else {
        columns.extend(["key", "ts", "data"]);
    }
    let mut shown = Table::new(&columns);
    for (at, (key, ts, value)) in (1u64..).zip(rows) {
        let mut row = vec![Cell::number(at)];
        if schema {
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
        shown.push(row);
    }
    Ok(Answer::table(shown))
}

/// The names of a table's columns.
fn column_names(table: &TableHandle) -> impl Iterator<Item = &str> {
    table.schema().columns.iter().map(|c| c.name.as_str())
}
