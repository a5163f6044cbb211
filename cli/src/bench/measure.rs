//! Latency histograms for the callers of one client.

use std::time::{Duration, Instant};

use hdrhistogram::Histogram;

/// The upper bound of the histograms. Longer latencies are recorded as this value.
const MAX_LATENCY_MICROS: u64 = 100_000_000;
/// The number of time slices into which a measurement is divided for the chart.
pub(super) const TIME_SLICES: usize = 100;

/// Latencies in microseconds, in total and over time.
pub(super) struct LatencyRecorder {
    begin: Instant,
    slice_duration: Duration,
    /// The latencies of all requests that started during the measurement.
    pub(super) total: Histogram<u64>,
    /// The same latencies, by time slice.
    pub(super) slices: Vec<Histogram<u64>>,
    /// The number of requests that succeeded during the measurement, whenever they started.
    pub(super) completions: u64,
    /// The number of failed requests.
    pub(super) failures: u64,
    /// The error message of the first failed request.
    pub(super) first_error: Option<String>,
}

/// Creates a histogram whose values are precise to this many significant decimal digits.
fn histogram(digits: u8) -> Histogram<u64> {
    Histogram::new_with_bounds(1, MAX_LATENCY_MICROS, digits).expect("the bounds are valid")
}

impl LatencyRecorder {
    /// Creates a recorder for a measurement that starts at `begin` and lasts `time`.
    pub(super) fn new(begin: Instant, time: Duration) -> Self {
        Self {
            begin,
            slice_duration: time / u32::try_from(TIME_SLICES).unwrap_or(1),
            total: histogram(3),
            slices: (0..TIME_SLICES).map(|_| histogram(2)).collect(),
            completions: 0,
            failures: 0,
            first_error: None,
        }
    }

    /// Returns the time slice of an instant, or `None` if it is during the warm-up or after the last slice.
    fn slice_at(&self, instant: Instant) -> Option<usize> {
        let offset = instant.checked_duration_since(self.begin)?;
        let index = (offset.as_nanos() / self.slice_duration.as_nanos().max(1)) as usize;
        (index < TIME_SLICES).then_some(index)
    }

    /// Records a request that was due at `start`, and succeeded at `end`.
    pub(super) fn record_success(&mut self, start: Instant, end: Instant) {
        self.completions += u64::from(self.slice_at(end).is_some());
        let Some(index) = self.slice_at(start) else { return };

        let elapsed = end.saturating_duration_since(start);
        let latency = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX).max(1);
        self.slices[index].saturating_record(latency);
        self.total.saturating_record(latency);
    }

    /// Records a failed request.
    pub(super) fn record_failure(&mut self, error: String) {
        self.failures += 1;
        self.first_error.get_or_insert(error);
    }

    /// Merges the measurements that another client took over the same period.
    pub(super) fn add(&mut self, other: &Self) {
        let added = self.total.add(&other.total);
        debug_assert!(added.is_ok(), "the bounds are the same");
        for (slice, other) in self.slices.iter_mut().zip(&other.slices) {
            let added = slice.add(other);
            debug_assert!(added.is_ok(), "the bounds are the same");
        }

        self.completions += other.completions;
        self.failures += other.failures;
        self.first_error = self.first_error.take().or_else(|| other.first_error.clone());
    }

    /// Corrects for coordinated omission: adds the requests that callers would have sent while they waited for a slow
    /// response, one per median latency.
    pub(super) fn correct_omission(&mut self) {
        let interval = self.total.value_at_quantile(0.5);
        self.total = self.total.clone_correct(interval);
    }
}
