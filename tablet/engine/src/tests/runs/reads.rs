//! Random reads, whose results must be the same in both stores.

use std::fmt::Debug;

use stela_query::{Function, Query, QueryResult, QueryText};

use super::*;
use crate::read::aggregate::QueryRange;
use crate::read::traverse::PageRow;

/// Returns whether two results of a query are equal, apart from rounding that depends on the page boundaries.
fn is_close(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::Double(a), Value::Double(b)) => (a - b).abs() <= 1e-9 * a.abs().max(1.0),
        _ => a == b,
    }
}

impl History<'_> {
    /// Asserts that a read has the same result in both stores, and returns that result.
    #[track_caller]
    fn compare<T: PartialEq + Debug>(
        &self,
        context: impl Debug,
        read: impl Fn(&Store, &Log) -> T,
    ) -> T {
        let expected = read(&self.oracle, &self.fixture.log);
        assert_eq!(read(&self.subject, &self.fixture.log), expected, "{context:?}");
        expected
    }

    pub(super) fn compare_totals(&mut self, context: &str) {
        self.subject.set_key_overlap(Default::default());
        if let Some(sample) = self.subject.sample_keys() {
            self.subject.set_key_overlap(sample.measure());
        }
        self.compare(context, |store, _| {
            let rows: Vec<_> = (0..store.memtables.len()).map(|at| store.rows_in(at)).collect();
            (store.records(), store.keys(), rows)
        });
    }

    /// Compares a get, a scan and the counts of one key.
    pub(super) fn compare_key_reads(&mut self, context: &str) {
        use Match::{Eq, Ge, Gt, Le, Lt};
        let pb::Dimension { index, key } = self.earlier_key();
        let now = self.now;
        let a = self.time();
        let b = self.time();
        let newest = self.pick(&[0, a.max(b), a.max(b)]);
        let oldest = self.pick(&[0, a.min(b)]);
        let context = (context, index, &key);

        let kind = self.pick(&[Eq, Le, Lt, Gt, Ge]);
        let oldest_kind = self.pick(&[Eq, Gt, Ge, Ge]);
        let get = Get { ts: newest, kind, oldest, oldest_kind };
        for get in [get, Get::at(0)] {
            _ = self.compare((context, get), |store, log| {
                let view = store.view_for_get(index, &key, &get, now)?;
                view.get(log, &get, &self.row_cache, |_| Ok(())).map_err(Refusal::from)
            });
        }

        let range = Range {
            newest,
            oldest,
            limit: self.pick(&[0, 0, 1, 3, 20]),
            at_least: self.pick(&[0, 0, 0, 3]),
            skip: self.pick(&[0, 0, 1, 2]),
            left: self.pick(&[None, None, Some(1), Some(3)]),
            oldest_first: self.rng.random_ratio(1, 4),
            distinct: self.rng.random_ratio(1, 4),
            bytes: self.pick(&[200, 1 << 20, 1 << 20]),
        };
        let scanned = self.compare((context, range), |store, log| {
            let view = store.view_key(index, &key, now).ok()?;
            let mut selection = view.find_range(log, range).ok()?;
            view.read_through_cache(&mut selection, &self.row_cache, |_| Ok(())).unwrap();
            let mut rows = vec![];
            let rest = selection.visit(|ts, value| rows.push((ts, Bytes::copy_from_slice(value))));
            Some((rows, rest.unwrap()))
        });
        self.coverage.rows_read += scanned.map_or(0, |(rows, _)| rows.len() as u64);

        let newest_kind = self.pick(&[Le, Lt]);
        let oldest_kind = self.pick(&[Gt, Ge]);
        let filter =
            CountFilter { newest, newest_kind, oldest, oldest_kind, distinct: self.rng.random() };
        self.compare((context, filter), |store, _| {
            let view = store.view_key(index, &key, now).unwrap();
            let between = view.count_between(oldest, (newest > 0).then_some(newest)).unwrap();
            // This count includes the rows that are stored but count as removed.
            let between = self.rules.is_none().then_some(between);
            (view.count(None).unwrap(), view.count(Some(&filter)).unwrap(), between)
        });
    }

    /// Reads an index to its end, taking each page from the next of `stores`.
    pub(super) fn traverse(
        &self,
        stores: &[&Store],
        index: u32,
        first: PageRequest<'_>,
    ) -> Vec<PageRow> {
        let mut rows = Vec::new();
        let mut cursor = Bytes::copy_from_slice(first.cursor);
        for (number, store) in stores.iter().cycle().enumerate() {
            let skip_key = first.skip_key && number == 0;
            let request = PageRequest { cursor: &cursor, skip_key, ..first };
            let page = store.page(&self.fixture.log, index, request, self.now).unwrap();
            assert!(first.limit == 0 || page.rows.len() <= first.limit);
            rows.extend(page.rows);
            let Some(next) = page.next else { break };
            assert_ne!(next, cursor, "a traversal must advance");
            cursor = next;
        }
        rows
    }

    pub(super) fn compare_traversals(&mut self, context: &str) {
        let indexes: Vec<_> = self.schema.live_indexes().map(|(at, _)| at as u32).collect();
        for index in indexes {
            let start = self.oracle.traverse(&self.fixture.log, index, 3, b"", self.now).unwrap();
            let cursor = start.next.filter(|_| self.rng.random()).unwrap_or_default();
            let request = PageRequest {
                limit: self.pick(&[0, 7, 50]),
                cursor: &cursor,
                skip_key: self.rng.random(),
                distinct: self.rng.random_ratio(1, 4),
                newest: self.rng.random_ratio(1, 6),
            };
            let oracle = &self.oracle;
            let subject = &self.subject;
            let expected = self.traverse(&[oracle], index, request);
            // A cursor must stay valid on a replica that stores its rows differently.
            for stores in [&[subject][..], &[subject, oracle]] {
                let rows = self.traverse(stores, index, request);
                let first_difference = rows.iter().zip(&expected).find(|(a, b)| a != b);
                let outcome = (first_difference, rows.len());
                assert_eq!(outcome, (None, expected.len()), "{context} {index} {request:?}");
            }
        }
    }

    /// Returns a random query, which may be invalid for the types of its columns.
    fn query_text(&mut self) -> QueryText {
        let names: Vec<_> = self.schema.columns.iter().map(|column| column.name.clone()).collect();
        let mut text = QueryText::default();
        text.aggregates.push((Function::Count, None));
        for _ in 0..self.rng.random_range(0..3) {
            text.aggregates.push((self.pick(Function::ALL), Some(self.pick(&names))));
        }
        text.by.extend(self.rng.random_ratio(1, 3).then(|| self.pick(&names)));
        text.every = self.pick(&[None, Some("1m"), Some("5m")]).map(Into::into);
        let filters = ["n > 0", "x <= 0.25", "b = 'b1'", "n is null or a != 'a0'"];
        text.conditions.extend(self.rng.random_ratio(1, 3).then(|| self.pick(&filters).into()));
        text
    }

    pub(super) fn compare_aggregate(&mut self, context: &str) {
        let columns = self.oracle.table().columns.clone();
        let valid = (0..20).find_map(|_| self.query_text().to_query(&columns, None).ok());
        let Some(query): Option<Query> = valid else { return };
        let pb::Dimension { index, key } = self.earlier_key();
        let a = self.time();
        let b = self.time();
        let range = QueryRange {
            key: self.rng.random_bool(0.5).then_some(&key[..]),
            start: self.pick(&[0, a.min(b)]),
            end: self.pick(&[None, Some(a.max(b))]),
            cursor: &[],
            concurrent_writes: self.rng.random(),
        };
        self.compare_query(index, &query, range, context);
    }

    pub(super) fn compare_query(
        &self,
        index: u32,
        query: &Query,
        range: QueryRange<'_>,
        context: &str,
    ) {
        let columns = &self.oracle.table().columns;
        let run = |store: &Store| -> Result<Vec<(u64, Vec<Value>)>, Refusal> {
            let mut result = QueryResult::new(query, columns);
            let mut cursor = Bytes::new();
            loop {
                let range = QueryRange { cursor: &cursor, ..range };
                let view = store.view_query(index, &query.into(), range, self.now)?;
                let (reply, _) =
                    view.aggregate(&self.fixture.log, &crate::rows::error::Unmetered)?;
                result.merge(query.decode_partials(&reply.buckets, columns).unwrap())?;
                if reply.cursor.is_empty() {
                    return result.rows().collect();
                }
                cursor = reply.cursor;
            }
        };

        let context = format!("{context} {index} {query:?} {range:?}");
        match (run(&self.subject), run(&self.oracle)) {
            (Ok(rows), Ok(expected)) => {
                assert_eq!(rows.len(), expected.len(), "{context}");
                for (a, b) in rows.iter().zip(&expected) {
                    let are_close = a.1.iter().zip(&b.1).all(|(a, b)| is_close(a, b));
                    assert!(a.0 == b.0 && are_close, "{a:?} differs from {b:?} {context}");
                }
            }
            (result, expected) => assert_eq!(result, expected, "{context}"),
        }
    }
}
