//! Flushes, merges and installations of sorted runs, and their failures.

use std::io;

use stela_common::fs::{self, Op, Recorder};
use stela_engine::format::RUNS_LEVEL;
use stela_engine::snapshot::files;
use stela_types::code::Code;
use stela_types::level::Level;
use stela_types::schema::TtlKind;

use super::crash::check_every_crash_point;
use super::install::diverged_follower;
use super::*;
use crate::background::{expiry, log_compaction, merge_scheduler, scrub, snapshot};
use crate::directory::files::Identity;
use crate::directory::inspect;

const KEYS: [&str; 3] = ["k", "l", "m"];
const MINUTE_MS: u64 = 60_000;

/// Starts a tablet at a format level. Each of its flushes writes a separate run.
pub(super) fn start_at(level: Level, disk: Disk, mut config: Config) -> Running {
    config.runs.flush_merge_bytes = 0;
    let files = Files::new(disk.clone(), config.dir.clone());
    if files.identity().unwrap().is_none() {
        let cluster = config.cluster.clone();
        let endpoint = config.endpoint.clone();
        let identity = Identity { format: level.0, cluster, endpoint, dir_uuid: "1".into() };
        files.create(&identity).unwrap();
    }
    let running = Running::new(open_on(disk, config));
    running.node.raise_level(level).unwrap();
    running
}

/// Returns the number of runs in an index.
pub(super) fn run_count(node: &Node, index: usize) -> usize {
    node.shard(KEY).partitions[&KEY].store.runs()[index].layers().len()
}

pub(super) fn run_files(dir: &Path) -> Vec<PathBuf> {
    snapshots(dir).into_iter().filter(|path| files::is_run(path)).collect()
}

/// Asserts that the partition's directory has exactly the files of its active snapshot.
#[track_caller]
pub(super) fn assert_no_stray_files(dir: &Path, node: &Node, context: &str) {
    let snapshot = node.shard(KEY).partitions[&KEY].store.snapshot().cloned().unwrap();
    let mut active: Vec<_> = snapshot.files().map(|file| file.path().to_owned()).collect();
    active.sort();
    assert_eq!(snapshots(dir), active, "{context}");
}

impl Running {
    /// Puts ten rows per key. Successive batches have some timestamps in common.
    async fn put_batch(&self, batch: u64) {
        let row = |n: u64| {
            let value = format!("value {n} of batch {batch}");
            row(KEYS[n as usize % KEYS.len()], 1 + batch * 5 + n / 3, value.as_bytes())
        };
        self.request(KEY, (0, 0), (0..30).map(row).collect()).await;
    }

    async fn merge_all(&self) -> Result<(), snapshot::SnapshotError> {
        let plan = self.maintenance.plan_merge(KEY, 0, 0..run_count(&self.node, 0));
        self.maintenance.merge(plan.unwrap()).await
    }
}

/// Starts a leader with three runs. The two older ones have dead rows.
async fn leader_with_runs(disk: Disk, config: Config) -> Running {
    let running = start_at(RUNS_LEVEL, disk, config);
    running.lead(KEY, 1).await;
    for batch in 0..3 {
        if batch == 2 {
            running.delete("l").await;
        }
        running.put_batch(batch).await;
        running.maintenance.make_snapshot(KEY).await.unwrap();
    }
    assert_eq!(run_count(&running.node, 0), 3);
    running
}

/// Asserts that a tablet has the rows of `expected` after a power cut at any step from `from` on.
fn assert_power_cuts_lose_nothing(dir: &Path, ops: &[Op], from: usize, expected: &ObservedState) {
    let tried = check_every_crash_point(dir, ops, from, |dir, node, at| {
        assert_no_stray_files(dir, node, at);
        let after = observe_all(node, &KEYS);
        assert_eq!(after.quarantine, None, "{at}");
        assert_eq!((&after.rows, after.last), (&expected.rows, expected.last), "{at}");
    });
    assert!(tried > 50, "{tried}");
}

