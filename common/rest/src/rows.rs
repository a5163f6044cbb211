//! Endpoints that read, write, replace, count and delete rows. [`params`] describes their parameters.

mod params;

use std::sync::Arc;

use axum::extract::{Extension, Path, Query, State};
use axum::http::HeaderMap;
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::Bytes;
use serde::Serialize;
use serde_json::Value;
use stela_client::metering::Reserved;
use stela_client::{CountRows, Key as _, PutReport, RowCounts, ScanRows, TableHandle};
use stela_types::ids::PartitionId;
use stela_types::split::Partitioning;
use stela_types::time_unit::ROUNDED_TIMES;

pub(super) use self::params::RowParams;
use self::params::{AGGREGATE_MARKER, EndBound, RANGE_PARAMETERS};
use super::body::RequestBody;
use super::format::Format;
use super::json::{self, InputRow, OutputRow};
use super::reply::{Failure, Result, ok};
use super::row_writer::{RowWriter, write_result};
use super::threads::{Disconnected, Lane};
use super::unused::{NoBody, NoParameters, NoPrecondition};
use super::{Gateway, TablePath, body, idempotency};

/// The default number of rows per page.
const DEFAULT_PAGE_ROWS: usize = 1000;

/// The maximum number of rows that a read of all keys requests from a partition at a time.
const MAX_TRAVERSE_ROWS: u32 = 1000;

/// The approximate size limit of the stored rows in a page.
const MAX_PAGE_BYTES: usize = 4 << 20;

type UrlParameters = Query<Vec<(String, String)>>;

/// Applies the requested index and time range to a client request.
macro_rules! with_index_and_range {
    ($request:expr, $params:expr) => {{
        let mut request = $request;
        if let Some(index) = &$params.index {
            request = request.index(index);
        }
        if let Some(start) = $params.start {
            request = request.start(start);
        }
        match $params.end {
            None => request,
            Some(EndBound::Exclusive(end)) => request.end(end),
            Some(EndBound::Inclusive(last)) => request.until(last),
        }
    }};
}

