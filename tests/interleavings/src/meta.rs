//! The nameservers: the real state machine and planner, with a failure detector that has only its basic verdicts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use stela_meta_state::check;
use stela_meta_state::command::{Batch, Command, Proposal};
use stela_meta_state::observed::{LeaseHolders, Observed, Report, TabletLiveness};
use stela_meta_state::reply::Reply;
use stela_meta_state::state::State;
use stela_types::clock::{Millis, ms};
use stela_types::ids::{PartitionId, PartitionKey, TableId, TabletId};
use stela_types::schema::Options;

/// The only partition.
pub const KEY: PartitionKey = PartitionKey { tid: TableId(1), pid: PartitionId(0) };
/// A tablet's lease.
pub const LEASE: Duration = ms(2000);
/// The silence after which a tablet is offline.
const OFFLINE_AFTER: Duration = ms(2200);

/// The metadata and the observations of the leading nameserver.
#[derive(Default)]
pub struct Meta {
    pub state: State,
    pub observed: Observed,
    /// The tablets whose ports have refused a connection since their last heartbeat, or seem to have.
    pub refused: BTreeSet<TabletId>,
    last_heard: BTreeMap<TabletId, Millis>,
}

impl Meta {
    /// Applies a command, and checks the invariants of the metadata.
    pub fn apply(&mut self, command: Command, now: Millis) -> Reply {
        let before = self.state.clone();
        let batch = Batch { commands: vec![Proposal { request: None, now: now.0, command }] };
        let reply = self.state.apply(before.applied + 1, &batch).remove(0);

        check::state(&self.state).expect("the metadata is consistent");
        check::step(&before, &self.state).expect("the change is permitted");
        reply
    }

    pub fn options(&self) -> Options {
        self.state.tables[&KEY.tid].options
    }

    /// Records a heartbeat. `is_informed` tells whether the tablet has received all decisions.
    pub fn hear(&mut self, tablet: TabletId, report: Report, is_informed: bool, now: Millis) {
        self.refused.remove(&tablet);
        self.last_heard.insert(tablet, now);
        self.observed.replicas.insert((KEY, tablet), report);
        if is_informed {
            self.observed.known.insert(tablet, (report.incarnation, self.state.applied));
        }
    }

    /// Judges each tablet.
    pub fn assess(&mut self, now: Millis) {
        for (id, tablet) in &self.state.tablets {
            let silence = now.since(self.last_heard.get(id).copied().unwrap_or(now));
            let silent = silence > OFFLINE_AFTER;
            let refused = self.refused.contains(id);
            let liveness = TabletLiveness {
                incarnation: tablet.incarnation,
                alive: !refused && silence <= LEASE / 2,
                silent,
                refused,
                suspected: false,
                lease_holders: if silent { LeaseHolders::AllExpired } else { LeaseHolders::Any },
            };
            self.observed.tablets.insert(*id, liveness);
        }
    }
}
