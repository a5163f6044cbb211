//! Chooses the index of a scan, and divides its predicates into keys, a time range and row filters.

use std::cmp::Reverse;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use datafusion::arrow::datatypes::Schema;
use datafusion::logical_expr::Operator;
use stela_client::{GivenKey, TableHandle, check_time_units};
use stela_query::{Condition, RowFilter};
use stela_types::schema::{Index, Table, TtlKind};
use stela_types::time_unit;

use super::columns::{index_columns, shows_request_time};
use super::keys::{KeyMatch, find_keys};
use super::predicate::{Constant, Predicate};
use crate::error::{SqlError, sqlstate};

/// The maximum size of the row filters, which every request of a scan repeats.
const MAX_FILTER_BYTES: usize = 64 << 10;
/// A shorter read relies on the session's cached definition, which may be this old anyway.
const MAX_UNVERIFIED_TIME: Duration = Duration::from_secs(1);
const VERIFICATION_TIMEOUT: Duration = Duration::from_secs(2);

const ALL_TIMES: Range<u64> = 0..u64::MAX;

/// The rows that the tablets return.
#[derive(Clone, Debug)]
pub struct Selection {
    /// The name of the index.
    pub index: String,
    /// The distinct keys, or `None` for all keys.
    pub keys: Option<Vec<GivenKey>>,
    /// The inclusive start of the time range, in the unit of the index.
    pub start: Option<u64>,
    /// The exclusive end of the time range, in the unit of the index.
    pub end: Option<u64>,
    /// The filters that rows must match, in Stela's syntax.
    pub filters: Vec<String>,
    /// The position of the SQL column that holds the time of the index.
    pub time_column: Option<usize>,
    /// The name of the index that is read unless a filter names the keys of another.
    base_index: String,
    /// An index that would have avoided reading all keys, but may lack rows or the column `time`.
    skipped_index: Option<String>,
}

impl Selection {
    /// Selects all rows of an index, which is read instead of `base`.
    pub(super) fn of_index(index: &Index, base: &Index) -> Self {
        Self {
            index: index.name.clone(),
            keys: None,
            start: None,
            end: None,
            filters: Vec::new(),
            time_column: None,
            base_index: base.name.clone(),
            skipped_index: None,
        }
    }

    /// Returns whether no row can match.
    pub fn is_empty(&self) -> bool {
        self.keys.as_ref().is_some_and(Vec::is_empty)
    }

    /// Returns the selection of all rows of the same index.
    pub(super) fn unrestricted(self) -> Self {
        Self { keys: None, start: None, end: None, filters: Vec::new(), ..self }
    }

    /// Checks after a read that its index still exists, and that a skipped index expires the same rows.
    pub async fn verify_index(
        &self,
        handle: &TableHandle,
        started: Instant,
    ) -> Result<(), SqlError> {
        let may_be_deleted =
            self.index != self.base_index && started.elapsed() >= MAX_UNVERIFIED_TIME;
        if !may_be_deleted && self.skipped_index.is_none() {
            return Ok(());
        }

        // While the nameservers are down, the last known definition applies.
        let _ = tokio::time::timeout(VERIFICATION_TIMEOUT, Box::pin(handle.refresh())).await;
        let table = handle.schema();
        let find = |name: &str| table.index(name).map(|position| &table.indexes[position]);
        let name = &table.name;
        let message = match (find(&self.index), self.skipped_index.as_deref().and_then(find)) {
            (None, _) => {
                format!("the indexes of table \"{name}\" changed during the query; run it again")
            }
            (Some(read), Some(skipped)) if !expire_alike(read, skipped) => format!(
                "the indexes of table \"{name}\" keep different rows; name one, as \"{name}/{}\" or \"{name}/{}\"",
                read.name, skipped.name
            ),
            _ => return Ok(()),
        };
        Err(SqlError::new(sqlstate::OBJECT_NOT_IN_PREREQUISITE_STATE, message))
    }

