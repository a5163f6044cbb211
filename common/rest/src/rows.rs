//! Endpoints that read, write, replace, count and delete rows.
//!
//! `?key=..` selects a key of the first index, or of the index named by `index=..`. A key can also be given by the
//! columns of its index: `?city=lisbon&line=7`. `start` and `end` bound a half-open time range in ms since 1970; `from`
//! and `to` bound an inclusive one. `?avg=celsius&every=1h` returns aggregates instead of rows, and `where` filters
//! rows. To fetch the next page, pass the response's `next` as `page`. If a column has the same name as a parameter, a
//! leading slash (`/page`) selects the parameter, because column names cannot contain a slash.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Extension, Path, Query, State};
use axum::http::HeaderMap;
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::Bytes;
use chrono::DateTime;
use serde::Serialize;
use serde_json::Value;
use stela_client::metering::Reserved;
use stela_client::{CountRows, GivenKey, Key as _, QueryText, ScanRows, TableHandle};

use super::body::RequestBody;
use super::format::Format;
use super::json::{self, InputRow, OutputRow};
use super::reply::{Failure, Result, ok};
use super::row_writer::{RowWriter, write_result};
use super::threads::{Disconnected, Lane};
use super::{Gateway, TablePath, body, idempotency};

/// The default and the maximum number of rows per page.
const DEFAULT_PAGE_ROWS: usize = 1000;
const MAX_PAGE_ROWS: usize = 10_000;

/// The approximate size limit of the stored rows in a page.
const MAX_PAGE_BYTES: usize = 4 << 20;

type UrlParameters = Query<Vec<(String, String)>>;

/// The end of a time range.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum EndBound {
    Exclusive(u64),
    Inclusive(u64),
}

/// A bound that does not depend on the unit of the index, as the first and the last ns since 1970 that it stands for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Instant {
    first: Duration,
    last: Duration,
}

impl Instant {
    /// Parses `1766200000000ms`, or an RFC 3339 time. An unescaped `+` in a URL arrives as a space.
    fn parse(text: &str) -> Option<Self> {
        if let Some(millis) = text.strip_suffix("ms") {
            let first = Duration::from_millis(millis.parse().ok()?);
            return Some(Self { first, last: first + Duration::from_nanos(999_999) });
        }

        let with_plus = || {
            text.rsplit_once(' ').and_then(|(time, zone)| {
                DateTime::parse_from_rfc3339(&format!("{time}+{zone}")).ok()
            })
        };
        let time = DateTime::parse_from_rfc3339(text).ok().or_else(with_plus)?;
        let first = Duration::new(time.timestamp().try_into().ok()?, time.timestamp_subsec_nanos());
        Some(Self { first, last: first })
    }
}

/// Applies the requested index and time range to a client request.
macro_rules! within {
    ($request:expr, $asked:expr) => {{
        let mut request = $request;
        if let Some(index) = &$asked.index {
            request = request.index(index);
        }
        if let Some(start) = $asked.start {
            request = request.start(start);
        }
        match $asked.end {
            None => request,
            Some(EndBound::Exclusive(end)) => request.end(end),
            Some(EndBound::Inclusive(last)) => request.until(last),
        }
    }};
}

/// The parameters that select rows of a key.
const RANGE_PARAMETERS: [&str; 6] = ["key", "index", "from", "to", "start", "end"];
/// Parameters added after the first release. The error that lists the valid parameters names them last, because
/// applications may match on the start of its text.
const LATER_PARAMETERS: [&str; 7] =
    ["numbers", "start", "end", "oldest_first", "where", "format", AGGREGATE_MARKER];
/// An endpoint that accepts this parameter accepts all parameters of an aggregate query.
const AGGREGATE_MARKER: &str = "every";

/// Returns whether an endpoint with the `accepted` parameters supports `name`, directly or as part of a query.
fn is_accepted(name: &str, accepted: &[&str]) -> bool {
    accepted.contains(&name)
        || name == "param" && accepted.contains(&"where")
        || accepted.contains(&AGGREGATE_MARKER) && QueryText::accepts(name)
}

