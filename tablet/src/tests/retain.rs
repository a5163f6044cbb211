//! The size of the log is bounded, whichever replica still needs it (R29), and deleted entries are not needed again.

use super::*;
use crate::node::LockedShard;

const OTHER: PartitionKey = PartitionKey { tid: TableId(7), pid: PartitionId(0) };

fn short(dir: &Path) -> Config {
    let mut config = config(dir);
    config.log_keep = 512 << 10;
    config.snapshots.min_growth_bytes = 128 << 10;
    config
}

fn running(dir: &Path) -> Running {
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
        let snapshots = shard.partitions.values().filter_map(|p| p.store.snapshot());
        snapshots.map(|snapshot| snapshot.bytes()).sum()
    };
    let limit = node.config.log_keep + node.shards().map(snapshots).sum::<u64>();
    let long = node.log.size().segments as u64 * node.config.segment_bytes;
    assert!(long <= limit, "{long} of {limit}");
}

#[tokio::test]
async fn log_is_trimmed_after_snapshots() {
    let dir = tempfile::tempdir().unwrap();
    let run = running(dir.path());
    run.lead(KEY, 1).await;
    for round in 0..6 {
        write(&run, 400, round * 1000).await;
        keep_short(&run).await;
        assert_short(&run);
    }
    assert!(run.node.log.start() > Position(1 << 20));
    // Deleted entries are not looked up any more.
    let floor = run.node.shard(KEY).partitions[&KEY].entries.floor();
    assert!(floor > Offset(300) && floor < run.node.shard(KEY).partitions[&KEY].last());
    {
        let shard = run.node.shard(KEY);
        let p = &shard.partitions[&KEY];
        let first = p.entries.position_of(&run.node.log, KEY, floor).unwrap();
        assert!(first >= run.node.log.start());
        assert!(p.entries.position_of(&run.node.log, KEY, Offset(floor.0 - 1)).is_err());
    }
    let before = observe(&run.node, KEY, &["k0", "k7"]);
    assert_eq!(before.rows.len(), 120);
    run.kill().await;
    let run = running(dir.path());
    // Entries before the snapshot's position that the log still has can be sent to followers.
    let again = run.node.shard(KEY).partitions[&KEY].entries.floor();
    assert!(again <= Offset(floor.0 + 8), "{again} {floor}");
    run.lead(KEY, 2).await;
    assert_eq!(observe(&run.node, KEY, &["k0", "k7"]), before);
}

/// An idle partition must not keep the shared log from being trimmed (H23).
#[tokio::test]
async fn a_partition_that_writes_rarely_or_never_does_not_pin_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let run = running(dir.path());
    let never = PartitionKey::new(7, 5);
    for key in [KEY, OTHER, never] {
        run.lead(key, 1).await;
    }
    // An epoch without entries: R2 needs it after a restart.
    run.lead(never, 9).await;
    run.request(OTHER, (3, 1), vec![row("rare", 1, b"one")]).await;
    for round in 0..4 {
        write(&run, 800, round * 1000).await;
        keep_short(&run).await;
    }
    assert_short(&run);
    let rare = observe(&run.node, OTHER, &["rare"]);
    assert_eq!(rare.rows.len(), 1);
    run.stop().await;
    let run = running(dir.path());
    assert_eq!(observe(&run.node, OTHER, &["rare"]), rare);
    let epoch = |key| run.node.shard(key).partitions[&key].entries.epoch;
    assert_eq!((epoch(never), epoch(OTHER)), (Epoch(9), Epoch(1)));
    assert_eq!(run.node.shard(never).partitions[&never].health.quarantine(), None);
    // It continues from there.
    run.lead(OTHER, 2).await;
    assert_eq!(run.request(OTHER, (3, 1), vec![row("rare", 1, b"one")]).await, 1);
    assert_eq!(run.request(OTHER, (3, 2), vec![row("rare", 2, b"two")]).await, 2);
    run.kill().await;
    let run = running(dir.path());
    assert_eq!(run.node.shard(OTHER).partitions[&OTHER].last(), Offset(2));
}

