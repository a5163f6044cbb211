//! Commands that change a table's definition: `settable`, `setttl`, `addtablefield`, `addindex`, `deleteindex`.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use stela_proto::nameserver::SetTtl;
use stela_proto::nameserver::alter_table_request::Change;
use stela_types::code::{Code, Refusal};
use stela_types::schema::{Column, ColumnType, Index, Table, Ttl, TtlKind};
use stela_types::wire;

use super::{Session, view};
use crate::print::Answer;
use crate::shell::unsigned;
use crate::table_changes::TableChanges;

const TTL_USAGE: &str = "bad setttl format, eg settl t1 absolute 10 [index0]";
const INVALID_TTL: &str = "Invalid args ttl which should be uint64_t";
/// How long `addindex` waits for the backfill of the new index.
const BACKFILL_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) async fn settable(session: &Session, args: &[&str]) -> Answer {
    let [table, _, ..] = args else {
        return Answer::failed("Bad format. eg, settable t1 replicas=3");
    };
    let changes = match TableChanges::parse(&args[1..], None) {
        Ok(changes) => changes,
        Err(error) => return Answer::error(&error),
    };

    match changes.apply(&session.client, &session.db(), table).await {
        Ok(()) => Answer::done("Set table ok"),
        Err(e) => Answer::refused("Set table failed! ", &e),
    }
}

pub(super) async fn setttl(session: &Session, args: &[&str]) -> Answer {
    let TtlArgs { table, ttl, index } = match parse_ttl_args(args) {
        Ok(parsed) => parsed,
        Err(error) => return Answer::error(&error),
    };

    // A missing table is reported by the change itself.
    if let Ok(handle) = session.client.table(&session.db(), table).await {
        let changed = handle
            .schema()
            .live_indexes()
            .filter(|(_, candidate)| index.is_empty() || candidate.name == index);
        for (_, changed) in changed {
            if let Some(e) = unit_error(handle.check_ttl(&Index { ttl, ..changed.clone() }).await) {
                return Answer::refused("Set ttl failed! ", &e);
            }
        }
    }

    let change = Change::Ttl(SetTtl { ttl: Some(wire::ttl(&ttl)), index: index.into() });
    match session.client.admin().alter_table(session.table(table), change).await {
        Ok(_) => Answer::done(
            "Set ttl ok ! Note that, it will take effect after two garbage collection intervals (i.e. gc_interval).",
        ),
        Err(e) => Answer::refused("Set ttl failed! ", &e),
    }
}

/// Returns the error from a check of stored timestamps if it found a unit other than milliseconds. Other errors are
/// ignored, so that a definition can be changed while the rows are unreadable.
fn unit_error(checked: Result<(), Refusal>) -> Option<Refusal> {
    checked.err().filter(|e| e.code == Code::InvalidParameter)
}

/// The arguments of `setttl`.
struct TtlArgs<'a> {
    table: &'a str,
    ttl: Ttl,
    /// The name of the index, or an empty string for all indexes.
    index: &'a str,
}

fn parse_ttl_args<'a>(args: &[&'a str]) -> Result<TtlArgs<'a>> {
    let [table, word, rest @ ..] = args else { bail!(TTL_USAGE) };
    let number = |text: &str| unsigned(text).context(INVALID_TTL);
    let kind = match *word {
        "absolute" => TtlKind::Absolute,
        "latest" => TtlKind::Latest,
        "absandlat" => TtlKind::AbsAndLat,
        "absorlat" => TtlKind::AbsOrLat,
        // OpenMLDB treats any other word as `latest`, which may delete rows unintentionally.
        other => bail!("Set ttl failed! invalid ttl type {other}"),
    };

    let (ttl, rest) = match (kind, rest) {
        (TtlKind::Absolute, [abs, rest @ ..]) => (Ttl { kind, abs: number(abs)?, lat: 0 }, rest),
        (TtlKind::Latest, [lat, rest @ ..]) => (Ttl { kind, abs: 0, lat: number(lat)? }, rest),
        (TtlKind::AbsAndLat | TtlKind::AbsOrLat, [abs, lat, rest @ ..]) => {
            (Ttl { kind, abs: number(abs)?, lat: number(lat)? }, rest)
        }
        _ => bail!(TTL_USAGE),
    };
    if rest.len() > 1 {
        bail!(TTL_USAGE);
    }
    Ok(TtlArgs { table, ttl, index: rest.first().copied().unwrap_or_default() })
}

