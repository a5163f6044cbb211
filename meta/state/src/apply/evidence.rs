//! Records evidence about a tablet's disk, so that a stale disk snapshot is detected (R14).
//!
//! Invariants: the recorded synced position of an incarnation only grows. Neither command changes a leader or removes a
//! member. A running leader is never marked as untrusted here.

use stela_types::code::{Code, Refusal};
use stela_types::ids::{PartitionKey, TabletId, Version};

use super::{Outcome, Step, check_version};
use crate::command::SyncedLog;
use crate::object::Key;
use crate::reply::Reply;
use crate::state::Doubt;

impl Step<'_> {
    /// Records how far each tablet's log is synced. The tablets' versions do not change, because no other server needs
    /// this information.
    pub(super) fn record_synced(&mut self, logs: &[SyncedLog]) -> Outcome {
        for log in logs {
            if let Some(tablet) = self.state.tablets.get_mut(&log.tablet)
                && tablet.incarnation == log.incarnation
                && tablet.synced < log.upto
            {
                tablet.synced = log.upto;
                self.changed.insert(Key::Tablet(log.tablet));
            }
        }
        Ok(Reply::Done)
    }

    /// Marks a replica that lacks committed entries, so that no clean election can choose it.
    pub(super) fn distrust(
        &mut self,
        key: PartitionKey,
        expected: Version,
        tablet: TabletId,
    ) -> Outcome {
        let partition = self.partition(key)?;
        check_version(partition, expected)?;
        if partition.leader == tablet && self.state.is_leader_running(partition) {
            return Err(Code::TableIsLeader.into());
        }
        if partition.member(tablet).is_none_or(|member| member.untrusted)
            && !partition.is_eligible(tablet)
        {
            return Err(Refusal::new(Code::InvalidParameter, "it is not a trusted member"));
        }

        let version = self.version();
        if let Some(partition) = self.state.partitions.get_mut(&key) {
            if let Some(member) =
                partition.in_sync.iter_mut().find(|member| member.tablet == tablet)
            {
                member.untrusted = true;
                for replica in
                    partition.replicas.iter_mut().filter(|replica| replica.tablet == tablet)
                {
                    replica.doubt = Some(Doubt::Lost);
                }
            }
            partition.revoke_eligibility(&[tablet]);
            partition.version = version;
            self.changed.insert(Key::Partition(key));
        }
        Ok(Reply::Done)
    }
}