#[tokio::test]
async fn power_cut_during_a_flush_loses_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let recorder = Arc::new(Recorder::new().without_physical_sync());
    let config = Config { log_keep: 128 << 10, ..config(dir.path()) };
    let running = leader_with_runs(Disk::recording(recorder.clone()), config).await;

    // The oldest run loses all of its rows, so the flush also removes a file.
    running.delete("k").await;
    running.delete("m").await;
    for n in 0..60 {
        running.put("k", n, &[n as u8; 4000]).await;
    }
    let before = observe(&running.node, KEY, &KEYS);

    let from = recorder.len();
    running.maintenance.make_snapshot(KEY).await.unwrap();
    assert_eq!(run_count(&running.node, 0), 2);

    let start = running.node.log.start();
    running.maintenance.compact_log(&mut |_| true).await;
    assert!(running.node.log.start() > start, "the flushed log must be deleted");
    assert_power_cuts_lose_nothing(dir.path(), &recorder.ops(), from, &before);
}

#[tokio::test]
async fn power_cut_during_a_merge_loses_nothing() {
    for has_unflushed_changes in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let recorder = Arc::new(Recorder::new().without_physical_sync());
        let running = leader_with_runs(Disk::recording(recorder.clone()), config(dir.path())).await;
        let plan = running.maintenance.plan_merge(KEY, 0, 0..3).unwrap();
        if has_unflushed_changes {
            running.delete("m").await;
            running.put_batch(3).await;
        }
        let before = observe(&running.node, KEY, &KEYS);

        let from = recorder.len();
        running.maintenance.merge(plan).await.unwrap();
        assert!(run_count(&running.node, 0) < 3);
        assert_eq!(observe(&running.node, KEY, &KEYS), before);
        assert_power_cuts_lose_nothing(dir.path(), &recorder.ops(), from, &before);
    }
}

#[tokio::test]
async fn merge_keeps_the_flushes_and_deletions_since_its_plan() {
    let dir = tempfile::tempdir().unwrap();
    let running = leader_with_runs(Disk::real(), config(dir.path())).await;
    let plan = running.maintenance.plan_merge(KEY, 0, 0..2).unwrap();

    running.delete("k").await;
    running.put_batch(3).await;
    running.maintenance.make_snapshot(KEY).await.unwrap();
    let before = observe(&running.node, KEY, &KEYS);

    running.maintenance.merge(plan).await.unwrap();
    assert_eq!((run_count(&running.node, 0), &observe(&running.node, KEY, &KEYS)), (3, &before));
    assert_no_stray_files(dir.path(), &running.node, "after the merge");

    running.kill().await;
    assert_eq!(observe_all(&open_on(Disk::real(), config(dir.path())).node, &KEYS), before);
}

/// Makes one write operation of a flush or a merge fail with a full disk, after `successes` others.
fn fill_disk_after(recorder: &Recorder, mut successes: i32) {
    recorder.inject(move |op| {
        let is_in_snapshots = |path: &Path| path.to_string_lossy().contains("snapshots");
        let needs_space = match op {
            Op::Create { path, .. } | Op::Rename { to: path, .. } => is_in_snapshots(path),
            Op::SyncDirStart { dir, .. } => is_in_snapshots(dir),
            Op::Write { bytes, .. } => {
                bytes.starts_with(b"STELARUN") || bytes.starts_with(b"STELASNP")
            }
            _ => false,
        };
        successes -= i32::from(needs_space);
        (needs_space && successes == -1).then(|| io::ErrorKind::StorageFull.into())
    });
}

