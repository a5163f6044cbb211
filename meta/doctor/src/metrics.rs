//! The metrics of one server, and the values that are derived from them.

use std::collections::BTreeMap;

/// The largest clock offset that is not reported.
pub(crate) const MAX_CLOCK_SKEW_SECS: f64 = 0.5;
/// Request buffers count as full above this fraction of their limit.
const FULL_BUFFER_FRACTION: f64 = 0.9;

/// The metrics of one server, parsed from `/metrics`.
#[derive(Clone, Default, Debug)]
pub struct ServerMetrics {
    /// The raw response.
    pub text: String,
    /// The values, keyed by metric name including labels.
    pub values: BTreeMap<String, f64>,
    /// How far the server's clock is ahead of the local one, in seconds.
    pub clock_offset: f64,
}

impl ServerMetrics {
    /// Parses the Prometheus text format. `request_time` is the Unix time in seconds halfway through the request.
    pub(crate) fn parse(text: String, request_time: f64) -> Self {
        let line = |line: &str| {
            let (name, value) = line.rsplit_once(' ')?;
            Some((name.to_owned(), value.parse().ok()?))
        };
        let lines = text.lines().filter(|line| !line.starts_with('#'));
        let values: BTreeMap<String, f64> = lines.filter_map(line).collect();

        let clock_offset =
            values.get("stela_clock_seconds").map_or(0.0, |clock| clock - request_time);
        Self { text, values, clock_offset }
    }

    /// Returns the value of a series. Any labels must be part of `name`.
    pub(crate) fn get(&self, name: &str) -> Option<f64> {
        self.values.get(name).copied()
    }

    /// Returns for how long a leading nameserver has had no quorum, or `None` for any other server.
    pub(crate) fn quorum_silence_secs(&self) -> Option<f64> {
        self.get("stela_raft_quorum_silent_seconds")
    }

    /// Returns whether the memory for requests is nearly exhausted.
    pub(crate) fn has_full_buffers(&self) -> bool {
        let usage = self.get("stela_buffer_bytes").zip(self.get("stela_buffer_limit_bytes"));
        usage.is_some_and(|(used, limit)| limit > 0.0 && used > limit * FULL_BUFFER_FRACTION)
    }

    /// Returns the value of `label` in the first series of the metric `name`.
    pub(crate) fn label(&self, name: &str, label: &str) -> Option<&str> {
        let labels =
            self.values.keys().find_map(|key| key.strip_prefix(name)?.strip_prefix('{'))?;
        let rest = labels.split_once(&format!("{label}=\""))?.1;
        rest.split('"').next()
    }
}

/// Returns the fraction of syncs that took longer than 0.1 s, since `earlier` if given, or else since the server
/// started.
pub(crate) fn slow_syncs(metrics: &ServerMetrics, earlier: Option<&ServerMetrics>) -> f64 {
    ["stela_tablet_sync_seconds", "stela_raft_sync_seconds"]
        .into_iter()
        .filter_map(|histogram| slow_fraction(histogram, metrics, earlier))
        .fold(0.0, f64::max)
}

/// Returns the fraction of slow syncs in one histogram, or `None` if it has too few syncs to judge.
fn slow_fraction(
    histogram: &str,
    metrics: &ServerMetrics,
    earlier: Option<&ServerMetrics>,
) -> Option<f64> {
    let increase = |name: &str| {
        let before = earlier.and_then(|metrics| metrics.get(name)).unwrap_or(0.0);
        metrics.get(name).map(|now| now - before)
    };

    let min_syncs = if earlier.is_some() { 1.0 } else { 100.0 };
    let syncs = increase(&format!("{histogram}_count")).filter(|syncs| *syncs >= min_syncs)?;
    let fast = increase(&format!("{histogram}_bucket{{le=\"0.1\"}}"))?;
    Some(1.0 - fast / syncs)
}
