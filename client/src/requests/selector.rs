//! Selects the rows that a request applies to: a key, an index, a time range and filters.
//!
//! An index without escaping may store different column values under the same encoded key. Only when that is possible
//! does the client inspect row values, in which case finding the newest row or counting rows can take several requests.

use std::collections::BTreeMap;

use bytes::Bytes;
use stela_query::{ColumnPredicate, Comparison, Condition};
use stela_types::code::{Code, Refusal};
use stela_types::row::Value;
use stela_types::schema::{Column, ColumnType};

use super::{AggregateRows, ScanRows, ScannedRow};
use crate::fields;
use crate::key::ExactKeyMatcher;
use crate::read::{Filter, Get, Range, ReadFrom, Scanned, TimeMatch};
use crate::{GivenKey, TableHandle};

/// The minimum page size when rows of colliding keys have to be filtered out.
const MIN_AMBIGUOUS_PAGE_ROWS: usize = 256;

/// The rows that a request applies to.
#[derive(Clone)]
pub(super) struct RowSelector<'a> {
    pub(super) table: &'a TableHandle,
    pub(super) key: GivenKey,
    /// The name of the index.
    pub(super) index: Option<String>,
    /// The lower and the upper bound of the range as given by the application, in ms since 1970.
    pub(super) times: [Option<u64>; 2],
    /// Whether the range cannot contain any row.
    pub(super) is_empty: bool,
    /// Whether the range excludes time 0. Tablets treat a bound of 0 as unbounded.
    pub(super) above_zero: bool,
    pub(super) replicas: ReadFrom,
    /// The filters that rows must match.
    pub(super) conditions: Vec<String>,
}

/// A key resolved to its index and encoding.
pub(super) struct ResolvedKey {
    /// The id of the index.
    pub(super) index: u32,
    pub(super) key: Bytes,
    /// Selects the rows of the requested key if the encoded key is ambiguous.
    pub(super) matcher: Option<ExactKeyMatcher>,
}