/// Returns the error for a parameter that an endpoint does not accept, which lists all that it accepts.
fn unknown_parameter(name: &str, accepted: &[&str], table: &TableHandle) -> Failure {
    let (later, first): (Vec<&str>, Vec<&str>) =
        accepted.iter().partition(|name| LATER_PARAMETERS.contains(name));
    let columns = table.schema().columns.iter().map(|column| column.name.as_str());
    let later = later.into_iter().filter(|name| *name != AGGREGATE_MARKER);
    let names: Vec<&str> = first.into_iter().chain(columns).chain(later).collect();
    let mut text = format!("no parameter '{name}': there are {}", names.join(", "));
    if accepted.contains(&AGGREGATE_MARKER) {
        text = format!("{text}; for queries, also {}", QueryText::describe_parameters());
    }
    Failure::invalid(text)
}

/// The parsed query string of a request.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct RowParams {
    pub(super) keys: Vec<GivenKey>,
    pub(super) index: Option<String>,
    start: Option<u64>,
    end: Option<EndBound>,
    /// The start and the end if they are instants, which [`RowParams::in_unit_of`] has yet to convert.
    instants: [Option<Instant>; 2],
    oldest_first: bool,
    limit: Option<usize>,
    page: Option<String>,
    newest: bool,
    if_absent: bool,
    /// The aggregates to compute instead of returning rows. The query's filters also apply to plain reads.
    pub(super) query: QueryText,
    format: Option<Format>,
    /// Return 64-bit integers as strings.
    pub(super) numbers_as_text: bool,
    /// The token after which a watch resumes.
    pub(super) after: Option<String>,
}

impl RowParams {
    /// Parses the query string of an endpoint that supports the parameters in `accepted`.
    pub(super) fn parse(
        table: &TableHandle,
        pairs: &[(String, String)],
        accepted: &[&str],
    ) -> Result<Self> {
        let is_column = |name: &str| table.schema().column(name).is_some();
        // If the request has `key`, it selects no key by columns, so ambiguous names are parameters.
        let has_key =
            pairs.iter().any(|(name, _)| name == "/key" || name == "key" && !is_column(name));

        let mut params = Self::default();
        let mut columns: Vec<(&str, &str)> = Vec::new();
        let mut names: Vec<&str> = Vec::new();
        for (word, value) in pairs {
            let value = value.as_str();
            let name = word.strip_prefix('/').unwrap_or(word);
            let is_parameter = name.len() < word.len() || has_key && is_accepted(name, accepted);

            // If a column has the same name as a parameter, the column takes precedence.
            if !is_parameter && is_column(name) {
                columns.push((name, value));
                continue;
            }

            if !is_accepted(name, accepted) {
                return Err(unknown_parameter(name, accepted, table));
            }
            if ["start", "end"].contains(&name) && names.contains(&name) {
                return Err(Failure::invalid(format!("give {name} only once")));
            }
            names.push(name);
            params.set(name, value)?;
        }

        params.check_combination(&names)?;
        params.reject_ambiguous_columns(table, &columns)?;
        params.select_keys_by_columns(table, &columns, accepted)?;
        Ok(params)
    }

