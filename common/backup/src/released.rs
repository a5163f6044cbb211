//! Checks that the backup files of released versions are still read and written identically (`docs/internals/compatibility.md`).
//! The content of a chunk is a snapshot or a log range, whose formats `stela_tablet` tests.

use std::io::Write as _;

use stela_common::fs::{self, Disk};
use stela_golden::{assert_golden_round_trip, since_level};
use stela_types::level::Level;
use stela_types::quota::Quota;
use stela_types::schema::{Hidden, Table};
use tempfile::TempDir;
use tokio::runtime::Runtime;

use crate::catalog::{self, BackupFolder};
use crate::chunk::{self, BackupChunk};
use crate::lease::{BackupLease, PartitionCheckpoint, ProcessId};
use crate::location::{BackupLocation, Error};
use crate::manifest::{Backup, LogGap, PartitionBackup, TableBackup};
use crate::records::{LastBackup, LastVerifiedBackup};

const FILE: &str = "backup.txt";
const NAME: &str = "20231114T221320Z-0a1b";
const NOW: u64 = 1_700_000_000_000;

/// A temporary backup location that contains the folder of one backup.
struct Fixture {
    dir: TempDir,
    location: BackupLocation,
    runtime: Runtime,
}

impl Fixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(&Disk::real(), dir.path().join(NAME)).unwrap();
        let location =
            BackupLocation::open(dir.path().to_str().unwrap(), Default::default()).unwrap();
        Self { dir, location, runtime: Runtime::new().unwrap() }
    }

    fn with(file: &str, bytes: &[u8]) -> Self {
        let scene = Self::new();
        fs::write(scene.dir.path().join(NAME).join(file), bytes).unwrap();
        scene
    }

    fn file(&self, name: &str) -> Vec<u8> {
        fs::read(self.dir.path().join(NAME).join(name)).unwrap()
    }

    /// Returns the only backup in the location.
    fn found(&self) -> Result<BackupFolder, Error> {
        let mut found = self.runtime.block_on(catalog::list(&self.location))?;
        found.pop().ok_or_else(|| Error::Missing("there is no backup".into()))
    }
}

/// Returns a run that an earlier backup uploaded, and one of this backup.
fn runs() -> Vec<BackupChunk> {
    let run = |(folder, id): (&str, u64)| BackupChunk {
        path: format!("{folder}/5_0_{id:016x}.run.zst"),
        bytes: 1 << 33,
        crc32c: 7,
        content: 1 << 34,
        run: Some(id),
        ..BackupChunk::default()
    };
    [("20231113T221320Z-ffff", u64::MAX - 3), (NAME, 0xab)].map(run).to_vec()
}

fn partition(level: u32) -> PartitionBackup {
    let rows = BackupChunk {
        runs: if level >= 4 { runs() } else { Vec::new() },
        path: format!("{NAME}/5_0_300_0a1b2c3d.snapshot.zst"),
        rows: true,
        bytes: 1 << 33,
        crc32c: u32::MAX,
        content: 1 << 34,
        last: 300,
        until: NOW - 1,
        body: 1 << 20,
        ancestor: (level >= 5).then_some(0),
        ..BackupChunk::default()
    };
    let log = BackupChunk {
        path: format!("{NAME}/5_0_400_0a1b2c3e.log.zst"),
        first: 301,
        last: 400,
        since: NOW - 2,
        until: NOW,
        ..BackupChunk::default()
    };
    PartitionBackup {
        last: 400,
        epoch: 6,
        uncleans: 1,
        chunks: vec![rows, log],
        rows: (level >= 3).then_some(1 << 33),
        memory: if level >= 3 { 1 << 34 } else { 0 },
        started_over_at: if level >= 6 { NOW - 3 } else { 0 },
    }
}

