//! The markers of replication between clusters (X3): their log entry, and the list that a store keeps of them.
//!
//! ```text
//! marker (kind 10, no items): now u64, stream u64, offset u64, failovers u64, first primary u64, switchovers u64,
//!                             primary u64, epoch u64, seal u8
//! unique marker (kind 12):    as kind 10, and nonce u64
//! counted marker (kind 16):   as kind 12, and unclean elections u64
//! ```

use std::num::NonZeroU64;

use serde::{Deserialize, Serialize};
use stela_standby::generation::{ClusterId, Generation, Lineage};
use stela_standby::history::{History, Marker};
use stela_types::ids::{Epoch, Offset, StreamId};

/// The content of a marker entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MarkerEntry {
    /// The table's stream ID when the marker was written.
    pub stream: StreamId,
    /// The offset of the entry, which is the same in every cluster.
    pub offset: Offset,
    /// The marker.
    pub marker: Marker,
    /// The count of unclean elections that the readers of the marker's cluster have in their tokens (R35). Requires
    /// format level 6.
    pub uncleans: Option<u64>,
}

impl MarkerEntry {
    /// The encoded length, without the entry's header, its time and the optional fields.
    pub(crate) const BYTES: usize = 7 * 8 + 1;

    pub(crate) fn encode(&self, body: &mut Vec<u8>) {
        let Marker { generation, epoch, is_seal, nonce } = self.marker;
        let Generation { lineage: Lineage { failovers, first_primary }, switchovers, primary } =
            generation;
        let words = [
            self.stream.0,
            self.offset.0,
            failovers,
            first_primary.0,
            switchovers,
            primary.0,
            epoch.0,
        ];

        body.extend(words.map(u64::to_le_bytes).as_flattened());
        body.push(is_seal.into());
        if nonce.is_some() || self.uncleans.is_some() {
            body.extend(nonce.map_or(0, NonZeroU64::get).to_le_bytes());
        }
        body.extend(self.uncleans.iter().flat_map(|count| count.to_le_bytes()));
    }

    /// Returns `None` if the seal flag is neither 0 nor 1, or if the offset is 0, which no entry has.
    pub(crate) fn decode(bytes: [u8; Self::BYTES], nonce: Option<NonZeroU64>) -> Option<Self> {
        let (words, &[seal @ (0 | 1)]) = bytes.as_chunks() else { return None };
        let [stream, offset, failovers, first_primary, switchovers, primary, epoch] =
            <[[u8; 8]; 7]>::try_from(words).ok()?.map(u64::from_le_bytes);

        let lineage = Lineage { failovers, first_primary: ClusterId(first_primary) };
        let generation = Generation { lineage, switchovers, primary: ClusterId(primary) };
        let marker = Marker { generation, epoch: Epoch(epoch), is_seal: seal == 1, nonce };
        let entry =
            Self { stream: StreamId(stream), offset: Offset(offset), marker, uncleans: None };
        (offset != 0).then_some(entry)
    }
}

/// The markers among a sequence of entries. Only those of the latest stream are kept: a table that is restored, or
/// replicated again after its standbys were removed, has a new stream ID and starts a new history.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Markers {
    stream: StreamId,
    list: Vec<(Offset, Marker)>,
    /// The offset of each counted marker, and its [count](MarkerEntry::uncleans).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    counts: Vec<(Offset, u64)>,
}

impl Markers {
    /// Returns whether there is no marker of any stream.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    /// Returns whether the entry at `offset` is a marker.
    #[must_use]
    pub fn is_marker(&self, offset: Offset) -> bool {
        self.list.binary_search_by_key(&offset, |(marked, _)| *marked).is_ok()
    }

    /// Records the next marker, which replaces any markers at or after its offset.
    pub fn push(&mut self, entry: MarkerEntry) {
        if self.stream != entry.stream {
            *self = Self { stream: entry.stream, ..Self::default() };
        }

        self.truncate(Offset(entry.offset.0.saturating_sub(1)));
        self.list.push((entry.offset, entry.marker));
        self.counts.extend(entry.uncleans.map(|count| (entry.offset, count)));
    }