    /// Sets one parameter, which the endpoint must accept.
    fn set(&mut self, name: &str, value: &str) -> Result<()> {
        let invalid = |what: &str| Failure::invalid(format!("{name}={value} is {what}"));
        let instant = || Instant::parse(value);
        let number = || {
            value.parse::<u64>().ok().or(instant().map(|_| 0)).ok_or_else(|| {
                invalid(if value.contains(':') || value.matches('-').count() == 2 {
                    "not an RFC 3339 time with a zone, after 1970"
                } else {
                    "not a time in ms since 1970"
                })
            })
        };
        let flag = || value.parse().map_err(|_| invalid("neither true nor false"));

        // A bound that is an instant has the placeholder 0 until the unit of the index is known.
        match name {
            "from" | "start" => self.instants[0] = instant(),
            "to" | "end" => self.instants[1] = instant(),
            _ => {}
        }

        match name {
            "key" => self.keys.push(value.given()),
            "index" => self.index = Some(value.to_owned()),
            "from" | "start" => self.start = Some(number()?),
            "to" => self.end = Some(EndBound::Inclusive(number()?)),
            "end" => self.end = Some(EndBound::Exclusive(number()?)),
            "oldest_first" => self.oldest_first = flag()?,
            "limit" => {
                let limit = value.parse().ok().filter(|limit| (1..=MAX_PAGE_ROWS).contains(limit));
                self.limit =
                    Some(limit.ok_or_else(|| {
                        invalid("invalid: it must be an integer from 1 to 10000")
                    })?);
            }
            "page" => self.page = Some(value.to_owned()),
            "newest" => self.newest = flag()?,
            "if_absent" => self.if_absent = flag()?,
            name if QueryText::accepts(name) => self.query.set(name, value)?,
            "format" if value == "csv" => self.format = Some(Format::Csv),
            "format" if value == "json" => self.format = Some(Format::Json),
            "format" => return Err(invalid("neither csv nor json")),
            "numbers" if value == "text" => self.numbers_as_text = true,
            "numbers" => return Err(invalid("not 'numbers=text'")),
            _ => self.after = Some(value.to_owned()),
        }
        Ok(())
    }

    /// Rejects parameters that exclude each other, or that do not apply to this kind of read.
    fn check_combination(&self, names: &[&str]) -> Result<()> {
        for [name, other] in [["start", "from"], ["end", "to"], ["newest", "oldest_first"]] {
            if names.contains(&name) && names.contains(&other) {
                return Err(Failure::invalid(format!("give either {name} or {other}")));
            }
        }

        let is_aggregate = !self.query.aggregates.is_empty();
        let is_misplaced = |name: &str| match is_aggregate {
            true => ["limit", "page", "newest", "oldest_first"].contains(&name),
            false => !["where", "param"].contains(&name) && QueryText::accepts(name),
        };
        if let Some(name) = names.iter().find(|name| is_misplaced(name)) {
            return Err(Failure::invalid(match is_aggregate {
                true => format!("{name} cannot be combined with aggregates, such as count=true"),
                false => format!("{name} needs an aggregate, such as count=true or avg=COLUMN"),
            }));
        }
        Ok(())
    }

    /// Rejects a column that is also valid as a parameter of the aggregate query. Otherwise `zone=UTC` would silently
    /// select an empty key in a table with a column `zone`.
    fn reject_ambiguous_columns(
        &self,
        table: &TableHandle,
        columns: &[(&str, &str)],
    ) -> Result<()> {
        let is_aggregate = !self.query.aggregates.is_empty();
        let is_also_parameter = |(name, value): &&(&str, &str)| {
            let mut query = self.query.clone();
            is_aggregate
                && !QueryText::is_later_parameter(name)
                && query.set(name, value).is_ok()
                && query.to_query(&table.schema().columns, None).is_ok()
        };

        if let Some((name, value)) = columns.iter().find(is_also_parameter) {
            return Err(Failure::invalid(format!(
                "{name} is a column and a parameter: write /{name}={value} for the parameter, or /key=.. for a key"
            )));
        }
        Ok(())
    }

    /// Selects the index and the keys that the values of `columns` identify.
    fn select_keys_by_columns(
        &mut self,
        table: &TableHandle,
        columns: &[(&str, &str)],
        accepted: &[&str],
    ) -> Result<()> {
        if columns.is_empty() {
            return Ok(());
        }
        if !self.keys.is_empty() || self.index.is_some() {
            return Err(Failure::invalid("give either the key, or the columns of an index"));
        }

        // Repeating one column with several values selects several keys.
        let is_single_column = columns.iter().all(|(name, _)| *name == columns[0].0);
        let columns_per_key = if is_single_column { 1 } else { columns.len() };
        for columns in columns.chunks(columns_per_key) {
            let (index, key) = table.key_of(columns).map_err(|mut error| {
                for (name, _) in columns.iter().filter(|(name, _)| is_accepted(name, accepted)) {
                    error.text += &format!("; for the parameter {name}, write /{name}=..");
                }
                error
            })?;
            self.index = Some(index);
            self.keys.push(key);
        }
        Ok(())
    }

