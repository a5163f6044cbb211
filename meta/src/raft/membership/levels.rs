//! The format level that each nameserver supports, according to its last reply.
//!
//! Invariant: a report is valid only while the nameserver keeps responding. If it is down or was replaced by an older
//! version, its level is unknown.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stela_types::level::Level;

use crate::config::RaftConfig;

/// How long a report stays valid on a local network. This spans several heartbeats.
const REPORT_TTL: Duration = Duration::from_secs(1);

/// A nameserver's report about the format level.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LevelReport {
    /// The highest level that the nameserver supports.
    pub known: Level,
    /// Whether the nameserver has stored an operator's hold on the level.
    pub holds: bool,
}

/// The level reports of the other nameservers. Clones share the same data.
#[derive(Clone)]
pub struct PeerLevels {
    reports: Arc<Mutex<BTreeMap<u64, (LevelReport, Instant)>>>,
    ttl: Duration,
}

impl PeerLevels {
    /// Creates an empty set of reports, whose TTL is scaled to the Raft timing.
    #[must_use]
    pub fn new(raft: &RaftConfig) -> Self {
        Self { reports: Arc::default(), ttl: raft.scale_timeout(REPORT_TTL) }
    }

    /// Records a member's report.
    pub fn record(&self, node: u64, report: LevelReport) {
        self.reports.lock().insert(node, (report, Instant::now()));
    }

    /// Returns a member's report, unless it has expired.
    #[must_use]
    pub fn report_of(&self, node: u64) -> Option<LevelReport> {
        let reports = self.reports.lock();
        let (report, received_at) = reports.get(&node)?;
        (received_at.elapsed() < self.ttl).then_some(*report)
    }
}
