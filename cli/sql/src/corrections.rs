//! Tells when DataFusion no longer needs a correction. Run these tests after each upgrade.

use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use datafusion::arrow::array::{ArrayRef, AsArray as _, Int64Array, RecordBatch};
use datafusion::arrow::datatypes::DataType;
use datafusion::common::Result;
use datafusion::functions_aggregate::array_agg::DistinctArrayAggAccumulator;
use datafusion::logical_expr::Accumulator as _;
use datafusion::prelude::{SessionConfig, SessionContext};
use datafusion::sql::parser::DFParser;
use datafusion::sql::resolve::resolve_table_references;
use futures::FutureExt as _;
use rustix::time::{ClockId, clock_gettime};

/// `tests/test_against_postgresql.py` checks that PostgreSQL and this server answer the same queries correctly.
const CASES: &str = include_str!("../tests/corrections.txt");

/// The corrections that no query reveals, which have tests of their own below.
const TESTED_HERE: [&str; 2] = ["aggregate/collections", "dialect/references"];

/// The modules in `aggregate` and `dialect` that correct nothing themselves.
const NO_CORRECTIONS: [&str; 10] = [
    "aggregate/buckets",
    "aggregate/exec",
    "aggregate/mod",
    "aggregate/partials",
    "aggregate/rule",
    "dialect/mod",
    "dialect/numbers/mod",
    "dialect/rewrite/copies",
    "dialect/syntax",
    "dialect/times/mod",
];

/// Returns the module, the expected result and the query of each case.
fn cases() -> impl Iterator<Item = [&'static str; 3]> {
    let lines = CASES.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.map(|line| {
        line.splitn(3, " | ").collect::<Vec<_>>().try_into().expect("a case has three fields")
    })
}

async fn run_uncorrected(query: &str) -> Result<Vec<RecordBatch>> {
    let config = SessionConfig::new()
        .with_target_partitions(1)
        .set_str("datafusion.sql_parser.dialect", "postgresql")
        .set_bool("datafusion.sql_parser.enable_subquery_sort_elimination", false)
        .set_str("datafusion.execution.time_zone", "Europe/Lisbon");
    SessionContext::new_with_config(config).sql(query).await?.collect().await
}

/// Returns whether DataFusion gives the expected result, which is `true` or an SQLSTATE of PostgreSQL.
async fn is_correct(query: &str, expected: &str) -> bool {
    match AssertUnwindSafe(run_uncorrected(query)).catch_unwind().await {
        Ok(Ok(batches)) => {
            let values = batches.iter().flat_map(|batch| batch.column(0).as_boolean());
            expected == "true" && values.eq([Some(true)])
        }
        Ok(Err(_)) => expected != "true",
        Err(_) => false,
    }
}

#[tokio::test]
async fn every_correction_is_still_needed() {
    let mut obsolete = Vec::new();
    for case @ [_, expected, query] in cases() {
        if is_correct(query, expected).await {
            obsolete.push(case);
        }
    }
    assert!(obsolete.is_empty(), "DataFusion is right without these corrections: {obsolete:#?}");
}

#[tokio::test]
async fn a_correct_result_is_recognized() {
    assert!(is_correct("SELECT x = 1 FROM (VALUES (1)) t(x)", "true").await);
    assert!(is_correct("SELECT 1 / x = 1 FROM (VALUES (0)) t(x)", "22012").await);
}

#[test]
fn every_correction_has_a_case() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut pending = vec![source.join("aggregate"), source.join("dialect")];

    while let Some(path) = pending.pop() {
        if let Ok(entries) = path.read_dir() {
            pending.extend(entries.map(|entry| entry.unwrap().path()));
            continue;
        }

        let module = path.strip_prefix(&source).unwrap().with_extension("");
        let mut known = cases().map(|[module, ..]| module).chain(TESTED_HERE).chain(NO_CORRECTIONS);
        assert!(
            known.any(|name| module == Path::new(name)),
            "add a case for {module:?} to corrections.txt"
        );
    }
}

#[test]
fn a_table_function_is_still_taken_for_a_table() {
    let statement =
        DFParser::parse_sql("SELECT * FROM generate_series(1, 2)").unwrap().remove(0).unwrap();
    let (tables, _) = resolve_table_references(&statement, true).unwrap();
    assert!(!tables.is_empty(), "replace the search in dialect/references with DataFusion's");
}

/// A thousand times as many values must take at least ten times the CPU time, which no noise comes near.
#[test]
fn the_size_of_a_collection_still_takes_linear_time() {
    let cost = |values: i64| {
        let mut accumulator =
            DistinctArrayAggAccumulator::try_new(&DataType::Int64, None, false).unwrap();
        accumulator
            .update_batch(&[Arc::new(Int64Array::from_iter_values(0..values)) as ArrayRef])
            .unwrap();

        let cpu_time = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap();
        let measure = |_| {
            let started = cpu_time();
            std::hint::black_box(accumulator.size());
            cpu_time() - started
        };
        (0..10).map(measure).min().unwrap()
    };
    assert!(cost(100_000) > 10 * cost(100), "delete aggregate/collections");
}
