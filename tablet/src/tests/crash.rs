//! Power loss at every step of making and of installing a snapshot, and of deleting the log before it.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use stela_common::fs::{Op, Recorder, Skip};
use stela_types::schema::{Options, Replace};

use super::image::{Cut, Image};
use super::install::{diverged_follower, leader_snapshot};
use super::*;
use crate::directory::files::Fences;
use crate::start::Parts;

/// The directories of a tablet.
const DIRS: [&str; 5] = ["", "tables", "log", "lost+found", "snapshots/7_1"];

/// The state of a tablet's disk at one point of a recorded execution.
struct Disks(Vec<(&'static str, Image)>);

impl Disks {
    fn new(dir: &Path) -> Self {
        let image = |name: &'static str| {
            let dir = if name.is_empty() { dir.to_owned() } else { dir.join(name) };
            (name, Image::with_files(&dir, &Default::default()))
        };
        Self(DIRS.into_iter().map(image).collect())
    }

    fn apply(&mut self, op: &Op) {
        self.0.iter_mut().for_each(|(_, image)| image.apply(op));
    }

    /// Returns a directory with the data that survives a power loss.
    fn cut(&self, cut: Cut, random: &mut StdRng) -> tempfile::TempDir {
        let to = tempfile::tempdir().unwrap();
        for (name, image) in &self.0 {
            let dir = to.path().join(name);
            stela_common::fs::create_dir_all(&Disk::real(), &dir).unwrap();
            for (name, bytes) in image.cut(cut, random) {
                stela_common::fs::write(dir.join(name), bytes).unwrap();
            }
        }
        to
    }
}

/// Opens the tablet after a power cut between any two steps, with each way to lose unsynced data.
pub(super) fn check_every_crash_point(
    dir: &Path,
    ops: &[Op],
    from: usize,
    check: impl Fn(&Path, &Node, &str),
) -> usize {
    let mut random = StdRng::seed_from_u64(7);
    let mut disks = Disks::new(dir);
    let mut tried = 0;
    for (step, op) in ops.iter().enumerate() {
        disks.apply(op);
        if step < from {
            continue;
        }
        for cut in Cut::ALL {
            let dir = disks.cut(cut, &mut random);
            let node = open_on(Disk::real(), config(dir.path())).node;
            check(dir.path(), &node, &format!("{cut:?} after step {step}, {op:?}"));
            tried += 1;
        }
    }
    tried
}

#[tokio::test]
async fn a_power_cut_while_a_snapshot_is_made_loses_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let recorder = Arc::new(Recorder::new().without_physical_sync());
    let mut config = config(dir.path());
    config.log_keep = 128 << 10;
    let running = Running::new(open_on(Disk::recording(recorder.clone()), config));
    running.lead(KEY, 1).await;

    for n in 0..40 {
        running.put("k", n, &[n as u8; 4000]).await;
    }
    running.maintenance.make_snapshot(KEY).await.unwrap();
    running.maintenance.compact_log(&mut |_| true).await;

    for n in 40..80 {
        running.put("k", n, &[n as u8; 4000]).await;
    }
    let before = observe(&running.node, KEY, &["k"]);

    let from = recorder.len();
    running.maintenance.make_snapshot(KEY).await.unwrap();
    let start = running.node.log.start();
    running.maintenance.compact_log(&mut |_| true).await;
    assert!(running.node.log.start() > start, "the log is given back");

    let tried = check_every_crash_point(dir.path(), &recorder.ops(), from, |dir, node, at| {
        assert_eq!(snapshots(dir).len(), 1, "a start removes all others: {at}");
        let after = observe_all(node, &["k"]);
        assert_eq!((&after.rows, after.last), (&before.rows, before.last), "{at}");
        assert_eq!(after.quarantine, None, "{at}");
    });
    assert!(tried > 80, "{tried}");
}

