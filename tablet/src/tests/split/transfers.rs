//! Transfers of snapshots that share a run.

use std::os::unix::fs::MetadataExt as _;
use std::sync::atomic::{AtomicUsize, Ordering};

use stela_engine::snapshot::files;
use stela_proto::replication::FetchChunk;

use super::*;
use crate::replication::rebuild::{Chunks, FileRequest, RebuildError, Sender, Source};

/// Sends a manifest and its only run.
struct CountingSender {
    manifest: Vec<u8>,
    run: Vec<u8>,
    run_requests: AtomicUsize,
}

impl Sender for &CountingSender {
    async fn request(&self, file: FileRequest) -> Result<Chunks, RebuildError> {
        let is_run = file.run_id != 0;
        self.run_requests.fetch_add(usize::from(is_run), Ordering::Relaxed);
        tokio::task::yield_now().await;

        let data = if is_run { &self.run } else { &self.manifest };
        let chunk = FetchChunk {
            snapshot_id: file.run_id.max(1),
            total: data.len() as u64,
            offset: 0,
            is_history: false,
            crc32c: crc32c::crc32c(data),
            data: data.iter().copied().collect(),
        };
        Ok(Box::pin(futures::stream::iter([Ok(chunk)])))
    }

    fn is_wanted(&self) -> bool {
        true
    }
}

#[tokio::test]
async fn siblings_fetch_a_shared_run_once_unless_it_is_corrupt() {
    let leader_dir = tempfile::tempdir().unwrap();
    let leader = filled_parent(Disk::real(), leader_dir.path(), true).await;
    let snapshot = leader.node.shard(PARENT).partitions[&PARENT].store.snapshot().unwrap().clone();
    let run = snapshot.run_files().next().unwrap();
    let manifest = snapshot.files().find(|file| !files::is_run(file.path())).unwrap();
    let sender = CountingSender {
        manifest: fs::read(manifest.path()).unwrap(),
        run: fs::read(run.file().path()).unwrap(),
        run_requests: AtomicUsize::new(0),
    };

    let dir = tempfile::tempdir().unwrap();
    let receiver = filled_parent(Disk::real(), dir.path(), false).await;
    split_in_epoch(&receiver, 2).await;
    let node = &receiver.node;
    let fetch = async |key| {
        let source = Source { node, key, created: 1, sender: &sender };
        source.fetch_snapshot(|_| Ok(())).await.unwrap();
        files::run_of_partition(&node.files.incoming_dir(), key, run.id())
    };

    let (parent_path, child_path) = tokio::join!(fetch(PARENT), fetch(CHILD));
    assert_eq!(sender.run_requests.load(Ordering::Relaxed), 1);
    assert_eq!(child_path.metadata().unwrap().nlink(), 2);

    // The run's rewrite waits, but not forever.
    let recent_runs = |now| node.transfers.incoming_runs.lock().recent(now).len();
    assert_eq!(recent_runs(Millis::now()), 1);
    assert_eq!(recent_runs(Millis::now().plus(Duration::from_secs(60))), 0);

    // A corrupt copy is neither linked nor overwritten.
    let middle = sender.run.len() / 2;
    let shared_file = Disk::real().open_write(&parent_path).unwrap();
    shared_file.write_at(&[!sender.run[middle]], middle as u64).unwrap();
    assert_eq!(fs::read(fetch(CHILD).await).unwrap(), sender.run);
    assert_ne!(fs::read(&parent_path).unwrap(), sender.run);
    assert_eq!(sender.run_requests.load(Ordering::Relaxed), 2);
}
