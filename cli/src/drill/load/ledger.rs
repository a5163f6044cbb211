//! Records the outcome of every request: the rows that were acknowledged, those with an unknown outcome, and the reads.
//!
//! Invariant: a metric and a time identify one row, and the rows of a metric are recorded in the order of their times.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use stela_client::WriteError;

use super::leader_changes::Acks;

/// The resolution of the history of latencies and errors.
pub(crate) const INTERVAL: Duration = Duration::from_millis(100);
/// The number of wrong reads that are described.
const MAX_WRONG_READS: usize = 20;

/// One row of a metric.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DataPoint {
    /// The time in milliseconds since 1970.
    pub(crate) time: u64,
    pub(crate) value: f64,
}

/// The rows of one metric.
#[derive(Clone, Default, Debug)]
pub(crate) struct Series {
    /// Acknowledged rows, which must exist.
    pub(crate) acked: Vec<DataPoint>,
    /// Rows with an unknown outcome, which may exist.
    pub(crate) indeterminate: Vec<DataPoint>,
    /// Every row up to this time is recorded.
    pub(crate) until: u64,
}

/// The requests of one [`INTERVAL`].
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Interval {
    /// The highest latency of the requests that were open in it, or `None` if none was.
    pub(crate) max_latency: Option<Duration>,
    /// The number of requests that failed in it.
    pub(crate) errors: u64,
}

/// The timing of all writes, or of all reads.
#[derive(Clone, Debug)]
pub(crate) struct Requests {
    /// The successful requests by partition.
    pub(crate) partitions: Vec<Acks>,
    /// The consecutive intervals since the start of the load.
    pub(crate) history: Vec<Interval>,
    /// The number of requests that failed.
    pub(crate) failed: u64,
    origin: Instant,
}

impl Requests {
    fn new(partitions: u32, origin: Instant) -> Self {
        let partitions = vec![Acks::default(); partitions as usize];
        Self { partitions, history: Vec::new(), failed: 0, origin }
    }

    /// Records a request that has just ended. `epoch` is `None` if it has failed.
    fn record(&mut self, pid: u32, began: Instant, epoch: Option<u64>) {
        let now = Instant::now();
        let first = self.interval_at(began);
        let last = self.interval_at(now);
        if last >= self.history.len() {
            self.history.resize(last + 1, Interval::default());
        }
        for interval in &mut self.history[first..=last] {
            interval.max_latency = interval.max_latency.max(Some(now - began));
        }

        match epoch {
            Some(epoch) => self.partitions[pid as usize].record_ack(epoch, now),
            None => {
                self.failed += 1;
                self.history[last].errors += 1;
            }
        }
    }

    fn interval_at(&self, time: Instant) -> usize {
        (time - self.origin).div_duration_f64(INTERVAL) as usize
    }

    /// Returns the longest time since `start` in which one of these partitions had no successful request.
    pub(crate) fn longest_pause(&self, pids: &[u32], start: Instant) -> Duration {
        let now = Instant::now();
        let pauses =
            pids.iter().map(|pid| self.partitions[*pid as usize].longest_pause(start, now));
        pauses.max().unwrap_or_default()
    }
}

/// The outcomes of all requests.
#[derive(Debug)]
pub(crate) struct Ledger {
    /// The rows by metric.
    pub(crate) series: BTreeMap<String, Series>,
    /// The metric and the row that each partition has acknowledged last.
    pub(crate) newest: BTreeMap<u32, (String, DataPoint)>,
    pub(crate) writes: Requests,
    pub(crate) reads: Requests,
    /// The number of acknowledged rows.
    pub(crate) acked: u64,
    /// The number of rows with an unknown outcome.
    pub(crate) indeterminate: u64,
    /// The error of the last request that failed.
    pub(crate) last_error: Option<String>,
    /// The first reads that succeeded, but did not return an acknowledged row.
    pub(crate) wrong_reads: Vec<String>,
}

/// The ledger that all writers and readers share.
#[derive(Clone)]
pub(crate) struct SharedLedger(Arc<Mutex<Ledger>>);

impl SharedLedger {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Ledger> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Ledger {
    /// Creates a ledger for a load that starts at `origin`.
    pub(crate) fn new_shared(partitions: u32, origin: Instant) -> SharedLedger {
        let ledger = Self {
            series: BTreeMap::new(),
            newest: BTreeMap::new(),
            writes: Requests::new(partitions, origin),
            reads: Requests::new(partitions, origin),
            acked: 0,
            indeterminate: 0,
            last_error: None,
            wrong_reads: Vec::new(),
        };
        SharedLedger(Arc::new(Mutex::new(ledger)))
    }

    /// Records a write that has just ended, with the epoch that has acknowledged it or with its error.
    pub(crate) fn record_write(
        &mut self,
        pid: u32,
        metric: &str,
        row: DataPoint,
        began: Instant,
        outcome: Result<u64, WriteError>,
    ) {
        self.writes.record(pid, began, outcome.as_ref().ok().copied());
        let series = self.series.entry(metric.to_owned()).or_default();
        series.until = series.until.max(row.time);

        match outcome {
            Ok(_) => {
                series.acked.push(row);
                self.acked += 1;
                self.newest.insert(pid, (metric.to_owned(), row));
            }
            Err(error) => {
                if matches!(error, WriteError::Unknown(_)) {
                    series.indeterminate.push(row);
                    self.indeterminate += 1;
                }
                self.last_error = Some(error.to_string());
            }
        }
    }

    /// Records a read that has just ended.
    pub(crate) fn record_read(&mut self, pid: u32, began: Instant, error: Option<String>) {
        // A read does not tell its epoch.
        self.reads.record(pid, began, error.is_none().then_some(0));
        if error.is_some() {
            self.last_error = error;
        }
    }

    pub(crate) fn record_wrong_read(&mut self, description: String) {
        if self.wrong_reads.len() < MAX_WRONG_READS {
            self.wrong_reads.push(description);
        }
    }

    /// Describes the first of these partitions that has not served both a write and a read since `time`.
    pub(crate) fn unserved_since(&self, pids: &[u32], time: Instant) -> Option<String> {
        pids.iter().find_map(|pid| {
            let kinds = [("writes", &self.writes), ("reads", &self.reads)];
            let is_paused =
                |requests: &Requests| !requests.partitions[*pid as usize].has_ack_since(time);
            let (kind, _) = kinds.into_iter().find(|(_, requests)| is_paused(requests))?;
            Some(format!("partition {pid} serves no {kind}"))
        })
    }

    /// The number of metrics per family. The family is the part of the name before the first dot.
    pub(crate) fn families(&self) -> BTreeMap<String, u64> {
        let mut families: BTreeMap<&str, u64> = BTreeMap::new();
        for metric in self.series.keys() {
            *families.entry(metric.split('.').next().unwrap_or(metric)).or_default() += 1;
        }
        families.into_iter().map(|(family, count)| (family.to_owned(), count)).collect()
    }
}
