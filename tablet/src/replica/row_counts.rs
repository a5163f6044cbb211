//! Remembers what the last puts have done with their rows, until their callers and the retries have been answered.

use std::collections::VecDeque;
use std::ops::Range;

use stela_proto::tablet::RowCounts;
use stela_types::ids::Offset;

/// The number of puts whose counts outlast the batch in which they were applied. A client has no more unanswered ones.
const RETAINED_PUTS: usize = stela_shard::dedup::REMEMBERED_SEQUENCES as usize;

/// The counts of consecutive entries.
#[derive(Debug, Default)]
pub(crate) struct RecentRowCounts {
    /// The offsets whose counts are known.
    known: Range<u64>,
    /// The counts that are not all 0, in log order.
    counts: VecDeque<(Offset, RowCounts)>,
}

impl RecentRowCounts {
    /// Records the counts of an applied entry. Unless it follows the previous one, all others are forgotten.
    #[inline]
    pub(super) fn record(&mut self, offset: Offset, counts: RowCounts) {
        if offset.0 != self.known.end {
            self.known.start = offset.0;
            self.counts.clear();
        }

        self.known.end = offset.0 + 1;
        if counts != RowCounts::default() {
            self.counts.push_back((offset, counts));
        }
    }

    /// Forgets all but the last few counts.
    pub(super) fn evict_oldest(&mut self) {
        let excess = self.counts.len().saturating_sub(RETAINED_PUTS);
        if let Some((last_evicted, _)) = self.counts.drain(..excess).next_back() {
            self.known.start = last_evicted.0 + 1;
        }
    }

    /// Returns the counts of an entry, if they are still known.
    #[inline]
    pub(crate) fn get(&self, offset: Offset) -> Option<RowCounts> {
        let position = self.counts.binary_search_by_key(&offset, |(offset, _)| *offset);
        let counts = position.map(|position| self.counts[position].1).unwrap_or_default();
        self.known.contains(&offset.0).then_some(counts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REPLACED: RowCounts = RowCounts { replaced: 1, skipped: 0, expired: 0 };

    #[test]
    fn forgotten_counts_are_unknown_and_not_zero() {
        let mut recent = RecentRowCounts::default();
        for offset in 1..=200 {
            recent.record(
                Offset(offset),
                if offset % 2 == 0 { REPLACED } else { RowCounts::default() },
            );
        }
        assert_eq!(recent.get(Offset(2)), Some(REPLACED));

        recent.evict_oldest();
        let counts = [72, 73, 74, 201].map(|offset| recent.get(Offset(offset)));
        assert_eq!(counts, [None, Some(RowCounts::default()), Some(REPLACED), None]);

        recent.record(Offset(150), REPLACED);
        assert_eq!(
            [148, 150, 152].map(|offset| recent.get(Offset(offset))),
            [None, Some(REPLACED), None]
        );
    }
}