#[tokio::test]
async fn full_disk_during_a_flush_or_merge_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let recorder = Arc::new(Recorder::new().without_physical_sync());
    let running = leader_with_runs(Disk::recording(recorder.clone()), config(dir.path())).await;
    running.put_batch(3).await;
    let before = observe(&running.node, KEY, &KEYS);

    for (is_merge, runs_afterwards) in [(false, 4), (true, 1)] {
        let files = snapshots(dir.path());

        // Each attempt fills the disk one step later, until the operation succeeds.
        let mut failures = 0;
        loop {
            fill_disk_after(&recorder, failures);
            let outcome = match is_merge {
                true => running.merge_all().await.map_err(Into::into),
                false => running.maintenance.make_snapshot(KEY).await.map(drop),
            };
            recorder.heal();
            assert_eq!(observe(&running.node, KEY, &KEYS), before);
            let Err(error) = outcome else { break };
            assert_eq!(error.code, Code::DiskFull, "{error}");
            assert_eq!(snapshots(dir.path()), files, "merge: {is_merge}, failure {failures}");
            failures += 1;
        }

        assert!(failures >= 5, "{failures}");
        assert_eq!(run_count(&running.node, 0), runs_afterwards);
    }

    running.kill().await;
    let node = open_on(Disk::real(), config(dir.path())).node;
    assert_eq!(observe_all(&node, &KEYS), before);
    assert_no_stray_files(dir.path(), &node, "after a restart");
}

#[tokio::test]
async fn full_snapshot_is_converted_to_runs_in_the_background() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path());
    config.snapshots.check_interval = Duration::from_millis(1);
    let running = start_at(Level(3), Disk::real(), config.clone());
    running.lead(KEY, 1).await;
    running.put_batch(0).await;
    running.maintenance.make_snapshot(KEY).await.unwrap();
    assert_eq!((snapshots(dir.path()).len(), run_count(&running.node, 0)), (1, 0));
    let before = observe(&running.node, KEY, &KEYS);

    running.node.raise_level(RUNS_LEVEL).unwrap();
    tokio::spawn(log_compaction::run_log_compaction(running.maintenance.clone()));
    until("the rows are in a run", || run_count(&running.node, 0) == 1).await;
    until("the full snapshot is removed", || snapshots(dir.path()).len() == 2).await;
    assert_no_stray_files(dir.path(), &running.node, "after the conversion");
    assert_eq!(observe(&running.node, KEY, &KEYS), before);

    running.kill().await;
    assert_eq!(observe_all(&open_on(Disk::real(), config).node, &KEYS), before);
}

#[tokio::test]
async fn large_memtable_is_flushed_in_slices() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path());
    config.runs.flush_slice_bytes = 0;
    let running = start_at(RUNS_LEVEL, Disk::real(), config.clone());
    running.lead(KEY, 1).await;

    // A slice has at least 1 MiB of log. Timestamps repeat across slices, and the deletion reaches into earlier ones.
    for n in 0..900 {
        running.put(KEYS[n as usize % KEYS.len()], 1 + n % 50, &[n as u8; 4000]).await;
        if n == 700 {
            running.delete("l").await;
        }
    }
    let before = observe(&running.node, KEY, &KEYS);

    running.maintenance.make_snapshot(KEY).await.unwrap();
    assert!(run_count(&running.node, 0) >= 3, "{} runs", run_count(&running.node, 0));
    assert_eq!(observe(&running.node, KEY, &KEYS), before);
    assert_no_stray_files(dir.path(), &running.node, "after the flush");

    running.kill().await;
    assert_eq!(observe_all(&open_on(Disk::real(), config).node, &KEYS), before);
}

#[tokio::test]
async fn power_cut_during_a_conversion_in_slices_loses_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let recorder = Arc::new(Recorder::new().without_physical_sync());
    let mut config = config(dir.path());
    config.runs.flush_slice_bytes = 0;
    let running = start_at(Level(3), Disk::recording(recorder.clone()), config);
    running.lead(KEY, 1).await;

    running.put_batch(0).await;
    running.maintenance.make_snapshot(KEY).await.unwrap();
    running.delete("l").await;
    running.put_batch(1).await;
    running.node.raise_level(RUNS_LEVEL).unwrap();
    let before = observe(&running.node, KEY, &KEYS);

    let from = recorder.len();
    running.maintenance.make_snapshot(KEY).await.unwrap();
    // Each key of the full snapshot is a slice, and so is the log. The run of the deleted key is dropped.
    assert_eq!((run_count(&running.node, 0), &observe(&running.node, KEY, &KEYS)), (3, &before));
    assert_no_stray_files(dir.path(), &running.node, "after the conversion");
    assert_power_cuts_lose_nothing(dir.path(), &recorder.ops(), from, &before);
}

