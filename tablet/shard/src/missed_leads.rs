//! Keeps the `Lead` messages that arrive before their replica runs.
//!
//! The tablets seed their replicas of a child concurrently, so its leader often announces itself too early. Writes
//! would then pause until it resends the message.

use std::collections::VecDeque;

use stela_replica::message::Conn;
use stela_types::ids::{Epoch, PartitionKey};

/// The number of messages that are kept. Dropping one only delays its replica.
const MAX_MISSED_LEADS: usize = 64;

/// A `Lead` message that no replica has handled.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MissedLead {
    pub(crate) key: PartitionKey,
    pub(crate) created_index: Option<u64>,
    pub(crate) conn: Conn,
    pub(crate) epoch: Epoch,
}

/// The most recent unhandled `Lead` messages, at most one per partition.
#[derive(Debug, Default)]
pub(crate) struct MissedLeads(VecDeque<MissedLead>);

impl MissedLeads {
    /// Keeps a message instead of the previous one for its partition.
    pub(crate) fn insert(&mut self, lead: MissedLead) {
        self.remove(lead.key);
        self.0.truncate(MAX_MISSED_LEADS - 1);
        self.0.push_front(lead);
    }

    /// Removes and returns the message for a partition.
    pub(crate) fn remove(&mut self, key: PartitionKey) -> Option<MissedLead> {
        let index = self.0.iter().position(|lead| lead.key == key)?;
        self.0.remove(index)
    }
}
