//! Finds the runs that can be deleted without a flush, for which a full disk may have no space.
//!
//! A manifest without these runs still describes the state before the entries that removed their rows. That is safe
//! only if replaying the entries without the runs gives the same result.
//!
//! **Invariant**: a run is obsolete if an applied entry has removed all rows up to its newest timestamp, and no applied
//! entry has depended on a row that old. Rows that old affect only the positions of rows that are removed with them.

use super::Store;
use crate::snapshot::Layer;

/// What the entries since the snapshot have done with the old rows of one index.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct OldRowUse {
    /// The timestamp up to which an entry has removed the rows of all keys.
    removed_up_to: Option<u64>,
    /// The oldest timestamp at which a row could decide what an entry did to other rows.
    oldest_searched: Option<u64>,
}

impl OldRowUse {
    /// Records that an entry has removed all rows up to a timestamp.
    pub(crate) fn note_removal_up_to(&mut self, ts: u64) {
        self.removed_up_to = self.removed_up_to.max(Some(ts));
    }

    /// Records that the effect of an entry depends on rows with this timestamp or a later one.
    #[inline]
    pub(crate) fn note_search_from(&mut self, ts: u64) {
        self.oldest_searched = Some(self.oldest_searched.map_or(ts, |oldest| oldest.min(ts)));
    }

    fn is_obsolete(self, layer: &Layer) -> bool {
        let newest = *layer.run().times().end();
        self.removed_up_to.is_some_and(|removed| newest <= removed)
            && self.oldest_searched.is_none_or(|searched| newest < searched)
    }
}

impl Store {
    /// Returns the IDs of the snapshot's runs that neither reads nor a replay of the applied entries need.
    #[must_use]
    pub fn obsolete_runs(&self) -> Vec<u64> {
        let saved = self.snapshot.iter().flat_map(|snapshot| snapshot.runs());
        let obsolete = saved.zip(&self.old_row_use).flat_map(|(runs, usage)| {
            runs.layers().iter().filter(|layer| usage.is_obsolete(layer))
        });
        obsolete.map(|layer| layer.file.id()).collect()
    }
}
