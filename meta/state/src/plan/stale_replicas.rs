//! Detects replicas that lack entries known to be committed (R14). This happens when a tablet restarts from a disk
//! snapshot taken shortly before it stopped. A snapshot older than about a second is already detected at registration.
//!
//! Invariants: only a replica that had followed no leader when it last reported is checked. It may have caught up
//! since, so when the leader's tablet fails, only reports that were sent after the failure can mark a replica as
//! untrusted. Entries that an unclean election has discarded are ignored.

use stela_types::ids::{Epoch, PartitionKey, TabletId};
use stela_types::level::Level;

use super::Pass;
use crate::command::Command;
use crate::mutations::Mutations;
use crate::state::Partition;

/// The format level from which such a replica can be marked as untrusted.
const DISTRUST_LEVEL: Level = Level(3);

impl Pass<'_> {
    /// Returns whether the replica may lack committed entries. Such a replica is not a candidate.
    pub(super) fn is_behind<R: Mutations>(
        &self,
        key: PartitionKey,
        partition: &Partition,
        id: TabletId,
    ) -> bool {
        if self.state.level < DISTRUST_LEVEL || R::trust_old_disk() {
            return false;
        }

        if self.lacks_split_point(key, partition, id) {
            return true;
        }

        // An unclean election may have discarded the entries of earlier epochs.
        let Some(&(epoch, offset)) = self.observed.committed.get(&key) else { return false };
        if epoch < partition.last_unclean {
            return false;
        }

        let Some(report) = self.report(key, id) else { return true };
        report.unproven && (report.last_epoch, report.offset) < (epoch, offset)
    }

    /// Returns whether the replica of a child may lack entries that were committed in its parent (S8).
    fn lacks_split_point(&self, key: PartitionKey, partition: &Partition, id: TabletId) -> bool {
        let origin = partition.split_points.first().filter(|point| point.child == key.pid);
        let Some(point) = origin.filter(|_| partition.last_unclean == Epoch(0)) else {
            return false;
        };

        self.report(key, id).is_none_or(|report| {
            report.offset < point.last.offset || report.last_epoch < point.last.epoch
        })
    }

    /// Distrusts a member or an eligible replica of a leaderless partition if it certainly lacks committed entries.
    /// This is certain if it reported after learning that the last leader was gone.
    pub(super) fn distrust<R: Mutations>(&mut self, key: PartitionKey, partition: &Partition) {
        let is_certain = |id: &TabletId| {
            let report = self.final_report(key, partition, *id);
            let known_index = self.observed.known.get(id).map_or(0, |(_, index)| *index);
            known_index >= self.gone_since(partition).0
                && report.is_some_and(|report| !report.quarantined)
        };

        let trusted =
            partition.in_sync.iter().filter(|member| !member.untrusted).map(|member| member.tablet);
        let trusted = trusted.chain(partition.eligibility.replicas.iter().copied());

        // A running leader cannot be distrusted, even if it has declined its election (S8).
        let is_leader_running = self.state.is_leader_running(partition);
        let trusted = trusted.filter(|id| *id != partition.leader || !is_leader_running);
        let mut stale =
            trusted.filter(|id| is_certain(id) && self.is_behind::<R>(key, partition, *id));
        if let Some(tablet) = stale.next()
            && !self.has_leader(key, partition)
        {
            let expected = partition.version;
            self.commands.push(Command::Distrust { key, expected, tablet });
        }
    }
}
