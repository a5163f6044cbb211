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
            let tablet = self.state.tablets.get_mut(&log.tablet);
            if let Some(tablet) =
                tablet.filter(|t| t.incarnation == log.incarnation && t.synced < log.upto)
            {
                tablet.synced = log.upto;
                self.changed.insert(Key::Tablet(log.tablet));
            }
        }
        Ok(Reply::Done)
    }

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
        if partition.member(tablet).is_none_or(|m| m.untrusted) && !partition.is_eligible(tablet) {
            return Err(Refusal::new(Code::InvalidParameter, "it is not a trusted member"));
        }
        let version = self.version();
        if let Some(partition) = self.state.partitions.get_mut(&key) {
            if let Some(member) = partition.in_sync.iter_mut().find(|m| m.tablet == tablet) {
                member.untrusted = true;
                let replica = partition.replicas.iter_mut().filter(|r| r.tablet == tablet);
                replica.for_each(|r| r.doubt = Some(Doubt::Lost));
            }
            partition.revoke_eligibility(&[tablet]);
            partition.version = version;
            self.changed.insert(Key::Partition(key));
        }
        Ok(Reply::Done)
    }
}
