//! `agg`: runs an aggregate query.

use stela_client::{QueryText, TableHandle};
use stela_types::code::{Code, Refusal};
use stela_types::row;

use super::super::Session;
use super::{cell, index_of, open, stored_key};
use crate::print::{Answer, Cell, Table};
use crate::shell::unsigned;

const USAGE: &str =
    "agg format error. eg: agg table_name key=roof every=1h avg=celsius; see help agg";

/// The arguments after the table name.
#[derive(Default)]
struct Arguments<'a> {
    keys: Vec<&'a str>,
    index: Option<&'a str>,
    start: Option<u64>,
    end: Option<u64>,
    query: QueryText,
}

pub(crate) async fn agg(session: &Session, args: &[&str]) -> Answer {
    let [name, _, ..] = args else { return Answer::failed(USAGE) };
    let name = name.strip_prefix("table_name=").unwrap_or(name);
    let table = match open(session, "agg", name, name).await {
        Ok(table) => table,
        Err(answer) => return answer,
    };

    match run_query(session, &table, &args[1..]).await {
        Ok(table) => Answer::table(table),
        Err(e) => Answer::refused("failed to aggregate. error msg: ", &e),
    }
}

fn parse_args<'a>(words: &[&'a str]) -> Result<Arguments<'a>, Refusal> {
    let invalid = |text: String| Refusal::new(Code::InvalidParameter, text);
    let mut arguments = Arguments::default();

    for word in words {
        let (name, value) = word.split_once('=').ok_or_else(|| {
            invalid(format!(
                "'{word}' must be name=value, as in key=roof, count=true or where=\"celsius > 20\""
            ))
        })?;
        let time = || {
            unsigned(value)
                .ok_or_else(|| invalid(format!("{word} is not a valid time in ms since 1970")))
        };

        let name =
            name.strip_prefix("--").map_or_else(|| name.to_owned(), crate::spelling::internal);
        match name.as_str() {
            "key" => arguments.keys.push(value),
            "index_name" | "index" => set_once(&mut arguments.index, value, &name)?,
            "start" => set_once(&mut arguments.start, time()?, &name)?,
            "end" => set_once(&mut arguments.end, time()?, &name)?,
            name => arguments.query.set(name, value)?,
        }
    }
    Ok(arguments)
}

/// Sets an argument, unless it has been given another value.
fn set_once<T: Copy + PartialEq>(
    argument: &mut Option<T>,
    value: T,
    name: &str,
) -> Result<(), Refusal> {
    match argument.replace(value) {
        Some(earlier) if earlier != value => {
            Err(Refusal::new(Code::InvalidParameter, format!("{name} is given twice")))
        }
        _ => Ok(()),
    }
}

async fn run_query(
    session: &Session,
    table: &TableHandle,
    words: &[&str],
) -> Result<Table, Refusal> {
    let Arguments { keys, index, start, end, query } = parse_args(words)?;
    let mut stored_keys = Vec::new();
    for key in &keys {
        stored_keys.push(stored_key(session, table, index_of(table, index)?, key).await?);
    }

    let mut request = if keys.is_empty() {
        table.aggregate_all::<()>()
    } else {
        table.aggregate_keys(stored_keys)
    };
    if let Some(index) = index {
        request = request.index(index);
    }
    if let Some(start) = start {
        request = request.start(start);
    }
    if let Some(end) = end {
        request = request.end(end);
    }
    let (answer, rows) = request.with_query(query).stored().await?;

    let names = answer.columns.iter().map(|column| column.name.as_str());
    let mut output = Table::new(&["time"].into_iter().chain(names).collect::<Vec<_>>());
    for (time, bytes) in rows {
        let values = row::decode(&answer.columns, &bytes)
            .map_err(|e| Refusal::new(Code::Malformed, e.to_string()))?;
        output.push([Cell::number(time)].into_iter().chain(values.into_iter().map(cell)).collect());
    }
    Ok(output)
}
