//! Decides when a write may enter the log, so that one table cannot starve the others.
//!
//! All tables share the log, its group commit and the replication links, each of which is first in, first out. A small
//! write therefore waits for every byte that was admitted before it. To keep that pipeline short, the backlog of a bulk
//! load stays in the `inbox`, where other tables can overtake it.
//!
//! * `queue` serves the tables of a shard round-robin by bytes, and keeps the order within each partition.
//! * `window` limits the bytes that a table has in flight. It applies only while `activity` shows that several tables
//!   are being written on this tablet, as a leader or as a follower.
//! * `eviction` chooses the write that is rejected when the inbox is full.
//! * `memory` chooses the tables whose puts are rejected above the memory limit.
//! * `quota` enforces the quotas of databases, with a `token_bucket` for the write rate and a meter for its `demand`.
//!
//! Only `inbox` uses a clock or locks.

mod activity;
pub(crate) mod backpressure;
pub mod batch_queue;
pub(crate) mod congestion;
mod demand;
mod eviction;
mod inbox;
pub(crate) mod large_write;
mod memory;
mod queue;
mod quota;
pub mod request;
mod state;
mod token_bucket;
pub mod waiters;

pub(crate) use self::state::Admission;

pub(crate) use self::congestion::{CongestionLimit, PERIOD_MS};
pub(crate) use activity::WriteActivity;
pub use inbox::Inbox;
#[cfg(test)]
pub(crate) use inbox::MAX_INBOX_BYTES;
pub(crate) use inbox::{QueuedWrite, WritePermit};
pub(crate) use memory::{MemoryPolicy, RejectedTables};
pub(crate) use quota::Quotas;
