//! The header of a snapshot.

use serde::{Deserialize, Serialize};
use stela_replica::epochs::Epochs;
use stela_shard::dedup::DedupSnapshot;
use stela_storage::log::Position;
use stela_types::ids::{Epoch, Offset, PartitionKey};

use super::checksummed_file::PREAMBLE_BYTES;
use super::keys::Section;
use super::manifest::Manifest;
use crate::entry::SplitEntry;
use crate::entry::markers::Markers;
use crate::expiry::index_expiry::IndexExpiry;

/// The state of a replica at an offset, except its rows.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Header {
    /// A random id, by which an `Installed` record names the snapshot.
    pub id: u64,
    /// The partition.
    pub key: PartitionKey,
    /// The Raft index at which the table was created, or 0 if unknown.
    pub created_index: u64,
    /// The last entry in the snapshot, which is always committed (R28).
    pub offset: Offset,
    /// The epoch of the last entry.
    pub last_epoch: Epoch,
    /// The highest epoch that the replica had acted in.
    pub epoch: Epoch,
    /// The epochs of the entries up to `offset`.
    #[serde(with = "starts")]
    pub epochs: Epochs,
    /// The request ids that are remembered at `offset` (R32).
    pub dedup: DedupSnapshot,
    /// The replay position in the log of the tablet that made the snapshot. Earlier records of the partition are
    /// obsolete (R26).
    pub replay_from: Position,
    /// The number of the partition's unclean elections known when the snapshot was made (R35).
    #[serde(default)]
    pub uncleans: u64,
    /// The replica's corruption, if the snapshot was made from a corrupt replica and is therefore incomplete.
    #[serde(default)]
    #[serde(rename = "damaged")]
    pub corruption: Option<String>,
    /// The file offset at which the values end.
    pub values_end: u64,
    /// The location of each index, in the table's order.
    pub indexes: Vec<Section>,
    /// The runs of a manifest, which has no `indexes`. Its body ends at `values_end`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub manifest: Option<Manifest>,
    /// The markers up to `offset` (X3). There are none below format level 4.
    #[serde(default, skip_serializing_if = "Markers::is_empty")]
    pub markers: Markers,
    /// The state of expiry in the first indexes; the others have the default. It is empty below format level 5.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub expiry: Vec<IndexExpiry>,
    /// The partition's own split entries up to `offset` (S4). There are none below format level 5.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub splits: Vec<SplitEntry>,
    /// The last entries of this snapshot and its predecessors, oldest first, with the cluster times at which they were
    /// accepted. The time 0 marks a predecessor that recorded none. There are none below format level 6.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub entry_times: Vec<(Offset, u64)>,
}

/// The maximum length of [`Header::entry_times`].
const MAX_ENTRY_TIMES: usize = 64;

impl Header {
    /// Returns the number of indexes that the table had.
    #[must_use]
    pub fn index_count(&self) -> usize {
        self.manifest.as_ref().map_or(self.indexes.len(), |manifest| manifest.indexes.len())
    }

    /// Returns this header with the state that `active` has from applying entries. Both must be at the same offset.
    #[must_use]
    pub fn with_state_of(&self, active: &Self) -> Self {
        Self {
            dedup: active.dedup.clone(),
            expiry: active.expiry.clone(),
            splits: active.splits.clone(),
            entry_times: active.entry_times.clone(),
            ..self.clone()
        }
    }

    /// Returns the [`entry_times`](Self::entry_times) of a snapshot that follows `previous` and ends with `last`.
    #[must_use]
    pub fn entry_times_after(previous: Option<&Self>, last: (Offset, u64)) -> Vec<(Offset, u64)> {
        let mut times = match previous {
            None => Vec::new(),
            Some(previous) if previous.entry_times.is_empty() => vec![(previous.offset, 0)],
            Some(previous) => previous.entry_times.clone(),
        };
        times.push(last);
        times.split_off(times.len().saturating_sub(MAX_ENTRY_TIMES))
    }

    /// Returns the time at which an entry was accepted, if it has ended this snapshot or a recorded predecessor.
    #[must_use]
    pub fn entry_time(&self, offset: Offset) -> Option<u64> {
        let (_, time) = self.entry_times.iter().find(|(last, _)| *last == offset)?;
        (1..u64::MAX).contains(time).then_some(*time)
    }

    /// Returns whether the snapshot's entry at `offset` may have been accepted after `time`. Without recorded times, as
    /// below format level 6, it is taken to be older.
    #[must_use]
    pub fn may_be_newer(&self, offset: Offset, time: u64) -> bool {
        let first_bound = self.entry_times.iter().find(|(last, _)| *last >= offset);
        first_bound.is_some_and(|(_, accepted_at)| *accepted_at > time)
    }

    /// Checks that the header is consistent and matches the file's layout.
    pub(super) fn check(&self, header_at: u64, is_manifest: bool) -> Result<(), &'static str> {
        if self.manifest.is_some() != is_manifest || (is_manifest && !self.indexes.is_empty()) {
            return Err("it does not match the format version");
        }

        // The values, the indexes and the header must follow each other without gaps.
        let mut end = self.values_end;
        if end < PREAMBLE_BYTES as u64 {
            return Err("the values end before they begin");
        }
        for section in &self.indexes {
            end = section.check(end)?;
        }
        if end != header_at {
            return Err("it does not begin where the indexes end");
        }

        // The replica's state must be that of the last entry.
        if self.offset == Offset(0) || self.epochs.epoch_at(self.offset) != self.last_epoch {
            return Err("the last entry has another epoch than the header says");
        }
        if self.epochs.last().is_some_and(|(_, first)| first > self.offset)
            || self.epoch < self.last_epoch
        {
            return Err("the epoch history extends past the last entry");
        }

        if self.expiry.len() > self.index_count() {
            return Err("it has expiry rules for an index that it does not have");
        }
        if !self.markers.are_within(self.offset) {
            return Err("the markers are not in order");
        }
        if !self.splits.iter().all(SplitEntry::is_valid) {
            return Err("it lists an invalid split");
        }
        self.dedup.check(self.offset)
    }
}

/// Serializes the epoch history as ascending `(epoch, first offset)` pairs.
mod starts {
    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serializer};

    use super::{Epoch, Epochs, Offset};

    pub(super) fn serialize<S: Serializer>(
        epochs: &Epochs,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(epochs.iter())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Epochs, D::Error> {
        let starts = Vec::<(Epoch, Offset)>::deserialize(deserializer)?;
        let ascend = |a: &(Epoch, Offset), b: &(Epoch, Offset)| a.0 < b.0 && a.1 < b.1;
        if starts.is_sorted_by(ascend) && starts.first().is_none_or(|(_, first)| first.0 > 0) {
            Ok(starts.into_iter().collect())
        } else {
            Err(D::Error::custom("epochs do not ascend"))
        }
    }
}
