//! Rows: read, written, replaced, counted, deleted.
//!
//! `?key=..` names a key of the first index, or of `index=..`. The names of the columns of an index do the same:
//! `?city=lisbon&line=7`. `start` and `end` are times in ms since 1970, of which the end does not belong to the range;
//! `from` and `to` are the same, and both belong to it. `?avg=celsius&every=1h` asks for aggregates instead of
//! rows, and `where` is a condition. `next` of an answer is `page` of the request for the next page.
//! Where a column has the name of a parameter, `/page` is certainly the parameter: no column has a slash in its name.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Extension, Path, Query, State};
use axum::http::HeaderMap;
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::Bytes;
use serde::Serialize;
use serde_json::Value;
use stela_client::{CountRows, GivenKey, Key as _, QuestionText, ScanRows, TableHandle};

use super::body::Sent;
use super::json::{self, Given, ReadRow};
use super::memory::{Memory, Meter};
use super::reply::{Failure, Result, ok};
use super::threads::Disconnected;
use super::{Gateway, Name, body, idempotency};

/// How many rows a page has if the request does not say, and at most.
const ROWS: usize = 1000;
const MOST: usize = 10_000;

/// About how many bytes of stored rows a page has.
const BYTES: usize = 4 << 20;

type Words = Query<Vec<(String, String)>>;

/// The end of a range of times.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum End {
    Before(u64),
    With(u64),
}

/// A request with the index and the range that are asked for.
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
            Some(End::Before(end)) => request.end(end),
            Some(End::With(last)) => request.until(last),
        }
    }};
}

/// The parameters that select rows of a key.
const RANGE: [&str; 6] = ["key", "index", "from", "to", "start", "end"];
/// Those that came after the first release. Programs may compare the text that lists the others.
const LATER: [&str; 6] = ["numbers", "start", "end", "oldest_first", "where", QUESTION];
/// A request that takes this parameter takes all words of a question.
const QUESTION: &str = "every";

/// What a request asks for in its query.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Asked {
    pub(super) keys: Vec<GivenKey>,
    pub(super) index: Option<String>,
    start: Option<u64>,
    end: Option<End>,
    /// Whether the start and the end are instants in ms, which [`Asked::in_unit_of`] has yet to convert.
    instants: [bool; 2],
    oldest_first: bool,
    limit: Option<usize>,
    page: Option<String>,
    newest: bool,
    if_absent: bool,
    /// What is computed instead of returning rows. Its conditions also hold for rows that are returned.
    pub(super) question: QuestionText,
    /// Integers of 64 bits are text.
    pub(super) numbers_as_text: bool,
    /// Of a watch.
    pub(super) after: Option<String>,
}

