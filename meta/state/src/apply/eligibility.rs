//! Records what the leading nameserver has learned about eligible replicas and former leaders from their heartbeats.
//!
//! Invariant: both commands name the version of the partition, which changes with every election, commit limit and
//! registration, so they never apply to a situation other than the one that the proposer has checked.

use stela_types::code::{Code, Refusal};
use stela_types::ids::{PartitionKey, TabletId, Version};

use super::{Outcome, Step, check_version};
use crate::object::Key;
use crate::reply::Reply;

impl Step<'_> {
    /// Confirms an eligible replica (R48). The version does not change, so its election may follow in the same batch.
    pub(super) fn confirm_eligible(
        &mut self,
        key: PartitionKey,
        expected: Version,
        tablet: TabletId,
    ) -> Outcome {
        let partition = self.partition(key)?;
        check_version(partition, expected)?;
        if !partition.is_eligible(tablet) || partition.is_confirmed_eligible(tablet) {
            return Err(Refusal::new(
                Code::InvalidParameter,
                "the replica is not eligible, or is already confirmed",
            ));
        }

        if let Some(partition) = self.state.partitions.get_mut(&key) {
            partition.confirmed_eligible.push(tablet);
            self.changed.insert(Key::Partition(key));
        }
        Ok(Reply::Done)
    }

    /// Lets a leader from outside the in-sync set start serving (R50).
    pub(super) fn confirm_fenced(&mut self, key: PartitionKey, expected: Version) -> Outcome {
        let partition = self.partition(key)?;
        check_version(partition, expected)?;
        if !partition.eligibility.awaits_fencing {
            return Err(Refusal::new(
                Code::InvalidParameter,
                "the former leaders are already fenced",
            ));
        }

        let version = self.version();
        if let Some(partition) = self.state.partitions.get_mut(&key) {
            partition.eligibility.awaits_fencing = false;
            partition.version = version;
            self.changed.insert(Key::Partition(key));
        }
        Ok(Reply::Done)
    }
}
