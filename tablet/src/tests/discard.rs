//! Tests of the deletion check, and of the data that is saved before a deletion.

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::*;
use crate::background::lost_found::PeerLog;
use crate::node::DeletionProof;

fn saved(dir: &Path) -> Vec<String> {
    let dir = dir.join("lost+found");
    let paths =
        if stela_common::fs::exists(&dir) { stela_common::fs::read_dir(dir) } else { Ok(vec![]) };
    let name = |path: PathBuf| path.file_name().unwrap().to_string_lossy().into_owned();
    paths.unwrap().into_iter().map(name).collect()
}

#[tokio::test]
async fn replica_with_unsaved_entries_is_not_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let running = Running::on(Disk::real(), dir.path());
    running.lead(KEY, 1).await;
    for n in 1..=3 {
        running.put("k", n, b"v").await;
    }
    let before = observe(&running.node, KEY, &["k"]);
    let delete = |upto| {
        running.node.with_shard(KEY, |context| {
            crate::node::discard_replica(context, KEY, DeletionProof::PreservedUpTo(Offset(upto)))
        });
    };
    assert!(catch_unwind(AssertUnwindSafe(|| delete(2))).is_err(), "entry 3 would be lost");
    assert_eq!(observe(&running.node, KEY, &["k"]), before);
    delete(3);
    assert!(!running.node.shard(KEY).partitions.contains_key(&KEY));
}

/// Creates a replica with a snapshot up to offset 40 and a log that covers only part of it.
async fn with_short_log(dir: &Path) -> Running {
    let mut config = config(dir);
    config.log_keep = 128 << 10;
    let running = Running::new(open_on(Disk::real(), config));
    running.lead(KEY, 1).await;
    for n in 1..=40 {
        running.put("k", n, &[1; 8000]).await;
    }
    running.maintenance.make_snapshot(KEY).await.unwrap();
    running.maintenance.compact_log(&mut |_| true).await;
    running.put("k", 41, b"v").await;
    assert!(running.node.shard(KEY).partitions[&KEY].entries.floor() > Offset(2));
    running
}

fn leader(epoch: u64, last: u64) -> PeerLog {
    let epochs = [(Epoch(epoch), Offset(1))].into_iter().collect();
    PeerLog { epochs, last: Offset(last), ..PeerLog::default() }
}

#[tokio::test]
async fn saving_divergent_data_is_idempotent() {
    let dir = tempfile::tempdir().unwrap();
    let running = with_short_log(dir.path()).await;
    let set_aside = |there: &PeerLog| running.maintenance.save_divergent_data(KEY, there);

    assert_eq!(set_aside(&leader(1, 50)).unwrap(), Offset(41));
    assert_eq!(saved(dir.path()), [""; 0], "the leader has all");

    for _ in 0..2 {
        assert_eq!(set_aside(&leader(1, 40)).unwrap(), Offset(41));
        assert_eq!(saved(dir.path()), ["7_1_1_41-41"]);
    }

    // The logs have nothing in common, and the first entries are only in the snapshot.
    for _ in 0..2 {
        assert_eq!(set_aside(&leader(9, 50)).unwrap(), Offset(41));
        let names = saved(dir.path());
        assert_eq!(names.len(), 3, "{names:?}");
        let records = |name: &&String| name.ends_with("-41") && !name.ends_with("_41-41");
        assert_eq!(names.iter().filter(records).count(), 1, "{names:?}");
        assert!(names.iter().any(|name| name.ends_with("_40.snap")), "{names:?}");
    }

    // The replica is unchanged.
    assert_eq!(observe(&running.node, KEY, &["k"]).rows.len(), 41);
    assert_eq!(snapshots(dir.path()).len(), 1);
}

#[tokio::test]
async fn corrupt_replica_saves_everything_the_leader_may_lack() {
    let dir = tempfile::tempdir().unwrap();
    let running = with_short_log(dir.path()).await;
    running.node.with_shard(KEY, |context| quarantine(context, KEY, "for a test".into()));
    running.maintenance.save_divergent_data(KEY, &leader(1, 40)).unwrap();
    assert_eq!(saved(dir.path()), ["7_1_1_41-41"]);
    running.maintenance.save_divergent_data(KEY, &leader(1, 39)).unwrap();
    let names = saved(dir.path());
    assert!(names.len() == 3 && names.iter().any(|name| name.ends_with(".snap")), "{names:?}");
    // A corrupt replica keeps its snapshots, because one may have data that another lacks.
    running.node.remove_obsolete_snapshots(KEY);
    assert_eq!(snapshots(dir.path()).len(), 1);
}