impl Asked {
    /// Reads the query of a request that takes these words.
    pub(super) fn parse(
        table: &TableHandle,
        words: &[(String, String)],
        takes: &[&str],
    ) -> Result<Self> {
        let mut asked = Self::default();
        let mut columns: Vec<(&str, &str)> = Vec::new();
        let is_column = |name: &str| table.schema().column(name).is_some();
        let is_taken = |name: &str| {
            takes.contains(&name) || takes.contains(&QUESTION) && QuestionText::takes(name)
        };
        let mut named: Vec<&str> = Vec::new();
        // Who names a key names no columns.
        let has_key =
            words.iter().any(|(name, _)| name == "/key" || name == "key" && !is_column(name));
        for (word, value) in words {
            let value = value.as_str();
            let name = word.strip_prefix('/').unwrap_or(word);
            let is_parameter = name.len() < word.len() || has_key && is_taken(name);
            let wrong = |what: &str| Failure::invalid(format!("{name}={value} is {what}"));
            let instant = value.strip_suffix("ms");
            let number = || {
                instant
                    .unwrap_or(value)
                    .parse::<u64>()
                    .map_err(|_| wrong("no time in ms since 1970"))
            };
            let flag = || value.parse().map_err(|_| wrong("neither true nor false"));
            // A column may have the name of a parameter: then it is meant.
            if !is_parameter && is_column(name) {
                columns.push((name, value));
                continue;
            }
            if !is_taken(name) {
                let columns = table.schema().columns.iter().map(|c| c.name.as_str());
                let listed = takes.iter().copied().filter(|name| !LATER.contains(name));
                let all: Vec<&str> = listed.chain(columns).collect();
                return Err(Failure::invalid(format!(
                    "no parameter '{name}': there are {}",
                    all.join(", ")
                )));
            }
            if ["start", "end"].contains(&name) && named.contains(&name) {
                return Err(Failure::invalid(format!("give {name} only once")));
            }
            named.push(name);
            asked.instants[0] |= instant.is_some() && ["from", "start"].contains(&name);
            asked.instants[1] |= instant.is_some() && ["to", "end"].contains(&name);
            match name {
                "key" => asked.keys.push(value.given()),
                "index" => asked.index = Some(value.to_owned()),
                "from" | "start" => asked.start = Some(number()?),
                "to" => asked.end = Some(End::With(number()?)),
                "end" => asked.end = Some(End::Before(number()?)),
                "oldest_first" => asked.oldest_first = flag()?,
                "limit" => {
                    let limit = value.parse().ok().filter(|limit| (1..=MOST).contains(limit));
                    asked.limit = Some(limit.ok_or_else(|| wrong("no number from 1 to 10000"))?);
                }
                "page" => asked.page = Some(value.to_owned()),
                "newest" => asked.newest = flag()?,
                "if_absent" => asked.if_absent = flag()?,
                name if QuestionText::takes(name) => asked.question.set(name, value)?,
                "numbers" if value == "text" => asked.numbers_as_text = true,
                "numbers" => return Err(wrong("not 'numbers=text'")),
                _ => asked.after = Some(value.to_owned()),
            }
        }
        for [one, other] in [["start", "from"], ["end", "to"], ["newest", "oldest_first"]] {
            if named.contains(&one) && named.contains(&other) {
                return Err(Failure::invalid(format!("give either {one} or {other}")));
            }
        }
        let is_question = !asked.question.aggregates.is_empty();
        let misfits = |name: &str| match is_question {
            true => ["limit", "page", "newest", "oldest_first"].contains(&name),
            false => name != "where" && QuestionText::takes(name),
        };
        if let Some(name) = named.iter().find(|name| misfits(name)) {
            return Err(Failure::invalid(match is_question {
                true => format!("{name} does not go with aggregates, such as count=true"),
                false => format!("{name} needs an aggregate, such as count=true or avg=COLUMN"),
            }));
        }
        // Otherwise `zone=UTC` would be a key without rows, where a column has that name.
        let is_also_word = |(name, value): &&(&str, &str)| {
            let mut other = asked.question.clone();
            is_question
                && other.set(name, value).is_ok()
                && other.question(&table.schema().columns, None).is_ok()
        };
        if let Some((name, value)) = columns.iter().find(is_also_word) {
            return Err(Failure::invalid(format!(
                "{name} is a column and a parameter: write /{name}={value} for the parameter, or /key=.. for a key"
            )));
        }
        if !columns.is_empty() {
            if !asked.keys.is_empty() || asked.index.is_some() {
                return Err(Failure::invalid("give either the key, or the columns of an index"));
            }
            // One column with several values names several keys.
            let is_one = columns.iter().all(|(name, _)| *name == columns[0].0);
            for columns in columns.chunks(if is_one { 1 } else { columns.len() }) {
                let (index, key) = table.key_of(columns).map_err(|mut e| {
                    for (name, _) in columns.iter().filter(|(name, _)| is_taken(name)) {
                        e.text += &format!("; for the parameter {name}, write /{name}=..");
                    }
                    e
                })?;
                asked.index = Some(index);
                asked.keys.push(key);
            }
        }
        Ok(asked)
    }

    /// Converts the bounds that are instants, such as `end=1766200000000ms`, to the unit of the index.
    async fn in_unit_of(mut self, table: &TableHandle) -> Result<Self> {
        let [start, end] = std::mem::take(&mut self.instants);
        if start || end {
            let unit = table.time_unit(self.index.as_deref(), &self.keys).await?;
            let ceil = |millis| unit.ceil(Duration::from_millis(millis));
            self.start = self.start.map(|time| if start { ceil(time) } else { time });
            self.end = self.end.map(|bound| match bound {
                End::Before(time) if end => End::Before(ceil(time)),
                End::With(time) if end => End::With(*unit.range_of(&(0..=time)).end()),
                bound => bound,
            });
        }
        Ok(self)
    }

