//! The size of the log is bounded, whichever replica still needs it (R29), and deleted entries are not needed again.

use stela_types::level::Level;

use super::runs::start_at;
use super::*;
use crate::backup::was_rolled_back;
use crate::node::LockedShard;

const OTHER: PartitionKey = PartitionKey { tid: TableId(7), pid: PartitionId(0) };

fn short(dir: &Path) -> Config {
    let mut config = config(dir);
    config.log_keep = 512 << 10;
    config.snapshots.min_growth_bytes = 128 << 10;
    config
}

fn start_with_small_log(dir: &Path) -> Running {
    Running::new(open_on(Disk::real(), short(dir)))
}

/// Writes `kib` KiB of rows.
async fn write(running: &Running, kib: u64, seed: u64) {
    for n in 0..kib / 4 {
        running.put(&format!("k{}", n % 10), seed + n + 1, &[b'x'; 4096]).await;
    }
}

async fn keep_short(running: &Running) {
    running.maintenance.compact_log(&mut |_| true).await;
}

/// The log may be as long as the snapshots together, and `log_keep` in any case.
fn assert_short(running: &Running) {
    let node = &running.node;
    let snapshots = |shard: LockedShard<'_>| -> u64 {
        let snapshots = shard.partitions.values().filter_map(|replica| replica.store.snapshot());
        snapshots.map(|snapshot| snapshot.bytes()).sum()
    };
    let limit = node.config.log_keep + node.shards().map(snapshots).sum::<u64>();
    let log_bytes = node.log.size().segments as u64 * node.config.segment_bytes;
    assert!(log_bytes <= limit, "{log_bytes} of {limit}");
}

#[tokio::test]
async fn log_is_trimmed_after_snapshots() {
    let dir = tempfile::tempdir().unwrap();
    let running = start_with_small_log(dir.path());
    running.lead(KEY, 1).await;

    for round in 0..6 {
        write(&running, 400, round * 1000).await;
        keep_short(&running).await;
        assert_short(&running);
    }
    assert!(running.node.log.start() > Position(1 << 20));

    // Deleted entries are not looked up any more.
    let floor = running.node.shard(KEY).partitions[&KEY].entries.floor();
    assert!(floor > Offset(300) && floor < running.node.shard(KEY).partitions[&KEY].last());
    {
        let shard = running.node.shard(KEY);
        let replica = &shard.partitions[&KEY];
        let first = replica.entries.position_of(&running.node.log, KEY, floor).unwrap();
        assert!(first >= running.node.log.start());
        assert!(replica.entries.position_of(&running.node.log, KEY, Offset(floor.0 - 1)).is_err());
    }

    let before = observe(&running.node, KEY, &["k0", "k7"]);
    assert_eq!(before.rows.len(), 120);
    running.kill().await;

    let running = start_with_small_log(dir.path());
    // Entries before the snapshot's position that the log still has can be sent to followers.
    let again = running.node.shard(KEY).partitions[&KEY].entries.floor();
    assert!(again <= Offset(floor.0 + 8), "{again} {floor}");
    running.lead(KEY, 2).await;
    assert_eq!(observe(&running.node, KEY, &["k0", "k7"]), before);
}

