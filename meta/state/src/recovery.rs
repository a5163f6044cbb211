//! The state with which one nameserver goes on alone after most others were lost for good.
//!
//! Invariants: its last changes may be missing. So every number is higher than any that the lost ones may have given,
//! and tablets obey the new group. Replicas may have moved since: no partition is served until an operator has had all
//! tablets asked for their copies (`stela cluster adopt`). No copy is trusted: a partition waits until all replicas have
//! reported, and the longest log leads (R15). A tablet that cannot come back is left behind by an operator (R16). A
//! dropped table may have been shown since, so it can be brought back from that time on. So can one that was being
//! restored, but only if its tablets know that this has ended: otherwise it may have a part of its rows.

use stela_types::ids::{Epoch, Incarnation, TabletId, Version};
use stela_types::level::Level;
use stela_types::schema::Hidden;
use stela_types::wire::Member;

use crate::op::OpStatus;
use crate::state::{Doubt, HISTORY, Leadership, State};

/// The lost nameservers have given fewer epochs than this since the last known one.
pub(crate) const EPOCHS: u64 = 1 << 20;
/// The same for tables, tablets, operations and jobs.
const NUMBERS: u32 = 1 << 12;
/// The run of every tablet until it registers again: the last registration may be among the lost changes.
pub const UNKNOWN_RUN: Incarnation = Incarnation(1);

impl State {
    /// The state after such a recovery, as of the entry at `index`, which is higher than any of the lost group. `now` is
    /// the time, ms since 1970.
    #[must_use]
    pub fn recovered(mut self, index: u64, now: u64) -> Self {
        self.applied = index;
        // Lower levels keep the state that their first release made here.
        let doubts = self.level >= Level(3);
        for table in self.tables.values_mut() {
            table.hidden = match table.hidden {
                Some(Hidden::Restoring(_)) if doubts => Some(Hidden::Restoring(now)),
                Some(_) => Some(Hidden::Dropped(now)),
                None => None,
            };
        }
        self.controller.epoch += EPOCHS;
        let counters = &mut self.counters;
        counters.table = counters.table.saturating_add(NUMBERS);
        counters.tablet = counters.tablet.saturating_add(NUMBERS);
        counters.op += u64::from(NUMBERS);
        counters.job += u64::from(NUMBERS);
        for tablet in self.tablets.values_mut() {
            tablet.healthy = false;
            tablet.version = Version(index);
            tablet.past.retain(|run| *run != UNKNOWN_RUN);
            (tablet.incarnation, tablet.starts) = (UNKNOWN_RUN, vec![UNKNOWN_RUN]);
        }
        // A replica that was being removed may have been added again since.
        self.removals.clear();
        for partition in self.partitions.values_mut() {
            partition.epoch = Epoch(partition.epoch.0 + EPOCHS);
            partition.leader_incarnation = UNKNOWN_RUN;
            partition.version = Version(index);
            partition.switch = None;
            partition.copies_unknown = true;
            partition.began_again = doubts.then_some(Version(index));
            partition.queue.clear();
            let doubted =
                |tablet: TabletId| Member { tablet, incarnation: UNKNOWN_RUN, untrusted: true };
            partition.in_sync = partition.replicas.iter().map(|r| doubted(r.tablet)).collect();
            for replica in &mut partition.replicas {
                (replica.was_leader, replica.doubt) = (false, Some(Doubt::Tail));
            }
            partition.history.push(Leadership {
                epoch: partition.epoch,
                leader: partition.leader,
                ..Default::default()
            });
            partition.history.drain(..partition.history.len().saturating_sub(HISTORY));
        }
        let why = "the nameservers were lost";
        for op in self.ops.values_mut().filter(|op| !op.status.is_final()) {
            (op.status, op.why, op.end) = (OpStatus::Canceled, why.into(), op.start.max(1));
            op.version = Version(index);
        }
        for job in self.jobs.values_mut().filter(|job| !job.status.is_final()) {
            (job.status, job.why, job.end) = (OpStatus::Canceled, why.into(), job.start);
            job.version = Version(index);
        }
        self
    }
}
