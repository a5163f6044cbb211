//! Counts what a batch of executions has exercised. A batch in which nothing moved, or in which a check never applied,
//! would pass without proving anything.

use std::fmt;

macro_rules! counters {
    ($($name:ident: $description:literal, $max_seeds:literal;)*) => {
        /// Something that can happen in an execution.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Counter {
            $($name,)*
        }

        /// The description of each counter, and the number of seeds in which it must be counted at least once.
        const COUNTERS: &[(&str, u64)] = &[$(($description, $max_seeds),)*];
    };
}

counters! {
    Step: "steps", 1;
    TablePlacedByPolicy: "tables placed by the policy", 10;
    TablePlacedAtRandom: "tables placed at random", 10;
    TabletJoined: "tablets that joined", 30;
    TabletLost: "tablets lost for good", 40;
    OutageDuringMove: "outages in the middle of a move", 40;
    DiskFilled: "disks that filled", 30;
    DiskSlowed: "disks that became slow", 30;
    ScaleIn: "scalein jobs", 40;
    ScaleOut: "scaleout jobs", 30;
    ControllerFailover: "controller failovers", 30;
    MoveCanceled: "moves canceled by an operator", 40;
    AutoBalanceOff: "clusters with auto_balance off", 30;
    MoveQueued: "operations that move a replica or a leader", 10;
    CopyStarted: "copies started", 10;
    CopyAborted: "copies aborted", 40;
    ReplicaMoved: "replicas moved", 10;
    SpreadImproved: "moves that raised the fault tolerance", 20;
    SpreadForcedLower: "scalein moves that had to lower the fault tolerance", 500;
    ReplicaReplaced: "replicas of offline tablets replaced", 100;
    ReplicaEvacuated: "replicas moved off tablets low on space", 100;
    LeaderMoved: "leader changes", 10;
    SpreadChecked: "final checks of the spread", 10;
    LeaderZoneChecked: "final checks of a leader_zone", 40;
    ImpairedTabletChecked: "final checks with a slow or low tablet", 30;
    LeaderBalanceChecked: "final checks of the leader balance", 10;
    ByteBalanceChecked: "final checks of the byte balance", 10;
}

/// The counters of one execution or of a batch of executions.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Coverage([u64; COUNTERS.len()]);

impl Coverage {
    pub fn count(&mut self, counter: Counter) {
        self.0[counter as usize] += 1;
    }

    /// Adds the counters of another execution.
    pub fn add(&mut self, other: &Self) {
        for (sum, count) in self.0.iter_mut().zip(other.0) {
            *sum += count;
        }
    }

    /// Describes everything that was too rare for a batch of this many seeds.
    pub fn gaps(&self, seeds: u64) -> Vec<String> {
        let counters = COUNTERS.iter().zip(self.0);
        let rare = counters.filter(|((_, max_seeds), count)| *count < seeds / max_seeds);
        rare.map(|((description, _), count)| format!("only {count} {description}")).collect()
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for ((description, _), count) in COUNTERS.iter().zip(self.0) {
            writeln!(f, "{count:>10} {description}")?;
        }
        Ok(())
    }
}