    /// Converts the bounds that are instants, such as `end=1766200000000ms`, to the unit of the index.
    async fn in_unit_of(mut self, table: &TableHandle) -> Result<Self> {
        let [start, end] = std::mem::take(&mut self.instants);
        if start.is_some() || end.is_some() {
            let unit = table.time_unit(self.index.as_deref(), &self.keys).await?;
            self.start = start.map(|start| unit.ceil(start.first)).or(self.start);
            self.end = match (self.end, end) {
                (Some(EndBound::Exclusive(_)), Some(end)) => {
                    Some(EndBound::Exclusive(unit.ceil(end.first)))
                }
                (Some(EndBound::Inclusive(_)), Some(end)) => {
                    Some(EndBound::Inclusive(unit.floor(end.last)))
                }
                (bound, _) => bound,
            };
        }
        Ok(self)
    }

    /// Formats a row as the request specifies.
    pub(super) fn format_row(&self, table: &TableHandle, row: OutputRow) -> OutputRow {
        if self.numbers_as_text { row.with_numbers_as_text(table.schema()) } else { row }
    }

    /// Returns the request's key, or an error unless there is exactly one.
    fn key(&self, table: &TableHandle) -> Result<&GivenKey> {
        match &self.keys[..] {
            [key] => Ok(key),
            _ => {
                let columns =
                    table.schema().live_indexes().map(|(_, index)| index.columns.join("=..&"));
                let alternatives: Vec<String> = columns
                    .filter(|names| !names.is_empty())
                    .map(|names| format!("?{names}=.."))
                    .collect();
                let alternatives = if alternatives.is_empty() {
                    String::new()
                } else {
                    format!(", or {}", alternatives.join(" or "))
                };
                Err(Failure::invalid(format!("give one key: ?key=..{alternatives}")))
            }
        }
    }
}

/// `GET`: returns the rows of a key, newest first, or the rows of all keys if none is given.
pub(super) async fn read(
    State(gateway): State<Arc<Gateway>>,
    Path(name): Path<TablePath>,
    Query(pairs): UrlParameters,
    format: Format,
) -> Result {
    let gateway = &gateway;
    let pairs = &pairs;
    let read =
        |table: Arc<TableHandle>| async move { read_from(gateway, &table, pairs, format).await };
    gateway.regular.with_table(&name, read).await
}

async fn read_from(
    gateway: &Gateway,
    table: &TableHandle,
    pairs: &[(String, String)],
    format: Format,
) -> Result {
    let others = ["limit", "page", "newest", "numbers", "oldest_first", "format", AGGREGATE_MARKER];
    let accepted = [&RANGE_PARAMETERS[..], &others].concat();
    let params = RowParams::parse(table, pairs, &accepted)?.in_unit_of(table).await?;
    let params = RowParams { format: params.format.or(Some(format)), ..params };
    if !params.query.aggregates.is_empty() {
        aggregates(table, &params).await
    } else if params.keys.is_empty() {
        read_all_keys(gateway, table, &params).await
    } else {
        read_keys(table, &params).await
    }
}

/// Starts a page of a table's rows, and returns the number of rows that it may have.
fn start_page(table: &TableHandle, params: &RowParams) -> (RowWriter, usize) {
    let writer = RowWriter::new(params.format.unwrap_or_default(), table.fields().into_iter());
    let limit = params.limit.unwrap_or(DEFAULT_PAGE_ROWS).min(writer.max_page_rows());
    (writer, limit)
}