/// An idle partition must not keep the shared log from being trimmed (H23).
#[tokio::test]
async fn a_partition_that_writes_rarely_or_never_does_not_pin_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let running = start_with_small_log(dir.path());
    let never = PartitionKey::new(7, 5);
    for key in [KEY, OTHER, never] {
        running.lead(key, 1).await;
    }
    // An epoch without entries: R2 needs it after a restart.
    running.lead(never, 9).await;
    running.request(OTHER, (3, 1), vec![row("rare", 1, b"one")]).await;

    for round in 0..4 {
        write(&running, 800, round * 1000).await;
        keep_short(&running).await;
    }
    assert_short(&running);
    let rare = observe(&running.node, OTHER, &["rare"]);
    assert_eq!(rare.rows.len(), 1);

    running.stop().await;
    let running = start_with_small_log(dir.path());
    assert_eq!(observe(&running.node, OTHER, &["rare"]), rare);
    let epoch = |key| running.node.shard(key).partitions[&key].entries.epoch;
    assert_eq!((epoch(never), epoch(OTHER)), (Epoch(9), Epoch(1)));
    assert_eq!(running.node.shard(never).partitions[&never].health.quarantine(), None);

    // It continues from there.
    running.lead(OTHER, 2).await;
    assert_eq!(running.request(OTHER, (3, 1), vec![row("rare", 1, b"one")]).await, 1);
    assert_eq!(running.request(OTHER, (3, 2), vec![row("rare", 2, b"two")]).await, 2);

    running.kill().await;
    let running = start_with_small_log(dir.path());
    assert_eq!(running.node.shard(OTHER).partitions[&OTHER].last(), Offset(2));
}

/// A backup that is older than its last entry belongs to a history that a rollback has abandoned.
#[tokio::test]
async fn a_backup_detects_a_rollback_although_its_last_entry_is_trimmed() {
    const START: u64 = 1_800_000_000_000;
    let dir = tempfile::tempdir().unwrap();
    let running = start_at(Level::KNOWN, Disk::real(), short(dir.path()));
    running.node.time.learn(START);
    running.lead(KEY, 1).await;
    running.lead(OTHER, 1).await;
    running.request(OTHER, (0, 0), vec![row("rare", 1, b"one")]).await;
    let backup_time = running.node.time.now();

    for round in 0..4 {
        write(&running, 800, round * 1000).await;
        keep_short(&running).await;
    }

    // A later snapshot must not hide the time of the backup's last entry.
    running.node.time.learn(backup_time + 60_000);
    running.request(OTHER, (0, 0), vec![row("rare", 2, b"two")]).await;
    assert_eq!(running.maintenance.make_snapshot(OTHER).await, Ok(Offset(2)));

    let shard = running.node.shard(OTHER);
    let replica = &shard.partitions[&OTHER];
    assert_eq!(replica.entries.floor(), Offset(2));
    for (after_time, is_rolled_back) in [(backup_time, false), (START - 1, true)] {
        let request = pb::BackupRequest { after: 1, after_time, ..Default::default() };
        assert_eq!(was_rolled_back(&running.node.log, replica, &request), is_rolled_back);
    }
}

/// The data of a corrupt replica is preserved as a snapshot and as records, and the replica stays marked as corrupt
/// (H23, R29).
#[tokio::test]
async fn corrupt_replica_does_not_pin_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let running = start_with_small_log(dir.path());
    running.lead(KEY, 1).await;
    running.lead(OTHER, 1).await;
    for n in 1..=5 {
        running.request(OTHER, (0, 0), vec![row("rare", n, b"one")]).await;
    }
    running.node.with_shard(OTHER, |context| quarantine(context, OTHER, "for a test".into()));

    for round in 0..4 {
        write(&running, 800, round * 1000).await;
        keep_short(&running).await;
    }
    assert_short(&running);
    assert_eq!(observe(&running.node, OTHER, &["rare"]).rows.len(), 5);

    running.stop().await;
    let running = start_with_small_log(dir.path());
    let after = observe(&running.node, OTHER, &["rare"]);
    assert_eq!((after.rows.len(), after.last), (5, Offset(5)));
    assert_eq!(after.quarantine.as_deref(), Some("for a test"));
}