#[test]
fn manifest_matches_released_format() {
    let backup = |level| {
        let table = Table { hidden: Some(Hidden::Dropped(NOW)), ..Table::new("t1", 2, 3) };
        let partitions = vec![partition(level), PartitionBackup::default()];
        let defaults = serde_json::from_str(r#"{"ttl_minutes":"60"}"#).unwrap();
        Backup {
            format: Backup::format(),
            name: NAME.into(),
            cluster: "openmldb".into(),
            id: "1f".into(),
            of: "db1/t1".into(),
            level: Level(level),
            time: NOW,
            started_at: NOW - 3,
            since: NOW - 4,
            databases: vec!["db1".into(), "db2".into()],
            quotas: if level >= 6 {
                vec![("db1".into(), Quota { max_bytes: 1 << 33, write_bytes_per_second: 9 })]
            } else {
                Vec::new()
            },
            table_defaults: if level >= 5 { vec![("db1".into(), defaults)] } else { Vec::new() },
            settings: vec![("auto_failover".into(), "true".into())],
            tables: vec![TableBackup {
                table,
                partitions,
                complete_until: (level >= 5).then_some(NOW - 2),
            }],
            scheduled: level >= 3,
            gaps: if level >= 6 {
                vec![LogGap { table: "db1.t1".into(), after: NOW - 9, before: NOW - 4 }]
            } else {
                Vec::new()
            },
        }
    };
    let write = |backup: &Backup| {
        let scene = Fixture::new();
        scene.runtime.block_on(backup.write(&scene.location)).unwrap();
        scene.file("backup.json")
    };
    let read = |bytes: &[u8]| match Fixture::with("backup.json", bytes).found()? {
        BackupFolder::Complete(backup) => Ok(*backup),
        BackupFolder::Unreadable(_, reason) => Err(reason),
        BackupFolder::Unfinished(_) => Err(Error::Missing("it is not complete".into())),
    };
    assert_golden_round_trip(
        FILE,
        "backup.json",
        since_level(2, |level| vec![("file".into(), backup(level))]),
        write,
        read,
    );
}

#[test]
fn token_and_checkpoint_match_released_format() {
    let started = || BackupLease {
        name: NAME.into(),
        id: "1f".into(),
        source: "db1/".into(),
        started_at: NOW,
        secret: "0123456789abcdef0123456789abcdef".into(),
        holder: ProcessId { machine: "boot host".into(), pid: 77 },
    };
    let write = |started: &BackupLease| {
        let scene = Fixture::new();
        scene.runtime.block_on(started.write(&scene.location)).unwrap();
        scene.file("token")
    };
    let read = |bytes: &[u8]| match Fixture::with("token", bytes).found()? {
        BackupFolder::Unfinished(started) => Ok(started),
        other => Err(Error::Missing(format!("{other:?}"))),
    };
    assert_golden_round_trip(
        FILE,
        "token",
        since_level(2, |_| vec![("file".into(), started())]),
        write,
        read,
    );

    type Fields = (u32, u32, u64, PartitionBackup);
    let write = |(tid, pid, created_index, partition): &Fields| {
        let (tid, pid, created_index) = (*tid, *pid, *created_index);
        serde_json::to_vec(&PartitionCheckpoint {
            tid,
            pid,
            created_index,
            partition: partition.clone(),
        })
        .unwrap()
    };
    let read = |bytes: &[u8]| {
        let part = serde_json::from_slice::<PartitionCheckpoint>(bytes)?;
        Ok::<Fields, serde_json::Error>((part.tid, part.pid, part.created_index, part.partition))
    };
    assert_golden_round_trip(
        FILE,
        "part",
        since_level(2, |level| vec![("file".into(), (5, 0, 300, partition(level)))]),
        write,
        read,
    );
}

/// The cluster stores these records as JSON in its settings.
#[test]
fn backup_records_match_released_format() {
    let made = since_level(3, |level| {
        let gap_ms = if level >= 6 { 5 } else { 0 };
        vec![("setting".into(), LastBackup { time: NOW, elsewhere: true, gap_ms })]
    });
    assert_golden_round_trip(
        FILE,
        "Made",
        made,
        |it| serde_json::to_vec(it).unwrap(),
        |b| serde_json::from_slice(b),
    );
    let proven =
        since_level(3, |_| vec![("setting".into(), LastVerifiedBackup { time: NOW, at: NOW + 1 })]);
    assert_golden_round_trip(
        FILE,
        "Proven",
        proven,
        |it| serde_json::to_vec(it).unwrap(),
        |b| serde_json::from_slice(b),
    );
}

/// The content of a chunk and its compressed bytes. Only the content is compared, because another zstd version may
/// compress differently.
#[derive(Debug)]
struct Packed {
    content: Vec<u8>,
    packed: Vec<u8>,
}

impl PartialEq for Packed {
    fn eq(&self, other: &Self) -> bool {
        self.content == other.content
    }
}

/// Writes a chunk with one compressible and one incompressible block.
fn packed() -> Packed {
    let blocks = [b"stela ".repeat(50), (0..=255).collect()];
    let scene = Fixture::new();
    let write = async {
        let path = Backup::path(NAME, "piece.zst");
        let mut writer = chunk::ChunkWriter::create(&scene.location, path, 0).await?;
        for block in blocks.clone() {
            writer.write(move |to| to.write_all(&block)).await?;
        }
        writer.finish().await
    };
    scene.runtime.block_on(write).unwrap();
    Packed { content: blocks.concat(), packed: scene.file("piece.zst") }
}

#[test]
fn a_piece_of_a_release() {
    let read = |packed: &[u8]| {
        let scene = Fixture::with("piece.zst", packed);
        let chunk = BackupChunk {
            path: Backup::path(NAME, "piece.zst"),
            bytes: packed.len() as u64,
            crc32c: crc32c::crc32c(packed),
            ..BackupChunk::default()
        };
        let content = chunk::read(&scene.location, &chunk, |from| {
            let mut content = Vec::new();
            from.read_to_end(&mut content).map(|_| content)
        });
        let content = scene.runtime.block_on(content)?;
        Ok::<_, Error>(Packed { content, packed: packed.to_vec() })
    };
    assert_golden_round_trip(
        FILE,
        "piece",
        since_level(2, |_| vec![("file".into(), packed())]),
        |it| it.packed.clone(),
        read,
    );
}