#[tokio::test]
async fn conversion_is_not_sliced_before_a_deletion_by_position() {
    for has_deletion in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let mut config = config(dir.path());
        config.runs.flush_slice_bytes = 0;
        let running = start_at(Level(3), Disk::real(), config);
        let mut table = schemaless_table();
        table.indexes.push(table.indexes[0].clone());
        table.indexes[1].name = "second".into();
        running.lead_table(KEY, 1, table).await;

        running.put_batch(0).await;
        running.maintenance.make_snapshot(KEY).await.unwrap();
        running.put_batch(1).await;
        if has_deletion {
            running.delete("l").await;
        }

        running.node.raise_level(RUNS_LEVEL).unwrap();
        running.maintenance.make_snapshot(KEY).await.unwrap();
        assert_eq!(run_count(&running.node, 0), if has_deletion { 1 } else { 4 });
    }
}

#[tokio::test]
async fn flush_is_not_sliced_if_deleted_rows_might_not_fit_on_the_disk() {
    let dir = tempfile::tempdir().unwrap();
    let running = start_at(RUNS_LEVEL, Disk::real(), config(dir.path()));
    running.lead(KEY, 1).await;
    running.put("k", 1, &[7; 4000]).await;
    running.delete("k").await;
    let shard = running.node.shard(KEY);
    let reserve = running.node.config.disk_reserve;
    let slice_bytes =
        |free| running.maintenance.flush_slice_bytes(&shard.partitions[&KEY].store, reserve + free);
    assert_eq!([4000, 8000].map(slice_bytes), [None, Some(24 << 20)]);
}

#[tokio::test]
async fn runs_are_merged_in_the_background() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path());
    config.snapshots.check_interval = Duration::from_millis(1);
    let running = leader_with_runs(Disk::real(), config).await;
    for batch in 3..12 {
        running.put_batch(batch).await;
        running.maintenance.make_snapshot(KEY).await.unwrap();
    }
    let before = observe(&running.node, KEY, &KEYS);
    tokio::spawn(merge_scheduler::run(running.maintenance.clone(), merge_scheduler::LANES[0]));
    until("runs are merged", || run_files(dir.path()).len() < 12).await;
    assert!(run_count(&running.node, 0) < 12);
    assert_eq!(observe(&running.node, KEY, &KEYS), before);
}

#[tokio::test]
async fn expired_run_is_deleted_without_rewriting_the_others() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = Config { sweep: Duration::from_millis(1), ..config(dir.path()) };
    config.snapshots.check_interval = Duration::from_millis(1);
    let running = start_at(RUNS_LEVEL, Disk::real(), config);
    let mut table = schemaless_table();
    table.indexes[0].ttl = Ttl { kind: TtlKind::Absolute, abs: 60, lat: 0 };
    running.lead_table(KEY, 1, table).await;

    let now = running.node.time.now();
    let mut kept = Vec::new();
    for ts in [now, now - 120 * MINUTE_MS] {
        running.request(KEY, (0, 0), KEYS.map(|key| row(key, ts, b"v")).into()).await;
        running.maintenance.make_snapshot(KEY).await.unwrap();
        if ts == now {
            kept = run_files(dir.path());
        }
    }
    assert_eq!(run_files(dir.path()).len(), 2);

    tokio::spawn(expiry::run_expiry_scans(running.node.clone()));
    tokio::spawn(log_compaction::run_log_compaction(running.maintenance.clone()));
    tokio::spawn(merge_scheduler::run(running.maintenance.clone(), merge_scheduler::LANES[0]));
    until("the expired run is deleted", || run_files(dir.path()) == kept).await;
    let times: Vec<_> = observe(&running.node, KEY, &KEYS).rows.iter().map(|row| row.1).collect();
    assert_eq!(times, [now; 3]);
}