    /// Returns the column in whose descending order the rows arrive, which requires at most one key.
    pub(super) fn descending_column(&self) -> Option<usize> {
        self.time_column.filter(|_| self.keys.as_ref().is_some_and(|keys| keys.len() <= 1))
    }
}

impl fmt::Display for Selection {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let keys = self.keys.as_ref().map_or("all".to_owned(), |keys| keys.len().to_string());
        write!(formatter, "index={}, keys={keys}", self.index)?;
        if let Some(index) = &self.skipped_index {
            write!(
                formatter,
                ", skipped_index={index} (its rows may differ; name it as \"TABLE/{index}\")"
            )?;
        }
        if let Some(start) = self.start {
            write!(formatter, ", start={start}")?;
        }
        if let Some(end) = self.end {
            write!(formatter, ", end={end}")?;
        }
        if !self.filters.is_empty() {
            write!(formatter, ", filter=[{}]", self.filters.join(" and "))?;
        }
        Ok(())
    }
}

/// Selects the rows that satisfy as many of the numbered predicates as possible, in the index `base` or in one of the
/// `candidates` whose keys they name. Also returns the numbers of those predicates.
pub(super) fn select(
    table: &Arc<Table>,
    base: &Index,
    candidates: &[Index],
    schema: &Schema,
    predicates: &[(usize, Predicate)],
) -> (Selection, Vec<usize>) {
    let mut best = IndexAccess::new(table, base, schema, predicates);
    let mut skipped_index = None;
    for index in candidates.iter().filter(|index| !index.deleted) {
        // The key of a key-value row is not part of the row, and is unrelated to its key in another index.
        if index.name == base.name || index.added.filling || !table.has_schema() {
            continue;
        }

        let access = IndexAccess::new(table, index, schema, predicates);
        if access.rank() <= best.rank() {
            continue;
        }
        if can_replace(table, base, index) {
            best = access;
        } else {
            skipped_index = Some(index.name.clone());
        }
    }

    let IndexAccess { index, mut keys, mut times, time_column, mut applied } = best;
    if times.is_empty() {
        keys = Some(Vec::new());
        times = ALL_TIMES;
    }

    let selection = Selection {
        index: index.name.clone(),
        base_index: base.name.clone(),
        skipped_index: skipped_index.filter(|_| keys.is_none()),
        keys,
        start: (times.start != ALL_TIMES.start).then_some(times.start),
        end: (times.end != ALL_TIMES.end).then_some(times.end),
        filters: row_filters(table, schema, predicates, &mut applied),
        time_column,
    };
    (selection, applied)
}

/// The keys and the time range with which one index could be read.
struct IndexAccess<'a> {
    index: &'a Index,
    keys: Option<Vec<GivenKey>>,
    times: Range<u64>,
    time_column: Option<usize>,
    /// The numbers of the predicates that the keys and the range replace.
    applied: Vec<usize>,
}

impl<'a> IndexAccess<'a> {
    fn new(
        table: &Table,
        index: &'a Index,
        schema: &Schema,
        predicates: &[(usize, Predicate)],
    ) -> Self {
        let position = |name: String| Some(schema.column_with_name(&name)?.0);
        let (key_names, time_name) = index_columns(table, index);
        let key_columns: Vec<_> = key_names.into_iter().filter_map(position).collect();
        let time_column = time_name.and_then(position);

        let (keys, mut applied) = match find_keys(table, index, &key_columns, predicates) {
            Some(KeyMatch { keys, applied }) => (Some(keys), applied),
            None => (None, Vec::new()),
        };

        let mut times = ALL_TIMES;
        for (number, predicate) in predicates {
            if let Some(range) = time_column.and_then(|column| time_range(predicate, column))
                && accepts_bound(table, index, range.start)
                && accepts_bound(table, index, range.end)
            {
                times = intersect(times, range);
                applied.push(*number);
            }
        }
        Self { index, keys, times, time_column, applied }
    }

