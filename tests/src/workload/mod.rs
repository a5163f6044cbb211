//! The workload of the drills: concurrent writers and readers, and the responses that they received.
//!
//! Every row is written exactly once, so its key and timestamp identify it. All requests and responses are recorded in
//! a [`History`](crate::history::History), which the checkers verify.
//!
//! * [`load`] runs the writers and readers.
//! * [`tally`] has the statistics that a drill inspects while they run.
//! * [`mod@read_back`] reads all rows back.
//! * [`replication`] waits until every partition is fully replicated, and [`level`] until a format level is active.
//! * [`tables`] creates the workload's tables, [`bulk`] fills other tables, and [`digest`] checks those.
//! * [`jobs`] runs operator jobs.

mod bulk;
mod digest;
mod jobs;
mod level;
mod load;
mod read_back;
mod replication;
mod tables;
mod tally;

pub use bulk::fill;
pub use digest::RowDigest;
pub use jobs::run_job;
pub use level::{await_level, await_supported_level};
pub use load::{Load, LoadOptions};
pub(crate) use read_back::await_applied;
pub use read_back::read_back;
pub use replication::await_fully_replicated;
pub use tables::{
    DB, busiest_leader, create_defined_table, create_table, key_per_partition, leaders, plain,
};
pub use tally::TablePartition;
