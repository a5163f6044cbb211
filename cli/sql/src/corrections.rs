//! Tells when DataFusion no longer needs a correction. Run these tests after each upgrade.

use std::panic::AssertUnwindSafe;

use datafusion::arrow::array::{AsArray as _, RecordBatch};
use datafusion::common::Result;
use datafusion::prelude::{SessionConfig, SessionContext};
use futures::FutureExt as _;

/// `tests/test_against_postgresql.py` checks that PostgreSQL and this server answer the same queries correctly.
const CASES: &str = include_str!("../tests/corrections.txt");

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
    for case in CASES.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let fields: Vec<_> = case.splitn(3, " | ").collect();
        let [_module, expected, query] = fields[..] else { panic!("invalid case: {case}") };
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