    /// Returns the count of unclean elections that the primary had when it wrote the entry at `offset`, if its marker
    /// has one. Unlike a cluster's own count, it is the same in all clusters.
    #[must_use]
    pub fn uncleans_at(&self, stream: StreamId, offset: Offset) -> Option<u64> {
        let (marked, _) = self.of(stream).iter().rfind(|(marked, _)| *marked <= offset)?;
        self.counts.iter().rfind(|(counted, _)| counted == marked).map(|(_, count)| *count)
    }

    /// Returns whether a reader's token belongs to this log. That holds for a token with the count of a marker, up to the
    /// next marker, because the leader that wrote the former has written all entries in between (X3).
    #[must_use]
    pub fn has_token(&self, stream: StreamId, offset: Offset, uncleans: u64) -> bool {
        let counted = self.counts.iter().rfind(|(_, count)| *count == uncleans);
        let Some((counted, _)) = counted.filter(|_| self.stream == stream) else { return false };
        let next_marker = self.list.iter().find(|(marked, _)| marked > counted);
        next_marker.is_none_or(|(next, _)| offset < *next)
    }

    /// Returns the offset of the first marker of the last generation, unless that is the only one.
    #[must_use]
    pub fn last_generation_start(&self) -> Option<Offset> {
        let change =
            self.list.windows(2).rfind(|pair| pair[0].1.generation != pair[1].1.generation)?;
        Some(change[1].0)
    }

    /// Removes the markers after `to`.
    pub fn truncate(&mut self, to: Offset) {
        self.list.truncate(self.list.partition_point(|(offset, _)| *offset <= to));
        self.counts.retain(|(offset, _)| *offset <= to);
    }

    /// Returns the markers of a stream with their offsets, in log order.
    #[must_use]
    pub fn of(&self, stream: StreamId) -> &[(Offset, Marker)] {
        if self.stream == stream { &self.list } else { &[] }
    }

    /// Returns the history of the entries up to `last`.
    #[must_use]
    pub fn history(&self, stream: StreamId, last: Offset) -> History {
        History::new(self.of(stream).iter().copied(), last)
    }

    /// Returns whether the markers are in order, and all within the first `last` entries.
    #[must_use]
    pub(crate) fn are_within(&self, last: Offset) -> bool {
        let offsets = [Offset(0)].into_iter().chain(self.list.iter().map(|(offset, _)| *offset));
        offsets.is_sorted_by(|a, b| a < b)
            && self.list.last().is_none_or(|(offset, _)| *offset <= last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::{Content, Entry, Writer};

    fn seal(offset: u64, uncleans: u64) -> MarkerEntry {
        let generation = Generation::first(ClusterId(1));
        let nonce = NonZeroU64::new(5);
        let marker = Marker { generation, epoch: Epoch(2), is_seal: true, nonce };
        MarkerEntry {
            stream: StreamId(3),
            offset: Offset(offset),
            marker,
            uncleans: Some(uncleans),
        }
    }

    #[test]
    fn counted_marker_round_trips() {
        let body = Writer::marker(77, &seal(9, 4)).finish();
        assert_eq!(Entry::parse(&body).unwrap().content(), Content::Marker(seal(9, 4)));
        assert_eq!(crate::entry::accepted_at(&body), 77);
    }

    #[test]
    fn a_token_is_valid_up_to_the_marker_that_follows_those_with_its_count() {
        let stream = StreamId(3);
        let mut markers = Markers::default();
        for (offset, uncleans) in [(5, 0), (10, 0), (20, 1)] {
            markers.push(seal(offset, uncleans));
        }

        let counts = [4, 5, 19, 20].map(|offset| markers.uncleans_at(stream, Offset(offset)));
        assert_eq!(counts, [None, Some(0), Some(0), Some(1)]);
        for (offset, uncleans, is_valid) in [
            (3, 0, true),
            (19, 0, true),
            (20, 0, false),
            (3, 1, true),
            (99, 1, true),
            (3, 2, false),
        ] {
            assert_eq!(markers.has_token(stream, Offset(offset), uncleans), is_valid);
        }

        assert!(!markers.has_token(StreamId(4), Offset(3), 0));
        markers.truncate(Offset(19));
        assert!(!markers.has_token(stream, Offset(3), 1));
    }
}
