//! Assigns the IDs of tables, which must never be reused (R37). Clients up to version 0.5 name a table only by its ID.
//!
//! A cluster whose disks were all rolled back cannot know which IDs its lost history has assigned, nor even that it was
//! rolled back. A rollback always ends the controller's epoch, however, so the first table of each epoch skips IDs. The
//! gap depends on the time, because a second rollback to the same snapshot must not repeat the first one's IDs.

use stela_types::code::{Code, Refusal};
use stela_types::ids::TableId;
use stela_types::level::Level;

use super::Step;
use crate::recovery::RECOVERY_ID_GAP;

/// The format level from which the first table of a controller epoch skips IDs.
const ID_GAP_LEVEL: Level = Level(6);
/// The number of different gaps.
const GAP_LENGTHS: u64 = 1 << 16;
/// A higher table ID cannot come from a real catalog. Neither a tablet nor a gap may exhaust the IDs above it.
const MAX_PLAUSIBLE_TABLE_ID: u32 = u32::MAX / 2;

impl Step<'_> {
    /// Returns the ID for a new table.
    pub(super) fn next_table_id(&self) -> Result<TableId, Refusal> {
        let mut last = self.state.counters.table;
        if self.may_have_lost_table_ids() && last < MAX_PLAUSIBLE_TABLE_ID {
            last += RECOVERY_ID_GAP + (self.now % GAP_LENGTHS) as u32;
        }

        let next = last.checked_add(1).map(TableId);
        next.ok_or_else(|| Refusal::new(Code::InvalidParameter, "allocate table id failed!"))
    }

    /// Records that a new table has got this ID.
    pub(super) fn record_table_id(&mut self, tid: TableId) {
        self.state.counters.table = tid.0;
        if self.state.level >= ID_GAP_LEVEL {
            self.state.counters.table_epoch = self.state.controller.epoch;
        }
    }

    /// Advances the counter, so that a recreated or restored catalog never assigns an ID for which replicas still exist
    /// (H26).
    pub(super) fn reserve_table_ids(&mut self, highest: TableId) {
        if highest.0 <= MAX_PLAUSIBLE_TABLE_ID {
            self.state.counters.table = self.state.counters.table.max(highest.0);
        }
    }

    /// Returns whether the cluster may have been rolled back since its last table was created. The first table of a
    /// cluster that has never restarted a tablet gets the ID 1, as in OpenMLDB.
    fn may_have_lost_table_ids(&self) -> bool {
        let state = &self.state;
        let mut tablets = state.tablets.values();
        let is_new_cluster = state.counters.table == 0
            && tablets.all(|tablet| tablet.starts.len() <= 1 && tablet.past.is_empty());
        state.level >= ID_GAP_LEVEL
            && state.counters.table_epoch != state.controller.epoch
            && !is_new_cluster
    }
}
