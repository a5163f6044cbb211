//! Determines the time up to which the tables in a standby's backup have the primary's writes.
//!
//! Invariant: a watermark is read before the partitions are uploaded, so the backup has every write that it covers.

use std::collections::BTreeMap;

use stela_client::Client;
use stela_types::ids::TableId;
use stela_types::level::Level;
use stela_types::schema::{Hidden, Table};

use crate::gaps::GAP_LEVEL;
use crate::location::Error;
use crate::manifest::{Backup, PartitionBackup, TableBackup};
use crate::point_in_time::format_timestamp;

/// The format level from which a manifest records that a table lags.
pub(crate) const COMPLETENESS_LEVEL: Level = Level(5);
/// The watermark of a table of which the standby has no complete copy.
const NO_COPY: u64 = 0;

/// The time, on the primary's clock, up to which each replicated table is complete. Only a standby has any.
pub(crate) struct Watermarks(BTreeMap<TableId, u64>);

impl Watermarks {
    /// Reads the current watermarks.
    pub(crate) async fn read(client: &Client) -> Result<Self, Error> {
        let mut times = BTreeMap::new();
        for reply in
            [client.admin().show_table("", "", true).await, client.admin().show_dropped().await]
        {
            let reply = reply
                .map_err(|e| Error::Rejected(format!("cannot list the tables: {}", e.text)))?;
            let rows = reply.tables.into_iter();
            times.extend(
                rows.filter_map(|row| Some((TableId(row.table?.tid), row.complete_until?))),
            );
        }

        // The tablets may keep copying while the standby cannot learn of new tables.
        if !times.is_empty() {
            let status = client.admin().show_replication().await;
            let status = status
                .map_err(|e| Error::Rejected(format!("cannot show the replication: {}", e.text)))?;
            if let Some(primary) =
                status.clusters.iter().find(|row| row.is_primary && !row.connected)
            {
                let last_contact = status.time.saturating_sub(primary.age_ms);
                for time in times.values_mut() {
                    *time = last_contact.min(*time);
                }
            }
        }
        Ok(Self(times))
    }

    /// Returns whether all visible `tables` have the writes up to `time`.
    pub(crate) fn have_reached(&self, tables: &[Table], time: u64) -> bool {
        tables.iter().all(|table| table.hidden.is_some() || self.short_of(table, time).is_none())
    }

    /// Returns whether a replicated table has no complete copy.
    pub(crate) fn lacks_copy(&self, table: &Table) -> bool {
        self.0.get(&table.tid) == Some(&NO_COPY)
    }

    /// Returns the watermark of a table that may lack writes from before `time`.
    fn short_of(&self, table: &Table, time: u64) -> Option<u64> {
        let last_write = match table.hidden {
            Some(Hidden::Dropped(drop_time)) => drop_time.min(time),
            _ => time,
        };
        self.0.get(&table.tid).copied().filter(|watermark| *watermark < last_write)
    }

    /// Lowers the watermarks to those of a later reading, because a partition may have been reset in between. A
    /// table that only the later reading has may have been uploaded before it was complete.
    pub(crate) fn lower_to(&mut self, later: Self) {
        for (tid, time) in later.0 {
            self.0
                .entry(tid)
                .and_modify(|watermark| *watermark = time.min(*watermark))
                .or_insert(NO_COPY);
        }
    }

    /// Records how complete a table is in a backup with this time.
    pub(crate) fn annotate(&self, saved: &mut TableBackup, time: u64) {
        saved.complete_until = self.short_of(&saved.table, time);
        if self.0.contains_key(&saved.table.tid) {
            backdate_definition(saved);
        }
    }
}

/// Makes a definition cover all rows of its table. A standby dates a table and its columns by when it learned of them,
/// which can be long after the primary wrote the first rows that need them.
fn backdate_definition(saved: &mut TableBackup) {
    let first_write = |partition: &PartitionBackup| {
        let log = partition.chunks.iter().find(|chunk| !chunk.rows && chunk.first == 1);
        log.map_or(0, |chunk| chunk.since)
    };
    let written = saved.partitions.iter().filter(|partition| partition.last != 0);
    saved.table.created = written.map(first_write).fold(saved.table.created, u64::min);

    let columns = u32::try_from(saved.table.columns.len()).unwrap_or(u32::MAX);
    for before in &mut saved.table.before {
        before.columns = columns;
    }
}

impl TableBackup {
    /// Returns whether the standby had received the table's writes up to `time`. This is true on any other cluster.
    pub(crate) fn is_complete_at(&self, time: u64) -> bool {
        self.complete_until.is_none_or(|until| until != NO_COPY && time <= until)
    }

    /// Describes the writes that the table may lack because its standby lagged.
    #[must_use]
    pub fn lag_warning(&self) -> Option<String> {
        let name = self.table.full_name();
        self.complete_until.map(|until| match until {
            NO_COPY => format!("table {name} may lack rows of any age, because the standby had no complete copy of it"),
            until => format!("table {name} is complete only until {}, because the standby lagged", format_timestamp(until)),
        })
    }
}

impl Backup {
    /// Returns the time up to which all visible tables have every acknowledged write, or `None` if a standby had no
    /// complete copy of one.
    #[must_use]
    pub fn complete_until(&self) -> Option<u64> {
        let watermarks = self.visible_tables().filter_map(|saved| saved.complete_until);
        let earliest = watermarks.fold(self.time, u64::min);
        (earliest != NO_COPY).then_some(earliest)
    }

    /// Describes each table that lags, and whether a restore will know of that.
    #[must_use]
    pub fn lag_warnings(&self) -> Vec<String> {
        let mut warnings: Vec<String> =
            self.visible_tables().filter_map(TableBackup::lag_warning).collect();
        if !warnings.is_empty() && self.level < COMPLETENESS_LEVEL {
            warnings.push(format!(
                "a backup below format level {COMPLETENESS_LEVEL} cannot record the lag, so a restore will not report the missing rows: finish the upgrade, or back up the primary"
            ));
        }
        warnings
    }

    /// Returns the manifest without the fields that its format level lacks.
    pub(crate) fn for_storage(&self) -> Self {
        let mut stored = self.clone();
        if self.level < COMPLETENESS_LEVEL {
            for saved in &mut stored.tables {
                saved.complete_until = None;
            }
        }
        if self.level < GAP_LEVEL {
            stored.gaps.clear();
        }
        stored
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::tests::backup;

    fn annotated(watermark: Option<u64>) -> Backup {
        let mut backup = Backup { time: 100, ..backup("b", &[]) };
        let saved = &mut backup.tables[0];
        let times = watermark.map(|time| (saved.table.tid, time));
        Watermarks(times.into_iter().collect()).annotate(saved, 100);
        backup
    }

    #[test]
    fn backup_is_complete_until_the_watermark_or_its_own_time() {
        let times = [None, Some(150), Some(60), Some(0)]
            .map(|watermark| annotated(watermark).complete_until());
        assert_eq!(times, [Some(100), Some(100), Some(60), None]);
    }

    #[test]
    fn released_level_warns_of_the_lag_instead_of_storing_it() {
        let backup = Backup { level: Level(4), ..annotated(Some(60)) };
        assert_eq!(backup.for_storage().tables[0].complete_until, None);
        assert!(backup.lag_warnings()[1].contains("cannot record the lag"));
    }
}
