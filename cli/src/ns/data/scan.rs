//! `scan`: reads the rows of a key in a time range.
//!
//! A scan goes backwards in time. Its start time `st` is therefore the newest time (inclusive), and its end time `et`
//! the oldest (exclusive).

use anyhow::{Result, anyhow};
use bytes::Bytes;
use stela_client::{Range, ReadFrom, ScanRows, TableHandle};
use stela_types::code::{Code, Refusal};

use super::super::Session;
use super::{
    index_of, open, read_failed, rows_answer, split_filters, stored_key, watch_if_requested,
};
use crate::print::Answer;
use crate::shell::{Pairs, unsigned};

const USAGE: &str = "scan format error. eg: scan table_name pk start_time end_time [limit] | scan table_name key key_name start_time end_time [limit] | scan table_name=xxx key=xxx index_name=xxx st=xxx et=xxx [limit=xxx]";
const USAGE_SCHEMA: &str =
    "scan format error. eg: scan table_name key col_name start_time end_time [limit]";

/// The arguments, and the error message to use if one of their numbers is invalid.
struct ScanArgs<'a> {
    key: &'a str,
    index: Option<&'a str>,
    st: &'a str,
    et: &'a str,
    limit: Option<&'a str>,
    at_least: Option<&'a str>,
    ts_name: Option<&'a str>,
    number_error: &'static str,
}

pub(crate) async fn scan(session: &Session, args: &[&str]) -> Answer {
    if let Some(answer) = watch_if_requested(session, args).await {
        return answer;
    }

    let (args, filters) = split_filters(args);
    let args = &args[..];
    let pairs = match Pairs::read(args, "table_name").transpose() {
        Ok(pairs) => pairs,
        Err(()) => return Answer::failed(USAGE),
    };
    if pairs.is_none() && args.len() < 4 {
        return Answer::failed(USAGE);
    }

    // The table is opened first, because the meaning of positional arguments depends on whether it has a schema.
    let name = pairs.as_ref().and_then(|pairs| pairs.get("table_name")).unwrap_or(args[0]);
    let table = match open(session, "scan", args[0], name).await {
        Ok(table) => table,
        Err(answer) => return answer,
    };
    let request = match &pairs {
        Some(pairs) => by_name(pairs),
        None => by_position(args, table.schema().has_schema()),
    };
    let (request, range) =
        match request.and_then(|request| range(&request).map(|range| (request, range))) {
            Ok(parsed) => parsed,
            Err(error) => return Answer::error(&error),
        };

    let prefix = "Fail to scan table. error msg: ";
    let rows = read_rows(session, &table, &request, range, filters);
    let of_key = |(ts, value)| (request.key, ts, value);
    match rows.await.and_then(|rows| rows_answer(&table, rows.into_iter().map(of_key))) {
        Ok(answer) => answer,
        Err(e) => read_failed(&table, request.key, "scan", prefix, &e),
    }
}

/// Reads the rows of the requested key that are in `range` and match all filters.
async fn read_rows(
    session: &Session,
    table: &TableHandle,
    request: &ScanArgs<'_>,
    range: Range,
    filters: Vec<&str>,
) -> Result<Rows, Refusal> {
    let index = index_of(table, request.index)?;
    super::check_ts_name(table, index, request.ts_name)?;
    let key = stored_key(session, table, index, request.key).await?;
    if filters.is_empty() {
        return scan_all(session, table, index, &key, range).await;
    }

    if range.at_least != 0 {
        return Err(Refusal::new(
            Code::InvalidParameter,
            "atleast cannot be combined with a filter",
        ));
    }

    let mut scan = table.scan::<()>(key);
    if let Some(index) = request.index {
        scan = scan.index(index);
    }
    scan = filters.into_iter().fold(scan, ScanRows::filter).after(range.et);

    // A start time or limit of zero means that there is none.
    if range.st != 0 {
        scan = scan.until(range.st);
    }
    if range.limit != 0 {
        scan = scan.limit(range.limit as usize);
    }
    scan.stored().await
}

fn by_name<'a>(pairs: &Pairs<'a>) -> Result<ScanArgs<'a>> {
    let known = ["table_name", "key", "index_name", "st", "et", "limit", "ts_name", "atleast"];
    pairs.check_keys("scan", &known)?;
    let required = |key: &str| {
        pairs.get(key).ok_or_else(|| anyhow!("scan format error: {key} does not exist!"))
    };
    Ok(ScanArgs {
        key: required("key")?,
        index: pairs.get("index_name"),
        st: required("st")?,
        et: required("et")?,
        limit: pairs.get("limit"),
        at_least: pairs.get("atleast"),
        ts_name: pairs.get("ts_name"),
        number_error: "Invalid args. st and et should be uint64_t, limit and atleast should be uint32_t",
    })
}

fn by_position<'a>(args: &[&'a str], has_schema: bool) -> Result<ScanArgs<'a>> {
    let (key, index, st, et, rest) = match *args {
        [_, key, index, st, et, ref rest @ ..] if has_schema && rest.len() <= 1 => {
            (key, Some(index), st, et, rest)
        }
        _ if has_schema => return Err(anyhow!(USAGE_SCHEMA)),
        [_, key, st, et, ref rest @ ..] if rest.len() <= 1 => (key, None, st, et, rest),
        _ => return Err(anyhow!(USAGE)),
    };

    let number_error = if has_schema {
        "Invalid args. st and et should be uint64_t, limit should be uint32_t"
    } else {
        "Invalid args. st and et shouldbe uint64_t, limit should be uint32_t"
    };
    let limit = rest.first().copied();
    Ok(ScanArgs { key, index, st, et, limit, at_least: None, ts_name: None, number_error })
}

