//! Decides when a write may enter the log, so that one table cannot starve the others.
//!
//! All tables share the log, its group commit and the replication streams, each of which is first in, first out. A
//! small write therefore waits for every byte that was admitted before it. To keep that pipeline short, the backlog of
//! a bulk load stays in the [`inbox`], where other tables can overtake it. [`Admission`] holds the shared state.
//!
//! * **Writes**: [`request`] is a write while it waits, and [`large_write`] an entry that was encoded in advance.
//!   [`waiters`] has the callers and their replies, which reach a stream through a [`batch_queue`].
//! * **Fairness**: [`queue`] serves the tables of a shard round-robin by bytes, and keeps the order within each
//!   partition. [`congestion`] limits the bytes that a table has in flight, but only while [`activity`] shows that
//!   several tables are being written on this tablet, as a leader or as a follower.
//! * **Overload**: [`eviction`] chooses the write that is rejected when the inbox is full, and [`memory`] the tables
//!   whose puts are rejected above the memory limit. [`backpressure`] slows writes while flushes or merges fall behind.
//! * **Quotas**: [`quota`] enforces the quotas of databases, with a [`token_bucket`] for the write rate and a meter for
//!   its [`demand`].

mod activity;
pub(crate) mod backpressure;
pub(crate) mod batch_queue;
mod congestion;
mod demand;
mod eviction;
mod inbox;
pub(crate) mod large_write;
mod memory;
mod queue;
mod quota;
pub(crate) mod request;
mod state;
mod token_bucket;
pub(crate) mod waiters;

pub(crate) use self::activity::WriteActivity;
pub(crate) use self::congestion::{CongestionLimit, PERIOD_MS};
#[cfg(test)]
pub(crate) use self::inbox::MAX_INBOX_BYTES;
pub(crate) use self::inbox::{Inbox, QueuedWrite, WritePermit};
pub(crate) use self::memory::{MemoryPolicy, RejectedTables};
pub(crate) use self::quota::Quotas;
pub(crate) use self::state::Admission;
