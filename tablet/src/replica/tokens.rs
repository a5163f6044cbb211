//! Validates the tokens of readers, which consist of an offset and a count of unclean elections (R35).
//!
//! Each cluster counts its own unclean elections. In a table with standbys, tokens therefore have the count of the
//! primary that has written their entries, which its markers carry to the other clusters.

use stela_shard::replica::ReadPosition;
use stela_types::ids::Offset;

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

    fn marked_uncleans_at(&self, offset: Offset) -> Option<u64> {
        self.store.markers().uncleans_at(self.store.table().stream?, offset)
    }
}