    /// A row in the form that is asked for.
    pub(super) fn shown(&self, table: &TableHandle, row: ReadRow) -> ReadRow {
        if self.numbers_as_text { row.with_numbers_as_text(table.schema()) } else { row }
    }

    /// The key, which the request must have.
    fn key(&self, table: &TableHandle) -> Result<&GivenKey> {
        match &self.keys[..] {
            [key] => Ok(key),
            _ => {
                let columns =
                    table.schema().live_indexes().map(|(_, index)| index.columns.join("=..&"));
                let ways: Vec<String> =
                    columns.filter(|c| !c.is_empty()).map(|c| format!("?{c}=..")).collect();
                let ways = if ways.is_empty() {
                    String::new()
                } else {
                    format!(", or {}", ways.join(" or "))
                };
                Err(Failure::invalid(format!("give one key: ?key=..{ways}")))
            }
        }
    }
}

#[derive(Serialize)]
struct Rows {
    rows: Vec<ReadRow>,
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<String>,
}

/// `GET`: rows of a key, newest first; without a key, rows of all keys.
pub(super) async fn read(
    State(gateway): State<Arc<Gateway>>,
    Path(name): Path<Name>,
    Query(words): Words,
    memory: Memory,
) -> Result {
    let (gateway, words, memory) = (&gateway, &words, &memory);
    gateway.on(&name, |table| async move { read_from(gateway, &table, words, memory).await }).await
}

async fn read_from(
    gateway: &Gateway,
    table: &TableHandle,
    words: &[(String, String)],
    memory: &Memory,
) -> Result {
    let others = ["limit", "page", "newest", "numbers", "oldest_first", QUESTION];
    let takes = [&RANGE[..], &others].concat();
    let asked = Asked::parse(table, words, &takes)?.in_unit_of(table).await?;
    if !asked.question.aggregates.is_empty() {
        return memory.query(|meter| aggregates(table, &asked, meter)).await;
    }
    if asked.keys.is_empty() {
        return memory.page(all(gateway, table, &asked)).await;
    }
    let probe = async {
        for key in &asked.keys {
            asked
                .index
                .iter()
                .fold(table.count(key), |count, index| count.index(index))
                .end(1)
                .await?;
        }
        Ok(())
    };
    memory.page_when_reachable(|| of_keys(table, &asked), probe).await
}

/// A page of the rows of some keys.
async fn of_keys(table: &TableHandle, asked: &Asked) -> Result {
    let conditions = &asked.question.conditions;
    if asked.newest && !conditions.is_empty() {
        let text = "newest and where go together only without a key: for the newest row that meets a condition, give limit=1";
        return Err(Failure::invalid(text));
    }
    // With several keys, a page begins with the number of its key.
    let several = asked.keys.len() > 1;
    let mut page = asked.page.as_deref();
    let mut at = 0;
    if let Some((key, rest)) = page.filter(|_| several).and_then(|page| page.split_once('k')) {
        let number = key.parse().ok().filter(|at| *at < asked.keys.len());
        at = number.ok_or_else(|| Failure::invalid(format!("no such page: {key}k{rest}")))?;
        page = Some(rest).filter(|rest| !rest.is_empty());
    }
    let (mut rows, limit) = (Vec::new(), asked.limit.unwrap_or(ROWS));
    let (mut next, mut bytes) = (None, 0);
    while at < asked.keys.len() && rows.len() < limit && bytes < BYTES {
        let mut scan = within!(table.scan::<ReadRow>(&asked.keys[at]), asked);
        scan = conditions.iter().fold(scan, ScanRows::filter);
        scan = scan.limit(if asked.newest { 1 } else { limit - rows.len() });
        if asked.oldest_first {
            scan = scan.oldest_first();
        }
        if let Some(page) = page.take() {
            scan = scan.from_page(page)?;
        }
        let found = scan.page().await?;
        bytes += found.rows.iter().map(ReadRow::size).sum::<usize>();
        rows.extend(found.rows.into_iter().map(|row| asked.shown(table, row)));
        next = found.next.filter(|_| !asked.newest);
        if !several || next.is_some() {
            break;
        }
        at += 1;
    }
    if several {
        next = (at < asked.keys.len()).then(|| format!("{at}k{}", next.unwrap_or_default()));
    }
    Ok(ok(Rows { rows, next }))
}

