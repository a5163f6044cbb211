//! The manifest of a complete backup, `backup.json`.
//!
//! ```text
//! {"crc32c": checksum of the bytes of `backup`, "backup": {"format": 1, ...}}
//! ```
//!
//! The manifest lists all required chunks, including those of earlier backups, so a restore needs no other manifest.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use stela_types::defaults::TableDefaults;
use stela_types::level::Level;
use stela_types::quota::Quota;
use stela_types::schema::{Hidden, Table};

use crate::chunk::BackupChunk;
use crate::location::{BackupLocation, Error};

/// The format that this version writes, and the newest that it reads.
const FORMAT: u32 = 1;
/// The name of the file in the folder of a backup.
pub const FILE: &str = "backup.json";

/// The manifest of a complete backup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Backup {
    /// The format of this file.
    pub format: u32,
    /// The name of the backup, which starts with its UTC start time.
    pub name: String,
    /// The name of the cluster.
    pub cluster: String,
    /// The unique ID of the cluster. Another cluster may have the same name and use the same IDs for different tables.
    pub id: String,
    /// The scope of the backup, in the format of [`scope`].
    pub of: String,
    /// The format level of the cluster. A version that does not support this level cannot read the chunks.
    pub level: Level,
    /// The point in time that all partitions reflect, in milliseconds since the Unix epoch. A standby may have lacked
    /// earlier writes: see [`complete_until`](Self::complete_until).
    pub time: u64,
    /// The time at which the backup started.
    #[serde(rename = "begun")]
    pub started_at: u64,
    /// The earliest point in time that can be restored. 0 means that the entire history is available.
    pub since: u64,
    /// All databases, including empty ones.
    pub databases: Vec<String>,
    /// The defaults for new tables, for each database that has any. Recorded from format level 5.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub table_defaults: Vec<(String, TableDefaults)>,
    /// The quotas, for each database that has one. Recorded by version 0.6 and later.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub quotas: Vec<(String, Quota)>,
    /// Settings of the cluster.
    pub settings: Vec<(String, String)>,
    /// The tables, including those dropped since the previous backup.
    pub tables: Vec<TableBackup>,
    /// Whether the backup schedule created this backup. Earlier versions ignore this field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub scheduled: bool,
    /// The tables whose log this backup should have continued, but could not. Recorded from format level 6.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gaps: Vec<LogGap>,
}

/// A time between two backups to which a table cannot be restored.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LogGap {
    /// The full name of the table.
    pub table: String,
    /// The time of the previous backup, in milliseconds since the Unix epoch.
    pub after: u64,
    /// The next time that can be restored.
    pub before: u64,
}

/// A table in a backup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TableBackup {
    /// The table definition.
    pub table: Table,
    /// The partitions, ordered by partition ID.
    pub partitions: Vec<PartitionBackup>,
    /// If a standby had not received all writes up to the backup time, the time on the primary's clock up to which it
    /// had, or 0 if it had no complete copy. Recorded from format level 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub complete_until: Option<u64>,
}

/// A partition in a backup.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PartitionBackup {
    /// The offset of the last entry, or 0 if the partition is empty.
    pub last: u64,
    /// The epoch of the last entry.
    pub epoch: u64,
    /// The number of unclean elections up to the backup.
    pub uncleans: u64,
    /// The snapshot and log chunks, ordered by their last offset. [`all_chunks`](Self::all_chunks) includes the runs.
    #[serde(rename = "pieces")]
    pub chunks: Vec<BackupChunk>,
    /// The row count at the end of the backup, if known. Recorded from format level 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rows: Option<u64>,
    /// The memory usage of the indexes in bytes, or 0 if unknown. Recorded from format level 3.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub memory: u64,
    /// The time at which the chunks have replaced those of another history, as after a rollback, or 0. The partition
    /// may have had other rows at any earlier time. Recorded from format level 6.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub started_over_at: u64,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
