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
use crate::state::{Doubt, Leadership, MAX_HISTORY_EPOCHS, Partition, State};

/// An upper bound on the epochs that the lost nameservers may have assigned since the last known one.
pub(crate) const RECOVERY_EPOCH_GAP: u64 = 1 << 20;
/// The corresponding bound for the ids of tables, tablets, operations and jobs.
pub(crate) const RECOVERY_ID_GAP: u32 = 1 << 12;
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
        let marks_uncertainty = self.level >= Level(3);
        for table in self.tables.values_mut() {
            table.hidden = match table.hidden {
                Some(Hidden::Restoring(_)) if marks_uncertainty => Some(Hidden::Restoring(now)),
                Some(_) => Some(Hidden::Dropped(now)),
                None => None,
            };
        }

        // The lost nameservers may have assigned further epochs and ids, which must not be reused.
        self.controller.epoch += RECOVERY_EPOCH_GAP;
        let counters = &mut self.counters;
        counters.table = counters.table.saturating_add(RECOVERY_ID_GAP);
        counters.tablet = counters.tablet.saturating_add(RECOVERY_ID_GAP);
        counters.op += u64::from(RECOVERY_ID_GAP);
        counters.job += u64::from(RECOVERY_ID_GAP);

        for tablet in self.tablets.values_mut() {
            tablet.healthy = false;
            tablet.version = Version(index);
            tablet.past.retain(|incarnation| *incarnation != UNKNOWN_INCARNATION);
            tablet.incarnation = UNKNOWN_INCARNATION;
            tablet.starts = vec![UNKNOWN_INCARNATION];
        }

        // A replica that was being removed may have been added again since.
        self.removals.clear();
        for partition in self.partitions.values_mut() {
            await_adoption(partition, Version(index));
            partition.began_again = marks_uncertainty.then_some(Version(index));
        }

        let reason = "the nameservers were lost";
        self.cancel_open_work(Version(index), reason);

        if self.level >= TIMELINE_LEVEL {
            let text = "metadata recovered from a survivor or a backup; the last events before may be lost";
            let event = Event::new(EventKind::Server, text, reason).warning();
            self.record_event(event, now, &mut Changed::new());
        }
        self
    }

    /// Cancels all open operations and jobs.
    fn cancel_open_work(&mut self, version: Version, reason: &str) {
        for op in self.ops.values_mut().filter(|op| !op.status.is_final()) {
            op.status = OpStatus::Canceled;
            op.reason = reason.into();
            op.end = op.start.max(1);
            op.version = version;
        }

        for job in self.jobs.values_mut().filter(|job| !job.status.is_final()) {
            job.status = OpStatus::Canceled;
            job.reason = reason.into();
            job.end = job.start;
            job.version = version;
        }
    }
}

/// Starts an epoch without a running leader, in which the partition waits for `stela cluster adopt`.
fn await_adoption(partition: &mut Partition, version: Version) {
    partition.epoch = Epoch(partition.epoch.0 + RECOVERY_EPOCH_GAP);
    partition.leader_incarnation = UNKNOWN_INCARNATION;
    partition.version = version;
    partition.switch = None;
    partition.copies_unknown = true;
    partition.queue.clear();
    partition.revoke_all_eligibility();

    // Any replica may have the longest log, so all of them become untrusted members.
    let untrusted_member =
        |tablet: TabletId| Member { tablet, incarnation: UNKNOWN_INCARNATION, untrusted: true };
    partition.in_sync =
        partition.replicas.iter().map(|replica| untrusted_member(replica.tablet)).collect();
    for replica in &mut partition.replicas {
        replica.was_leader = false;
        replica.doubt = Some(Doubt::Tail);
    }

    partition.history.push(Leadership {
        epoch: partition.epoch,
        leader: partition.leader,
        ..Default::default()
    });
    partition.history.drain(..partition.history.len().saturating_sub(MAX_HISTORY_EPOCHS));
}
