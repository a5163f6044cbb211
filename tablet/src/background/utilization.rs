//! How busy a tablet is. The [tick](super::tick) measures it for heartbeats and metrics.

use std::sync::atomic::AtomicU32;

use parking_lot::Mutex;
use stela_common::metrics::Histogram;
use stela_proto::heartbeat::PartitionLoad;

/// The latest measurements.
#[derive(Default)]
pub(crate) struct Utilization {
    /// How late periodic tasks run.
    pub(crate) delays: Mutex<Histogram>,
    /// The partitions that caused most of the load.
    pub(crate) busiest: Mutex<Vec<PartitionLoad>>,
    /// The CPU utilization of the tablet's threads in percent, plus 1; 0 until it has been measured.
    pub(crate) load: AtomicU32,
}
