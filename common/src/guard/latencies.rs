//! The latencies that the middleware measures, and that [`metrics`](crate::metrics) exports.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use stela_types::histogram::Histogram;

/// Request latency histograms, by kind of request.
#[derive(Debug, Default)]
pub struct RequestLatencies(Mutex<BTreeMap<&'static str, Histogram>>);

impl RequestLatencies {
    /// Records the latency of a request.
    pub fn add(&self, kind: &'static str, latency: Duration) {
        self.0.lock().entry(kind).or_default().add(latency);
    }

    /// Returns a snapshot of the histograms.
    #[must_use]
    pub fn all(&self) -> BTreeMap<&'static str, Histogram> {
        self.0.lock().clone()
    }
}