pub(crate) fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// Formats the scope of a backup: `DATABASE/TABLE`, `DATABASE/`, or an empty string for the entire cluster.
#[must_use]
pub fn scope(db: Option<&str>, table: Option<&str>) -> String {
    db.map_or_else(String::new, |db| format!("{db}/{}", table.unwrap_or_default()))
}

impl TableBackup {
    /// Iterates over all files of the table. A file that the partitions of a split share appears once.
    pub fn chunks(&self) -> impl Iterator<Item = &BackupChunk> {
        let mut seen = BTreeSet::new();
        let mut chunks: Vec<&BackupChunk> =
            self.partitions.iter().flat_map(PartitionBackup::all_chunks).collect();
        chunks.retain(|&chunk| seen.insert(&chunk.path));
        chunks.into_iter()
    }

    /// Returns whether a snapshot of the table has runs.
    pub(crate) fn has_runs(&self) -> bool {
        self.partitions
            .iter()
            .flat_map(|partition| &partition.chunks)
            .any(|chunk| !chunk.runs.is_empty())
    }
}

impl PartitionBackup {
    /// Iterates over all files of the partition. A run that several snapshots share appears once.
    pub fn all_chunks(&self) -> impl Iterator<Item = &BackupChunk> {
        self.runs().into_iter().chain(&self.chunks)
    }

    /// Returns the distinct runs of all snapshots.
    pub(crate) fn runs(&self) -> Vec<&BackupChunk> {
        let mut seen = BTreeSet::new();
        let runs = self.chunks.iter().flat_map(|chunk| &chunk.runs);
        runs.filter(|run| seen.insert(&run.path)).collect()
    }

    /// Returns the chunks required to restore the state at `until`, or the final state if `until` is `None`: the latest
    /// snapshot before that time, followed by the log after it. The last chunk may extend past `until`. Returns `None`
    /// if the log has a gap.
    #[must_use]
    pub fn required_chunks(&self, until: Option<u64>) -> Option<Vec<BackupChunk>> {
        if until.is_some_and(|until| until < self.started_over_at) {
            return None;
        }

        let is_usable_snapshot =
            |chunk: &&BackupChunk| chunk.rows && until.is_none_or(|until| chunk.until <= until);
        let base = self.chunks.iter().filter(is_usable_snapshot).max_by_key(|chunk| chunk.last);
        let mut covered_offset = base.map_or(0, |chunk| chunk.last);
        let mut needed: Vec<BackupChunk> = base.cloned().into_iter().collect();

        // Each log chunk must continue where the chunks so far end.
        for log in self.chunks.iter().filter(|chunk| !chunk.rows) {
            if log.last <= covered_offset {
                continue;
            }
            if log.first > covered_offset + 1 {
                return None;
            }

            if let Some(until) = until {
                if log.until == 0 || (log.since == 0 && log.until > until) {
                    // The first release did not record when entries were written.
                    return None;
                }
                if log.since > until {
                    return Some(needed);
                }
            }

            covered_offset = log.last;
            needed.push(log.clone());
            if until.is_some_and(|until| log.until > until) {
                return Some(needed);
            }
        }

        // No chunk has reached past the requested time, so the log must be complete up to the partition's last entry.
        (covered_offset == self.last).then_some(needed)
    }

    /// Removes the chunks that are only required to restore points in time before `time`.
    pub(crate) fn prune_before(&mut self, time: u64) {
        let snapshots = self.chunks.iter().filter(|chunk| chunk.rows && chunk.until <= time);
        let Some(base) = snapshots.max_by_key(|chunk| chunk.last).cloned() else { return };
        self.chunks.retain(|chunk| chunk.last > base.last || *chunk == base);
    }

