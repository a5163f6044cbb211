//! Decides how a tablet creates its replica of a child, and how long the parent keeps the rows for that.

use std::time::Duration;

use stela_replica::epochs::Epochs;
use stela_types::eligibility::EntryId;
use stela_types::ids::{Offset, PartitionId};
use stela_types::split::{KeySpace, Partitioning};

/// How long a child waits for a parent that lacks the split point and receives no entries.
pub const SEED_STALL_TIMEOUT: Duration = Duration::from_secs(3);

/// The state of the parent's replica on the tablet that is assigned a child.
#[derive(Clone, Copy, Debug)]
pub enum Parent<'a> {
    /// The tablet has no replica of the parent, or a corrupt one.
    Unusable,
    /// The replica is loading, or awaits its own seed.
    Pending,
    /// The replica is intact and loaded.
    Loaded(ParentLog<'a>),
}

/// The entries that a replica of the parent has.
#[derive(Clone, Copy, Debug)]
pub struct ParentLog<'a> {
    /// The keys that its store has.
    pub stored: KeySpace,
    /// The epochs of its entries.
    pub epochs: &'a Epochs,
    /// The offset of its last entry.
    pub last: Offset,
    /// The commit offset that it knows.
    pub commit: Offset,
    /// The lowest offset whose rows it can reproduce: that of its snapshot, less any markers at the snapshot's end.
    pub earliest_base: Offset,
    /// Whether it waits to be rebuilt or removed.
    pub is_leaving: bool,
    /// How long `last` has not changed while the child was waiting.
    pub stalled_for: Duration,
}

/// The initial content of a child's replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Seed {
    /// The replica must not be created yet.
    Wait,
    /// The replica starts without entries.
    Empty,
    /// The replica starts with the parent's entries up to this one, whose epoch also becomes its stored epoch.
    At(EntryId),
}

/// Decides how to create a replica of the child that begins with the keys `child` after the entry `point` (S5, S7).
#[must_use]
pub fn decide_seed(child: KeySpace, point: EntryId, parent: Parent<'_>) -> Seed {
    let log = match parent {
        Parent::Unusable => return Seed::Empty,
        Parent::Pending => return Seed::Wait,
        Parent::Loaded(log) => log,
    };
    let has_applied_split = log.stored.modulus >= child.modulus;
    if has_applied_split || log.last == Offset(0) {
        return Seed::Empty;
    }

    // Both partitions use the later epochs, so the child would take such entries of the parent for its own.
    let later_epoch = log.epochs.iter().find(|(epoch, _)| *epoch > point.epoch);
    let shared_end = later_epoch.map_or(log.last, |(_, first)| Offset(first.0.saturating_sub(1)));
    let offset = shared_end.min(point.offset);
    let base = EntryId { epoch: log.epochs.epoch_at(offset), offset };

    // A seed without the split point has to be rebuilt, so it is the last resort.
    let may_catch_up =
        log.commit <= offset && !log.is_leaving && log.stalled_for < SEED_STALL_TIMEOUT;
    if base != point && may_catch_up {
        Seed::Wait
    } else if offset == Offset(0) || offset < log.earliest_base {
        Seed::Empty
    } else {
        Seed::At(base)
    }
}

/// Returns whether a replica may apply the entry that splits the key space `parent` (S6).
///
/// `known` is the latest partitioning for which the tablet knows all its assignments. `awaits_seed` returns whether the
/// tablet is assigned a replica of a partition that is not durably seeded yet.
#[must_use]
pub fn may_apply_split(
    parent: KeySpace,
    known: Partitioning,
    awaits_seed: impl Fn(PartitionId) -> bool,
) -> bool {
    let child = parent.child_half().pid;
    child.0 < known.count() && !awaits_seed(child)
}

/// Returns whether a replica with the keys `stored` may be replaced by a snapshot with the keys `replacement` (S6). For
/// a removal, both are the same. The other arguments are those of [`may_apply_split`].
#[must_use]
pub fn may_replace(
    stored: KeySpace,
    replacement: KeySpace,
    known: Partitioning,
    awaits_seed: impl Fn(PartitionId) -> bool,
) -> bool {
    let pid = stored.pid;
    let is_unseeded_child =
        |other: PartitionId| known.parent_of(other) == Some(pid) && awaits_seed(other);
    let knows_splits = replacement.modulus <= known.key_space(pid).modulus.max(stored.modulus);

    knows_splits && !known.partitions_within(stored).any(is_unseeded_child)
}
