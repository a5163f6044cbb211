//! Tests of the sled copy across restarts and versions, and when sled hangs.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stela_common::fs::{self, Disk};
use stela_meta_state::object::Meta;
use stela_types::ids::Version;

use super::format::{META, encode_meta, put};
use super::open::sled_open;
use super::write::QUEUE_CAPACITY;
use super::*;

/// On a busy machine, a newly created database may still hold its lock after it has been renamed.
#[test]
fn open_waits_for_closing_database() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("db");
    let locked_db = sled_open(&path).unwrap();
    let (about_to_open, wait) = sync_channel(1);
    let closing = std::thread::spawn(move || {
        wait.recv().unwrap();
        // Give the other thread time to run into the lock.
        std::thread::sleep(Duration::from_millis(100));
        drop(locked_db);
    });
    about_to_open.send(()).unwrap();
    sled_open(&path).unwrap();
    closing.join().unwrap();
}

fn entry(index: u64) -> Option<LogId> {
    Some(crate::raft::types::log_id(1, 1, index))
}

/// A state of two objects.
fn state(cluster: &str, applied: u64) -> Applied {
    let meta = Meta { cluster: cluster.into(), applied, ..Meta::default() };
    let mut all = Applied { last: entry(applied), ..Applied::default() };
    all.state.put(Key::Meta, Object::Meta(meta)).unwrap();
    all.state.put(Key::Database("d".into()), Object::Database(Version(1))).unwrap();
    all
}

fn writer(dir: &Path, stored: OpenCopy, fresh: bool, all: &Applied) -> CopyWriter {
    let all = all.clone();
    start(stored, dir, Arc::new(move || all.clone()), fresh, Arc::new(())).unwrap()
}

fn names(dir: &Path) -> Vec<String> {
    let name = |path: PathBuf| path.file_name().unwrap().to_string_lossy().into_owned();
    fs::read_dir(dir).unwrap().into_iter().map(name).collect()
}

/// An older version lacks the controller field, and therefore encodes the same object differently.
#[test]
fn copy_from_older_version_is_read_and_updated() {
    #[derive(serde::Serialize)]
    struct OlderMeta {
        cluster: String,
        applied: u64,
    }
    #[derive(serde::Serialize)]
    enum Older {
        Meta(OlderMeta),
    }
    let dir = tempfile::tempdir().unwrap();
    let (mut stored, _) = open(dir.path(), |_| Fit::Fits).unwrap();
    let key = rmp_serde::to_vec(&Key::Meta).unwrap();
    let older = Older::Meta(OlderMeta { cluster: "older".into(), applied: 5 });
    let value = rmp_serde::to_vec_named(&older).unwrap();
    let mut batch = sled::Batch::default();
    put(&mut batch, &key, &value);
    stored.sums.set(&key, Some(&value));
    batch.insert(META, encode_meta(entry(5), &StoredMembership::default(), stored.sums.sum));
    stored.db.apply_batch(batch).unwrap();
    drop(stored);

    let (stored, found) = open(dir.path(), |_| Fit::Fits).unwrap();
    let found = found.unwrap();
    assert_eq!((found.last, found.state.cluster.as_str()), (entry(5), "older"));
    let copy = writer(dir.path(), stored, false, &found);
    let next = state("newer", 6);
    let objects = next.state.keys().map(|key| (key.clone(), next.state.get(&key))).collect();
    copy.enqueue(Delta { last: next.last, membership: StoredMembership::default(), objects });
    copy.close();
    let (_, found) = open(dir.path(), |_| Fit::Fits).unwrap();
    assert_eq!(found.unwrap().state, next.state);
    assert_eq!(names(dir.path()), ["applied"]);
}

#[test]
fn stale_copy_is_rewritten_and_last_discarded_copy_is_kept() {
    let dir = tempfile::tempdir().unwrap();
    // Files of the first released version.
    for n in [1, 2, 10] {
        fs::create_dir_all(&Disk::real(), dir.path().join(format!("applied.bad-{n}"))).unwrap();
    }
    let (stored, _) = open(dir.path(), |_| Fit::Fits).unwrap();
    let mut all = state("one", 5);
    writer(dir.path(), stored, true, &all).close();
    assert_eq!(names(dir.path()), ["applied", "applied.bad-10"]);

    let (stored, found) = open(dir.path(), |_| Fit::Older).unwrap();
    assert!(found.is_none());
    all = state("two", 7);
    all.state.databases.clear();
    writer(dir.path(), stored, true, &all).close();
    let (stored, found) = open(dir.path(), |_| Fit::Fits).unwrap();
    assert_eq!(found.unwrap().state, all.state, "nothing of the older one is left in it");
    assert_eq!(names(dir.path()), ["applied", "applied.bad-10"]);

    drop(stored);
    let (_, found) = open(dir.path(), |_| Fit::Foreign).unwrap();
    assert!(found.is_none());
    assert_eq!(names(dir.path()), ["applied", "applied.bad-1"]);
}

/// Simulates a flush that hangs forever, as happens after a panic in a sled thread.
#[test]
fn hung_writer_is_abandoned_and_copy_is_rebuilt() {
    let dir = tempfile::tempdir().unwrap();
    let (stored, _) = open(dir.path(), |_| Fit::Fits).unwrap();

    // The writer blocks in this closure until `hang` is dropped.
    let (hang, hanging) = sync_channel::<()>(0);
    let hanging = Mutex::new(hanging);
    let all = move || {
        let _ = hanging.lock().recv();
        Applied::default()
    };
    let copy = start(stored, dir.path(), Arc::new(all), true, Arc::new(())).unwrap();
    for index in 0..2 * QUEUE_CAPACITY as u64 {
        let membership = StoredMembership::default();
        let objects = Vec::new();
        copy.enqueue(Delta { last: entry(index), membership, objects });
    }

    let started = Instant::now();
    copy.close_within(Duration::from_millis(100));
    assert!(started.elapsed() < Duration::from_secs(5));
    assert!(fs::exists(dir.path().join(DIR).join(FAILURE_MARKER_FILE)));

    drop(hang);
    let (_, applied) = open(dir.path(), |_| Fit::Fits).unwrap();
    assert!(applied.is_none() && names(dir.path()).contains(&"applied.bad-1".to_owned()));
}
