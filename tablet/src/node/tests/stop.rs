//! A clean stop: the next start reads almost nothing, and has the same data as after reading the log.

use super::*;
use crate::disk::{Fences, Identity};
use crate::replica::loading::PendingLoad;
use crate::store::offset_index::OffsetIndex;
use stela_shard::dedup::Dedup;

const KEYS: [&str; 3] = ["a", "b", "c"];

fn file(dir: &Path) -> PathBuf {
    dir.join("index.checkpoint")
}

/// Creates a stopped tablet with a snapshot, later rows, a deletion and uncommitted entries.
async fn stopped(dir: &Path) -> ObservedState {
    let run = Running::on(Disk::real(), dir);
    run.lead(KEY, 1).await;
    for n in 1..=700 {
        run.request(KEY, (5, n), vec![row(KEYS[n as usize % 3], n, b"value")]).await;
        if n == 300 {
            run.node.make_snapshot(KEY).await.unwrap();
        }
    }
    run.delete("b").await;
    // The other member never connects: entries stay uncommitted from now on.
    run.assign_in_sync(KEY, (1, 2), &[ME, TabletId(2)], schemaless_table());
    let target = Some(pb::Target { tid: KEY.tid.0, pid: KEY.pid.0, epoch: 0 });
    let rows = vec![row("a", 9999, b"not committed")];
    let (sender, _receiver) = oneshot::channel();
    let put = pb::PutRequest { target, session: 5, seq: 701, rows, ..Default::default() };
    run.inbox.offer(Request::Put(put), Caller::Unary(sender));
    until("it is in the log", || run.node.shard(KEY).partitions[&KEY].last() == Offset(702)).await;
    let seen = observe(&run.node, KEY, &KEYS);
    assert_eq!((seen.last, seen.applied), (Offset(702), Offset(701)));
    run.stop().await;
    seen
}

/// The state of a replica.
#[derive(PartialEq, Debug)]
struct State {
    seen: ObservedState,
    replay_from: Position,
    epoch: Epoch,
    dedup: Dedup,
    offset_index: OffsetIndex,
    grown: u64,
}

/// Starts a tablet. Returns whether it used the checkpoint, and its state; with `all`, as if everything in the log were
/// committed.
fn start_and_observe(dir: &Path, all: bool) -> (bool, State) {
    let files = Files::new(Disk::real(), dir.to_owned());
    let (node, pending) =
        start::open(config(dir), Disk::real(), files, CancellationToken::new()).unwrap();
    let taken = pending.iter().any(PendingLoad::is_saved);
    node.load(pending);
    assert!(!stela_common::fs::exists(file(dir)), "it has done what it is for");
    node.set_tablet_id(ME);
    let seen = if all { observe_all(&node, &KEYS) } else { observe(&node, KEY, &KEYS) };
    let shard = node.shard(KEY);
    let p = &shard.partitions[&KEY];
    let state = State {
        seen,
        replay_from: p.entries.replay_from(),
        epoch: p.entries.epoch,
        dedup: p.dedup.clone(),
        offset_index: p.entries.offset_index.clone(),
        grown: p.store.bytes_since_snapshot(),
    };
    (taken, state)
}

#[tokio::test]
async fn the_next_start_reads_no_entry_and_finds_the_same() {
    let dir = tempfile::tempdir().unwrap();
    let before = stopped(dir.path()).await;
    let (copy, without) = (copy_of(dir.path()), copy_of(dir.path()));
    let (taken, state) = start_and_observe(copy.path(), false);
    assert!(taken);
    assert_eq!(state.seen, before);
    // Loaded from the log: it is not known how much of it is committed.
    Disk::real().remove_file(&file(without.path())).unwrap();
    let (taken, from_log) = start_and_observe(without.path(), true);
    assert!(!taken);
    let (taken, state) = start_and_observe(dir.path(), true);
    assert!(taken);
    assert_eq!(state, from_log);
}