/// Aggregates of the rows of some keys, or of the whole table.
async fn aggregates(table: &TableHandle, asked: &Asked, meter: Arc<Meter>) -> Result {
    let meter = |bytes| meter.add(bytes);
    let question = match &asked.keys[..] {
        [] => table.aggregate_all::<ReadRow>(),
        keys => table.aggregate_keys(keys),
    };
    let question = within!(question, asked).asking(asked.question.clone()).metered(&meter);
    let (columns, mut rows) = question.with_columns().await?;
    if asked.numbers_as_text {
        rows = rows.into_iter().map(|row| row.with_numbers_as_text(&columns)).collect();
    }
    Ok(ok(Rows { rows, next: None }))
}

/// A page of the rows of all keys, partition by partition.
async fn all(gateway: &Gateway, table: &TableHandle, asked: &Asked) -> Result {
    if asked.start.is_some() || asked.end.is_some() || asked.index.is_some() {
        return Err(Failure::invalid("from, to and index need a key"));
    }
    if asked.oldest_first {
        return Err(Failure::invalid("oldest_first needs a key"));
    }
    let wrong = || Failure::invalid("'page' is not from an answer to the same request");
    // The partition, the cursor in it, and the last key: tablets of the first release return its older rows as well.
    let (mut pid, mut cursor, mut last) = match &asked.page {
        None => (0, Bytes::new(), Bytes::new()),
        Some(page) => {
            let parts: Vec<&str> = page.split('.').collect();
            let [pid, cursor, last] = parts[..] else { return Err(wrong()) };
            let bytes = |text| BASE64_URL_SAFE_NO_PAD.decode(text).map_err(|_| wrong());
            (pid.parse().map_err(|_| wrong())?, bytes(cursor)?.into(), bytes(last)?.into())
        }
    };
    let client = gateway.client().await?;
    let limit = asked.limit.unwrap_or(ROWS);
    let (mut rows, partitions) = (Vec::new(), table.schema().partition_num);
    let mut bytes = 0;
    while rows.len() < limit && bytes < BYTES && pid < partitions {
        let left = u32::try_from(limit - rows.len()).unwrap_or(0).min(1000);
        let conditions = &asked.question.conditions;
        let page =
            client.traverse_where(table, pid, left, cursor, asked.newest, conditions).await?;
        for (key, time, value) in page.rows {
            bytes += key.len() + value.len();
            if !(asked.newest && std::mem::replace(&mut last, key.clone()) == key) {
                rows.push(asked.shown(table, table.convert(&key, time, &value)?));
            }
        }
        (pid, cursor) = match page.next {
            Some(next) => (pid, next),
            None => (pid + 1, Bytes::new()),
        };
    }
    let text = |bytes| BASE64_URL_SAFE_NO_PAD.encode(bytes);
    let next = (pid < partitions).then(|| format!("{pid}.{}.{}", text(cursor), text(last)));
    Ok(ok(Rows { rows, next }))
}

#[derive(Serialize)]
struct Written {
    /// The rows of the request that are there now.
    stored: usize,
    /// With `if_absent`: all rows were there already.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    existed: bool,
}

/// The rows in a body: objects or lists, one after the other or in a list.
pub(super) fn rows(values: Vec<Value>) -> Vec<Value> {
    let is_row = |value: &Value| value.is_object() || value.is_array();
    let each = values.into_iter().flat_map(|value| match value {
        Value::Array(rows) if !rows.is_empty() && rows.iter().all(is_row) => rows,
        Value::Array(rows) if rows.is_empty() => Vec::new(),
        row => vec![row],
    });
    each.collect()
}

