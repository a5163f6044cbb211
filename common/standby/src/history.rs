//! Markers, and the history that they give a partition's log.
//!
//! All clusters store an entry at the same offset, but each has its own epochs, so epochs alone cannot tell where the
//! logs of two clusters diverge. Markers can, because one leader wrote a marker and all entries up to the next one
//! (X3).
//!
//! For example, with letters for markers and dots for other entries, `A...` and `A.B.` are identical up to offset 2:
//! the leader that wrote `A` wrote four entries of the first log, but only two of the second.

use std::num::NonZeroU64;

use serde::{Deserialize, Serialize};
use stela_types::ids::{Epoch, Offset};

use crate::generation::{Generation, Lineage};

/// A log entry with which a primary's leader opens or seals its log. The derived ordering is the order in which markers
/// supersede each other, unless their cluster was rolled back.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Marker {
    /// The generation of the cluster that wrote the marker.
    pub generation: Generation,
    /// The epoch, in that cluster, of the leader that wrote the marker.
    pub epoch: Epoch,
    /// Whether this is a seal, which only another marker may follow.
    pub is_seal: bool,
    /// A random number of the leader's process, because generations and epochs repeat after a rollback. It is `None`
    /// below format level 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nonce: Option<NonZeroU64>,
}

/// The markers and the length of a log, including the part that a snapshot has replaced. A message may omit the
/// markers before one that both sides have.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct History {
    /// The markers, in log order.
    markers: Vec<(Offset, Marker)>,
    last: Offset,
}

impl History {
    /// Creates the history of the first `last` entries of a log that has these markers, in log order.
    #[must_use]
    pub fn new(markers: impl IntoIterator<Item = (Offset, Marker)>, last: Offset) -> Self {
        Self {
            markers: markers.into_iter().take_while(|(position, _)| *position <= last).collect(),
            last,
        }
    }

    /// Returns the markers with their offsets, in log order.
    #[must_use]
    pub fn markers(&self) -> &[(Offset, Marker)] {
        &self.markers
    }

    /// Returns the history without the markers before the one that covers `offset`.
    #[must_use]
    pub fn since(&self, offset: Offset) -> Self {
        let first =
            self.markers.partition_point(|(position, _)| *position <= offset).saturating_sub(1);
        Self { markers: self.markers[first..].to_vec(), last: self.last }
    }

    /// Records one more entry, which is a marker or, for `None`, any other entry.
    pub fn push(&mut self, marker: Option<Marker>) {
        self.last = self.last.next();
        self.markers.extend(marker.map(|marker| (self.last, marker)));
    }

    /// Returns the offset of the last entry.
    #[must_use]
    pub fn last(&self) -> Offset {
        self.last
    }

    /// Returns the offset of the first marker, or 0 if there is none.
    #[must_use]
    pub fn first_marker_offset(&self) -> Offset {
        self.markers.first().map_or(Offset(0), |(offset, _)| *offset)
    }

    /// Returns the last marker.
    #[must_use]
    pub fn last_marker(&self) -> Option<Marker> {
        self.marker_at(self.last)
    }

    /// Returns the generation of the seal with which the log ends, if it does.
    #[must_use]
    pub fn seal(&self) -> Option<Generation> {
        self.last_marker().filter(|marker| marker.is_seal).map(|marker| marker.generation)
    }

    /// Returns the last marker at or before an entry, or `None` if the log lacks the entry or such a marker.
    #[must_use]
    pub fn marker_at(&self, offset: Offset) -> Option<Marker> {
        let covering_marker =
            self.markers.iter().rfind(|(position, _)| *position <= offset && offset <= self.last);
        covering_marker.map(|(_, marker)| *marker)
    }

    /// Returns the lineage that wrote an entry.
    #[must_use]
    pub fn lineage_at(&self, offset: Offset) -> Option<Lineage> {
        self.marker_at(offset).map(|marker| marker.generation.lineage)
    }

    /// Returns whether the entry after `offset` is the first of a new lineage.
    #[must_use]
    pub fn fails_over_after(&self, offset: Offset) -> bool {
        self.lineage_at(offset.next()) > self.lineage_at(offset)
    }