/// `GET`: returns the rows of a key, newest first, or the rows of all keys if none is given.
pub(super) async fn read(
    State(gateway): State<Arc<Gateway>>,
    Path(name): Path<TablePath>,
    Query(pairs): UrlParameters,
    format: Format,
    _: NoBody,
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
    let mut params = RowParams::parse(table, pairs, &accepted)?.in_unit_of(table).await?;
    params.format = params.format.or(Some(format));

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

    // With several keys, the page token is the index of the key to resume at, a `k`, and that key's own page token if
    // it has one. For example, `2k` resumes at the first row of the third key.
    let has_several_keys = params.keys.len() > 1;
    let mut page = params.page.as_deref();
    let mut key_index = 0;
    if has_several_keys && let Some((key, rest)) = page.and_then(|page| page.split_once('k')) {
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
        let mut scan =
            with_index_and_range!(table.scan::<OutputRow>(&params.keys[key_index]), params);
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

        next = if params.newest { None } else { stored_page.next };
        if !has_several_keys || next.is_some() {
            break;
        }
        key_index += 1;
    }

    if has_several_keys {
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
    let result =
        with_index_and_range!(request, params).with_query(params.query.clone()).values().await?;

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
struct TablePosition {
    /// The partitions when the read began. Each of them includes those that have split off since.
    partitioning: Partitioning,
    pid: u32,
    cursor: Bytes,
    /// The last key is needed because tablets of the first release also return its older rows.
    last_key: Bytes,
}

impl TablePosition {
    fn first(partitioning: Partitioning) -> Self {
        Self { partitioning, pid: 0, cursor: Bytes::new(), last_key: Bytes::new() }
    }

    /// Parses a token of a table with the partitioning `known`. The token has a count only if the table had split.
    fn parse(token: &str, known: Partitioning) -> Option<Self> {
        let parts: Vec<&str> = token.split('.').collect();
        let (pid, cursor, last_key, count) = match parts[..] {
            [pid, cursor, last_key] => (pid, cursor, last_key, known.initial()),
            [pid, cursor, last_key, count] => (pid, cursor, last_key, count.parse().ok()?),
            _ => return None,
        };
        let partitioning = known.with_count(count);
        if partitioning.count() != count {
            return None;
        }

        let decode = |text| BASE64_URL_SAFE_NO_PAD.decode(text).ok().map(Bytes::from);
        Some(Self {
            partitioning,
            pid: pid.parse().ok()?,
            cursor: decode(cursor)?,
            last_key: decode(last_key)?,
        })
    }

    fn into_token(self) -> String {
        let encode = |bytes| BASE64_URL_SAFE_NO_PAD.encode(bytes);
        let token = format!("{}.{}.{}", self.pid, encode(self.cursor), encode(self.last_key));
        if self.partitioning.has_split() {
            format!("{token}.{}", self.partitioning.count())
        } else {
            token
        }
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
    let TablePosition { partitioning, mut pid, mut cursor, mut last_key } = match &params.page {
        None => TablePosition::first(table.partitioning()),
        Some(token) => {
            TablePosition::parse(token, table.partitioning()).ok_or_else(invalid_page)?
        }
    };

    let client = gateway.regular.client().await?;
    let (mut writer, limit) = start_page(table, params);
    let partitions = partitioning.count();
    let mut bytes = 0;
    while writer.rows() < limit && bytes < MAX_PAGE_BYTES && pid < partitions {
        let max_rows = u32::try_from(limit - writer.rows()).unwrap_or(0).min(MAX_TRAVERSE_ROWS);
        let conditions = &params.query.conditions;
        let key_space = partitioning.key_space(PartitionId(pid));
        let page = client
            .traverse_where(table, key_space, max_rows, cursor, params.newest, conditions)
            .await?;
        for (key, time, value) in page.rows {
            bytes += key.len() + value.len();
            if params.newest {
                let previous_key = std::mem::replace(&mut last_key, key.clone());
                if previous_key == key {
                    continue;
                }
            }

            let convert = || Ok(params.format_row(table, table.convert(&key, time, &value)?));
            writer.push(key.len() + value.len(), convert).await?;
        }

        if page.next.is_none() {
            pid += 1;
        }
        cursor = page.next.unwrap_or_default();
    }

    let next = (pid < partitions)
        .then(|| TablePosition { partitioning, pid, cursor, last_key }.into_token());
    Ok(writer.finish(next))
}

#[derive(Serialize, Default)]
struct Written {
    /// The number of rows of the request that were stored by it or before it, and had not expired.
    stored: usize,
    /// With `if_absent`, whether all rows already existed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    existed: bool,
    #[serde(flatten)]
    counts: Option<Counts>,
    #[serde(flatten)]
    rounding: Option<Rounding>,
}

/// The fields of [`RowCounts`].
#[derive(Serialize)]
struct Counts {
    added: usize,
    replaced: usize,
    skipped: usize,
    expired: usize,
}

/// Reports the rows with a time that is finer than its column.
#[derive(Serialize)]
struct Rounding {
    rounded: usize,
    warning: &'static str,
}

impl Written {
    /// Describes a put of `rows` rows, of which `rounded` had a time that is finer than its column.
    fn of_put(report: &PutReport, rows: usize, rounded: usize) -> Self {
        let to_fields = |RowCounts { added, replaced, skipped, expired, .. }| Counts {
            added,
            replaced,
            skipped,
            expired,
        };
        Self {
            stored: rows.saturating_sub(report.counts.map_or(0, |counts| counts.expired)),
            existed: report.outcome.existed && rows > 0,
            counts: report.counts.map(to_fields),
            rounding: (rounded > 0).then_some(Rounding { rounded, warning: ROUNDED_TIMES }),
        }
    }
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
    (precondition, request): (Result<NoPrecondition>, RequestBody),
) -> Result {
    precondition.map_err(Failure::for_write)?;
    let upstream = gateway.upstream(lane);
    let table = upstream.table(&name).await.map_err(Failure::nothing_stored)?;
    let params = RowParams::parse(&table, &pairs, &["if_absent"])
        .map_err(|e| Failure::nothing_stored(e.refusal))?;
    if !params.keys.is_empty() {
        let text = "a put takes no key in its URL: give each row its key columns";
        return Err(Failure::invalid(text).for_write());
    }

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
    let count = rows.len();
    let rounded = input_rows.iter().filter(|row| row.has_rounded_time()).count();
    drop(input_rows);
    drop(rows);

    // The put replaces these values with encoded rows, which it reserves itself.
    drop(reserved);
    let report = Box::pin(put.with_report()).await?;
    Ok(ok(Written::of_put(&report, count, rounded)))
}

/// `PUT`: stores `row` if `expected` is the newest row of its key, or if `expected` is `null` and the key has no rows.
pub(super) async fn replace(
    State(gateway): State<Arc<Gateway>>,
    Path(name): Path<TablePath>,
    headers: HeaderMap,
    Extension(lane): Extension<Lane>,
    parameters: Result<NoParameters>,
    request: RequestBody,
) -> Result {
    #[derive(serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    struct CompareAndPutBody {
        expected: Value,
        row: Value,
    }

    parameters.map_err(Failure::for_write)?;
    let upstream = gateway.upstream(lane);
    upstream.table(&name).await.map_err(Failure::nothing_stored)?;
    // JavaScript's `fetch` sends this header. A rounded number would never match, and its writer would retry forever.
    let may_round = headers.contains_key("sec-fetch-mode");
    let id = idempotency::key(&headers);
    let id = id.as_deref();

    body::read(request, async |bytes| {
        let CompareAndPutBody { expected, row } = body::parse_value(&bytes)?;
        let expected = &expected;
        let row = &row;
        let put = |table: Arc<TableHandle>| async move {
            let input_row = |row| InputRow::new(row, table.schema());
            if may_round && let Some(column) = json::possibly_rounded_column(expected, table.schema()) {
                return Err(Failure::invalid(format!(
                    "JavaScript may have rounded the expected value of column {column}: read the row with numbers=text, and send the value as a string"
                )));
            }

            let expected = Some(expected).filter(|row| !row.is_null()).map(input_row);
            let expected = expected.as_ref();
            let row = input_row(row);

            let stored = table.put_if_newest_with_id(expected, &row, id).await?;
            let rounding = (stored && row.has_rounded_time())
                .then_some(Rounding { rounded: 1, warning: ROUNDED_TIMES });
            Ok(ok(Written { stored: stored.into(), rounding, ..Written::default() }))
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
    _: NoBody,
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
        let count = with_index_and_range!(table.count(params.key(&table)?), params);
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
    _: NoPrecondition,
    _: NoBody,
) -> Result {
    let pairs = &pairs;
    let headers = &headers;
    let delete = |table: Arc<TableHandle>| async move {
        let accepted = [&RANGE_PARAMETERS[..], &["expired"]].concat();
        let params = RowParams::parse(&table, pairs, &accepted)?.in_unit_of(&table).await?;
        let mut delete = with_index_and_range!(table.delete(params.key(&table)?), params);
        if let Some(id) = idempotency::key(headers) {
            // The id includes the query string, so reusing an idempotency key for other rows does not skip their
            // deletion.
            delete = delete.once(format!("{id} {pairs:?}"));
        }
        if params.includes_expired {
            delete = delete.including_expired();
        }
        delete.await?;

        let longer = table.indexes_with_more_history(params.index.as_deref());
        let mut fields = serde_json::Map::new();
        if !params.includes_expired && !longer.is_empty() {
            let text = "rows that have expired in the key's index may remain in other indexes: to delete them too, add expired=true, which reads the other indexes entirely";
            fields.insert("may_remain_in".into(), longer.into());
            fields.insert("warning".into(), text.into());
        }
        Ok(ok(fields))
    };
    gateway.regular.with_table(&name, delete).await.map_err(|e| Failure { stored: None, ..e })
}