    /// Returns the earliest point in time that can be restored, which requires an older snapshot or the start of the
    /// log, and a gapless log after it.
    #[must_use]
    pub fn earliest_restorable(&self) -> Option<u64> {
        if self.required_chunks(Some(self.started_over_at)).is_some() {
            return Some(self.started_over_at);
        }

        let snapshot_times = self.chunks.iter().filter(|chunk| chunk.rows).map(|chunk| chunk.until);
        snapshot_times.filter(|time| self.required_chunks(Some(*time)).is_some()).min()
    }
}

/// The reason why a manifest is invalid. The messages continue a sentence that starts with the path of the file.
#[derive(Debug, thiserror::Error)]
enum ManifestError {
    #[error("is truncated or not a Stela backup: {0}")]
    Syntax(#[from] serde_json::Error),
    #[error("was altered: its checksum does not match")]
    ChecksumMismatch,
    #[error("was written by a newer version (format {0}): upgrade to read it")]
    NewerFormat(u32),
    #[error("was written by a newer version (level {0}): upgrade to read it")]
    NewerLevel(Level),
    #[error("was altered: '{0}' is not a file of a backup")]
    ForeignPath(String),
}

#[derive(Serialize)]
struct EnvelopeToWrite<'a> {
    crc32c: u32,
    backup: &'a RawValue,
}

#[derive(Deserialize)]
struct ParsedEnvelope<'a> {
    crc32c: u32,
    #[serde(borrow)]
    backup: &'a RawValue,
}

impl Backup {
    /// Returns the path of `file` in the backup called `name`.
    #[must_use]
    pub fn path(name: &str, file: &str) -> String {
        format!("{name}/{file}")
    }

    /// Writes the manifest, which completes the backup.
    ///
    /// # Errors
    /// Fails if the location rejects the write.
    pub async fn write(&self, location: &BackupLocation) -> Result<(), Error> {
        let encode_error = |e: serde_json::Error| Error::Rejected(e.to_string());
        let text = serde_json::to_string(self).map_err(encode_error)?;
        let crc32c = crc32c::crc32c(text.as_bytes());
        let backup = RawValue::from_string(text).map_err(encode_error)?;

        let envelope = serde_json::to_vec(&EnvelopeToWrite { crc32c, backup: &backup })
            .map_err(encode_error)?;
        location.write(&Self::path(&self.name, FILE), envelope).await
    }

    /// Reads the manifest of the backup called `name`.
    ///
    /// # Errors
    /// Fails if the backup is incomplete, corrupt, or written by a newer version.
    pub async fn read(location: &BackupLocation, name: &str) -> Result<Self, Error> {
        let path = Self::path(name, FILE);
        let bytes = location.read(&path).await?;
        Self::parse(&bytes)
            .map_err(|reason| Error::Corrupt(format!("{}/{path} {reason}", location.url())))
    }

    fn parse(bytes: &[u8]) -> Result<Self, ManifestError> {
        #[derive(Deserialize)]
        struct Head {
            format: u32,
        }

        let ParsedEnvelope { crc32c, backup } = serde_json::from_slice(bytes)?;
        if crc32c::crc32c(backup.get().as_bytes()) != crc32c {
            return Err(ManifestError::ChecksumMismatch);
        }

        // The format is read on its own, because a newer manifest may not parse.
        let head: Head = serde_json::from_str(backup.get())?;
        if head.format > FORMAT {
            return Err(ManifestError::NewerFormat(head.format));
        }
        let backup: Self = serde_json::from_str(backup.get())?;
        if backup.level > Level::KNOWN {
            return Err(ManifestError::NewerLevel(backup.level));
        }

        if let Some(chunk) = backup.chunks().find(|chunk| !chunk.has_valid_path()) {
            return Err(ManifestError::ForeignPath(chunk.path.clone()));
        }
        Ok(backup)
    }

    /// Returns the manifest format that this version writes.
    #[must_use]
    pub const fn format() -> u32 {
        FORMAT
    }