    /// Returns whether any entry after `offset` is not a marker.
    #[must_use]
    pub fn has_data_after(&self, offset: Offset) -> bool {
        let markers = self.markers.iter().filter(|(position, _)| *position > offset).count();
        self.last.0.saturating_sub(offset.0) > markers as u64
    }

    /// Like [`common_offset`](Self::common_offset), but 0 if the other log lacks all nonces of this one. Its cluster
    /// may have been rolled back to a format level at which markers repeat.
    #[must_use]
    pub fn verified_offset(&self, other: &Self) -> Offset {
        let common = self.common_offset(other);
        let is_unique =
            |offset| self.marker_at(offset).is_some_and(|marker| marker.nonce.is_some());
        if is_unique(self.last) && !is_unique(common) { Offset(0) } else { common }
    }

    /// Returns the offset up to which two logs of the same partition are known to be identical. It is 0 unless they
    /// share a marker, because nothing identifies the entries before the first one.
    #[must_use]
    pub fn common_offset(&self, other: &Self) -> Offset {
        // A marker is written once, so two logs that have it are identical up to it, whatever markers are omitted.
        let start = self.first_marker_offset().max(other.first_marker_offset());
        let [own, others] = [self, other].map(|log| {
            &log.markers[log.markers.partition_point(|(position, _)| *position < start)..]
        });
        let shared = own.iter().zip(others).take_while(|(a, b)| a == b).count();

        // In each log, the last shared marker covers the entries up to the next marker or the end.
        let end = |markers: &[(Offset, Marker)], last| match markers.get(shared) {
            Some((first_unshared, _)) => Offset(first_unshared.0 - 1),
            None => last,
        };
        if shared == 0 { Offset(0) } else { end(own, self.last).min(end(others, other.last)) }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::generation::ClusterId;

    /// Builds a history in which a digit is an opening marker with that epoch, and `s` is a seal. `f` is the marker of
    /// a failover, `r` is the marker of epoch 1 after a rollback, and a dot is any other entry.
    pub(crate) fn history(entries: &str) -> History {
        let mut history = History::default();
        let mut generation = Generation::first(ClusterId(1));
        for entry in entries.chars() {
            if entry == 'f' {
                generation = generation.after_failover(ClusterId(1));
            }
            let open = |epoch: u32| Marker {
                generation,
                epoch: Epoch(epoch.into()),
                is_seal: false,
                nonce: None,
            };
            history.push(match entry {
                's' => history.last_marker().map(|last| Marker { is_seal: true, ..last }),
                'f' => Some(open(0)),
                'r' => Some(Marker { nonce: NonZeroU64::new(7), ..open(1) }),
                _ => entry.to_digit(10).map(open),
            });
        }
        history
    }

    proptest! {
        #[test]
        fn common_offset_is_the_length_of_the_common_prefix(
            shared in "[.]{0,2}0[.0-2]{0,8}", one in "[.r0-2]{0,5}", other in "[.0-2]{0,5}",
        ) {
            let one = format!("{shared}{one}");
            let other = format!("{shared}{other}");
            let expected = one.chars().zip(other.chars()).take_while(|(a, b)| a == b).count();

            let one = history(&one);
            let other = history(&other);
            let expected = Offset(expected as u64);
            prop_assert_eq!(one.common_offset(&other), expected);
            prop_assert_eq!(one.common_offset(&other.since(expected)), expected);
        }
    }

    #[test]
    fn logs_without_a_shared_marker_have_nothing_in_common() {
        assert_eq!(history("..1").common_offset(&history("..2")), Offset(0));
    }

    #[test]
    fn marker_covers_the_entries_up_to_the_next_one() {
        let log = history(".0.1");
        let epochs = [1, 2, 3, 4, 5]
            .map(|offset| log.marker_at(Offset(offset)).map(|marker| marker.epoch.0));
        assert_eq!(epochs, [None, Some(0), Some(0), Some(1), None]);
        assert!(history("0.s").seal().is_some() && history("0.s1").seal().is_none());
    }
}
