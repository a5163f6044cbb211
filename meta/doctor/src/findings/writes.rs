//! Finds servers at which writes fail although the metadata shows a serving leader.

use super::{Findings, Level, ServerMetrics};

/// A write or a sync that has waited this long counts as stalled.
pub(super) const STALL_THRESHOLD_SECS: f64 = 3.0;

/// Checks one server. `earlier` holds its metrics from a few seconds ago.
pub(super) fn check(
    endpoint: &str,
    metrics: &ServerMetrics,
    earlier: Option<&ServerMetrics>,
    findings: &mut Findings,
) {
    check_log(endpoint, metrics, Level::Bad, findings);

    let without_lease = metrics.get("stela_tablet_leaders_without_lease").unwrap_or(0.0);
    if without_lease > 0.0 {
        findings.add(
            "lease-expired",
            Level::Bad,
            format!(
                "the lease of {endpoint} has expired, which stops {without_lease} of its partitions"
            ),
            "These partitions acknowledge no writes.",
            "restore its connection to the nameservers",
        );
    }

    if let Some((cause, remedy)) = stall_cause(metrics) {
        let title = format!("writes are stalled at {endpoint}: {cause}");
        findings.add(
            "writes-stalled",
            Level::Bad,
            title,
            "Writes that need this tablet time out.",
            remedy,
        );
    }

    if earlier.is_some_and(|earlier| lacks_buffers(metrics, earlier)) {
        findings.add(
            "buffers-full",
            Level::Warning,
            format!("{endpoint} has run out of memory for requests"),
            "Requests wait, and are rejected after 20 s.",
            "send fewer large requests concurrently, or raise --max-buffer-mb",
        );
    }
}

/// Reports a tablet that cannot write its log.
pub(super) fn check_log(
    endpoint: &str,
    metrics: &ServerMetrics,
    level: Level,
    findings: &mut Findings,
) {
    if metrics.get("stela_tablet_log_failing") > Some(0.0) {
        findings.add(
            "log-failing",
            level,
            format!("{endpoint} cannot write its log"),
            "Writes to the partitions that it leads fail.",
            "fix the disk error that it has logged, or stop the tablet, so that others take over",
        );
    }
}

/// Returns the cause and the remedy if the tablet completes no writes.
fn stall_cause(metrics: &ServerMetrics) -> Option<(String, &'static str)> {
    let stalled_secs = |name| metrics.get(name).filter(|seconds| *seconds >= STALL_THRESHOLD_SECS);
    if let Some(seconds) = stalled_secs("stela_tablet_sync_running_seconds") {
        let remedy = "check its disk, or stop the tablet, so that others take over";
        return Some((format!("a sync has been running for {seconds:.0} s"), remedy));
    }
    if metrics.get("stela_tablet_write_pause_ratio") >= Some(1.0) {
        return Some(("indexing is too far behind".into(), "write less, or add CPUs or tablets"));
    }

    let seconds = stalled_secs("stela_tablet_oldest_write_seconds")?;
    let remedy =
        "check the other tablets of its partitions, and its network to them and to the nameservers";
    Some((format!("a write has been waiting for {seconds:.0} s"), remedy))
}

/// Returns whether requests were rejected between the samples, or the buffers were full in both. A single full sample
/// may be only a burst.
fn lacks_buffers(metrics: &ServerMetrics, earlier: &ServerMetrics) -> bool {
    let rejections =
        |sample: &ServerMetrics| sample.get("stela_buffer_rejections_total").unwrap_or(0.0);
    rejections(metrics) > rejections(earlier)
        || (metrics.has_full_buffers() && earlier.has_full_buffers())
}
