//! Records the outcome of every write: the rows that were acknowledged, and those with an unknown outcome.
//!
//! Invariant: a metric and a time identify one row, and the rows of a metric are recorded in the order of their times.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use stela_client::WriteError;

use super::leader_changes::Acks;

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

/// The outcomes of all writes.
#[derive(Clone, Default, Debug)]
pub(crate) struct Ledger {
    /// The rows by metric.
    pub(crate) series: BTreeMap<String, Series>,
    /// The acknowledgements by partition.
    pub(crate) partitions: Vec<Acks>,
    /// The number of acknowledged rows.
    pub(crate) acked: u64,
    /// The number of rows with an unknown outcome.
    pub(crate) indeterminate: u64,
    /// The errors of rows that were not acknowledged, and how often each occurred.
    pub(crate) errors: BTreeMap<String, u64>,
}

/// The ledger that all writers share.
#[derive(Clone, Default)]
pub(crate) struct SharedLedger(Arc<Mutex<Ledger>>);

impl SharedLedger {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Ledger> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Ledger {
    /// Creates a ledger for a number of partitions.
    pub(crate) fn new_shared(partitions: u32) -> SharedLedger {
        let ledger =
            Self { partitions: vec![Acks::default(); partitions as usize], ..Self::default() };
        SharedLedger(Arc::new(Mutex::new(ledger)))
    }

    pub(crate) fn acknowledged(
        &mut self,
        metric: &str,
        row: DataPoint,
        pid: u32,
        epoch: u64,
        acked_at: Instant,
    ) {
        let series = self.series(metric, row.time);
        series.acked.push(row);
        self.acked += 1;
        if let Some(acks) = self.partitions.get_mut(pid as usize) {
            acks.record_ack(epoch, acked_at);
        }
    }

    pub(crate) fn failed(&mut self, metric: &str, row: DataPoint, error: &WriteError) {
        let series = self.series(metric, row.time);
        if matches!(error, WriteError::Unknown(_)) {
            series.indeterminate.push(row);
            self.indeterminate += 1;
        }
        *self.errors.entry(error.to_string()).or_default() += 1;
    }

    /// Starts measuring pauses.
    pub(crate) fn reset_pauses(&mut self) {
        for acks in &mut self.partitions {
            acks.reset_pause();
        }
    }

    /// The number of metrics per family. The family is the part of the name before the first dot.
    pub(crate) fn families(&self) -> BTreeMap<String, u64> {
        let mut families: BTreeMap<&str, u64> = BTreeMap::new();
        for metric in self.series.keys() {
            *families.entry(metric.split('.').next().unwrap_or(metric)).or_default() += 1;
        }
        families.into_iter().map(|(family, count)| (family.to_owned(), count)).collect()
    }

    fn series(&mut self, metric: &str, time: u64) -> &mut Series {
        let series = self.series.entry(metric.to_owned()).or_default();
        series.until = series.until.max(time);
        series
    }
}
