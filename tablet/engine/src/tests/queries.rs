//! Tests of aggregate queries that take several requests.

use stela_query::{Aggregate, Function, Query, QueryResult, TimeBuckets};

use super::*;
use crate::read::aggregate::QueryRange;

/// Runs a query to completion. Returns the row count of each bucket and the number of requests.
fn run_query(store: &Store, log: &Log, key: Option<&[u8]>) -> (Vec<(u64, i64)>, usize) {
    let columns = store.table().columns.clone();
    let rows = Aggregate { function: Function::Count, column: None };
    let min = Aggregate { function: Function::Min, column: Some(0) };
    let every = TimeBuckets::parse("1ms").unwrap();
    let query = Query::new(&columns, vec![rows, min], vec![], every, None).unwrap();

    let mut answer = QueryResult::new(&query, &columns);
    let mut cursor = Bytes::new();
    let mut requests = 0;
    loop {
        let range = QueryRange { key, cursor: &cursor, ..QueryRange::default() };
        let view = store.view_query(0, &(&query).into(), range, 0).unwrap();
        let (reply, _) = view.aggregate(log, &crate::rows::error::Unmetered).unwrap();
        assert!(reply.buckets.len() < 50, "a reply is bounded");
        answer.merge(query.decode_partials(&reply.buckets, &columns).unwrap()).unwrap();
        requests += 1;
        cursor = reply.cursor;
        if cursor.is_empty() {
            break;
        }
    }

    let rows = answer.rows().map(Result::unwrap).map(|(time, values)| match values[0] {
        Value::BigInt(count) => (time, count),
        _ => panic!("{values:?}"),
    });
    (rows.collect(), requests)
}

#[test]
fn query_resumes_among_rows_with_equal_timestamps() {
    let mut scene = LogFixture::new();
    let text = "x".repeat(100 << 10);
    for n in 0..180u64 {
        let values = [Value::Varchar(text.clone()), Value::Null];
        let mut writer = entry::Writer::put(0, 0, 0);
        writer.row(1, &Ttl::default().into());
        writer.dimension(0, 1 + n / 3, if n < 150 { b"a" } else { b"b" });
        writer.value(&row::encode(&table_with_ts_index().columns, &values).unwrap());
        scene.entry(1, 0, writer.finish());
    }
    let store = scene.store(table_with_ts_index());

    let between =
        |key, start, end| store.view_key(0, key, 0).unwrap().count_between(start, end).ok();
    assert_eq!(
        [
            between(b"a", 0, None),
            between(b"a", 3, Some(5)),
            between(b"a", 5, Some(3)),
            between(b"c", 0, None)
        ],
        [150, 6, 0, 0].map(Some)
    );

    let times =
        |times: std::ops::RangeInclusive<u64>| times.map(|time| (time, 3)).collect::<Vec<_>>();
    assert_eq!(run_query(&store, &scene.log, Some(b"a")), (times(1..=50), 2));
    assert_eq!(run_query(&store, &scene.log, Some(b"b")), (times(51..=60), 1));
    assert_eq!(run_query(&store, &scene.log, Some(b"c")), (Vec::new(), 1));
    assert_eq!(run_query(&store, &scene.log, None).0, times(1..=60));
}

/// If a request ended among rows with equal timestamps, a deletion between two requests could cause a row to be counted
/// twice.
#[test]
fn request_ends_at_a_timestamp_boundary_if_possible() {
    let requests = |rows: usize, bytes: usize| {
        let mut scene = LogFixture::new();
        let values = [Value::Varchar("x".repeat(bytes)), Value::Null];
        let value = row::encode(&table_with_ts_index().columns, &values).unwrap();
        for n in 0..rows {
            let mut writer = entry::Writer::put(0, 0, 0);
            writer.row(1, &Ttl::default().into());
            writer.dimension(0, 1 + u64::from(n >= 10), b"a");
            writer.value(&value);
            scene.entry(1, 0, writer.finish());
        }
        let store = scene.store(table_with_ts_index());

        let columns = &store.table().columns;
        let count = Aggregate { function: Function::Count, column: Some(0) };
        let query =
            Query::new(columns, vec![count; 64], vec![], TimeBuckets::parse("1d").unwrap(), None)
                .unwrap();

        let mut counts = Vec::new();
        let mut cursor = Bytes::new();
        while counts.is_empty() || !cursor.is_empty() {
            let range =
                QueryRange { cursor: &cursor, concurrent_writes: true, ..QueryRange::default() };
            let view = store.view_query(0, &(&query).into(), range, 0);
            let (reply, _) =
                view.unwrap().aggregate(&scene.log, &crate::rows::error::Unmetered).unwrap();
            counts.push(reply.buckets[0].parts[0].count);
            cursor = reply.cursor;
        }
        counts
    };

    assert_eq!(requests(110, 1), [100, 10]);
    assert_eq!(requests(210, 100 << 10), [200, 10]);
    assert_eq!(requests(710, 100 << 10), [656, 44, 10]);
}

#[test]
fn filter_on_a_column_not_yet_known_is_retryable() {
    let store = LogFixture::new().store(table_with_ts_index());
    let comparison = stela_proto::tablet::Comparison::Null.into();
    let code = |column| {
        let condition =
            Some(stela_proto::tablet::Condition { column, comparison, ..Default::default() });
        let sent = stela_proto::tablet::RowFilter { condition, columns: column + 1 };
        store.filter(Some(&sent)).err().map(|refusal| refusal.code)
    };
    assert_eq!([code(1), code(2)], [None, Some(Code::Behind)]);
}
