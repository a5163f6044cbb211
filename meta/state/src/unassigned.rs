//! Judges the copies of a partition that tablets report although the metadata lists no replica there (R16).
//!
//! Such a copy remains if a disk is rolled back to before a move, or if its deletion still waits for a leader (R44).

use stela_types::ids::{Offset, PartitionKey, TabletId};
use stela_types::level::Level;

use crate::observed::{Observed, Report};
use crate::state::{Partition, State};

/// The format level from which an operator can elect an unassigned copy.
pub const UNASSIGNED_ELECTION_LEVEL: Level = Level(6);

impl State {
    /// Returns whether the tablet has yet to confirm the deletion of its replica.
    #[must_use]
    pub fn is_removing(&self, key: PartitionKey, tablet: TabletId) -> bool {
        self.removals.get(&key).is_some_and(|removals| removals.contains_key(&tablet))
    }
}

/// Returns the unassigned copies that have entries which the partition's serving leader lacks. A copy that is being
/// deleted is omitted, because its tablet saves such entries in `lost+found` (R44).
#[must_use]
pub fn longer_copies<'a>(
    state: &'a State,
    observed: &'a Observed,
    key: PartitionKey,
) -> Vec<(TabletId, &'a Report)> {
    let Some(partition) = state.partitions.get(&key) else { return Vec::new() };
    let leader = observed.replicas.get(&(key, partition.leader));
    let Some(leader) = leader.filter(|report| report.serving && report.epoch == partition.epoch)
    else {
        return Vec::new();
    };

    let is_longer = |(tablet, copy): &(TabletId, &Report)| {
        !state.is_removing(key, *tablet) && copy.offset > last_shared(partition, leader, copy)
    };
    observed.unassigned_copies(state, key).filter(is_longer).collect()
}

/// Returns the last offset that the leader's log can share with a copy. The leader's own length says too little,
/// because after an unclean election it writes other entries at the offsets of the lost ones.
fn last_shared(partition: &Partition, leader: &Report, copy: &Report) -> Offset {
    let later = partition.history.iter().filter(|leadership| leadership.epoch > copy.last_epoch);
    let since_unclean = later.skip_while(|leadership| !leadership.unclean);
    since_unclean.filter_map(|leadership| leadership.start).fold(leader.offset, Offset::min)
}
