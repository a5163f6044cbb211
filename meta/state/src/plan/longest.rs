//! R15: power was lost everywhere, and every member of a set may lack writes that `sync=interval` had not synced.
//!
//! Invariant: a leader is elected only after all members are back and have reported their logs. A member that is
//! untrusted for another reason, or not at all, is never elected here: a damaged or exchanged disk needs an operator
//! (R16), and a member that may come back whole is waited for. After the nameservers were lost, the members themselves
//! are not known before `stela cluster adopt`. A report counts from the moment at which its tablet knows this version of
//! the partition: before, the replica may still follow a leader of an earlier epoch, and get more entries.

use stela_types::ids::{Incarnation, PartitionKey, TabletId};

use super::{Pass, Report};
use crate::state::{Doubt, Partition};

impl Pass<'_> {
    /// What a replica has, if no leader of an earlier epoch can add to it any more.
    pub(super) fn final_report(
        &self,
        key: PartitionKey,
        partition: &Partition,
        tablet: TabletId,
    ) -> Option<&Report> {
        let (run, index) = self.observed.known.get(&tablet)?;
        let knows = *index >= partition.version.0;
        self.report(key, tablet).filter(|report| knows && report.incarnation == *run)
    }

    /// The member with the longest log, once all are known to lack at most their tails. If that member is held or
    /// cannot be reached, the partition waits, as a member with a shorter log must not be elected instead.
    pub(super) fn longest(
        &self,
        key: PartitionKey,
        partition: &Partition,
    ) -> Option<(TabletId, Incarnation)> {
        if partition.copies_unknown {
            return None;
        }
        let mut logs = Vec::with_capacity(partition.in_sync.len());
        for member in &partition.in_sync {
            let report = self.final_report(key, partition, member.tablet)?;
            if report.quarantined {
                return None;
            }
            let back = partition.doubt(member.tablet) == Some(Doubt::Tail)
                && self.healthy.contains(&member.tablet);
            if !back {
                return None;
            }
            logs.push((report.last_epoch, report.offset, member.tablet, report.incarnation));
        }
        let most = logs.iter().map(|(epoch, offset, ..)| (*epoch, *offset)).max()?;
        let fit = |tablet: &TabletId| !partition.is_held(*tablet) && self.is_alive(*tablet);
        let longest = logs.iter().filter(|(epoch, offset, ..)| (*epoch, *offset) == most);
        longest
            .map(|(.., tablet, incarnation)| (*tablet, *incarnation))
            .find(|(tablet, _)| fit(tablet))
    }
}
