//! Determines which partitions are intact although part of the log is corrupt (R30).
//!
//! Corruption in segment k is assessed against the partition ends recorded at the start of segment k+1, or in the
//! clean-shutdown record. Entries after the corruption are evidence too: if an entry directly follows the last one
//! before the corruption, in the same epoch, its partition has lost nothing in between.
//!
//! **Invariants**
//! * When in doubt, a partition is a suspect. Votes and notes are not tracked; the log's owner assesses them by the
//!   position of the corruption.
//! * A partition that appears only in the corrupt bytes cannot be identified.

use std::collections::BTreeSet;

use super::ends::Ends;
use super::record::{CHECKPOINT, Kind, Record};
use stela_types::ids::{Offset, PartitionKey};

/// The partitions that one corrupt range may have affected.
#[derive(Debug, Default)]
struct OpenAssessment {
    corruption_index: usize,
    /// Partitions that existed before the corruption and have not yet been shown to be intact.
    unproven: BTreeSet<PartitionKey>,
    /// Partitions that have lost entries, or may have.
    lost: BTreeSet<PartitionKey>,
}

/// Assesses corruption while the records of a log are fed to it in order.
#[derive(Debug, Default)]
pub(super) struct CorruptionScope {
    ends: Ends,
    open: Vec<OpenAssessment>,
    /// The suspect partitions of each corrupt range, in log order.
    suspects: Vec<BTreeSet<PartitionKey>>,
}

impl CorruptionScope {
    /// Notes that the next bytes of the log are corrupt.
    pub(super) fn note_corruption(&mut self) {
        let corruption_index = self.suspects.len();
        self.suspects.push(BTreeSet::new());
        self.open.push(OpenAssessment {
            corruption_index,
            unproven: self.ends.partitions().collect(),
            lost: BTreeSet::new(),
        });
    }

    /// Processes the next record of the log.
    pub(super) fn record(&mut self, record: &Record<'_>) {
        if record.kind == Kind::Ends {
            if record.flags & CHECKPOINT == 0 {
                self.resolve_with_ends(Ends::decode(record.body));
            }
            return;
        }

        if !self.open.is_empty() {
            self.check_after_corruption(record);
        }
        self.ends.apply(record);
    }

    /// Updates the open assessments with the evidence of a record that follows their corrupt ranges.
    fn check_after_corruption(&mut self, record: &Record<'_>) {
        let end = self.ends.get(record.partition).unwrap_or_default();

        for assessment in &mut self.open {
            let unproven = assessment.unproven.contains(&record.partition);
            match record.kind {
                Kind::Entry => {
                    let follows = record.offset == Offset(end.offset.0.saturating_add(1));
                    // If the epoch differs, the preceding entries may have been truncated and replaced within the
                    // corrupt range.
                    let epoch_matches = !unproven || record.epoch == end.epoch;
                    assessment.unproven.remove(&record.partition);
                    if !(follows && epoch_matches) {
                        assessment.lost.insert(record.partition);
                    }
                }
                // Earlier entries are obsolete (R26), or the partition has been removed.
                Kind::Installed => {
                    assessment.unproven.remove(&record.partition);
                    assessment.lost.remove(&record.partition);
                }
                Kind::Purge if record.offset == Offset(0) => {
                    assessment.unproven.remove(&record.partition);
                    assessment.lost.remove(&record.partition);
                }
                // The truncation keeps entries that have not been seen, so they may be in the corrupt range.
                Kind::Truncate if record.offset > end.offset => {
                    assessment.lost.insert(record.partition);
                }
                _ => {}
            }
        }
    }

    /// Resolves the open assessments against the recorded ends of all partitions.
    fn resolve_with_ends(&mut self, recorded: Ends) {
        for mut assessment in self.open.drain(..) {
            let is_intact = |key: &PartitionKey| self.ends.get(*key) == recorded.get(*key);
            assessment.lost.extend(assessment.unproven.into_iter().filter(|key| !is_intact(key)));
            assessment.lost.extend(recorded.partitions().filter(|key| !is_intact(key)));
            self.suspects[assessment.corruption_index] = assessment.lost;
        }
        self.ends = recorded;
    }

    /// Finishes at the end of the log. Returns the end of each partition, and the suspects of each corrupt range.
    pub(super) fn finish(mut self) -> (Ends, Vec<BTreeSet<PartitionKey>>) {
        for mut assessment in self.open {
            assessment.lost.append(&mut assessment.unproven);
            self.suspects[assessment.corruption_index] = assessment.lost;
        }
        (self.ends, self.suspects)
    }
}
