//! Manual elections, which an operator requests although writes may be lost (R16). While one is in progress, the
//! planner elects no leader for that partition.
//!
//! **Invariants**
//! * A serving leader is replaced only after it has surrendered, that is, stopped serving reads and acknowledging
//!   writes (R12).
//! * The tablet of the old leader gets no lease while the election is proposed (R17).
//!
//! This module is pure, except for [`ManualElectionGuard`].

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use stela_meta_state::plan::Drain;
use stela_types::code::{Code, Refusal};
use stela_types::ids::{Epoch, PartitionKey, TabletId};

use super::Control;

/// The state of a partition's old leader during a manual election.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OldLeaderState {
    /// The old leader may keep leading, because the election is waiting for something else.
    Leads,
    /// The old leader must surrender this epoch.
    Surrenders(TabletId, Epoch),
    /// The election is being proposed, so the old leader's tablet gets no lease.
    Replaced(TabletId),
}

/// The manual elections in progress. They are discarded when this nameserver loses the controller role.
#[derive(Debug, Default)]
pub struct ManualElections(BTreeMap<PartitionKey, OldLeaderState>);

impl ManualElections {
    /// Starts a manual election for the partition. Returns `false` if one is already in progress.
    pub fn begin(&mut self, key: PartitionKey) -> bool {
        match self.0.entry(key) {
            Entry::Vacant(vacant) => {
                vacant.insert(OldLeaderState::Leads);
                true
            }
            Entry::Occupied(_) => false,
        }
    }

    /// Ends the partition's manual election.
    pub fn end(&mut self, key: PartitionKey) {
        self.0.remove(&key);
    }

    /// Advances a manual election by setting the state of the old leader.
    ///
    /// # Errors
    /// Returns `NotLeader` if the election was discarded with the controller role.
    pub fn step(&mut self, key: PartitionKey, old_leader: OldLeaderState) -> Result<(), Refusal> {
        let current = self.0.get_mut(&key).ok_or(Code::NotLeader)?;
        *current = old_leader;
        Ok(())
    }

    /// Returns whether a manual election is in progress for the partition.
    #[must_use]
    pub fn is_in_progress(&self, key: PartitionKey) -> bool {
        self.0.contains_key(&key)
    }

    /// Returns whether a manual election requires withholding the tablet's lease.
    #[must_use]
    pub fn denies_lease(&self, tablet: TabletId) -> bool {
        self.0.values().any(|old_leader| *old_leader == OldLeaderState::Replaced(tablet))
    }

    /// Returns the leaders that must surrender.
    pub fn drains(&self) -> impl Iterator<Item = Drain> + '_ {
        self.0.iter().filter_map(|(key, old_leader)| match *old_leader {
            OldLeaderState::Surrenders(leader, epoch) => Some(Drain { key: *key, leader, epoch }),
            OldLeaderState::Leads | OldLeaderState::Replaced(_) => None,
        })
    }
}

/// A guard for one manual election. Dropping it ends the election, regardless of the outcome.
pub struct ManualElectionGuard {
    control: Arc<Control>,
    key: PartitionKey,
}

impl ManualElectionGuard {
    /// Starts a manual election for the partition.
    ///
    /// # Errors
    /// Returns `Busy` if another manual election of the partition is in progress.
    pub fn begin(control: &Arc<Control>, key: PartitionKey) -> Result<Self, Refusal> {
        if control.update_volatile(|volatile, _| volatile.manual_elections_mut().begin(key)) {
            return Ok(Self { control: control.clone(), key });
        }
        let text = "another election of this partition was ordered: wait for it";
        Err(Refusal::new(Code::Busy, text))
    }
}

impl Drop for ManualElectionGuard {
    fn drop(&mut self) {
        self.control.update_volatile(|volatile, _| volatile.manual_elections_mut().end(self.key));
        // If the leader surrendered but was not replaced, the planner must elect it again.
        self.control.planner_wakeup.send_replace(());
    }
}
