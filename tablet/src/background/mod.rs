//! The work that no request waits for: flushes, merges, log retention, expiry and scrubbing.

pub mod backlog;
pub(crate) mod budget;
pub mod expiry;
pub(crate) mod flush;
pub(crate) mod install;
mod load;
pub mod log_compaction;
pub(crate) mod lost_found;
mod maintenance;
pub(crate) mod merge;
pub(crate) mod merge_now;
pub(crate) mod merge_scheduler;
pub(crate) mod prune;
pub mod resource_limits;
pub(crate) mod retain;
pub mod scrub;
pub(crate) mod size_sampling;
pub(crate) mod snapshot;
pub(crate) mod snapshot_policy;
pub(crate) mod snapshot_priority;
pub(crate) mod sync_latency;
pub mod tick;
mod utilization;

pub(crate) use self::utilization::Utilization;

pub(crate) use self::maintenance::Maintenance;