/// Returns the definition of a table, or a failure with the message `missing` if it does not exist.
async fn definition(session: &Session, name: &str, missing: String) -> Result<Table, Answer> {
    let tables = view::visible_tables(session, name).await;
    let tables =
        tables.map_err(|e| Answer::refused("failed to get table info. error msg: ", &e))?;
    let table = tables.into_iter().map(|(table, _)| table).find(|table| table.db == session.db());
    table.ok_or_else(|| Answer::failed(missing))
}

pub(super) async fn addtablefield(session: &Session, args: &[&str]) -> Answer {
    let [table, name, kind] = args else {
        return Answer::failed(
            "addtablefield format error. eg: addtablefield tablename column_name column_type",
        );
    };
    let Some(kind) = ColumnType::parse(kind) else {
        return Answer::failed(format!("type {kind} is invalid"));
    };

    let missing = format!("add table field failed! table {table} doesn`t exist");
    if let Err(answer) = definition(session, table, missing).await {
        return answer;
    }

    let column = Column { name: (*name).to_owned(), kind, not_null: false };
    let change = Change::AddColumn((&column).into());
    match session.client.admin().alter_table(session.table(table), change).await {
        Ok(_) => Answer::done("add table field ok"),
        Err(e) => Answer::refused("Fail to add table field. error msg: ", &e),
    }
}

pub(super) async fn addindex(session: &Session, args: &[&str]) -> Answer {
    let (table, name, rest) = match args {
        [table, name, rest @ ..] if rest.len() <= 2 => (table, name, rest),
        [table, name, rest @ ..] if rest.len() == 3 && rest[2].starts_with("time_unit=") => {
            (table, name, rest)
        }
        _ => {
            return Answer::failed(
                "Bad format for addindex! eg. addindex table_name index_name [col_name] [ts_name]",
            );
        }
    };
    let missing = "failed to addindex. error msg: table does not exist!".to_owned();
    let existing = match definition(session, table, missing).await {
        Ok(existing) => existing,
        Err(answer) => return answer,
    };

    // Without a list of columns, the key is the column that has the name of the index.
    let words: Vec<&str> = rest.first().map_or(vec![name], |columns| columns.split(',').collect());
    let columns = match prepare_key_columns(session, table, &existing, &words).await {
        Ok(columns) => columns,
        Err(answer) => return answer,
    };

    // The command has no argument for the TTL, so the new index takes that of the first one.
    let ts = rest.get(1).map(|ts| (*ts).to_owned());
    let ttl = existing.indexes.first().map(|index| index.ttl).unwrap_or_default();
    let time_unit = rest.iter().find_map(|word| word.strip_prefix("time_unit="));
    let time_unit = match time_unit.map(str::parse).transpose() {
        Ok(unit) => unit,
        Err(text) => return Answer::failed(format!("failed to addindex. error msg: {text}")),
    };
    let index =
        existing.with_declared_unit(Index { columns, ts, ttl, time_unit, ..Index::new(name, &[]) });

    // The stored rows may have times in another unit, which is an error, or no time, which deserves a warning.
    let mut omitted = Ok(0);
    if let Ok(handle) = session.client.table(&session.db(), table).await {
        if let Some(e) = unit_error(handle.check_ttl(&index).await) {
            return Answer::refused("failed to addindex. error msg: ", &e);
        }
        omitted = handle.count_rows_without_time(&index).await;
    }

    let change = Change::AddIndex((&index).into());
    if let Err(e) = session.client.admin().alter_table(session.table(table), change).await {
        return Answer::refused("failed to addindex. error msg: ", &e);
    }

    let answer = wait_for_backfill(session, table).await;
    match omitted {
        Ok(0) => answer,
        Ok(rows) => {
            answer.because(format!("the index omits {rows} rows whose time is null or before 1970"))
        }
        Err(e) => answer.because(format!(
            "the index omits rows without a time, which could not be counted: {}",
            e.text
        )),
    }
}

