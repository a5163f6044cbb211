//! Reads that use the summaries of blocks must skip them, and yield the same bits as reads of the memtable.

use stela_query::{Query, QueryText, RowFilter};

use super::*;
use crate::read::aggregate::QueryRange;
use crate::read::aggregate::columns::DECODED_BLOCKS;
use crate::rows::error::Unmetered;

/// The number of rows in a series, which fill four blocks.
const ROWS: i32 = 1024;
const AGGREGATES: &str = "count=true&count=x&sum=n&avg=x&min=x&max=x&min=n&max=t";

fn reading(n: i32) -> Value {
    if n % 300 == 7 { Value::Null } else { Value::Double(f64::from(n * n % 997 - 300) / 100.0) }
}

impl<'a> History<'a> {
    fn without_ttl(coverage: &'a mut Coverage) -> Self {
        let mut history = Self::new(TableKind::Plain, 1, coverage);
        history.schema.indexes[0].ttl = Ttl::default();
        history.publish_schema();
        history
    }

    /// Puts one row per second under a key. The column `n` has the row's number.
    fn put_series(&mut self, key: &str, x: impl Fn(i32) -> Value) {
        let row = |n: i32| {
            let time = 1000 * (i64::from(n) + 1);
            let values = [
                Value::Varchar(key.into()),
                Value::Varchar("b".into()),
                Value::Timestamp(time),
                Value::Int(n),
                x(n),
            ];
            let dimension = |(number, index): (usize, &schema::Index)| pb::Dimension {
                index: number as u32,
                key: self.schema.key(index, &values),
            };
            let dimensions = self.schema.live_indexes().map(dimension).collect();
            let value = row::encode(&self.schema.columns, &values).unwrap().into();
            pb::Row { time: time.cast_unsigned(), dimensions, value }
        };
        let rows = (0..ROWS).map(row).collect();
        self.submit_put(rows, false, None);
    }

    fn summary_query(&self, options: &str) -> Query {
        let mut text = QueryText::default();
        let parameters = AGGREGATES.split('&').chain(options.split('&'));
        for (name, value) in parameters.filter_map(|pair| pair.split_once('=')) {
            text.set(name, value).unwrap();
        }
        text.to_query(&self.schema.columns, None).unwrap()
    }

    /// Compares the partial aggregates of both stores, and returns the number of blocks that were decoded.
    #[track_caller]
    fn decoded_blocks(&self, options: &str, start: u64) -> usize {
        let query = pb::Question::from(&self.summary_query(options));
        let range = QueryRange { start, ..QueryRange::default() };

        DECODED_BLOCKS.set(0);
        let [actual, expected] = [&self.subject, &self.oracle].map(|store| {
            let view = store.view_query(0, &query, range, self.now).unwrap();
            let (reply, _) = view.aggregate(&self.fixture.log, &Unmetered).unwrap();
            assert!(reply.cursor.is_empty(), "the rows must fit into one page");

            // The debug format distinguishes the zeros, and makes NaN equal to itself.
            format!("{reply:?}")
        });
        assert_eq!(actual, expected, "{options}");
        DECODED_BLOCKS.get()
    }
}

#[test]
fn a_merge_adds_summaries_and_queries_then_skip_blocks() {
    let mut coverage = Coverage::default();
    let mut history = History::without_ttl(&mut coverage);
    history.put_series("a0", reading);
    history.flush_slice();
    assert_eq!(history.decoded_blocks("", 0), 4);

    let lacks_summaries = |history: &History<'_>| {
        let run = history.subject.runs()[0].layers()[0].run();
        run.reader(stela_runs::DiskAccess::Wait).lacks_summaries().unwrap()
    };
    assert!(lacks_summaries(&history));

    let inputs = history.subject.runs()[0].layers().to_vec();
    let mut fill = |sink: &mut dyn Write| merge_runs(sink, &history.schema, Level(5), &inputs);
    let output = create_run(history.run_dir.path(), 1, &mut fill).unwrap();
    history.finish_merge(PendingMerge { index: 0, inputs, output });
    assert!(!lacks_summaries(&history));

    for (options, blocks) in [
        ("", 0),
        ("by=a", 0),
        ("every=10m", 1),
        ("where=n >= 512", 0),
        ("where=n > 512", 1),
        ("where=x > 100 or a = 'a1'", 0),
        ("where=x < 100", 4),
        ("stddev=x&where=n < 256", 1),
    ] {
        assert_eq!(history.decoded_blocks(options, 0), blocks, "{options}");
    }
    assert_eq!(history.decoded_blocks("", 300_000), 1);
}

#[test]
fn blocks_with_dead_or_expired_rows_are_decoded() {
    let mut coverage = Coverage::default();
    let mut history = History::without_ttl(&mut coverage);
    history.put_series("a0", reading);
    history.flush();

    let request = pb::DeleteRequest {
        dimensions: vec![pb::Dimension { index: 0, key: "a0".into() }],
        ts: Some(900_000),
        end_ts: Some(890_000),
        ..Default::default()
    };
    let entry = history.oracle.encode_delete(&request, Format::Summed, history.now, RUNS_LEVEL);
    history.apply(&entry.unwrap());
    assert_eq!(history.decoded_blocks("", 0), 1);

    history.schema.indexes[0].ttl = Ttl { kind: TtlKind::Latest, abs: 0, lat: 600 };
    history.publish_schema();
    assert_eq!(history.decoded_blocks("", 0), 2);
}

#[test]
fn extreme_numbers_give_the_same_bits_in_runs() {
    let mut coverage = Coverage::default();
    let mut history = History::without_ttl(&mut coverage);
    for (key, outlier) in
        [("a0", f64::NAN), ("a1", f64::NEG_INFINITY), ("a2", f64::MAX), ("a3", 1e20)]
    {
        history.put_series(key, |n| if n > 1000 { Value::Double(outlier) } else { reading(n) });
    }
    history.put_series("a4", |n| Value::Double(if n % 2 == 0 { 0.0 } else { -0.0 }));
    history.flush();

    for options in ["by=a", "by=a&every=10m", "by=a&where=x > 100", "by=x&where=x = 0"] {
        history.decoded_blocks(options, 0);
    }
}

#[test]
fn filtered_scans_and_traversals_skip_blocks_but_no_matching_rows() {
    let mut coverage = Coverage::default();
    let mut history = History::without_ttl(&mut coverage);
    history.put_series("a0", reading);
    history.flush();

    let condition = history.summary_query("where=n in (255, 254)").condition().unwrap().clone();
    let filter = RowFilter::new(condition, history.subject.table().clone()).unwrap();
    let History { subject, fixture, now, .. } = &history;

    // The scan reaches the matching rows only because skipped rows do not count towards its size limit.
    let range = Range { bytes: 1000, ..Range::default() };
    let rows = subject.find_range(&fixture.log, 0, b"a0", range, *now).unwrap();
    let mut scanned = Vec::new();
    let visit = |ts: u64, value: Option<&[u8]>| {
        scanned.extend(value.map(|_| ts));
        true
    };
    rows.visit_matching(Some(&filter), visit).unwrap();
    assert_eq!(scanned, [256_000, 255_000]);

    let view = subject.view_page(0, PageRequest::default(), *now).unwrap();
    let page = view.find(&fixture.log).unwrap();
    let mut traversed = Vec::new();
    page.visit_matching(Some(&filter), |_, ts, _| traversed.push(ts)).unwrap();
    assert_eq!(traversed, scanned);
}
