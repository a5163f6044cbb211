//! The state of the links to the other nameservers, as the discovery rounds observe it.
//!
//! If the members are too far apart, the leader's lease lapses between two heartbeats (O2). Changes then wait for the
//! next reply, and only the round-trip time reveals the cause.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use stela_doctor::round_trip::{required_deadline_ms, round_trip_remedy};

use crate::config::RaftConfig;

/// The fastest of this many calls counts as the round-trip time, because a busy machine delays some.
const SAMPLES_PER_LINK: usize = 3;
/// The warning is logged again when the round-trip time grows into a higher multiple of this value.
const WARNING_STEP_MS: u64 = 10;

/// The durations of the latest consecutive successful calls, by endpoint. Clones share the same data.
#[derive(Clone, Default)]
pub(in crate::raft) struct Links(Arc<Mutex<BTreeMap<String, VecDeque<Duration>>>>);

impl Links {
    /// Records the duration of a call, or `None` if it has failed.
    pub(in crate::raft) fn record(&self, endpoint: &str, duration: Option<Duration>) {
        let mut links = self.0.lock();
        let samples = links.entry(endpoint.to_owned()).or_default();
        let Some(duration) = duration else { return samples.clear() };

        samples.push_front(duration);
        samples.truncate(SAMPLES_PER_LINK);
    }

    /// Forgets the links to all other endpoints.
    pub(in crate::raft) fn retain(&self, endpoints: &[String]) {
        self.0.lock().retain(|endpoint, _| endpoints.contains(endpoint));
    }

    /// Returns each endpoint, and whether the last call to it has succeeded.
    pub(in crate::raft) fn states(&self) -> Vec<(String, bool)> {
        let links = self.0.lock();
        links.iter().map(|(endpoint, samples)| (endpoint.clone(), !samples.is_empty())).collect()
    }

    /// Returns the longest round-trip time of a working link, and the endpoint of that link.
    pub(in crate::raft) fn longest_round_trip(&self) -> Option<(Duration, String)> {
        let links = self.0.lock();
        let measured = links.iter().filter(|(_, samples)| samples.len() == SAMPLES_PER_LINK);
        measured
            .filter_map(|(endpoint, samples)| Some((*samples.iter().min()?, endpoint.clone())))
            .max()
    }

    /// Logs a warning if the round-trip time is too long. `warned_ms` is the time in the last warning, or 0.
    pub(in crate::raft) fn log_long_round_trip(&self, raft: &RaftConfig, warned_ms: &mut u64) {
        let Some((time, endpoint)) = self.longest_round_trip() else { return };
        let ms = time.as_millis() as u64;
        match advice(ms, raft) {
            Some(advice) if ms / WARNING_STEP_MS > *warned_ms / WARNING_STEP_MS => {
                tracing::warn!(endpoint, "{advice}");
                *warned_ms = ms;
            }
            None if *warned_ms > 0 => {
                tracing::info!(endpoint, "the nameservers answer in time again");
                *warned_ms = 0;
            }
            _ => {}
        }
    }
}

/// Returns advice for the operator if the timeouts are too short for a round trip of `ms`.
fn advice(ms: u64, raft: &RaftConfig) -> Option<String> {
    let limit = raft.deadline_ms();
    if required_deadline_ms(ms) <= limit {
        return None;
    }
    let remedy = round_trip_remedy(ms);
    Some(format!(
        "a round trip to this nameserver takes {ms} ms, which is more than two thirds of the {limit} ms at which a leader loses its lease; {remedy}"
    ))
}

#[cfg(test)]
mod tests {
    use stela_common::clock::ms;

    use super::*;

    #[test]
    fn following_the_advice_resolves_the_warning() {
        let usual = RaftConfig::default();
        assert_eq!(advice(130, &usual), None);
        let reported = advice(140, &usual).unwrap();
        let set = reported.split("--nameserver_round_trip_ms=").nth(1).unwrap().parse().unwrap();
        assert_eq!(advice(140, &usual.with_round_trip(set)), None);
        assert!(advice(302, &usual).unwrap().ends_with("_ms=300"));
        assert!(advice(400, &usual).unwrap().contains("at most 300 ms"));
    }

    #[test]
    fn only_consecutive_slow_calls_lengthen_the_round_trip() {
        let links = Links::default();
        let record = |duration: Option<u64>| {
            links.record("a:1", duration.map(ms));
            links.longest_round_trip().map(|(time, _)| time.as_millis())
        };

        let durations = [Some(300), Some(1), Some(200), Some(250), Some(210), None];
        assert_eq!(durations.map(record), [None, None, Some(1), Some(1), Some(200), None]);
        assert_eq!(links.states(), [("a:1".to_owned(), false)]);
    }
}