/// Returns a page of the rows of the requested keys.
async fn read_keys(table: &TableHandle, params: &RowParams) -> Result {
    let conditions = &params.query.conditions;
    if params.newest && !conditions.is_empty() {
        let text = "newest and where go together only without a key: for the newest row that meets a condition, give limit=1";
        return Err(Failure::invalid(text));
    }

    // With several keys, the page token starts with the index of the key to resume at.
    let several = params.keys.len() > 1;
    let mut page = params.page.as_deref();
    let mut key_index = 0;
    if let Some((key, rest)) = page.filter(|_| several).and_then(|page| page.split_once('k')) {
        let number = key.parse().ok().filter(|key_index| *key_index < params.keys.len());
        key_index =
            number.ok_or_else(|| Failure::invalid(format!("no such page: {key}k{rest}")))?;
        page = Some(rest).filter(|rest| !rest.is_empty());
    }

    let (mut writer, limit) = start_page(table, params);
    let mut next = None;
    let mut bytes = 0;
    while key_index < params.keys.len() && writer.rows() < limit && bytes < MAX_PAGE_BYTES {
        let key = params.keys[key_index].to_key();
        let mut scan = within!(table.scan::<OutputRow>(&params.keys[key_index]), params);
        scan = conditions.iter().fold(scan, ScanRows::filter);
        scan = scan.limit(if params.newest { 1 } else { limit - writer.rows() });
        if params.oldest_first {
            scan = scan.oldest_first();
        }
        if let Some(page) = page.take() {
            scan = scan.from_page(page)?;
        }

        let mut reserved = Reserved::default();
        let stored_page = scan.stored_page(&mut reserved).await?;
        for (time, value) in &stored_page.rows {
            let convert = || {
                let row: OutputRow = table.convert(&key, *time, value)?;
                bytes += row.size();
                Ok(params.format_row(table, row))
            };
            writer.push(key.len() + value.len(), convert).await?;
        }

        next = stored_page.next.filter(|_| !params.newest);
        if !several || next.is_some() {
            break;
        }
        key_index += 1;
    }

    if several {
        next = (key_index < params.keys.len())
            .then(|| format!("{key_index}k{}", next.unwrap_or_default()));
    }
    Ok(writer.finish(next))
}

/// Computes aggregates over the requested keys, or over the whole table.
async fn aggregates(table: &TableHandle, params: &RowParams) -> Result {
    let request = match &params.keys[..] {
        [] => table.aggregate_all::<()>(),
        keys => table.aggregate_keys(keys),
    };
    let result = within!(request, params).with_query(params.query.clone()).values().await?;

    // The values of a row are followed by its time, unless a column has that name.
    let columns = result.table.columns.clone();
    let fields: Vec<&str> =
        columns.iter().map(|column| column.name.as_str()).chain(["time"]).collect();
    write_result(
        params.format.unwrap_or_default(),
        &fields,
        result,
        params.numbers_as_text,
        Vec::new(),
    )
    .await
}

/// The position of a read of all keys, which its page token holds.
#[derive(Default)]
struct TablePosition {
    pid: u32,
    cursor: Bytes,
    /// The last key is needed because tablets of the first release also return its older rows.
    last_key: Bytes,
}

impl TablePosition {
    fn parse(token: &str) -> Option<Self> {
        let parts: Vec<&str> = token.split('.').collect();
        let [pid, cursor, last_key] = parts[..] else { return None };
        let decode = |text| BASE64_URL_SAFE_NO_PAD.decode(text).ok().map(Bytes::from);
        Some(Self { pid: pid.parse().ok()?, cursor: decode(cursor)?, last_key: decode(last_key)? })
    }

    fn into_token(self) -> String {
        let encode = |bytes| BASE64_URL_SAFE_NO_PAD.encode(bytes);
        format!("{}.{}.{}", self.pid, encode(self.cursor), encode(self.last_key))
    }
}

