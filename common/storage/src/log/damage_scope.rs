//! Which partitions are complete although bytes of the log are damaged (R30).
//!
//! Damage in segment k is judged by the recorded ends of all partitions at the start of segment k+1, or in the record
//! of a clean stop. The entries after the damage count as well: if one follows the last entry before the damage in the
//! same epoch, its partition has lost nothing in between.
//!
//! **Invariants**
//! * In doubt a partition is a suspect. Votes and notes are not counted: their owner judges by the position of the
//!   damage.
//! * A partition that only the damaged bytes mention cannot be named.

use std::collections::BTreeSet;

use super::ends::Ends;
use super::record::{CHECKPOINT, Kind, Record};
use stela_types::ids::{Offset, PartitionKey};

/// The partitions that one damaged place may have affected.
#[derive(Debug, Default)]
struct Question {
    damage: usize,
    /// Known before the damage, with no evidence since.
    unproven: BTreeSet<PartitionKey>,
    /// Entries are missing, or may be.
    lost: BTreeSet<PartitionKey>,
}

/// Checks the records of a log in their order.
#[derive(Debug, Default)]
pub(super) struct DamageScope {
    ends: Ends,
    open: Vec<Question>,
    /// The suspects of each damaged place, in order.
    suspects: Vec<BTreeSet<PartitionKey>>,
}

impl DamageScope {
    /// The next bytes of the log are damaged.
    pub(super) fn damage(&mut self) {
        let damage = self.suspects.len();
        self.suspects.push(BTreeSet::new());
        self.open.push(Question {
            damage,
            unproven: self.ends.partitions().collect(),
            lost: BTreeSet::new(),
        });
    }

    /// Takes the next record of the log.
    pub(super) fn record(&mut self, record: &Record<'_>) {
        if record.kind == Kind::Ends {
            if record.flags & CHECKPOINT == 0 {
                self.evidence(Ends::decode(record.body));
            }
            return;
        }
        if !self.open.is_empty() {
            self.behind_damage(record);
        }
        self.ends.apply(record);
    }

    fn behind_damage(&mut self, record: &Record<'_>) {
        let known = self.ends.get(record.partition);
        let end = known.unwrap_or_default();
        for question in &mut self.open {
            let unproven = question.unproven.contains(&record.partition);
            match record.kind {
                Kind::Entry => {
                    let follows = record.offset == Offset(end.offset.0.saturating_add(1));
                    // In another epoch, the last entries before it may have been cut and replaced within the damage.
                    let same = !unproven || record.epoch == end.epoch;
                    question.unproven.remove(&record.partition);
                    if !(follows && same) {
                        question.lost.insert(record.partition);
                    }
                }
                // Earlier entries are void (R26), or the partition is gone.
                Kind::Installed => {
                    question.unproven.remove(&record.partition);
                    question.lost.remove(&record.partition);
                }
                Kind::Purge if record.offset == Offset(0) => {
                    question.unproven.remove(&record.partition);
                    question.lost.remove(&record.partition);
                }
                Kind::Truncate if record.offset > end.offset => {
                    question.lost.insert(record.partition);
                }
                _ => {}
            }
        }
    }

    /// Takes a record of the ends of all partitions.
    fn evidence(&mut self, recorded: Ends) {
        for mut question in self.open.drain(..) {
            let whole = |key: &PartitionKey| self.ends.get(*key) == recorded.get(*key);
            question.lost.extend(question.unproven.into_iter().filter(|key| !whole(key)));
            question.lost.extend(recorded.partitions().filter(|key| !whole(key)));
            self.suspects[question.damage] = question.lost;
        }
        self.ends = recorded;
    }

    /// The end of the log. Returns the end of each partition, and the suspects of each damaged place.
    pub(super) fn finish(mut self) -> (Ends, Vec<BTreeSet<PartitionKey>>) {
        for mut question in self.open {
            question.lost.append(&mut question.unproven);
            self.suspects[question.damage] = question.lost;
        }
        (self.ends, self.suspects)
    }
}
