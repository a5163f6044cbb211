//! The Raft group of the nameservers as the rest of this process uses it: proposals, reads, and the leader.
//!
//! **Invariants**
//! * An outcome that is not known is [`ProposeError::Unknown`]: a command that was handed to the group and not answered
//!   in time may still take effect. Every other error means that it did not and will not.
//! * A command with a request id is repeated until its deadline, at the leader of that moment. It takes effect once,
//!   because the state machine knows the request. A command without an id is repeated only while it is certain that no
//!   leader took it.
//! * [`confirm`](RaftNode::confirm) and [`linearizable`](RaftNode::linearizable) rest on a round that began after the call.
//!
//! The control loops and the services use it. It exists from the start of the process: before this nameserver is a
//! member, there is no leader.

use std::sync::Arc;

pub use crate::raft::committed::Committed;
pub use crate::raft::error::{COMMAND, DEADLINE, NotLeading, ProposeError};
pub use crate::raft::membership::Leadership;
use crate::raft::node::RaftNode;

/// The Raft group of the nameservers, as this one belongs to it or will join it.
pub type Group = Arc<RaftNode>;
