//! The invariants of placement, and the report of a violation.

use std::fmt;

/// The result of a part of an execution.
pub type Verdict<T = ()> = Result<T, Violation>;

/// A property that every execution must have.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Invariant {
    /// No move lowers the fault tolerance of a partition's in-sync set. A `scalein` may lower it only as far as the
    /// remaining tablets force it to.
    KeepsFaultTolerance,
    /// No copy starts unless it fits into the memory and the disk of its target.
    CopiesFit,
    /// With `auto_balance` off, only the replicas of lost tablets and the leaders of impaired tablets move.
    RespectsAutoBalance,
    /// The cluster comes to rest within a time that is proportional to its number of replicas.
    Converges,
    /// The replicas of a lost tablet are rebuilt wherever they fit.
    ReplacesLostReplicas,
    /// A `scalein` moves every replica that fits elsewhere.
    DrainsTablets,
    /// No single move that fits would spread a partition over more zones or hosts.
    SpreadsReplicas,
    /// A table's leaders are in its `leader_zone` wherever that is possible.
    HonorsLeaderZone,
    /// A tablet that is slow or low on space leads only partitions that no other tablet can lead.
    RelievesLeaders,
    /// A tablet that is low on space keeps only replicas that cannot move safely.
    RelievesSpace,
    /// No single leader change would distribute a table's leaders more evenly.
    BalancesLeaders,
    /// No single move would clearly improve the balance of bytes relative to capacity.
    BalancesBytes,
    /// Nothing moves after the cluster has converged.
    StaysStill,
    /// Valid commands and heartbeats are accepted.
    RequestsSucceed,
    /// The metadata satisfies its own invariants, and nothing panics.
    StaysConsistent,
}

/// A violation of an invariant.
#[derive(Clone, PartialEq, Eq)]
pub struct Violation {
    /// The violated invariant.
    pub invariant: Invariant,
    /// A description of the violation in one line.
    pub description: String,
    /// The tablets, partitions and recent operations at the time of the violation.
    pub dump: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}\n{}", self.invariant, self.description, self.dump)
    }
}

/// A failed test prints its error in this format, so the dump must stay readable.
impl fmt::Debug for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