#[tokio::test]
async fn a_power_cut_while_a_snapshot_is_installed_leaves_the_old_copy_or_the_new_one() {
    let dir = tempfile::tempdir().unwrap();
    let recorder = Arc::new(Recorder::new().without_physical_sync());
    let disk = Disk::recording(recorder.clone());
    let running = Running::on(disk.clone(), dir.path());
    diverged_follower(&running, 7).await;
    running.maintenance.make_snapshot(KEY).await.unwrap();
    running.lead(KEY, 3).await;
    running.put("k", 8, b"own 8").await;
    running.assign(KEY, 4, TabletId(2), schemaless_table());
    until("it follows", || !running.node.shard(KEY).partitions[&KEY].core.leads()).await;
    let old = observe(&running.node, KEY, &["k"]);

    // In the same directory: each has a disk image of its own.
    let plain_file = dir.path().join("plain");
    let new = leader_snapshot(&plain_file, 20, |_| {}).await;
    let file = dir.path().join("snapshots").join(KEY.to_string()).join("incoming");
    stela_common::fs::replace(&disk, &file, stela_common::fs::read(&plain_file).unwrap()).unwrap();

    let from = recorder.len();
    running.maintenance.install_snapshot(KEY, file, Some(Offset(3)), |_| true).await.unwrap();

    let mut old_copies = 0;
    let mut new_copies = 0;
    let counts = std::cell::RefCell::new((&mut old_copies, &mut new_copies));
    check_every_crash_point(dir.path(), &recorder.ops(), from, |dir, node, at| {
        let after = observe_all(node, &["k"]);
        assert_eq!(after.quarantine, None, "{at}");
        let mut counts = counts.borrow_mut();
        if after.last == old.last {
            assert_eq!(after.rows, old.rows, "{at}");
            *counts.0 += 1;
        } else {
            assert_eq!((&after.rows, after.last), (&new.rows, new.last), "{at}");
            *counts.1 += 1;
            // Entries that the leader does not have are kept (guarantee 6).
            let kept = stela_common::fs::read_dir(dir.join("lost+found")).unwrap();
            assert!(
                kept.iter().any(|path| path.to_string_lossy().ends_with("_4-8")),
                "{at}: {kept:?}"
            );
        }
    });
    assert!(old_copies > 20 && new_copies > 20, "{old_copies} {new_copies}");
}

/// A recorded execution of a busy tablet: its disk operations, and the step at which each row was acknowledged.
struct BusyTrace {
    dir: tempfile::TempDir,
    ops: Vec<Op>,
    acknowledged: Vec<(usize, &'static str, u64)>,
}

const KEYS: [&str; 3] = ["a", "b", "c"];

impl BusyTrace {
    /// Puts, snapshots of both kinds, deletion of old log segments, replaced files, a clean stop and a start.
    /// Where rows replace each other, some are put again.
    async fn record(seed: u64, skip: Option<Skip>, replace: Replace) -> Self {
        let options = Options { replace, ..Options::default() };
        let table = || Table { options, ..schemaless_table() };
        let mut random = StdRng::seed_from_u64(seed);
        let dir = tempfile::tempdir().unwrap();
        let recorder = Arc::new(Recorder::new().skip(skip).without_physical_sync());
        let mut config = config(dir.path());
        config.log_keep = 128 << 10;
        let start = || Running::new(open_on(Disk::recording(recorder.clone()), config.clone()));
        let mut running = start();
        running.lead_table(KEY, 1, table()).await;

        let mut acknowledged = Vec::new();
        for ts in 1..=150 {
            if ts == 75 {
                running.stop().await;
                running = start();
                running.lead_table(KEY, 2, table()).await;
            }

            if replace == Replace::Time && ts % 4 == 0 {
                let index = random.random_range(0..acknowledged.len());
                let (_, key, ts): (usize, &str, u64) = acknowledged[index];
                running.put(key, ts, &vec![2; random.random_range(1..6000)]).await;
                acknowledged.push((recorder.len(), key, ts));
            }

            let key = KEYS[random.random_range(0..KEYS.len())];
            let value = vec![1; random.random_range(1..6000)];
            running.put(key, ts, &value).await;
            acknowledged.push((recorder.len(), key, ts));

            match random.random_range(0..20) {
                0 => drop(running.maintenance.make_snapshot(KEY).await.unwrap()),
                1 => running.maintenance.compact_log(&mut |_| true).await,
                2 => {
                    let fences = Fences { decision: ts, ..running.node.files.fences().unwrap() };
                    running.node.files.set_fences(&fences).unwrap();
                }
                _ => {}
            }
        }

        let ops = recorder.ops();
        running.kill().await;
        Self { dir, ops, acknowledged }
    }

