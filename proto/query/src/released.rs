//! Checks that queries and partial aggregates are sent as in released versions (`docs/internals/compatibility.md`). A
//! client merges the partial aggregates of tablets that run other versions.

use std::sync::Arc;

use prost::Message as _;
use stela_golden::{assert_golden_round_trip, since_level};
use stela_proto::tablet as pb;
use stela_types::row::{Value, encode};
use stela_types::schema::{Column, ColumnType, Table};

use crate::scan::{BatchBuilder, Output, Projection};
use crate::{Aggregator, Query, QueryText};

const FILE: &str = "queries.txt";
const NOW: u64 = 1_700_000_000_000;
/// A name and the parameters of each query.
const QUERIES: [(&str, &str); 5] = [
    ("variance", "variance=n&stddev=n&var_pop=n&stddev_pop=n"),
    ("series", "delta=n&increase=n&rate=n&twa=n"),
    ("ranked", "top2=n&bottom2=room&lag1=n"),
    ("frequent", "mode=n&frequent2=room"),
    ("wall_clock", "count=true&every=6h&wall_clock=true&origin=2023-11-14T01:00:00Z&offset=15m"),
];

fn columns() -> Vec<Column> {
    let column = |name: &str, kind| Column { name: name.into(), kind, not_null: false };
    vec![column("n", ColumnType::Int), column("room", ColumnType::Varchar)]
}

/// Returns what `message` makes of each query, by the query's name.
fn samples<M>(message: impl Fn(&Query) -> M) -> Vec<(String, M)> {
    let sample = |(name, parameters): (&str, &str)| {
        let mut text = QueryText::default();
        for (parameter, value) in parameters.split('&').filter_map(|pair| pair.split_once('=')) {
            text.set(parameter, value).unwrap();
        }
        (name.to_owned(), message(&text.to_query(&columns(), None).unwrap()))
    };
    QUERIES.into_iter().map(sample).collect()
}

/// Aggregates four rows, which are in one bucket and whose counter is reset once.
fn aggregate(query: &Query) -> pb::Bucket {
    let columns = columns();
    let row = |(n, room): (i32, &str)| {
        encode(&columns, &[Value::Int(n), Value::Varchar(room.into())]).unwrap()
    };
    let rows = [(6, "hall"), (2, "roof"), (6, "roof"), (4, "attic")].map(row);
    let timed: Vec<(u64, &[u8])> =
        (0..).zip(&rows).map(|(n, row)| (NOW - n * 1000, &row[..])).collect();

    let mut aggregator = Aggregator::new(query, &columns);
    aggregator.add(&timed).unwrap();
    let buckets = Query::encode_partials(aggregator.finish().unwrap()).unwrap();
    query.decode_partials(&buckets, &columns).unwrap();
    let [bucket] = buckets.try_into().unwrap();
    bucket
}

#[test]
fn queries_match_the_released_encoding() {
    let questions = since_level(4, |_| samples(|query| pb::Question::from(query)));
    let read = |bytes: &[u8]| {
        let message = pb::Question::decode(bytes).map_err(|e| e.to_string())?;
        let query = Query::from_wire(&message, &columns()).map_err(|e| e.to_string())?;
        Ok::<_, String>(pb::Question::from(&query))
    };
    assert_golden_round_trip(FILE, "Question", questions, pb::Question::encode_to_vec, read);
}

#[test]
fn partial_aggregates_match_the_released_encoding() {
    let buckets = since_level(4, |_| samples(aggregate));
    let read = |bytes: &[u8]| pb::Bucket::decode(bytes);
    assert_golden_round_trip(FILE, "Bucket", buckets, pb::Bucket::encode_to_vec, read);
}

#[test]
fn packed_buckets_match_the_released_encoding() {
    let mut columns = columns();
    columns.push(Column { name: "x".into(), kind: ColumnType::Double, not_null: false });
    let mut text = QueryText::default();
    let parameters = "count=true&sum=n&avg=x&min=n&max=x&by=room&every=1s";
    for (parameter, value) in parameters.split('&').filter_map(|pair| pair.split_once('=')) {
        text.set(parameter, value).unwrap();
    }
    let query = text.to_query(&columns, None).unwrap();

    let full = [Value::Int(-6), Value::Varchar("hall".into()), Value::Double(0.1)];
    let [full, nulls] =
        [full, [const { Value::Null }; 3]].map(|row| encode(&columns, &row).unwrap());
    let mut aggregator = Aggregator::new(&query, &columns);
    aggregator.add(&[(NOW, &full[..]); 3]).unwrap();
    aggregator.add(&[(NOW - 1000, &nulls[..])]).unwrap();
    let packed = aggregator.finish_packed().unwrap();

    let samples = since_level(5, |_| vec![("scalars".to_owned(), packed.clone())]);
    let read = |bytes: &[u8]| query.unpack_partials(bytes, &columns).map(|_| bytes.to_vec());
    assert_golden_round_trip(FILE, "PackedBuckets", samples, Vec::clone, read);
}

#[test]
fn a_columnar_scan_matches_the_released_encoding() {
    let mut columns = columns();
    columns.push(Column { name: "ok".into(), kind: ColumnType::Bool, not_null: false });
    let table = Table { columns: columns.clone(), ..Table::new("t1", 1, 1) };
    let outputs = (0..columns.len()).map(Output::Column).chain([Output::Key, Output::Time]);
    let projection = Projection::new(Arc::new(table), outputs.collect(), None).unwrap();

    let full = [Value::Int(-6), Value::Varchar("hall".into()), Value::Bool(true)];
    let full = encode(&columns, &full).unwrap();
    let nulls = encode(&columns, &[const { Value::Null }; 3]).unwrap();
    let mut batch = BatchBuilder::new(&projection, 10);
    batch.add_rows(&[(NOW, &full[..]), (17, &nulls[..])], &[b"c1", b"c\xff"]).unwrap();
    let reply = batch.finish();

    let samples = since_level(5, |_| vec![("request".to_owned(), *projection.to_wire())]);
    let read = |bytes: &[u8]| pb::Projection::decode(bytes);
    assert_golden_round_trip(FILE, "Projection", samples, pb::Projection::encode_to_vec, read);

    let samples = since_level(5, |_| vec![("reply".to_owned(), reply.clone())]);
    let read = |bytes: &[u8]| pb::ScanColumnsReply::decode(bytes);
    assert_golden_round_trip(FILE, "Columns", samples, pb::ScanColumnsReply::encode_to_vec, read);
}
