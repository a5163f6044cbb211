//! Reports violations, and checks Raft's invariants after every step.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;

use stela_meta::Group;

use crate::network::Host;
use crate::system;

/// The kind of guarantee that an execution has violated.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Violation {
    /// The metadata is not linearizable, a server has failed, or an oracle of the tablets has objected.
    Safety,
    /// A connected majority does not commit, or does not fail a tablet over.
    Liveness,
    /// A fault of a minority has deposed a leader that could commit.
    Stability,
    /// The answer to a readiness check or to an operator's request is untrue.
    Truth,
}

/// Ends the execution with a violation.
pub fn report(violation: Violation, description: &str) -> ! {
    // This also runs after a panic, which a closed pipe may have caused.
    let _ = writeln!(std::io::stdout(), "{violation:?} at {} ms: {description}", system::now());
    std::process::exit(1);
}

/// What the members have revealed about the log and the leaders.
#[derive(Default)]
pub struct RaftOracle {
    /// The term of each entry that was a member's last applied one, and the checksum of the state after it.
    applied: BTreeMap<u64, (u64, u64)>,
    /// The term and the node ID of each leader. openraft permits several leaders in one term, and orders them by ID.
    leaders: BTreeSet<(u64, u64)>,
}

impl RaftOracle {
    pub fn check(&mut self, host: Host, group: &Group) {
        let leadership = group.leadership();
        let leadership = leadership.borrow();
        if let Some(node) = group.node().filter(|_| leadership.here) {
            self.leaders.insert((leadership.term, node.0));
        }

        let store = group.store();
        let Some(last) = store.last() else { return };
        let outcome = (last.leader_id.term, store.digest().sum);
        if *self.applied.entry(last.index).or_insert(outcome) != outcome {
            let index = last.index;
            report(
                Violation::Safety,
                &format!("{host} has applied another entry {index} than its peers"),
            );
        }
    }

    /// Returns the number of leaders that were elected.
    pub fn elections(&self) -> usize {
        self.leaders.len()
    }
}
