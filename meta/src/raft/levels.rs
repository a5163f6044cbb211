//! The format level that each nameserver knows, by its last answer.
//!
//! Invariant: a report counts only as long as the nameserver keeps answering. If it is gone, or was replaced by an
//! older version, its level is unknown.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stela_types::level::Level;

use crate::config::RaftConfig;

/// Near members answer several heartbeats in this time.
const FRESH: Duration = Duration::from_secs(1);

/// What a nameserver reports about the format level.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Said {
    /// The highest level that it knows.
    pub known: Level,
    /// Operators hold the level back, as far as it knows.
    pub holds: bool,
}

/// The reports of the other nameservers. Clones share them.
#[derive(Clone)]
pub struct Levels {
    heard: Arc<Mutex<BTreeMap<u64, (Said, Instant)>>>,
    fresh: Duration,
}

impl Levels {
    /// No reports yet, from nameservers with this timing.
    #[must_use]
    pub fn new(raft: &RaftConfig) -> Self {
        Self { heard: Arc::default(), fresh: raft.stretched(FRESH) }
    }

    /// A member answered.
    pub fn heard(&self, node: u64, said: Said) {
        self.heard.lock().insert(node, (said, Instant::now()));
    }

    /// The report of a member, if it still answers.
    #[must_use]
    pub fn of(&self, node: u64) -> Option<Said> {
        let known = self.heard.lock();
        known.get(&node).filter(|(_, at)| at.elapsed() < self.fresh).map(|(said, _)| *said)
    }
}