/// Corruption of any byte neither fails the start nor changes its result.
#[tokio::test]
async fn corrupt_checkpoint_is_ignored() {
    let dir = tempfile::tempdir().unwrap();
    stopped(dir.path()).await;
    let whole = stela_common::fs::read(file(dir.path())).unwrap();
    let (_, want) = start_and_observe(copy_of(dir.path()).path(), true);
    for at in (0..whole.len()).step_by(whole.len() / 13).chain([8, whole.len() - 1]) {
        let rotten = copy_of(dir.path());
        let mut bytes = whole.clone();
        bytes[at] ^= 0x10;
        stela_common::fs::write(file(rotten.path()), &bytes).unwrap();
        let (taken, state) = start_and_observe(rotten.path(), true);
        assert!(!taken, "byte {at}");
        assert_eq!(state, want, "byte {at}");
    }
    let short = copy_of(dir.path());
    stela_common::fs::write(file(short.path()), &whole[..whole.len() / 2]).unwrap();
    assert_eq!(start_and_observe(short.path(), true), (false, want));
}

/// A start that was killed has left the checkpoint, and the log has continued.
#[tokio::test]
async fn stale_checkpoint_is_ignored() {
    let dir = tempfile::tempdir().unwrap();
    stopped(dir.path()).await;
    let old = stela_common::fs::read(file(dir.path())).unwrap();
    let run = Running::on(Disk::real(), dir.path());
    run.lead(KEY, 2).await;
    run.put("a", 10_000, b"later").await;
    run.stop().await;
    let newer = copy_of(dir.path());
    stela_common::fs::write(file(dir.path()), &old).unwrap();
    let (taken, state) = start_and_observe(dir.path(), true);
    assert!(!taken);
    assert_eq!(start_and_observe(newer.path(), true), (true, state));

    // A checkpoint of another tablet is not used either.
    let other = tempfile::tempdir().unwrap();
    stopped(other.path()).await;
    stela_common::fs::write(file(other.path()), &old).unwrap();
    assert!(!start_and_observe(other.path(), true).0);
}

/// Without a closed log its last records may not be on disk.
#[tokio::test]
async fn crash_leaves_no_checkpoint() {
    let dir = tempfile::tempdir().unwrap();
    stopped(dir.path()).await;
    let run = Running::on(Disk::real(), dir.path());
    run.lead(KEY, 2).await;
    run.kill().await;
    assert!(!stela_common::fs::exists(file(dir.path())));
    assert!(!start_and_observe(dir.path(), true).0);
}

/// A copy of a directory that is not being written.
fn copy_of(dir: &Path) -> tempfile::TempDir {
    let copy = tempfile::tempdir().unwrap();
    let mut dirs = vec![PathBuf::new()];
    while let Some(at) = dirs.pop() {
        for path in stela_common::fs::read_dir(dir.join(&at)).unwrap() {
            let name = at.join(path.file_name().unwrap());
            if path.is_dir() {
                stela_common::fs::create_dir_all(&Disk::real(), copy.path().join(&name)).unwrap();
                dirs.push(name);
            } else {
                let bytes = stela_common::fs::read(&path).unwrap();
                stela_common::fs::write(copy.path().join(&name), &bytes).unwrap();
            }
        }
    }
    copy
}

/// Every start appends to the log, so a stale disk would otherwise look current after a few starts without a nameserver
/// (R14b).
#[test]
fn fences_keep_log_end_of_first_unregistered_start() {
    let dir = tempfile::tempdir().unwrap();
    let files = Files::new(Disk::real(), dir.path().to_owned());
    let identity = Identity {
        format: 3,
        cluster: "test".into(),
        endpoint: "127.0.0.1:1".into(),
        dir_uuid: "u".into(),
    };
    files.create(&identity).unwrap();
    let start = || {
        let node = open_on(Disk::real(), config(dir.path()));
        let log_end = node.control().fences.log_end;
        (log_end, node.log.synced())
    };
    let (first, synced) = start();
    assert!(first.0 > 0 && first <= synced);
    let (again, longer) = start();
    assert!(again == first && longer > synced);
    // It registers.
    let fences = Fences { log_end: Position(0), ..files.fences().unwrap() };
    files.set_fences(&fences).unwrap();
    let (after, _) = start();
    assert!(after >= longer, "{after} after {longer}");
}
