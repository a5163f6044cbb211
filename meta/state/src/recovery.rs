//! Builds the state from which a single nameserver restarts the Raft group after a permanent loss of quorum.
//!
//! The surviving state may lack the most recent changes, which leads to these invariants.
//!
//! Every id and epoch is advanced beyond any that the lost nameservers may have assigned, so tablets accept the new
//! group.
//!
//! Replicas may have moved, so no partition is served until an operator has collected the replicas of all tablets
//! (`stela cluster adopt`). No replica is trusted: a partition waits until all replicas have reported, and the longest
//! log leads (R15). If a tablet cannot come back, an operator elects a leader without it (R16).
//!
//! A dropped table may have been undropped, so its retention starts again. A table that was being restored can also be
//! undropped, but only if its tablets know that the restore finished, because it may otherwise be incomplete.

use stela_types::ids::{Epoch, Incarnation, TabletId, Version};
use stela_types::level::Level;
use stela_types::schema::Hidden;
use stela_types::wire::Member;

use crate::event::{Event, EventKind, TIMELINE_LEVEL};
use crate::object::Changed;
use crate::op::OpStatus;
use crate::state::{Doubt, Leadership, MAX_HISTORY_EPOCHS, State};

/// An upper bound on the epochs that the lost nameservers may have assigned since the last known one.
pub(crate) const RECOVERY_EPOCH_GAP: u64 = 1 << 20;
/// The corresponding bound for the ids of tables, tablets, operations and jobs.
const RECOVERY_ID_GAP: u32 = 1 << 12;
/// The placeholder incarnation of every tablet until it registers again, since its last registration may be among the
/// lost changes.
pub const UNKNOWN_INCARNATION: Incarnation = Incarnation(1);

impl State {
    /// Returns the recovered state as of Raft index `index`, which must be higher than any index of the lost group.
    /// `now` is the time in Unix milliseconds.
    #[must_use]
    pub fn recovered(mut self, index: u64, now: u64) -> Self {
        self.applied = index;
        // Lower levels must produce the same state as the release that introduced them.
        let doubts = self.level >= Level(3);
        for table in self.tables.values_mut() {
            table.hidden = match table.hidden {
                Some(Hidden::Restoring(_)) if doubts => Some(Hidden::Restoring(now)),
                Some(_) => Some(Hidden::Dropped(now)),
                None => None,
            };
        }
        self.controller.epoch += RECOVERY_EPOCH_GAP;
        let counters = &mut self.counters;
        counters.table = counters.table.saturating_add(RECOVERY_ID_GAP);
        counters.tablet = counters.tablet.saturating_add(RECOVERY_ID_GAP);
        counters.op += u64::from(RECOVERY_ID_GAP);
        counters.job += u64::from(RECOVERY_ID_GAP);
        for tablet in self.tablets.values_mut() {
            tablet.healthy = false;
            tablet.version = Version(index);
            tablet.past.retain(|run| *run != UNKNOWN_INCARNATION);
            (tablet.incarnation, tablet.starts) = (UNKNOWN_INCARNATION, vec![UNKNOWN_INCARNATION]);
        }
        // A replica that was being removed may have been added again since.
        self.removals.clear();
        for partition in self.partitions.values_mut() {
            partition.epoch = Epoch(partition.epoch.0 + RECOVERY_EPOCH_GAP);
            partition.leader_incarnation = UNKNOWN_INCARNATION;
            partition.version = Version(index);
            partition.switch = None;
            partition.copies_unknown = true;
            partition.began_again = doubts.then_some(Version(index));
            partition.queue.clear();
            partition.revoke_all_eligibility();
            let doubted = |tablet: TabletId| Member {
                tablet,
                incarnation: UNKNOWN_INCARNATION,
                untrusted: true,
            };
            partition.in_sync = partition.replicas.iter().map(|r| doubted(r.tablet)).collect();
            for replica in &mut partition.replicas {
                (replica.was_leader, replica.doubt) = (false, Some(Doubt::Tail));
            }
            partition.history.push(Leadership {
                epoch: partition.epoch,
                leader: partition.leader,
                ..Default::default()
            });
            partition.history.drain(..partition.history.len().saturating_sub(MAX_HISTORY_EPOCHS));
        }
        let reason = "the nameservers were lost";
        for op in self.ops.values_mut().filter(|op| !op.status.is_final()) {
            (op.status, op.reason, op.end) = (OpStatus::Canceled, reason.into(), op.start.max(1));
            op.version = Version(index);
        }
        for job in self.jobs.values_mut().filter(|job| !job.status.is_final()) {
            (job.status, job.reason, job.end) = (OpStatus::Canceled, reason.into(), job.start);
            job.version = Version(index);
        }

        if self.level >= TIMELINE_LEVEL {
            let text = "metadata recovered from a survivor or a backup; the last events before may be lost";
            let event = Event::new(EventKind::Server, text, reason).warning();
            self.record_event(event, now, &mut Changed::new());
        }
        self
    }
}