    /// Samples `states` crash states, each a step and a way to lose unsynced data, and describes those that lost
    /// something.
    fn lost(&self, states: usize, random: &mut StdRng) -> Vec<String> {
        let steps = self.ops.len();
        let mut chosen: Vec<(usize, Cut)> = (0..states)
            .map(|n| (random.random_range(0..steps), Cut::ALL[n % Cut::ALL.len()]))
            .collect();
        chosen.sort_by_key(|(step, _)| *step);
        let mut chosen = chosen.into_iter().peekable();
        let mut disks = Disks::new(self.dir.path());
        let mut lost = Vec::new();
        for (step, op) in self.ops.iter().enumerate() {
            disks.apply(op);
            while let Some((_, cut)) = chosen.next_if(|(at, _)| *at == step) {
                let dir = disks.cut(cut, random);
                let due = self.acknowledged.iter().filter(|(after, ..)| *after <= step + 1);
                if let Some(reason) = missing(dir.path(), due) {
                    lost.push(format!("{cut:?} after step {step}, {op:?}: {reason}"));
                }
            }
        }
        lost
    }
}

/// Starts a tablet from `dir`, and describes the first expected row that is missing, if any.
fn missing<'a>(
    dir: &Path,
    expected: impl Iterator<Item = &'a (usize, &'static str, u64)>,
) -> Option<String> {
    let files = Files::new(Disk::real(), dir.to_owned());
    let mut expected = expected.peekable();
    expected.peek()?;
    let node = match start::open(config(dir), Disk::real(), files, CancellationToken::new()) {
        Ok((Parts { node, maintenance, .. }, pending)) => {
            maintenance.load(pending);
            node
        }
        Err(e) => return Some(format!("it does not open: {e}")),
    };
    node.set_tablet_id(ME);
    if !node.shard(KEY).partitions.contains_key(&KEY) {
        return Some("the partition is gone".into());
    }

    let observed = observe_all(&node, &KEYS);
    if let Some(reason) = observed.quarantine {
        return Some(reason);
    }

    let stored_rows: std::collections::BTreeSet<(&str, u64)> =
        observed.rows.iter().map(|(key, ts, _)| (key.as_str(), *ts)).collect();
    if stored_rows.len() < observed.rows.len() {
        return Some("a row is there twice".into());
    }

    expected
        .find(|(_, key, ts)| !stored_rows.contains(&(key, *ts)))
        .map(|(_, key, ts)| format!("{key} at {ts} is lost"))
}

/// `STELA_STATES` sets another number of states, `STELA_SEED` another seed.
#[tokio::test]
async fn a_power_cut_at_any_step_of_a_busy_tablet_loses_nothing_that_was_acknowledged() {
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse().ok());
    let seed = number("STELA_SEED").unwrap_or_else(rand::random);
    let states = usize::try_from(number("STELA_STATES").unwrap_or(300)).unwrap();
    println!("seed {seed}, {states} states");
    let trace = BusyTrace::record(seed, None, Replace::Nothing).await;
    let mut random = StdRng::seed_from_u64(seed);
    let lost = trace.lost(states, &mut random);
    println!("{} steps, {} of {states} states lost something", trace.ops.len(), lost.len());
    assert!(lost.is_empty(), "{:#?}", &lost[..lost.len().min(5)]);

    // The test must detect a tablet that skips a sync.
    for skip in [Skip::Commit, Skip::Replace] {
        let trace = BusyTrace::record(seed, Some(skip), Replace::Nothing).await;
        assert!(!trace.lost(states, &mut random).is_empty(), "{skip:?} is not noticed");
    }
}

#[tokio::test]
async fn a_power_cut_neither_loses_nor_doubles_a_row_that_was_replaced() {
    let seed = rand::random();
    println!("seed {seed}");
    let trace = BusyTrace::record(seed, None, Replace::Time).await;
    let lost = trace.lost(300, &mut StdRng::seed_from_u64(seed));
    assert!(lost.is_empty(), "{:#?}", &lost[..lost.len().min(5)]);
}