/// Returns a page of the rows of all keys, partition by partition.
async fn read_all_keys(gateway: &Gateway, table: &TableHandle, params: &RowParams) -> Result {
    if params.start.is_some() || params.end.is_some() || params.index.is_some() {
        return Err(Failure::invalid("from, to and index need a key"));
    }
    if params.oldest_first {
        return Err(Failure::invalid("oldest_first needs a key"));
    }

    let invalid_page = || Failure::invalid("'page' is not from an answer to the same request");
    let TablePosition { mut pid, mut cursor, mut last_key } = match &params.page {
        None => TablePosition::default(),
        Some(token) => TablePosition::parse(token).ok_or_else(invalid_page)?,
    };

    let client = gateway.regular.client().await?;
    let (mut writer, limit) = start_page(table, params);
    let partitions = table.schema().partition_num;
    let mut bytes = 0;
    while writer.rows() < limit && bytes < MAX_PAGE_BYTES && pid < partitions {
        let max_rows = u32::try_from(limit - writer.rows()).unwrap_or(0).min(1000);
        let conditions = &params.query.conditions;
        let page =
            client.traverse_where(table, pid, max_rows, cursor, params.newest, conditions).await?;
        for (key, time, value) in page.rows {
            bytes += key.len() + value.len();
            let is_older_row =
                params.newest && std::mem::replace(&mut last_key, key.clone()) == key;
            if !is_older_row {
                let convert = || Ok(params.format_row(table, table.convert(&key, time, &value)?));
                writer.push(key.len() + value.len(), convert).await?;
            }
        }

        if page.next.is_none() {
            pid += 1;
        }
        cursor = page.next.unwrap_or_default();
    }

    let next = (pid < partitions).then(|| TablePosition { pid, cursor, last_key }.into_token());
    Ok(writer.finish(next))
}

#[derive(Serialize)]
struct Written {
    /// The number of rows of the request that are now stored.
    stored: usize,
    /// With `if_absent`, whether all rows already existed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    existed: bool,
}

/// Extracts the rows of a body. Each row is an object or an array, either at the top level or inside an array.
pub(super) fn flatten_rows(values: Vec<Value>) -> Vec<Value> {
    let is_row = |value: &Value| value.is_object() || value.is_array();
    let rows = values.into_iter().flat_map(|value| match value {
        Value::Array(rows) if !rows.is_empty() && rows.iter().all(is_row) => rows,
        Value::Array(rows) if rows.is_empty() => Vec::new(),
        row => vec![row],
    });
    rows.collect()
}

/// `POST`: stores rows. With the header `Idempotency-Key`, a retried request stores no duplicates.
pub(super) async fn write(
    State(gateway): State<Arc<Gateway>>,
    Path(name): Path<TablePath>,
    Query(pairs): UrlParameters,
    headers: HeaderMap,
    Extension(disconnected): Extension<Disconnected>,
    Extension(lane): Extension<Lane>,
    request: RequestBody,
) -> Result {
    let upstream = gateway.upstream(lane);
    let table = upstream.table(&name).await.map_err(Failure::nothing_stored)?;
    let params = RowParams::parse(&table, &pairs, &["if_absent"])
        .map_err(|e| Failure::nothing_stored(e.refusal))?;

    body::read(request, async |bytes| {
        let bytes = &bytes;
        let params = &params;
        let headers = &headers;
        let disconnected = &disconnected;

        // The rare retry after a schema change parses the body again, so that the parsed rows need not be kept.
        let put = |table: Arc<_>| async move {
            let rows = flatten_rows(body::parse_values(bytes)?);
            put(&table, rows, params.if_absent, headers, disconnected).await
        };
        upstream.with_table(&name, put).await.map_err(Failure::for_write)
    })
    .await
}

/// Stores rows and responds with their number.
pub(super) async fn put(
    table: &TableHandle,
    rows: Vec<Value>,
    if_absent: bool,
    headers: &HeaderMap,
    disconnected: &Disconnected,
) -> Result {
    // Every row gets a value for each column, however few it has.
    let mut reserved = Reserved::default();
    let row_bytes = table.schema().columns.len() * size_of::<stela_client::Value>();
    reserved.resize(rows.len() * row_bytes).await.map_err(Failure::nothing_stored)?;

    let input_rows: Vec<InputRow<'_>> =
        rows.iter().map(|row| InputRow::new(row, table.schema())).collect();
    let mut put = table.put_all(&input_rows).until_cancelled(disconnected.0.clone());
    if if_absent {
        put = put.if_absent();
    }
    if let Some(id) = idempotency::key(headers) {
        put = put.once(id);
    }

    // Freeing the rows costs almost as much as parsing them. If that were left until the response, a thread would parse
    // all queued bodies before it frees any, and their puts would reach the tablets in bursts.
    let stored = rows.len();
    drop(input_rows);
    drop(rows);

    // The put replaces these values with encoded rows, which it reserves itself.
    drop(reserved);
    let outcome = put.await?;
    Ok(ok(Written { stored, existed: outcome.existed && stored > 0 }))
}

