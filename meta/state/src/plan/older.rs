//! R14: replicas that lack what is known to be committed. Their tablet has returned on an older image of its disk, made
//! shortly before it stopped: one that is older than about a second is recognised when the tablet registers.
//!
//! Invariants: only a replica that has followed no leader since its tablet started is judged. Its log stands still, so a
//! late report says nothing wrong about it. What an unclean election has made void counts for nothing.

use stela_types::ids::{PartitionKey, TabletId};
use stela_types::level::Level;

use super::Pass;
use crate::command::Command;
use crate::mutations::Mutations;
use crate::state::Partition;

/// Before this level, a replica cannot be marked for this.
const MARKS: Level = Level(3);

impl Pass<'_> {
    /// Whether the replica is not known to have everything that is committed. It is no candidate meanwhile.
    pub(super) fn is_behind<R: Mutations>(
        &self,
        key: PartitionKey,
        partition: &Partition,
        id: TabletId,
    ) -> bool {
        let committed = self.observed.committed.get(&key);
        let committed = committed.filter(|(epoch, _)| *epoch >= partition.last_unclean);
        self.state.level >= MARKS
            && !R::TRUST_OLD_DISK
            && committed.is_some_and(|committed| {
                let report = self.report(key, id);
                report.is_none_or(|r| r.unproven && (r.last_epoch, r.offset) < *committed)
            })
    }

    /// Marks a member of a partition without a leader that certainly lacks committed entries: its report was made after
    /// it had learned that the last leader was gone.
    pub(super) fn distrust<R: Mutations>(&mut self, key: PartitionKey, partition: &Partition) {
        let certain = |id: &TabletId| {
            let report = self.final_report(key, partition, *id);
            let known = self.observed.known.get(id).map_or(0, |(_, index)| *index);
            known >= self.gone_since(partition).0 && report.is_some_and(|r| !r.quarantined)
        };
        let trusted = partition.in_sync.iter().filter(|m| !m.untrusted).map(|m| m.tablet);
        let mut older =
            trusted.filter(|id| certain(id) && self.is_behind::<R>(key, partition, *id));
        if let Some(tablet) = older.next().filter(|_| !self.has_leader(key, partition)) {
            let expected = partition.version;
            self.commands.push(Command::Distrust { key, expected, tablet });
        }
    }
}