/// The data of a corrupt replica is preserved as a snapshot and as records, and the replica stays marked as corrupt
/// (H23, R29).
#[tokio::test]
async fn corrupt_replica_does_not_pin_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let run = running(dir.path());
    run.lead(KEY, 1).await;
    run.lead(OTHER, 1).await;
    for n in 1..=5 {
        run.request(OTHER, (0, 0), vec![row("rare", n, b"one")]).await;
    }
    run.node.with_shard(OTHER, |context| quarantine(context, OTHER, "for a test".into()));
    for round in 0..4 {
        write(&run, 800, round * 1000).await;
        keep_short(&run).await;
    }
    assert_short(&run);
    assert_eq!(observe(&run.node, OTHER, &["rare"]).rows.len(), 5);
    run.stop().await;
    let run = running(dir.path());
    let after = observe(&run.node, OTHER, &["rare"]);
    assert_eq!((after.rows.len(), after.last), (5, Offset(5)));
    assert_eq!(after.quarantine.as_deref(), Some("for a test"));
}

/// The data of an orphaned replica is preserved (R37).
#[tokio::test]
async fn orphaned_replica_does_not_pin_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let run = running(dir.path());
    let foreign = Table { tid: TableId(8), ..schemaless_table() };
    let orphan = PartitionKey::new(8, 0);
    run.lead_table(orphan, 1, foreign).await;
    for n in 1..=5 {
        run.request(orphan, (0, 0), vec![row("rare", n, b"one")]).await;
    }
    run.lead(KEY, 1).await;
    run.stop().await;
    let files = Files::new(Disk::real(), dir.path().to_owned());
    files.remove_table(TableId(8)).unwrap();
    let run = running(dir.path());
    run.lead(KEY, 2).await;
    assert_eq!(run.node.shard(orphan).orphans[&orphan].last, Offset(5));
    for round in 0..4 {
        write(&run, 800, round * 1000).await;
        keep_short(&run).await;
    }
    assert_short(&run);
    let kept = stela_common::fs::read_dir(files.lost_and_found()).unwrap();
    let raw = stela_common::fs::read(&kept[0]).unwrap();
    assert_eq!(stela_common::log::parse(&raw).filter(Result::is_ok).count(), 5);
    assert!(run.node.shard(orphan).orphans[&orphan].damage.is_some());
}

#[tokio::test]
async fn a_pin_keeps_the_log_until_it_goes() {
    let dir = tempfile::tempdir().unwrap();
    let run = running(dir.path());
    run.lead(KEY, 1).await;
    let start = run.node.log.start();
    let pin = run.maintenance.pin(start);
    for round in 0..3 {
        write(&run, 800, round * 1000).await;
        keep_short(&run).await;
    }
    assert_eq!(run.node.log.start(), start);
    drop(pin);
    keep_short(&run).await;
    assert_short(&run);
}

#[tokio::test]
async fn snapshots_are_made_when_they_are_due() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path());
    config.snapshots.entry_threshold = 10;
    let run = Running::new(open_on(Disk::real(), config));
    run.lead(KEY, 1).await;
    let base = || run.node.shard(KEY).partitions[&KEY].store.base();
    for n in 1..=9 {
        run.put("k", n, b"v").await;
    }
    keep_short(&run).await;
    assert_eq!(base(), Offset(0));
    run.put("k", 10, b"v").await;
    keep_short(&run).await;
    assert_eq!(base(), Offset(10));
    run.maintenance.compact_log(&mut |_| panic!("nothing is due")).await;
}

/// Trimming the log in the middle of already truncated entries is not corruption.
#[tokio::test]
async fn partly_trimmed_truncated_entries_are_not_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let run = running(dir.path());
    run.lead(KEY, 1).await;
    run.put("k", 1, b"kept").await;
    run.maintenance.make_snapshot(KEY).await.unwrap();
    write(&run, 300, 10).await;
    run.node.with_shard(KEY, |context| {
        let node = &run.node;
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
        let cut = append(stela_common::log::Kind::Truncate, 1);
        let p = context.shard.partitions.get_mut(&KEY).unwrap();
        p.truncated(&node.log, KEY, Offset(1), cut);
    });
    run.lead(OTHER, 1).await;
    for n in 0..100 {
        run.request(OTHER, (0, 0), vec![row("o", n, &[b'x'; 4096])]).await;
    }
    let mut config = short(dir.path());
    run.kill().await;
    // The log is so short that the limit is between the void entries.
    config.log_keep = 4 * (500 << 10);
    let run = Running::new(open_on(Disk::real(), config.clone()));
    let voided = run.node.log.start();
    keep_short(&run).await;
    assert!(run.node.log.start() > voided);
    run.kill().await;
    let node = open_on(Disk::real(), config).node;
    let after = observe(&node, KEY, &["k"]);
    assert_eq!((after.last, after.quarantine), (Offset(1), None));
}
