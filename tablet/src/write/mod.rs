//! The write path: the writes that the inbox releases are validated, appended to the log and sent to the followers as
//! one batch.
//!
//! * [`client`] queues the writes of clients, and has the task that handles them. [`validate`] checks each write before
//!   it changes anything, and [`encode`] turns it into a log entry.
//! * [`routing`] decides about the writes that a split has overtaken.
//! * [`own_entries`] appends the entries for which no client waits.
//! * [`expiry_rules`] decides when a leader logs the rules by which rows expire.
//! * [`standby_leader`] adds the checks and markers of tables that are replicated between clusters.

mod client;
mod encode;
pub(crate) mod expiry_rules;
mod own_entries;
mod routing;
pub(crate) mod standby_leader;
mod validate;

use stela_replica::message;
use stela_types::code::Code;

pub(crate) use self::client::{drain, submit};
#[cfg(test)]
pub(crate) use self::encode::encode_in_advance;
pub(crate) use self::own_entries::{clear_dropped_indexes, prepare_append, write_internal_entry};

/// The limit on a partition's writes waiting for acknowledgement.
pub(crate) const MAX_WAITING_WRITES: usize = 65_536;

/// Maps a core's rejection to the status code for the client.
#[must_use]
pub fn code_of(refusal: message::Refusal) -> Code {
    match refusal {
        message::Refusal::NotLeader => Code::TableIsFollower,
        message::Refusal::NotServing => Code::NotServing,
        message::Refusal::LeaseExpired => Code::LeaseExpired,
        message::Refusal::NotEnoughInSync => Code::NotEnoughInSync,
        message::Refusal::Quarantined => Code::Quarantined,
    }
}