/// Returns the key columns of a new index. A column that is written `name:type` is added if the table lacks it.
async fn prepare_key_columns(
    session: &Session,
    table: &str,
    existing: &Table,
    words: &[&str],
) -> Result<Vec<String>, Answer> {
    let mut columns = Vec::new();
    for &word in words.iter().filter(|word| !word.is_empty()) {
        let Some((column, kind)) = word.split_once(':') else {
            columns.push(word.to_owned());
            continue;
        };

        if existing.column(column).is_none() {
            let Some(kind) = ColumnType::parse(kind) else {
                let failure = Answer { failed: true, ..Answer::default() };
                return Err(failure.because(format!("{word} type {column} invalid")));
            };

            let new_column = Column { name: column.to_owned(), kind, not_null: false };
            let change = Change::AddColumn((&new_column).into());
            if let Err(e) = session.client.admin().alter_table(session.table(table), change).await {
                return Err(Answer::refused("failed to addindex. error msg: ", &e));
            }
        }
        columns.push(column.to_owned());
    }
    Ok(columns)
}

/// Waits briefly for the backfill of a new index. A small table is done when this returns; otherwise the backfill
/// continues in the background as `kAddIndexOP`.
async fn wait_for_backfill(session: &Session, table: &str) -> Answer {
    let deadline = Instant::now() + BACKFILL_TIMEOUT;
    loop {
        match definition(session, table, "the table was dropped".into()).await {
            Ok(table) if table.filling().is_some() => {}
            _ => return Answer::done("addindex ok"),
        }

        if Instant::now() > deadline {
            let text = "the index is still being backfilled; see showopstatus";
            return Answer::done("addindex ok").because(text);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

pub(super) async fn deleteindex(session: &Session, args: &[&str]) -> Answer {
    let [table, index] = args else {
        return Answer::failed("Bad format\nusage: deleteindex table_name index_name");
    };

    let change = Change::DeleteIndex((*index).to_owned());
    match session.client.admin().alter_table(session.table(table), change).await {
        Ok(_) => Answer::done("delete index ok"),
        Err(e) => Answer::refused("Fail to delete index. error msg: ", &e),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_ttl_arguments() {
        let read = |line: &'static str| {
            let words: Vec<&str> = line.split(' ').collect();
            parse_ttl_args(&words)
                .map(|TtlArgs { table, ttl, index }| {
                    assert_eq!(table, "t");
                    (ttl.kind, ttl.abs, ttl.lat, index)
                })
                .map_err(|e| e.to_string())
        };
        assert_eq!(read("t absolute 10"), Ok((TtlKind::Absolute, 10, 0, "")));
        assert_eq!(read("t latest 5 i"), Ok((TtlKind::Latest, 0, 5, "i")));
        assert_eq!(read("t absandlat 10 5"), Ok((TtlKind::AbsAndLat, 10, 5, "")));
        assert_eq!(read("t absorlat 10 5 i"), Ok((TtlKind::AbsOrLat, 10, 5, "i")));
        for bad in ["t", "t absolute", "t absorlat 1"] {
            assert_eq!(read(bad), Err(TTL_USAGE.into()), "{bad}");
        }
        assert_eq!(read("t latest x"), Err(INVALID_TTL.into()));
        assert!(read("t other 5").unwrap_err().starts_with("Set ttl failed!"));
    }
}
