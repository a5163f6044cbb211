//! The timeline: a bounded history of what happened to the cluster, and why.
//!
//! The state machine derives events from the commands that it accepts, so they are replicated and stored like all other
//! metadata, and need no Raft entries of their own. [`commands`] classifies every command, with the help of
//! [`partitions`], [`servers`], [`settings`], [`standbys`] and [`drills`]. [`causes`] finds the reasons that only the
//! controller can observe, which it attaches with [`Command::Explained`](crate::command::Command::Explained). [`store`]
//! groups and evicts events, and [`query`] selects them.
//!
//! **Invariants**
//! * No decision depends on the timeline.
//! * Nothing is recorded below [`TIMELINE_LEVEL`](crate::event::TIMELINE_LEVEL), for a rejected command, or for a
//!   retry.
//! * Every reader of the cluster may see the events, so they contain no secrets, and name no user except the one who
//!   has given a command.
//! * Events are part of the state's checksum. After a release, their wording and grouping can change only with a new
//!   format level. Attached reasons are exempt, because they are part of the command.

mod causes;
mod commands;
mod drills;
mod partitions;
mod query;
mod servers;
mod settings;
mod standbys;
mod store;

pub use self::causes::observed_cause;
pub(crate) use self::commands::Recorder;
pub use self::query::EventFilter;
pub use self::store::MAX_EVENTS_PER_KIND;

/// The reason of a change that a client has asked for.
const REQUESTED: &str = "requested by an operator";