/// Flips a bit in the middle of a file, without truncating the file under its mapping.
pub(super) fn corrupt(path: &Path) {
    let bytes = fs::read(path).unwrap();
    let at = bytes.len() / 2;
    Disk::real().open_write(path).unwrap().write_at(&[bytes[at] ^ 1], at as u64).unwrap();
}

#[tokio::test]
async fn scrub_finds_a_corrupt_run() {
    let dir = tempfile::tempdir().unwrap();
    let config = Config { scrub: Duration::from_millis(10), ..config(dir.path()) };
    let running = leader_with_runs(Disk::real(), config).await;
    let run = run_files(dir.path()).pop().unwrap();
    corrupt(&run);
    tokio::spawn(scrub::scrub(running.node.clone()));
    let quarantine = || observe(&running.node, KEY, &[]).quarantine;
    until("the replica is quarantined", || quarantine().is_some()).await;
    let reason = quarantine().unwrap();
    assert!(reason.contains("scrub") && reason.contains(run.to_str().unwrap()), "{reason}");
    assert!(fs::exists(&run), "a corrupt file must be kept");
}

#[tokio::test]
async fn inspect_finds_a_corrupt_run() {
    use rand::{Rng as _, SeedableRng as _};

    let dir = tempfile::tempdir().unwrap();
    let config = Config { segment_bytes: 4 << 20, ..config(dir.path()) };
    let running = start_at(RUNS_LEVEL, Disk::real(), config);
    running.lead(KEY, 1).await;

    // Only a small run is verified entirely when it is opened, so this one must be large.
    let mut random = rand::rngs::StdRng::seed_from_u64(1);
    let mut value = vec![0; 100 << 10];
    for ts in 1..=15 {
        random.fill_bytes(&mut value);
        running.put("k", ts, &value).await;
    }
    running.maintenance.make_snapshot(KEY).await.unwrap();
    running.stop().await;

    let corruption = || -> Vec<String> {
        inspect::inspect(dir.path()).unwrap().into_iter().filter_map(|item| item.damage).collect()
    };
    assert_eq!(corruption(), [""; 0]);

    let run = run_files(dir.path()).pop().unwrap();
    corrupt(&run);
    let reports = corruption();
    assert!(reports.iter().any(|text| text.contains(run.to_str().unwrap())), "{reports:?}");
}

/// Copies a leader's manifest and runs to where a rebuild of `follower` receives them. Returns the manifest's path, the
/// paths of the runs, and the leader's state.
async fn receive_manifest(follower: &Node) -> (PathBuf, Vec<PathBuf>, ObservedState) {
    let dir = tempfile::tempdir().unwrap();
    let leader = leader_with_runs(Disk::real(), config(dir.path())).await;
    let snapshot = leader.node.shard(KEY).partitions[&KEY].store.snapshot().cloned().unwrap();
    let disk = follower.files.disk();
    let incoming = follower.files.incoming_dir();
    fs::create_dir_all(disk, &incoming).unwrap();
    let copy = |from: &Path, to: PathBuf| {
        fs::replace(disk, &to, fs::read(from).unwrap()).unwrap();
        to
    };
    let runs = snapshot
        .run_files()
        .map(|run| copy(run.file().path(), files::run_of_partition(&incoming, KEY, run.id())));
    let runs = runs.collect();
    (
        copy(snapshot.path(), incoming.join("leader.snap.tmp")),
        runs,
        observe(&leader.node, KEY, &KEYS),
    )
}