/// The data of an orphaned replica is preserved (R37).
#[tokio::test]
async fn orphaned_replica_does_not_pin_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let running = start_with_small_log(dir.path());
    let foreign = Table { tid: TableId(8), ..schemaless_table() };
    let orphan = PartitionKey::new(8, 0);
    running.lead_table(orphan, 1, foreign).await;
    for n in 1..=5 {
        running.request(orphan, (0, 0), vec![row("rare", n, b"one")]).await;
    }
    running.lead(KEY, 1).await;
    running.stop().await;

    // Without its table definition, the replica is an orphan after the restart.
    let files = Files::new(Disk::real(), dir.path().to_owned());
    files.remove_table(TableId(8)).unwrap();
    let running = start_with_small_log(dir.path());
    running.lead(KEY, 2).await;
    assert_eq!(running.node.shard(orphan).orphans[&orphan].last, Offset(5));

    for round in 0..4 {
        write(&running, 800, round * 1000).await;
        keep_short(&running).await;
    }
    assert_short(&running);

    // The orphan's entries are saved in lost+found.
    let kept = stela_common::fs::read_dir(files.lost_and_found()).unwrap();
    let raw = stela_common::fs::read(&kept[0]).unwrap();
    assert_eq!(stela_common::log::parse(&raw).filter(Result::is_ok).count(), 5);
    assert!(running.node.shard(orphan).orphans[&orphan].damage.is_some());
}

#[tokio::test]
async fn a_pin_keeps_the_log_until_it_goes() {
    let dir = tempfile::tempdir().unwrap();
    let running = start_with_small_log(dir.path());
    running.lead(KEY, 1).await;
    let start = running.node.log.start();
    let pin = running.maintenance.pin(start);
    for round in 0..3 {
        write(&running, 800, round * 1000).await;
        keep_short(&running).await;
    }
    assert_eq!(running.node.log.start(), start);
    drop(pin);
    keep_short(&running).await;
    assert_short(&running);
}

#[tokio::test]
async fn snapshots_are_made_when_they_are_due() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path());
    config.snapshots.entry_threshold = 10;
    let running = Running::new(open_on(Disk::real(), config));
    running.lead(KEY, 1).await;
    let base = || running.node.shard(KEY).partitions[&KEY].store.base();

    for n in 1..=9 {
        running.put("k", n, b"v").await;
    }
    keep_short(&running).await;
    assert_eq!(base(), Offset(0));

    running.put("k", 10, b"v").await;
    keep_short(&running).await;
    assert_eq!(base(), Offset(10));
    running.maintenance.compact_log(&mut |_| panic!("nothing is due")).await;
}

/// Trimming the log in the middle of already truncated entries is not corruption.
#[tokio::test]
async fn partly_trimmed_truncated_entries_are_not_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let running = start_with_small_log(dir.path());
    running.lead(KEY, 1).await;
    running.put("k", 1, b"kept").await;
    running.maintenance.make_snapshot(KEY).await.unwrap();
    write(&running, 300, 10).await;

    running.node.with_shard(KEY, |context| {
        let node = &running.node;
        let append = |kind, offset| {
            let record = stela_common::log::NewRecord {
                kind,
                partition: KEY,
                offset: Offset(offset),
                epoch: Epoch(1),
                commit_lag: 0,
                body: &[],
            };
            node.log.append(&[record]).unwrap().positions[0]
        };
        let truncation = append(stela_common::log::Kind::Truncate, 1);
        let replica = context.shard.partitions.get_mut(&KEY).unwrap();
        replica.truncated(&node.log, KEY, Offset(1), truncation);
    });

    running.lead(OTHER, 1).await;
    for n in 0..100 {
        running.request(OTHER, (0, 0), vec![row("o", n, &[b'x'; 4096])]).await;
    }
    let mut config = short(dir.path());
    running.kill().await;

    // The log is so short that the limit is between the void entries.
    config.log_keep = 4 * (500 << 10);
    let running = Running::new(open_on(Disk::real(), config.clone()));
    let voided = running.node.log.start();
    keep_short(&running).await;
    assert!(running.node.log.start() > voided);
    running.kill().await;

    let node = open_on(Disk::real(), config).node;
    let after = observe(&node, KEY, &["k"]);
    assert_eq!((after.last, after.quarantine), (Offset(1), None));
}
