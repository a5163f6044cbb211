//! Elects the longest log after a cluster-wide power loss, when every member of an in-sync set may lack writes that
//! `sync=interval` had not synced (R15).
//!
//! Invariant: a leader is elected only after all members are back and have reported their logs, and only if each of
//! them may lack its tail and nothing else. A corrupt or replaced disk needs an operator (R16), and so does a
//! longer copy that is no longer assigned. A member or an eligible replica that may come back intact is waited for.
//! After the nameservers were lost, the members are unknown until `stela cluster adopt` has run.
//!
//! A report counts only once its tablet knows the current version of the partition. Until then, the replica may still
//! follow a leader of an earlier epoch and receive more entries.

use stela_types::ids::{Epoch, Incarnation, Offset, PartitionKey, TabletId};

use super::Pass;
use crate::mutations::NoMutations;
use crate::observed::Report;
use crate::state::{Doubt, Partition};

/// The log of a member of the in-sync set, as its tablet has reported it.
struct MemberLog {
    tablet: TabletId,
    incarnation: Incarnation,
    end: (Epoch, Offset),
}

impl Pass<'_> {
    /// Returns a replica's report, provided that no leader of an earlier epoch can still extend its log.
    pub(super) fn final_report(
        &self,
        key: PartitionKey,
        partition: &Partition,
        tablet: TabletId,
    ) -> Option<&Report> {
        let (incarnation, index) = self.observed.known.get(&tablet)?;
        let knows_version = *index >= partition.version.0;
        self.report(key, tablet)
            .filter(|report| knows_version && report.incarnation == *incarnation)
    }

    /// Returns the member with the longest log, once all members are known to lack at most their tails. If that member
    /// is held or unreachable, the partition waits, because a member with a shorter log must not be elected instead.
    pub(super) fn longest(
        &self,
        key: PartitionKey,
        partition: &Partition,
    ) -> Option<(TabletId, Incarnation)> {
        if partition.copies_unknown {
            return None;
        }

        // Any member may have the longest log, so every one of them must have reported.
        let mut logs = Vec::with_capacity(partition.in_sync.len());
        for member in &partition.in_sync {
            let report = self.final_report(key, partition, member.tablet)?;
            if report.quarantined {
                return None;
            }
            let has_returned = partition.doubt(member.tablet) == Some(Doubt::Tail)
                && self.will_be_healthy(member.tablet);
            if !has_returned {
                return None;
            }
            logs.push(MemberLog {
                tablet: member.tablet,
                incarnation: report.incarnation,
                end: (report.last_epoch, report.offset),
            });
        }

        let max_end = logs.iter().map(|log| log.end).max()?;
        let mut unassigned = self.observed.unassigned_copies(self.state, key);
        let has_longer_copy = unassigned.any(|(_, copy)| (copy.last_epoch, copy.offset) > max_end);
        if has_longer_copy || self.awaits_eligible_replica(key, partition, max_end) {
            return None;
        }

        let can_lead = |tablet: TabletId| !partition.is_held(tablet) && self.is_alive(tablet);
        let longest = logs.iter().find(|log| log.end == max_end && can_lead(log.tablet))?;
        Some((longest.tablet, longest.incarnation))
    }

    /// Returns whether an eligible replica may yet lead with committed entries that a log with this end lacks.
    fn awaits_eligible_replica(
        &self,
        key: PartitionKey,
        partition: &Partition,
        log_end: (Epoch, Offset),
    ) -> bool {
        let limit = partition.eligibility.commit_limit;
        let is_complete = limit.is_some_and(|limit| log_end >= (limit.epoch, limit.offset));
        let may_lead = |tablet: &TabletId| match self.final_report(key, partition, *tablet) {
            Some(report) if report.quarantined => report.loading,
            Some(_) => self.has_proven_eligibility::<NoMutations>(key, partition, *tablet),
            None => true,
        };

        !is_complete && partition.eligibility.replicas.iter().any(may_lead)
    }
}
