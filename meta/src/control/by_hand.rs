//! Elections that operators order although writes may be lost (R16). Until such an election is settled, the planner elects
//! nobody for its partition.
//!
//! **Invariants**
//! * A leader that serves is replaced only after it has surrendered (R12): it neither reads nor acknowledges any more.
//! * The tablet of the old leader gets no lease while the election is proposed (R17).
//!
//! Pure, except for [`Turn`].

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use stela_meta_state::plan::Drain;
use stela_types::code::{Code, Refusal};
use stela_types::ids::{Epoch, PartitionKey, TabletId};

use super::Control;

/// What happens to the old leader of a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Old {
    /// It may lead for now: the election waits for something else.
    Leads,
    /// It must surrender this epoch.
    Surrenders(TabletId, Epoch),
    /// Its tablet gets no lease, as the election is proposed.
    Replaced(TabletId),
}

/// The elections that are under way. They are forgotten with the role of the active controller.
#[derive(Debug, Default)]
pub struct ByHand(BTreeMap<PartitionKey, Old>);

impl ByHand {
    /// An operator elects the next leader of that partition. Returns `false` if such an election is under way.
    pub fn begin(&mut self, key: PartitionKey) -> bool {
        match self.0.entry(key) {
            Entry::Vacant(vacant) => {
                vacant.insert(Old::Leads);
                true
            }
            Entry::Occupied(_) => false,
        }
    }

    /// The election is settled.
    pub fn end(&mut self, key: PartitionKey) {
        self.0.remove(&key);
    }

    /// The next step of an election that is under way.
    ///
    /// # Errors
    /// It was forgotten.
    pub fn step(&mut self, key: PartitionKey, old: Old) -> Result<(), Refusal> {
        let known = self.0.get_mut(&key).ok_or(Code::NotLeader)?;
        *known = old;
        Ok(())
    }

    /// Whether an operator decides who leads that partition.
    #[must_use]
    pub fn decides(&self, key: PartitionKey) -> bool {
        self.0.contains_key(&key)
    }

    /// Whether that tablet gets no lease.
    #[must_use]
    pub fn denies(&self, tablet: TabletId) -> bool {
        self.0.values().any(|old| *old == Old::Replaced(tablet))
    }

    /// The leaders that must surrender.
    pub fn drains(&self) -> impl Iterator<Item = Drain> + '_ {
        self.0.iter().filter_map(|(key, old)| match *old {
            Old::Surrenders(leader, epoch) => Some(Drain { key: *key, leader, epoch }),
            Old::Leads | Old::Replaced(_) => None,
        })
    }
}

/// One election by hand. It is over when this is dropped, whatever came of it.
pub struct Turn {
    control: Arc<Control>,
    key: PartitionKey,
}

impl Turn {
    /// An operator elects the next leader of that partition.
    ///
    /// # Errors
    /// Another such election is under way.
    pub fn begin(control: &Arc<Control>, key: PartitionKey) -> Result<Self, Refusal> {
        if control.note(|volatile, _| volatile.by_hand().begin(key)) {
            return Ok(Self { control: control.clone(), key });
        }
        let text = "another election of this partition was ordered: wait for it";
        Err(Refusal::new(Code::Busy, text))
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.control.note(|volatile, _| volatile.by_hand().end(self.key));
        // A leader that has surrendered in vain must be elected again.
        self.control.signs.send_replace(());
    }
}