#[tokio::test]
async fn leader_manifest_and_runs_replace_local_data() {
    let dir = tempfile::tempdir().unwrap();
    let running = start_at(RUNS_LEVEL, Disk::real(), config(dir.path()));
    diverged_follower(&running, 2).await;
    running.maintenance.make_snapshot(KEY).await.unwrap();
    let (manifest, runs, leader) = receive_manifest(&running.node).await;
    let installed = running.maintenance.install_snapshot(KEY, manifest, None, |_| true).await;
    assert_eq!(installed, Ok(leader.last));
    assert_eq!(observe(&running.node, KEY, &KEYS), leader);
    assert!(!runs.iter().any(fs::exists), "the runs must be moved");
    assert_no_stray_files(dir.path(), &running.node, "after the installation");
    running.kill().await;

    // Later manifests share the installed runs.
    let running = start_at(RUNS_LEVEL, Disk::real(), config(dir.path()));
    assert_eq!(observe(&running.node, KEY, &KEYS), leader);
    running.lead(KEY, 3).await;
    running.merge_all().await.unwrap();
    running.put_batch(3).await;
    running.maintenance.make_snapshot(KEY).await.unwrap();
    let before = observe(&running.node, KEY, &KEYS);
    assert_eq!((run_count(&running.node, 0), before.rows.len()), (2, leader.rows.len() + 30));
    assert_no_stray_files(dir.path(), &running.node, "after a merge and a flush");
    running.kill().await;
    assert_eq!(observe_all(&open_on(Disk::real(), config(dir.path())).node, &KEYS), before);
}

#[tokio::test]
async fn manifest_with_a_corrupt_or_missing_run_is_not_installed() {
    let dir = tempfile::tempdir().unwrap();
    let running = start_at(RUNS_LEVEL, Disk::real(), config(dir.path()));
    diverged_follower(&running, 2).await;
    running.maintenance.make_snapshot(KEY).await.unwrap();
    let before = observe(&running.node, KEY, &KEYS);
    for spoil in [corrupt, |run: &Path| fs::remove_file(run).unwrap()] {
        let (manifest, runs, _) = receive_manifest(&running.node).await;
        spoil(&runs[1]);
        let error =
            running.maintenance.install_snapshot(KEY, manifest, None, |_| true).await.unwrap_err();
        assert!(error.text.contains(".run"), "{error}");
        assert_eq!(observe(&running.node, KEY, &KEYS), before);
        assert_no_stray_files(dir.path(), &running.node, &error.text);
    }
}

#[tokio::test]
async fn power_cut_while_runs_are_installed_leaves_the_old_or_the_new_rows() {
    let dir = tempfile::tempdir().unwrap();
    let recorder = Arc::new(Recorder::new().without_physical_sync());
    let running = start_at(RUNS_LEVEL, Disk::recording(recorder.clone()), config(dir.path()));
    diverged_follower(&running, 2).await;
    running.maintenance.make_snapshot(KEY).await.unwrap();
    let old = observe(&running.node, KEY, &KEYS);
    let (manifest, _, new) = receive_manifest(&running.node).await;

    let from = recorder.len();
    running.maintenance.install_snapshot(KEY, manifest, None, |_| true).await.unwrap();
    let installed = std::cell::Cell::new(0);

    // The disk model has no renames between directories, so the files arrive in the partition's directory instead.
    let incoming = running.node.files.incoming_dir();
    let target = running.node.files.snapshots_of(KEY);
    let relocate = |path: &mut PathBuf| {
        if let Ok(name) = path.strip_prefix(&incoming) {
            *path = target.join(name);
        }
    };
    let mut ops = recorder.ops();
    for (step, op) in ops.iter_mut().enumerate() {
        match op {
            Op::Create { path, .. } | Op::Open { path, .. } | Op::Remove { path } => relocate(path),
            Op::Rename { from, to } | Op::Link { from, to } => {
                [from, to].into_iter().for_each(relocate)
            }
            Op::SyncDirStart { dir, .. } if step < from => relocate(dir),
            _ => {}
        }
    }

    let tried = check_every_crash_point(dir.path(), &ops, from, |dir, node, at| {
        let after = observe_all(node, &KEYS);
        let expected = if after.last == old.last { &old } else { &new };
        assert_eq!((&after.rows, &after.quarantine), (&expected.rows, &None), "{at}");
        assert_no_stray_files(dir, node, at);
        installed.set(installed.get() + usize::from(after.last == new.last));
    });
    assert!((1..tried).contains(&installed.get()), "{installed:?} of {tried}");
}
