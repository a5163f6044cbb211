//! The placement policy, which decides where replicas and leaders go. Table creation, restores, replacements, jobs,
//! balancing and elections all use it.
//!
//! Its goals, in order of priority:
//! 1. **Failure domains** ([`spread`]). The replicas of a partition are in different zones, then on different hosts.
//! 2. **Capacity** ([`capacity`]). A copy starts only if it fits. Leaders, and then replicas, leave a tablet that is
//!    running out of space.
//! 3. **Balance** of bytes relative to capacity ([`balance`]), of each table's leaders ([`leaders`]), and of CPU load
//!    ([`load`]).
//!
//! **Invariants**
//! * The policy is a pure function of the state and the observations. Ties are broken by endpoint.
//! * Queued moves count as done, so repeated passes do not plan the same relief twice.
//! * Only the removal of a tablet may concentrate the replicas of a partition in fewer failure domains.
//! * A move for one goal never worsens a goal of higher priority, and each goal has a measure that its moves reduce.
//!   Moves therefore end, and nothing moves back.

mod balance;
mod capacity;
mod chosen_leaders;
mod conditions;
mod create;
mod degraded;
mod layout;
mod leaders;
mod load;
mod replicas;
mod resize;
mod safety;
mod spread;
mod targets;

use stela_types::ids::{PartitionKey, TabletId};

pub(crate) use self::balance::Tolerance;
pub(crate) use self::conditions::{Conditions, Impairment, LeaderCount};
pub use self::create::place;
pub use self::degraded::plan_degraded_table;
pub(crate) use self::layout::{Initiator, Layout};
pub use self::load::SHED_LOAD_PERCENT;
pub(crate) use self::replicas::DrainObstacle;
pub use self::safety::{TableSafety, locality_of, table_safety, table_survival};

/// The subject of a [`Move`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MoveKind {
    /// A replica is copied to another tablet, and then removed.
    Replica,
    /// Another replica becomes the leader.
    Leader,
}

/// A planned change to one partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Move {
    /// The partition.
    pub key: PartitionKey,
    /// Whether a replica or the leadership moves.
    pub kind: MoveKind,
    /// The source tablet.
    pub from: TabletId,
    /// The target tablet, or `None` if a surplus replica is only removed.
    pub to: Option<TabletId>,
    /// The number of bytes to copy.
    pub bytes: u64,
}
