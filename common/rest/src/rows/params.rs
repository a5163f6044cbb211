//! Parses the query string of the endpoints for rows.
//!
//! `?key=..` selects a key of the first index, or of the index named by `index=..`. A key can also be given by the
//! columns of its index: `?city=lisbon&line=7`. `start` and `end` bound a half-open time range in ms since 1970; `from`
//! and `to` bound an inclusive one. `?avg=celsius&every=1h` returns aggregates instead of rows, and `where` filters
//! rows. To fetch the next page, pass the response's `next` as `page`. If a column has the same name as a parameter, a
//! leading slash (`/page`) selects the parameter, because column names cannot contain a slash.

use std::collections::BTreeMap;
use std::time::Duration;

use chrono::DateTime;
use stela_client::{GivenKey, Key as _, QueryText, TableHandle};

use crate::format::Format;
use crate::json::OutputRow;
use crate::reply::{Failure, Result};

/// The maximum number of rows per page.
const MAX_PAGE_ROWS: usize = 10_000;

/// The end of a time range.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum EndBound {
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

/// The parameters that select rows of a key.
pub(super) const RANGE_PARAMETERS: [&str; 6] = ["key", "index", "from", "to", "start", "end"];
/// The parameters whose second value would override the first.
const SINGLE_PARAMETERS: [&str; 10] = [
    "expired",
    "index",
    "from",
    "to",
    "limit",
    "page",
    "newest",
    "oldest_first",
    "if_absent",
    "after",
];
/// Parameters added after the first release. The error that lists the valid parameters names them last, because
/// applications may match on the start of its text.
const LATER_PARAMETERS: [&str; 8] =
    ["numbers", "start", "end", "oldest_first", "where", "format", "expired", AGGREGATE_MARKER];
/// An endpoint that accepts this parameter accepts all parameters of an aggregate query.
pub(super) const AGGREGATE_MARKER: &str = "every";

/// Returns whether an endpoint with the `accepted` parameters supports `name`, directly or as part of a query.
fn is_accepted(name: &str, accepted: &[&str]) -> bool {
    if accepted.contains(&name) {
        return true;
    }
    let belongs_to_filter = name == "param" && accepted.contains(&"where");
    let belongs_to_query = accepted.contains(&AGGREGATE_MARKER) && QueryText::accepts(name);
    belongs_to_filter || belongs_to_query
}

/// Parses a time bound. An instant comes with the placeholder 0, which lasts until the unit of the index is known.
fn parse_bound(name: &str, value: &str) -> Result<(u64, Option<Instant>)> {
    if let Ok(time) = value.parse() {
        return Ok((time, None));
    }
    if let Some(instant) = Instant::parse(value) {
        return Ok((0, Some(instant)));
    }

    let resembles_date = value.contains(':') || value.matches('-').count() == 2;
    let problem = if resembles_date {
        "not an RFC 3339 time with a zone, after 1970"
    } else {
        "not a time in ms since 1970"
    };
    Err(Failure::invalid(format!("{name}={value} is {problem}")))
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
pub(crate) struct RowParams {
    pub(crate) keys: Vec<GivenKey>,
    pub(crate) index: Option<String>,
    pub(super) start: Option<u64>,
    pub(super) end: Option<EndBound>,
    /// The start and the end if they are instants, which [`RowParams::in_unit_of`] has yet to convert.
    start_instant: Option<Instant>,
    end_instant: Option<Instant>,
    pub(super) oldest_first: bool,
    pub(super) limit: Option<usize>,
    pub(super) page: Option<String>,
    pub(super) newest: bool,
    pub(super) if_absent: bool,
    /// Whether a deletion also searches other indexes for the rows that have expired in its own.
    pub(super) includes_expired: bool,
    /// The aggregates to compute instead of returning rows. The query's filters also apply to plain reads.
    pub(crate) query: QueryText,
    pub(super) format: Option<Format>,
    /// Return 64-bit integers as strings.
    pub(crate) numbers_as_text: bool,
    /// The token after which a watch resumes.
    pub(crate) after: Option<String>,
}

impl RowParams {
    /// Parses the query string of an endpoint that supports the parameters in `accepted`.
    pub(crate) fn parse(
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
        let mut values: BTreeMap<&str, &str> = BTreeMap::new();
        for (word, value) in pairs {
            let value = value.as_str();
            let name = word.strip_prefix('/').unwrap_or(word);
            let is_parameter = word.starts_with('/') || (has_key && is_accepted(name, accepted));

            // If a column has the same name as a parameter, the column takes precedence.
            if !is_parameter && is_column(name) {
                columns.push((name, value));
                continue;
            }

            if !is_accepted(name, accepted) {
                return Err(unknown_parameter(name, accepted, table));
            }
            let is_overridden = SINGLE_PARAMETERS.contains(&name)
                && values.insert(name, value).is_some_and(|first| first != value);
            if is_overridden || (["start", "end"].contains(&name) && names.contains(&name)) {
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
        let flag = || value.parse().map_err(|_| invalid("neither true nor false"));

        match name {
            "key" => self.keys.push(value.given()),
            "index" => self.index = Some(value.to_owned()),
            "from" | "start" => {
                let (time, instant) = parse_bound(name, value)?;
                self.start = Some(time);
                self.start_instant = instant;
            }
            "to" | "end" => {
                let (time, instant) = parse_bound(name, value)?;
                let bound = if name == "to" {
                    EndBound::Inclusive(time)
                } else {
                    EndBound::Exclusive(time)
                };
                self.end = Some(bound);
                self.end_instant = instant;
            }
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
            "expired" => self.includes_expired = flag()?,
            "if_absent" => self.if_absent = flag()?,
            name if QueryText::accepts(name) => self.query.set(name, value)?,
            "format" if value == "csv" => self.format = Some(Format::Csv),
            "format" if value == "json" => self.format = Some(Format::Json),
            "format" => return Err(invalid("neither csv nor json")),
            "numbers" if value == "text" => self.numbers_as_text = true,
            "numbers" => return Err(invalid("not 'numbers=text'")),
            // The only accepted parameter that remains is `after`.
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
        for name in names {
            if is_aggregate && ["limit", "page", "newest", "oldest_first"].contains(name) {
                let text = format!("{name} cannot be combined with aggregates, such as count=true");
                return Err(Failure::invalid(text));
            }

            let is_filter = ["where", "param"].contains(name);
            if !is_aggregate && !is_filter && QueryText::accepts(name) {
                let text = format!("{name} needs an aggregate, such as count=true or avg=COLUMN");
                return Err(Failure::invalid(text));
            }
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
    pub(super) async fn in_unit_of(mut self, table: &TableHandle) -> Result<Self> {
        let start = self.start_instant.take();
        let end = self.end_instant.take();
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
    pub(crate) fn format_row(&self, table: &TableHandle, row: OutputRow) -> OutputRow {
        if self.numbers_as_text { row.with_numbers_as_text(table.schema()) } else { row }
    }

    /// Returns the request's key, or an error unless there is exactly one.
    pub(super) fn key(&self, table: &TableHandle) -> Result<&GivenKey> {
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