    /// Returns the tables that were visible to users at the backup time.
    pub fn visible_tables(&self) -> impl Iterator<Item = &TableBackup> {
        self.tables.iter().filter(|saved| match saved.table.hidden {
            Some(Hidden::Dropped(dropped_at)) => dropped_at > self.time,
            hidden => hidden.is_none(),
        })
    }

    /// Returns all chunks that the backup depends on, including runs.
    pub fn chunks(&self) -> impl Iterator<Item = &BackupChunk> {
        self.tables.iter().flat_map(TableBackup::chunks)
    }

    /// Returns whether the scope of the backup includes the given scope.
    #[must_use]
    pub fn covers(&self, db: Option<&str>, table: Option<&str>) -> bool {
        self.of.is_empty() || self.of == scope(db, None) || self.of == scope(db, table)
    }

    /// Returns the total compressed size of the chunks.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.chunks().map(|chunk| chunk.bytes).sum()
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn backup(name: &str, chunks: &[&str]) -> Backup {
        let chunk =
            |path: &&str| BackupChunk { path: (*path).into(), bytes: 1, ..BackupChunk::default() };
        let chunks = chunks.iter().map(chunk).collect();
        let partitions =
            vec![PartitionBackup { last: 1, epoch: 1, chunks, ..PartitionBackup::default() }];
        Backup {
            format: FORMAT,
            name: name.into(),
            cluster: "c".into(),
            level: Level::KNOWN,
            time: 7,
            started_at: 6,
            id: "1f".into(),
            of: String::new(),
            since: 0,
            databases: vec!["db".into()],
            table_defaults: Vec::new(),
            quotas: Vec::new(),
            settings: vec![("auto_failover".into(), "true".into())],
            tables: vec![TableBackup {
                table: Table::new("t", 1, 3),
                partitions,
                complete_until: None,
            }],
            scheduled: false,
            gaps: Vec::new(),
        }
    }

    #[tokio::test]
    async fn shared_runs_are_counted_once_and_their_paths_are_validated() {
        let file = |name: &str| BackupChunk {
            path: format!("20261220T060000Z-aaaa/{name}"),
            bytes: 1,
            ..BackupChunk::default()
        };
        let run = |id: u64| BackupChunk { run: Some(id), ..file(&format!("{id}.run.zst")) };
        let snapshot = |name, runs| BackupChunk { rows: true, runs, ..file(name) };
        let mut written = backup("b", &[]);
        written.tables[0].partitions[0].chunks =
            vec![snapshot("old", vec![run(0), run(1)]), snapshot("new", vec![run(2), run(1)])];
        let child = written.tables[0].partitions[0].copy_for_child(0);
        written.tables[0].partitions.push(child);
        assert_eq!((written.chunks().count(), written.bytes()), (5, 5));

        let dir = tempfile::tempdir().unwrap();
        let location =
            BackupLocation::open(dir.path().to_str().unwrap(), Default::default()).unwrap();
        written.write(&location).await.unwrap();
        assert_eq!(Backup::read(&location, "b").await.unwrap(), written);
        written.tables[0].partitions[0].chunks[1].runs[0].path = "../other".into();
        written.write(&location).await.unwrap();
        let error = Backup::read(&location, "b").await.unwrap_err().to_string();
        assert!(error.contains("'../other' is not a file of a backup"), "{error}");
    }