/// `PUT`: stores `row` if `expected` is the newest row of its key, or if `expected` is `null` and the key has no rows.
pub(super) async fn replace(
    State(gateway): State<Arc<Gateway>>,
    Path(name): Path<TablePath>,
    headers: HeaderMap,
    Extension(lane): Extension<Lane>,
    request: RequestBody,
) -> Result {
    #[derive(serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    struct CompareAndPutBody {
        expected: Value,
        row: Value,
    }

    let upstream = gateway.upstream(lane);
    upstream.table(&name).await.map_err(Failure::nothing_stored)?;
    // JavaScript's `fetch` sends this header. Other clients send exact numbers, which are compared exactly.
    let may_round = headers.contains_key("sec-fetch-mode");
    let id = idempotency::key(&headers);
    let id = id.as_deref();

    body::read(request, async |bytes| {
        let CompareAndPutBody { expected, row } = body::parse_value(&bytes)?;
        let expected = &expected;
        let row = &row;
        let put = |table: Arc<TableHandle>| async move {
            let input_row = |row| InputRow::new(row, table.schema());
            let rounded = if may_round {
                json::possibly_rounded_columns(expected, table.schema())
            } else {
                Vec::new()
            };
            let expected = Some(expected).filter(|row| !row.is_null()).map(input_row);
            let expected = expected.as_ref();
            let row = input_row(row);

            let stored = table.put_if_newest_rounded(expected, &row, &rounded, id).await?;
            Ok(ok(Written { stored: stored.into(), existed: false }))
        };
        upstream.with_table(&name, put).await.map_err(Failure::for_write)
    })
    .await
}

/// `GET .../count`: the number of rows of a key.
pub(super) async fn count(
    State(gateway): State<Arc<Gateway>>,
    Path(name): Path<TablePath>,
    Query(pairs): UrlParameters,
) -> Result {
    #[derive(Serialize)]
    struct Count {
        count: u64,
    }

    let pairs = &pairs;
    let count = |table: Arc<TableHandle>| async move {
        let params =
            RowParams::parse(&table, pairs, &[&RANGE_PARAMETERS[..], &["where"]].concat())?;
        let params = params.in_unit_of(&table).await?;
        let count = within!(table.count(params.key(&table)?), params);
        let count = params.query.conditions.iter().fold(count, CountRows::filter);
        Ok(ok(Count { count: count.await? }))
    };
    gateway.regular.with_table(&name, count).await
}

/// `DELETE`: deletes rows of a key from all indexes.
pub(super) async fn delete(
    State(gateway): State<Arc<Gateway>>,
    Path(name): Path<TablePath>,
    Query(pairs): UrlParameters,
    headers: HeaderMap,
) -> Result {
    let pairs = &pairs;
    let headers = &headers;
    let delete = |table: Arc<TableHandle>| async move {
        let params = RowParams::parse(&table, pairs, &RANGE_PARAMETERS)?.in_unit_of(&table).await?;
        let mut delete = within!(table.delete(params.key(&table)?), params);
        if let Some(id) = idempotency::key(headers) {
            // The id includes the query string, so reusing an idempotency key for other rows does not skip their
            // deletion.
            delete = delete.once(format!("{id} {pairs:?}"));
        }
        delete.await?;
        Ok(ok(serde_json::Map::new()))
    };
    gateway.regular.with_table(&name, delete).await.map_err(|e| Failure { stored: None, ..e })
}