/// `POST`: stores rows. With the header `Idempotency-Key`, a repeated request stores nothing twice.
pub(super) async fn write(
    State(gateway): State<Arc<Gateway>>,
    Path(name): Path<Name>,
    Query(words): Words,
    headers: HeaderMap,
    Extension(gone): Extension<Disconnected>,
    sent: Sent,
) -> Result {
    let table = gateway.table(&name).await.map_err(Failure::before)?;
    let asked =
        Asked::parse(&table, &words, &["if_absent"]).map_err(|e| Failure::before(e.refusal))?;
    body::read(sent, async |bytes| {
        let rows = rows(body::values(&bytes)?);
        let (rows, asked, headers, gone) = (&rows, &asked, &headers, &gone);
        let put =
            |table: Arc<_>| async move { put(&table, rows, asked.if_absent, headers, gone).await };
        gateway.on(&name, put).await.map_err(Failure::of_write)
    })
    .await
}

/// Stores rows, and says how many.
pub(super) async fn put(
    table: &TableHandle,
    rows: &[Value],
    if_absent: bool,
    headers: &HeaderMap,
    gone: &Disconnected,
) -> Result {
    let given: Vec<Given<'_>> = rows.iter().map(|row| Given::new(row, table.schema())).collect();
    let mut put = table.put_all(&given).until_cancelled(gone.0.clone());
    if if_absent {
        put = put.if_absent();
    }
    if let Some(id) = idempotency::key(headers) {
        put = put.once(id);
    }
    let outcome = put.await?;
    let existed = outcome.existed && !rows.is_empty();
    Ok(ok(Written { stored: rows.len(), existed }))
}

/// `PUT`: stores `row` if `expected` is the newest row of its key, or `null` and the key has none.
pub(super) async fn replace(
    State(gateway): State<Arc<Gateway>>,
    Path(name): Path<Name>,
    headers: HeaderMap,
    sent: Sent,
) -> Result {
    #[derive(serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Exchange {
        expected: Value,
        row: Value,
    }
    gateway.table(&name).await.map_err(Failure::before)?;
    // `fetch` of JavaScript sends it. Other programs have all digits of their numbers, and mean them.
    let may_round = headers.contains_key("sec-fetch-mode");
    let id = idempotency::key(&headers);
    let id = id.as_deref();
    body::read(sent, async |bytes| {
        let Exchange { expected, row } = body::value(&bytes)?;
        let (expected, row) = (&expected, &row);
        let put = |table: Arc<TableHandle>| async move {
            let given = |row| Given::new(row, table.schema());
            let rounded =
                if may_round { json::rounded(expected, table.schema()) } else { Vec::new() };
            let expected = Some(expected).filter(|row| !row.is_null()).map(given);
            let (expected, row) = (expected.as_ref(), given(row));
            let stored = table.put_if_newest_rounded(expected, &row, &rounded, id).await?;
            Ok(ok(Written { stored: stored.into(), existed: false }))
        };
        gateway.on(&name, put).await.map_err(Failure::of_write)
    })
    .await
}

/// `GET .../count`: the number of rows of a key.
pub(super) async fn count(
    State(gateway): State<Arc<Gateway>>,
    Path(name): Path<Name>,
    Query(words): Words,
) -> Result {
    #[derive(Serialize)]
    struct Count {
        count: u64,
    }
    let words = &words;
    let count = |table: Arc<TableHandle>| async move {
        let asked = Asked::parse(&table, words, &[&RANGE[..], &["where"]].concat())?;
        let asked = asked.in_unit_of(&table).await?;
        let count = within!(table.count(asked.key(&table)?), asked);
        let count = asked.question.conditions.iter().fold(count, CountRows::filter);
        Ok(ok(Count { count: count.await? }))
    };
    gateway.on(&name, count).await
}

/// `DELETE`: deletes rows of a key from all indexes.
pub(super) async fn delete(
    State(gateway): State<Arc<Gateway>>,
    Path(name): Path<Name>,
    Query(words): Words,
    headers: HeaderMap,
) -> Result {
    let (words, headers) = (&words, &headers);
    let delete = |table: Arc<TableHandle>| async move {
        let asked = Asked::parse(&table, words, &RANGE)?.in_unit_of(&table).await?;
        let mut delete = within!(table.delete(asked.key(&table)?), asked);
        if let Some(id) = idempotency::key(headers) {
            // With the query, a key that is reused for other rows does not skip their deletion.
            delete = delete.once(format!("{id} {words:?}"));
        }
        delete.await?;
        Ok(ok(serde_json::Map::new()))
    };
    gateway.on(&name, delete).await.map_err(|e| Failure { stored: None, ..e })
}
