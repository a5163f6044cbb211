//! Validates the tokens of readers, which consist of an offset and a count of unclean elections (R35).
//!
//! Each cluster counts its own unclean elections. In a table with standbys, tokens therefore have the count of the
//! primary that has written their entries, which its markers carry to the other clusters.

use stela_common::log::Log;
use stela_engine::entry::accepted_at;
use stela_shard::replica::ReadPosition;
use stela_types::ids::{Offset, PartitionKey};

use super::LocalReplica;

impl LocalReplica {
    /// Returns the end of the visible log, with the count that a watch puts into its token.
    pub(crate) fn watch_position(&self) -> ReadPosition {
        let visible = self.visible_position();
        let unclean_elections =
            self.marked_uncleans_at(visible.offset).unwrap_or(visible.unclean_elections);
        ReadPosition { unclean_elections, ..visible }
    }

    /// Returns whether the log is the one in which a watch has reached `offset`, provided that it is that long.
    pub(crate) fn has_watch_token(&self, offset: Offset, uncleans: u64) -> bool {
        let has_own_count = self.marked_uncleans_at(offset).is_none()
            && uncleans == self.visible_position().unclean_elections;
        has_own_count || self.markers_have_token(offset, uncleans)
    }

    /// Returns whether the markers prove that a token belongs to this log, provided that it is that long.
    pub(crate) fn markers_have_token(&self, offset: Offset, uncleans: u64) -> bool {
        let stream = self.store.table().stream;
        stream.is_some_and(|stream| self.store.markers().has_token(stream, offset, uncleans))
    }

    /// Returns the cluster time at which an entry was accepted, if the log or the snapshot still tells. Offsets and
    /// counts repeat after all disks of a cluster have been rolled back, but these times do not.
    pub(crate) fn entry_time(&self, log: &Log, key: PartitionKey, offset: Offset) -> Option<u64> {
        if offset == Offset(0) {
            return Some(0);
        }
        if offset > self.last() {
            return None;
        }
        if offset < self.entries.history_floor() {
            return self.store.snapshot()?.header().entry_time(offset);
        }

        let records = self.entries.read_history(log, key, offset, 0).ok()?;
        Some(accepted_at(records.first()?.body()))
    }

    fn marked_uncleans_at(&self, offset: Offset) -> Option<u64> {
        self.store.markers().uncleans_at(self.store.table().stream?, offset)
    }
}
