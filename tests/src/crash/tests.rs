use super::*;

#[test]
fn no_power_cut_loses_what_was_synced() {
    let report = run(7, 300).unwrap();
    assert!(report.passed() && report.states >= 300, "{report}");
}

#[test]
fn power_cut_leaves_no_partial_or_stale_file() {
    let report = run_files(7, 1000).unwrap();
    assert!(report.states >= 1000 && report.failures.is_empty(), "{report:?}");
}

/// Asserts that the crash test detects data loss in a log that omits this step.
fn assert_caught(skip: Skip) {
    let report = run_without(7, 1000, Some(skip)).unwrap();
    assert!(report.lost > 0, "{skip:?} went unnoticed: {report}");
}

#[test]
fn a_report_before_the_sync_is_caught() {
    assert_caught(Skip::Commit);
}

#[test]
fn a_full_segment_that_is_not_synced_is_caught() {
    assert_caught(Skip::Roll);
}

#[test]
fn a_new_segment_whose_name_is_not_synced_is_caught() {
    assert_caught(Skip::RollDir);
}

#[test]
fn a_recovered_tail_that_is_not_written_again_is_caught() {
    assert_caught(Skip::WriteAgain);
}

#[test]
fn a_recovery_that_does_not_sync_is_caught() {
    assert_caught(Skip::Recover);
}

#[tokio::test]
async fn no_power_cut_keeps_a_nameserver_from_starting() {
    let report = run_nameserver(7, 75, false).await.unwrap();
    assert!(report.states >= 75 && report.failures.is_empty(), "{report:?}");
}

#[tokio::test]
async fn a_purge_that_does_not_wait_for_its_snapshot_is_caught() {
    let report = run_nameserver(7, 150, true).await.unwrap();
    let refused = |failure: &String| failure.contains("neither its snapshot nor its applied state");
    assert!(report.failures.iter().any(refused), "{report:?}");
}
