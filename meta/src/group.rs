//! The interface of the nameservers' Raft group for the rest of the process: proposals, reads and leadership.
//!
//! **Invariants**
//! * [`ProposeError::Unknown`] means that the outcome is unknown: the command was submitted but timed out, and may
//!   still take effect. Every other error means that it has not taken effect and never will.
//! * A command with a request ID is retried at the current leader until its deadline. It takes effect only once,
//!   because the state machine deduplicates by ID. A command without an ID is retried only while it is certain that no
//!   leader accepted it.
//! * [`confirm`](RaftNode::confirm) and [`linearizable`](RaftNode::linearizable) rely on a quorum round that started
//!   after the call.
//!
//! The control loops and the services use this interface. It is available from process start, and reports no leader
//! until this nameserver is a member.

use std::sync::Arc;

pub use crate::raft::error::{MAX_COMMAND_BYTES, NotLeading, ProposeError, REQUEST_TIMEOUT};
pub use crate::raft::membership::Leadership;
use crate::raft::node::RaftNode;
pub use crate::raft::requests::committed::Committed;

/// A shared handle to the Raft group that this nameserver belongs to or will join.
pub type Group = Arc<RaftNode>;