fn range(request: &ScanArgs) -> Result<Range> {
    let invalid = || anyhow!(request.number_error);
    let limit = request.limit.map_or(Some(0), unsigned).ok_or_else(invalid)?;
    Ok(Range {
        st: unsigned(request.st).ok_or_else(invalid)?,
        et: unsigned(request.et).ok_or_else(invalid)?,
        limit,
        at_least: request.at_least.map_or(Some(0), unsigned).ok_or_else(invalid)?,
        ..Range::default()
    })
}

/// Rows as `(time, value)`, newest first.
type Rows = Vec<(u64, Bytes)>;

/// Reads all rows of a range, with as many requests as necessary.
async fn scan_all(
    session: &Session,
    table: &TableHandle,
    index: u32,
    key: &[u8],
    range: Range,
) -> Result<Rows, Refusal> {
    let mut rows = Rows::new();
    loop {
        let page = session
            .client
            .scan(table, index, key, next_page_range(range, &rows), ReadFrom::Leader)
            .await?;
        let before = (rows.len(), rows.last().map(|(ts, _)| *ts));
        append(&mut rows, page.rows);

        let enough = range.limit != 0 && rows.len() >= range.limit as usize;
        if enough {
            rows.truncate(range.limit as usize);
        }
        if page.finished || enough {
            return Ok(rows);
        }

        // A page without a new row would be requested again forever, and the time 0 cannot be a bound.
        let last = rows.last().map(|(ts, _)| *ts);
        if before == (rows.len(), last) || last == Some(0) {
            let text =
                "too many rows share one timestamp to fit in a reply; set a limit to read fewer";
            return Err(Refusal::new(Code::TooLarge, text));
        }
    }
}

/// Returns the range of the request that follows `rows`. It starts at the last timestamp again, because more rows may
/// share it.
fn next_page_range(range: Range, rows: &Rows) -> Range {
    let Some((last, _)) = rows.last() else { return range };

    // The rows at that timestamp will be returned again, so the limits must allow for them.
    let kept = u32::try_from(newer_rows(rows)).unwrap_or(u32::MAX);
    let at_least = range.at_least.saturating_sub(kept);

    // `at_least` may have led below the lower bound, which a tablet rejects above the upper one.
    let et = range.et.min(*last);
    Range { et, limit: range.limit.saturating_sub(kept), at_least, ..range }.newest(*last)
}

/// Counts the rows that are newer than the last one.
fn newer_rows(rows: &Rows) -> usize {
    let last = rows.last().map(|(ts, _)| *ts);
    rows.partition_point(|(ts, _)| Some(*ts) != last)
}

/// Appends a page. It replaces the rows at the last timestamp, which may have changed since they were read.
fn append(rows: &mut Rows, page: Rows) {
    rows.truncate(newer_rows(rows));
    rows.extend(page);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(ts: u64, value: &'static str) -> (u64, Bytes) {
        (ts, Bytes::from_static(value.as_bytes()))
    }

    fn of(st: u64, limit: u32) -> Range {
        Range { limit, ..Range::default() }.newest(st).oldest(1)
    }

    #[test]
    fn pages_join_without_gaps_or_duplicates() {
        let whole = of(0, 6);
        let mut rows = Rows::new();
        assert_eq!(next_page_range(whole, &rows), whole);
        append(&mut rows, vec![row(9, "a"), row(7, "b"), row(7, "c")]);
        // The two rows at time 7 are read again, in addition to the three that are still missing.
        assert_eq!(next_page_range(whole, &rows), of(7, 5));
        append(&mut rows, vec![row(7, "b"), row(7, "c"), row(7, "d"), row(5, "e")]);
        assert_eq!(rows, [row(9, "a"), row(7, "b"), row(7, "c"), row(7, "d"), row(5, "e")]);
        assert_eq!(next_page_range(Range { limit: 0, ..whole }, &rows), of(5, 0));
    }

    #[test]
    fn parses_scan_arguments() {
        let read = |args: &[&'static str], schema| {
            by_position(args, schema).and_then(|q| range(&q)).map_err(|e| e.to_string())
        };
        assert_eq!(read(&["t", "k", "9", "1"], false), Ok(of(9, 0)));
        assert_eq!(read(&["t", "k", "9", "1", "5"], false), Ok(of(9, 5)));
        assert_eq!(read(&["t", "k", "i", "9", "1", "5"], true), Ok(of(9, 5)));
        assert_eq!(read(&["t", "k", "9", "1"], true), Err(USAGE_SCHEMA.into()));
        assert!(read(&["t", "k", "x", "1"], false).unwrap_err().contains("shouldbe"));
        let pairs = Pairs::read(&["table_name=t", "key=k", "st=0"], "table_name").unwrap().unwrap();
        assert_eq!(
            by_name(&pairs).err().unwrap().to_string(),
            "scan format error: et does not exist!"
        );
    }
}
