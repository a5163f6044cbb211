//! Finds the tables that a backup with the log cannot restore to the times since the previous backup.
//!
//! A gap arises if a leader has trimmed that part of its log, or if a rollback or an unclean election has replaced it.
//! A full backup has one unless the log is complete, because it builds on no earlier snapshot.
//! The backup itself is complete, so it is kept, but it must not pass for a continuous one.

use std::collections::BTreeMap;

use stela_types::level::Level;

use crate::manifest::{Backup, LogGap, TableBackup};
use crate::point_in_time::format_timestamp;

/// The format level from which gaps are stored.
pub(crate) const GAP_LEVEL: Level = Level(6);

/// For each table, by its ID and creation index, the time from which the next backup should continue its log.
#[derive(Default)]
pub(crate) struct LogEnds(BTreeMap<(u32, u64), u64>);

impl LogEnds {
    /// Takes each table's end from the newest of `backups` that has it.
    pub(crate) fn of(backups: &[&Backup]) -> Self {
        let mut oldest_first = backups.to_vec();
        oldest_first.sort_by_key(|backup| backup.time);

        let mut ends = BTreeMap::new();
        for backup in oldest_first {
            for saved in &backup.tables {
                // A standby may have had no copy yet, and the first release did not record the times of entries.
                if saved.complete_until != Some(0) && saved.covers(backup.time) {
                    ends.insert(saved.key(), backup.time);
                } else {
                    ends.remove(&saved.key());
                }
            }
        }
        Self(ends)
    }

    /// Returns the gaps before the tables of a new backup, which has the state of `time`.
    pub(crate) fn find_gaps(&self, tables: &[TableBackup], time: u64) -> Vec<LogGap> {
        let mut gaps = Vec::new();
        for saved in tables {
            let Some(&after) = self.0.get(&saved.key()) else { continue };
            if saved.covers(after) {
                continue;
            }

            let earliest = saved.partitions.iter().map(|partition| partition.earliest_restorable());
            let before = earliest.map(|earliest| earliest.unwrap_or(time)).fold(after, u64::max);
            gaps.push(LogGap { table: saved.table.full_name(), after, before });
        }
        gaps
    }
}

impl TableBackup {
    fn key(&self) -> (u32, u64) {
        (self.table.tid.0, self.table.created_index)
    }

    /// Returns whether every partition can be restored to `time`.
    fn covers(&self, time: u64) -> bool {
        self.partitions.iter().all(|partition| partition.required_chunks(Some(time)).is_some())
    }
}

impl LogGap {
    /// Returns a message with the times that cannot be restored, and the remedy.
    #[must_use]
    pub fn warning(&self) -> String {
        format!(
            "table {} cannot be restored to the times between {} and {}, because the backup lacks that part of its log: unless --full or a failure explains that, back up more often or raise --log-keep-mb",
            self.table,
            format_timestamp(self.after),
            format_timestamp(self.before)
        )
    }
}

impl Backup {
    /// Returns the length of the longest gap in milliseconds, which is 0 only if there is none.
    #[must_use]
    pub fn longest_gap_ms(&self) -> u64 {
        self.gaps.iter().map(|gap| gap.before.saturating_sub(gap.after).max(1)).max().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunk::BackupChunk;
    use crate::manifest::tests::backup;

    fn backup_at(time: u64, chunks: &[BackupChunk]) -> Backup {
        let mut backup = Backup { time, ..backup("b", &[]) };
        let partition = &mut backup.tables[0].partitions[0];
        partition.chunks = chunks.to_vec();
        partition.last = chunks.last().map_or(0, |chunk| chunk.last);
        backup
    }

    fn snapshot(last: u64, until: u64) -> BackupChunk {
        BackupChunk { rows: true, last, until, ..BackupChunk::default() }
    }

    fn gaps_between(previous: &Backup, next: &Backup) -> Vec<LogGap> {
        LogEnds::of(&[previous]).find_gaps(&next.tables, next.time)
    }

    #[test]
    fn backup_that_starts_over_has_a_gap_but_one_that_continues_has_none() {
        let previous = backup_at(100, &[snapshot(10, 90)]);
        let log = BackupChunk { first: 11, last: 20, since: 110, until: 190, ..Default::default() };
        let continued = backup_at(200, &[snapshot(10, 90), log]);
        assert_eq!(gaps_between(&previous, &continued), []);

        let restarted = backup_at(200, &[snapshot(20, 195)]);
        let gap = LogGap { table: "t".into(), after: 100, before: 195 };
        assert_eq!(gaps_between(&previous, &restarted), [gap]);
    }

    #[test]
    fn table_without_an_earlier_copy_has_no_gap() {
        let first = backup_at(200, &[snapshot(20, 195)]);
        assert_eq!(LogEnds::of(&[]).find_gaps(&first.tables, 200), []);

        let mut without_copy = backup_at(100, &[]);
        without_copy.tables[0].complete_until = Some(0);
        assert_eq!(gaps_between(&without_copy, &first), []);
    }
}
