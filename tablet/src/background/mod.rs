//! The work that no request waits for: flushes, merges, log retention, expiry and scrubbing.
//!
//! * **Snapshots**: [`Maintenance`] changes the files of replicas. Its task, [`log_compaction`], makes each
//!   [`snapshot`] that [`snapshot_policy`] finds due, at the CPU priority that [`snapshot_priority`] sets. [`flush`]
//!   writes the runs, and [`prune`] deletes obsolete ones if a flush may not fit. [`retain`] then trims the log.
//! * **Merges**: [`merge_scheduler`] starts each [`merge`] within the write [`budget`], and [`merge_now`] does so at an
//!   operator's request. [`backlog`] slows writes while flushes or merges fall behind.
//!   [`shared_runs`] chooses which of the runs that splits have shared is rewritten next.
//! * **Entire replicas**: [`load`] builds their stores after a start. [`install`] replaces one with a snapshot, after
//!   [`lost_found`] has saved the data that only this replica has.
//! * **Scans**: [`expiry`] removes expired rows, [`scrub`] finds corruption, and [`size_sampling`] corrects estimates.
//! * **Monitoring**: [`tick`] drives the replication cores, and measures [`utilization`].
//!   [`resource_limits`] enforces the limits on memory and disk space.

pub(crate) mod backlog;
mod budget;
pub(crate) mod expiry;
mod flush;
mod install;
mod load;
pub(crate) mod log_compaction;
pub(crate) mod lost_found;
mod maintenance;
mod merge;
mod merge_now;
pub(crate) mod merge_scheduler;
mod prune;
pub(crate) mod resource_limits;
pub(crate) mod retain;
pub(crate) mod scrub;
pub(crate) mod shared_runs;
pub(crate) mod size_sampling;
pub(crate) mod snapshot;
mod snapshot_policy;
mod snapshot_priority;
pub(crate) mod tick;
mod utilization;

pub(crate) use self::maintenance::Maintenance;
pub(crate) use self::utilization::Utilization;