impl RowSelector<'_> {
    /// Like [`resolve_cached`](Self::resolve_cached), but also finds an index that was added after the table was
    /// opened.
    pub(super) async fn resolve(&self) -> Result<ResolvedKey, Refusal> {
        self.table.find_index(self.index.as_deref()).await?;
        self.resolve_cached()
    }

    /// Resolves the key using the cached schema. Rejects range bounds that are in another unit than the index.
    pub(super) fn resolve_cached(&self) -> Result<ResolvedKey, Refusal> {
        let id = self.table.index(self.index.as_deref())?;
        let table = self.table.routes.definition();
        if let Some(index) = table.indexes.get(id as usize) {
            for time in self.times.into_iter().flatten() {
                fields::check_bound(&table, index, time)?;
            }
        }

        let (key, matcher) = self.key.normalized(&table, id)?.encode_for_index(&table, id);
        Ok(ResolvedKey { index: id, key, matcher })
    }

    /// Resolves `keys` instead of the selector's own key. Returns each distinct encoding, with a filter if it also
    /// stands for other keys.
    pub(super) fn resolve_keys(
        &self,
        keys: &[GivenKey],
    ) -> Result<Vec<(Bytes, Option<Condition>)>, Refusal> {
        let mut filters_by_key = BTreeMap::<Bytes, Vec<Option<Condition>>>::new();
        for key in keys {
            let selector = RowSelector { key: key.clone(), ..self.clone() };
            let resolved = selector.resolve_cached()?;
            let filter = selector.exact_key_filter(&resolved)?;
            let filters = filters_by_key.entry(resolved.key).or_default();
            if !filters.contains(&filter) {
                filters.push(filter);
            }
        }

        // A key that needs no filter selects all rows with its encoding, whatever the filters of the other keys are.
        let combine = |(key, filters): (Bytes, Vec<Option<Condition>>)| {
            (key, filters.into_iter().collect::<Option<_>>().map(Condition::Any))
        };
        Ok(filters_by_key.into_iter().map(combine).collect())
    }

    /// Returns a filter that excludes the rows of colliding keys, or `None` if the encoded key is unambiguous.
    pub(super) fn exact_key_filter(
        &self,
        resolved: &ResolvedKey,
    ) -> Result<Option<Condition>, Refusal> {
        if resolved.matcher.is_none() {
            return Ok(None);
        }
        let GivenKey::Columns(key) = &self.key else { return Ok(None) };

        let table = self.table.routes.definition();
        let names =
            table.indexes.get(resolved.index as usize).map_or(&[][..], |index| &index.columns);
        let mut predicates = Vec::new();
        for (name, text) in names.iter().zip(key) {
            let Some(position) = table.column(name) else { continue };
            let predicate = equality_predicate(&table.columns[position], text.as_ref())?;
            predicates.push(Condition::Column(position, predicate));
        }
        Ok(Some(Condition::All(predicates)))
    }

    /// Reads the row that `get` selects.
    pub(super) async fn find(&self, get: Get) -> Result<Option<ScannedRow>, Refusal> {
        let ResolvedKey { index, key, matcher } = self.resolve().await?;
        if matcher.is_none() {
            let row = self.table.client.find(self.table, index, &key, get, self.replicas).await?;
            return Ok(row.map(|(time, value)| (key, time, value)));
        }

        // The tablet's row could belong to a colliding key, so scan for the first one that matches.
        // `FindRow` uses `Lt` only to express time 0, as "before 1".
        let only_time_zero = get.kind == TimeMatch::Lt;
        let is_exact = get.ts != 0 && !only_time_zero && get.kind != TimeMatch::Le;
        let range = Range::default().newest(get.ts);
        let range = if is_exact { range.oldest(get.ts - 1) } else { range };

        let scan = self.scan(range, 1);
        let mut rest = Some(if only_time_zero { scan.until(0) } else { scan });
        while let Some(scan) = rest {
            let (rows, more) = scan.fetch().await?;
            if let Some((time, value)) = rows.into_iter().next() {
                if is_exact && time != get.ts {
                    return Ok(None);
                }
                return Ok(Some((key, time, value)));
            }
            rest = more;
        }
        Ok(None)
    }

    /// Counts the selected rows within the time bounds of `filter`.
    pub(super) async fn count(&self, filter: Filter) -> Result<u64, Refusal> {
        let ResolvedKey { index, key, matcher } = self.resolve().await?;
        if self.is_empty {
            return Ok(0);
        }
        if !self.conditions.is_empty() {
            return self.count_where(filter).await;
        }

        if matcher.is_none() {
            let filter = match filter.et {
                0 if self.above_zero => Filter { et: 1, et_kind: TimeMatch::Ge, ..filter },
                _ => filter,
            };
            let client = &self.table.client;
            return client.count(self.table, index, &key, Some(filter), self.replicas).await;
        }

        // The tablet would include the rows of colliding keys, so count those of a scan.
        let range = Range::default().newest(filter.st).oldest(filter.et);
        let scan = self.scan(range, usize::MAX);
        let only_time_zero = filter.st_kind == TimeMatch::Lt;
        let mut count = 0;
        let mut rest = Some(if only_time_zero { scan.until(0) } else { scan });
        while let Some(scan) = rest {
            let (rows, more) = scan.fetch().await?;
            count += rows.len() as u64;
            rest = more;
        }
        Ok(count)
    }

    /// Counts the rows that match the filters, using an aggregate query.
    async fn count_where(&self, filter: Filter) -> Result<u64, Refusal> {
        let mut query =
            AggregateRows::<(u64, u64)>::new(self.clone(), Some(vec![self.key.clone()]));

        // Convert the bounds to the inclusive start and the exclusive end that an aggregate query takes.
        let start = self.above_zero.then(|| filter.et.saturating_add(1));
        let end = match (filter.st, filter.st_kind) {
            (0, _) => None,
            (end, TimeMatch::Lt) => Some(end),
            (last, _) => last.checked_add(1),
        };
        query.range = (start, end);
        Ok(query.count().await?.iter().map(|(count, _time)| count).sum())
    }

    fn scan(&self, range: Range, limit: usize) -> ScanRows<'_, ()> {
        ScanRows::new(self.clone(), range, limit)
    }
}

/// Returns the predicate that a column has this value of a key, where `None` is null.
fn equality_predicate(column: &Column, text: Option<&Bytes>) -> Result<ColumnPredicate, Refusal> {
    let Some(text) = text else { return Ok(ColumnPredicate::Null(true)) };
    let text = String::from_utf8_lossy(text);
    let value = match column.kind {
        ColumnType::Varchar => Value::Varchar(text.into()),
        _ => Value::parse(&text, column)
            .map_err(|e| Refusal::new(Code::InvalidParameter, e.to_string()))?,
    };
    Ok(ColumnPredicate::Is(Comparison::Equal, value))
}

impl ResolvedKey {
    /// Returns how many rows to request in order to find `limit` matching ones.
    pub(super) fn fetch_limit(&self, limit: usize) -> usize {
        if self.matcher.is_some() { limit.max(MIN_AMBIGUOUS_PAGE_ROWS) } else { limit }
    }

    /// Returns up to `limit` rows of the page that have the exact key, or `None` if the key is unambiguous. Truncates
    /// the page after the last examined row.
    pub(super) fn take_matching(
        &self,
        page: &mut Scanned,
        limit: usize,
    ) -> Option<Vec<(u64, Bytes)>> {
        let matcher = self.matcher.as_ref()?;
        let mut matching = Vec::new();
        let mut examined = 0;
        while matching.len() < limit
            && let Some(row) = page.rows.get(examined)
        {
            if matcher.matches_row(&row.1) {
                matching.push(row.clone());
            }
            examined += 1;
        }

        page.finished &= examined == page.rows.len();
        page.rows.truncate(examined);
        Some(matching)
    }
}