    #[test]
    fn point_in_time_needs_the_preceding_snapshot_and_the_log_after_it() {
        let rows = |last, until| BackupChunk { rows: true, last, until, ..BackupChunk::default() };
        let log = |first, last, since, until| BackupChunk {
            first,
            last,
            since,
            until,
            ..BackupChunk::default()
        };
        let of = |last, chunks: &[BackupChunk]| PartitionBackup {
            last,
            chunks: chunks.to_vec(),
            ..PartitionBackup::default()
        };
        let needed = |partition: &PartitionBackup, until| {
            partition
                .required_chunks(until)
                .map(|chunks| chunks.iter().map(|chunk| chunk.last).collect::<Vec<_>>())
        };

        let complete =
            of(30, &[rows(10, 100), log(11, 20, 110, 200), rows(18, 205), log(21, 30, 210, 300)]);
        assert_eq!(needed(&complete, None), Some(vec![18, 20, 30]));
        assert_eq!(needed(&complete, Some(300)), Some(vec![18, 20, 30]));
        assert_eq!(needed(&complete, Some(250)), Some(vec![18, 20, 30]));
        assert_eq!(needed(&complete, Some(207)), Some(vec![18, 20]));
        assert_eq!(needed(&complete, Some(150)), Some(vec![10, 20]));
        assert_eq!(needed(&complete, Some(105)), Some(vec![10]));
        assert_eq!(
            (needed(&complete, Some(99)), complete.earliest_restorable()),
            (None, Some(100))
        );

        let mut pruned = complete.clone();
        pruned.prune_before(150);
        assert_eq!(pruned, complete, "the first rows are needed for that moment");
        pruned.prune_before(207);
        assert_eq!(
            (needed(&pruned, Some(150)), needed(&pruned, Some(207))),
            (None, Some(vec![18, 20]))
        );

        let gap = of(30, &complete.chunks[2..]);
        assert_eq!(
            (needed(&gap, None), needed(&gap, Some(250)), gap.earliest_restorable()),
            (None, None, None)
        );

        let young = of(30, &[log(1, 30, 100, 200)]);
        assert_eq!(
            (needed(&young, Some(50)), young.earliest_restorable()),
            (Some(vec![]), Some(0))
        );

        let untimed = of(9, &[log(1, 9, 0, 0)]);
        assert_eq!((needed(&untimed, None), untimed.earliest_restorable()), (Some(vec![9]), None));
        assert_eq!(
            (needed(&of(0, &[]), Some(5)), of(0, &[]).earliest_restorable()),
            (Some(vec![]), Some(0))
        );
    }

    #[test]
    fn backup_covers_its_scope_and_narrower_ones() {
        let of = |db, table| Backup { of: scope(db, table), ..backup("b", &[]) };
        let backups = [of(None, None), of(Some("d"), None), of(Some("d"), Some("t"))];
        let covered = |db, table| backups.each_ref().map(|backup| backup.covers(db, table));
        assert_eq!(covered(None, None), [true, false, false]);
        assert_eq!(covered(Some("d"), None), [true, true, false]);
        assert_eq!(covered(Some("d"), Some("t")), [true, true, true]);
        assert_eq!(covered(Some("d"), Some("u")), [true, true, false]);
        assert_eq!(covered(Some("e"), Some("t")), [true, false, false]);
    }

    #[tokio::test]
    async fn corrupt_or_newer_manifest_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let location =
            BackupLocation::open(dir.path().to_str().unwrap(), Default::default()).unwrap();
        let written = backup("b", &["20261220T060000Z-aaaa/x"]);
        written.write(&location).await.unwrap();
        assert_eq!(Backup::read(&location, "b").await.unwrap(), written);
        assert!(matches!(Backup::read(&location, "other").await, Err(Error::Missing(_))));

        let text = String::from_utf8(location.read("b/backup.json").await.unwrap().into()).unwrap();
        let newer = Backup { format: FORMAT + 1, ..written.clone() };
        newer.write(&location).await.unwrap();
        let newer = location.read("b/backup.json").await.unwrap();
        for (wrong, what) in [
            (text[..text.len() / 2].to_owned(), "truncated"),
            (text.replace("\"t\"", "\"u\""), "altered"),
            ("{}".to_owned(), "not a Stela backup"),
            (String::from_utf8(newer.into()).unwrap(), "newer version"),
        ] {
            location.write("b/backup.json", wrong).await.unwrap();
            let refused = Backup::read(&location, "b").await.unwrap_err();
            assert!(matches!(refused, Error::Corrupt(_)));
            assert!(refused.to_string().contains(what), "{refused}");
        }
    }
}