    /// Prefers keys to none, then a key of more columns, a time range, and fewer keys.
    fn rank(&self) -> Option<(usize, bool, Reverse<usize>)> {
        let keys = self.keys.as_ref()?;
        Some((self.index.columns.len(), self.times != ALL_TIMES, Reverse(keys.len())))
    }
}

/// Returns whether a query reads `other` instead of `base` if its filter names the keys of the former. As in OpenMLDB,
/// the TTL of that index then applies.
fn can_replace(table: &Table, base: &Index, other: &Index) -> bool {
    let has_same_time = base.ts == other.ts;
    let has_all_columns = has_same_time || !shows_request_time(table, base);

    // A backfill omits rows without a time and merges identical rows. Only a replacing table has neither.
    let was_backfilled = base.added.version > 0 || other.added.version > 0;
    let is_complete = !was_backfilled || (has_same_time && !table.options.replace.is_nothing());

    has_all_columns && (is_complete || !expire_alike(base, other))
}

/// Returns whether two indexes expire the same rows.
fn expire_alike(one: &Index, other: &Index) -> bool {
    // Any limit on the rows per key expires different rows in indexes with different keys.
    let never_expires = |index: &Index| !index.ttl.expired(0, u64::MAX, u64::MAX);
    let limits_only_age = one.ttl.kind == TtlKind::Absolute || one.ttl.lat == 0;
    (never_expires(one) && never_expires(other))
        || (one.ts == other.ts && one.ttl == other.ttl && limits_only_age)
}

/// Returns the times that satisfy a predicate, if they form one range. An index has no negative times.
fn time_range(predicate: &Predicate, time_column: usize) -> Option<Range<u64>> {
    match predicate {
        Predicate::All(operands) => operands.iter().try_fold(ALL_TIMES, |times, operand| {
            Some(intersect(times, time_range(operand, time_column)?))
        }),
        Predicate::Compare(column, operator, Constant::Integer(time)) if *column == time_column => {
            let at = u64::try_from(*time).unwrap_or(0);
            let after = u64::try_from(*time).map_or(0, |time| time + 1);
            match operator {
                Operator::Eq => Some(at..after),
                Operator::Lt => Some(0..at),
                Operator::LtEq => Some(0..after),
                Operator::Gt => Some(after..u64::MAX),
                Operator::GtEq => Some(at..u64::MAX),
                _ => None,
            }
        }
        _ => None,
    }
}

fn intersect(one: Range<u64>, other: Range<u64>) -> Range<u64> {
    one.start.max(other.start)..one.end.min(other.end)
}

/// Returns whether the client accepts a bound. It rejects one that seems to be in another unit, such as 1970-02-01.
fn accepts_bound(table: &Table, index: &Index, time: u64) -> bool {
    match index.time_unit {
        Some(unit) => unit.mistaken_for(time).is_none(),
        None => table.has_unknown_unit(index) || time_unit::of_bound(time).is_none(),
    }
}

/// Returns the filters for the remaining predicates that the tablets accept, and adds their numbers to `applied`.
fn row_filters(
    table: &Arc<Table>,
    schema: &Schema,
    predicates: &[(usize, Predicate)],
    applied: &mut Vec<usize>,
) -> Vec<String> {
    let mut filters = Vec::new();
    for (number, predicate) in predicates {
        if applied.contains(number) {
            continue;
        }

        filters.push(predicate.to_filter(schema));
        if filters.iter().map(String::len).sum::<usize>() <= MAX_FILTER_BYTES
            && check_time_units(&filters, table).is_ok()
            && let Ok(Some(condition)) = Condition::parse_all(&filters, &table.columns)
            && RowFilter::new(condition, table.clone()).is_ok()
        {
            applied.push(*number);
        } else {
            filters.pop();
        }
    }
    filters
}
