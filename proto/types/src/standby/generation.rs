//! Generations, which order the periods in which a cluster is the primary (X1).

use std::fmt;

use serde::{Deserialize, Serialize};

/// The identity of a cluster. A cluster that is restored from a backup has a new one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct ClusterId(pub u64);

/// A sequence of generations that only switchovers connect, so that no write is lost between them. Each failover starts
/// a new lineage.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Lineage {
    /// The number of failovers that led to this lineage.
    pub failovers: u64,
    /// The first primary of the lineage. It breaks the tie if two standbys fail over concurrently.
    pub first_primary: ClusterId,
}

/// A period in which one cluster is the primary.
///
/// The derived ordering compares the lineage first. An isolated primary therefore cannot outrank a failover, however
/// many switchovers it performs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Generation {
    /// The lineage of the generation.
    pub lineage: Lineage,
    /// The number of completed and aborted switchovers in the lineage.
    pub switchovers: u64,
    /// The cluster that accepts writes.
    pub primary: ClusterId,
}

impl Generation {
    /// Returns the generation in which a cluster adds its first standby.
    #[must_use]
    pub fn first(primary: ClusterId) -> Self {
        Self { lineage: Lineage { failovers: 0, first_primary: primary }, switchovers: 0, primary }
    }

    /// Returns the next generation of the same lineage.
    #[must_use]
    pub fn after_switchover(self, primary: ClusterId) -> Self {
        Self { switchovers: self.switchovers.saturating_add(1), primary, ..self }
    }

    /// Returns the first generation of a new lineage.
    #[must_use]
    pub fn after_failover(self, primary: ClusterId) -> Self {
        let failovers = self.lineage.failovers.saturating_add(1);
        Self { lineage: Lineage { failovers, first_primary: primary }, switchovers: 0, primary }
    }
}

impl ClusterId {
    /// Returns the identity of the cluster with this hexadecimal cluster ID, or `None` if it has no ID yet.
    #[must_use]
    pub fn from_cluster_id(id: &str) -> Option<Self> {
        u64::from_str_radix(id.get(..16)?, 16).ok().map(Self)
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn switchovers_never_change_which_lineage_wins() {
        let [a, b, c] = [1, 2, 3].map(ClusterId);
        let first = Generation::first(c);
        let switch_often =
            |from| (0..9).fold(from, |last, _| Generation::after_switchover(last, c));
        assert!(first < first.after_switchover(a));
        assert!(switch_often(first) < first.after_failover(a));
        assert!(switch_often(first.after_failover(a)) < first.after_failover(b));
    }
}
