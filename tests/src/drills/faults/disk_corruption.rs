//! Corrupts a file of one server while it is down, by flipping a bit, zeroing a page or truncating the file. The target
//! is a segment of a tablet's log, a snapshot or run, a tablet's `fences` file, or the log of a nameserver, which also holds
//! its votes.
//!
//! Pass: the server detects the corruption every time and reports it in its output, whether or not it starts. No write
//! is lost, which shows that no corrupt replica became leader. The other replicas are kept, and every partition is
//! fully replicated again once the corrupt replicas have been rebuilt. If the server refuses to start, the drill
//! restores the file, because replacing such a server is the operator's task.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use stela_common::fs::{self, Disk};
use stela_engine::snapshot::{IndexRuns, Snapshot, files};

use crate::cluster::{ExtraSettings, Role, Setup};
use crate::drills::gaps::Gaps;
use crate::drills::promise::Promise;
use crate::drills::stage::{Stage, StageConfig};
use crate::drills::{Outcome, Plan};
use crate::wait::until_ok;

/// Phrases in a server's output that show that it detected corruption.
const CORRUPTION_PHRASES: [&str; 7] = [
    "damaged",
    "quarantined",
    "checksum",
    "corrupt",
    "cannot be read",
    "cannot be used",
    "is readable",
];
const PAGE_BYTES: usize = 4096;
/// An automatic snapshot runs at a low CPU priority for its first 30 s, so a busy machine delays it.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone, Copy, Debug)]
enum Target {
    TabletLog,
    Snapshot,
    Fences,
    RaftLog,
}

#[derive(Clone, Copy, Debug)]
enum Corruption {
    BitFlip,
    ZeroPage,
    Truncate,
}

const TARGETS: [Target; 4] = [Target::TabletLog, Target::RaftLog, Target::Snapshot, Target::Fences];
const CORRUPTIONS: [Corruption; 3] =
    [Corruption::BitFlip, Corruption::ZeroPage, Corruption::Truncate];

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let tablet =
        ExtraSettings { flags: vec!["--snapshot_every=500".into()], ..ExtraSettings::default() };
    let setup = Setup { tablet, ..Setup::default() };
    let mut stage = Stage::start(plan, StageConfig { setup, ..StageConfig::default() }).await?;

    let mut recovery_times = Gaps::default();
    let mut rounds = 0;
    let mut undetected = Vec::new();
    while rounds < 2 || plan.should_continue(rounds, stage.elapsed(), 60) {
        // The lengths of the two lists are coprime, so the rounds cycle through every combination.
        let target = TARGETS[rounds % TARGETS.len()];
        let corruption = CORRUPTIONS[rounds % CORRUPTIONS.len()];
        rounds += 1;

        stage.load.await_acked(3000).await?;
        let server = pick_server(&mut stage, target).await?;
        let dir = stage.cluster.servers[server].dir.clone();
        if matches!(target, Target::Snapshot) {
            let find_files = async || active_snapshot_files(&dir);
            until_ok("the tablet has a snapshot", SNAPSHOT_TIMEOUT, find_files).await?;
        }

        stage.cluster.kill(server)?;
        let file = pick_file(&dir, target, &mut stage.random)?;
        let original = fs::read(&file)?;
        corrupt_file(&file, &original, target, corruption, &mut stage.random)?;
        let description =
            format!("{corruption:?} in {target:?} {}", file.strip_prefix(&dir)?.display());

        // Only what the server prints after this restart counts as a detection.
        let old_output_len = stage.cluster.servers[server].printed().len();
        stage.cluster.launch(server)?;
        let started = Instant::now();
        let startup = stage.cluster.await_ready(server).await;
        let output = stage.cluster.servers[server].printed().split_off(old_output_len);
        let phrase = CORRUPTION_PHRASES.iter().find(|phrase| output.contains(**phrase));

        if let Err(error) = startup {
            ensure!(stage.cluster.await_exit(server, Duration::ZERO).await?, "{error:#}");
            println!(
                "round {rounds}: {description}: it refuses to start ({})",
                phrase.unwrap_or(&"?")
            );
            fs::write(&file, &original)?;
            stage.cluster.launch(server)?;
            stage.cluster.await_ready(server).await?;
        } else {
            println!(
                "round {rounds}: {description}: it starts, and reports: {}",
                phrase.unwrap_or(&"nothing")
            );
        }
        if phrase.is_none() {
            undetected.push(description);
        }

        stage.await_fully_replicated().await?;
        recovery_times.add(started.elapsed(), format!("round {rounds}"));
    }

    println!("until fully replicated: {recovery_times}");
    let promises = [Promise::new(
        format!("damage is detected {rounds} times of {rounds} {undetected:?}"),
        undetected.is_empty(),
    )];
    stage.conclude(&promises).await
}

/// Picks a random nameserver if the target is its log, and otherwise the tablet that leads the most partitions.
async fn pick_server(stage: &mut Stage, target: Target) -> Result<usize> {
    match target {
        Target::RaftLog => {
            let nameservers = stage.cluster.servers_with_role(Role::Nameserver);
            nameservers.choose(&mut stage.random).copied().context("no nameserver")
        }
        _ => Ok(stage.busiest_tablet().await?.0),
    }
}

/// Picks a random non-empty file of the target kind.
fn pick_file(dir: &Path, target: Target, random: &mut StdRng) -> Result<PathBuf> {
    let mut files = match target {
        Target::TabletLog | Target::RaftLog => fs::read_dir(dir.join("log"))?,
        Target::Fences => vec![dir.join("fences")],
        Target::Snapshot => active_snapshot_files(dir)?,
    };

    files.retain(|file| file.extension().is_none_or(|e| e != "tmp"));
    if matches!(target, Target::TabletLog | Target::RaftLog) {
        // Skip preallocated segments, which are still empty.
        let mut used = Vec::new();
        for file in files {
            if used_bytes(&fs::read(&file)?) > PAGE_BYTES {
                used.push(file);
            }
        }
        files = used;
    }
    files.choose(random).cloned().with_context(|| format!("no file for {target:?}"))
}

/// Returns a tablet's active snapshots and their runs, or an error if it has none. A kill also leaves unfinished and
/// obsolete files, which the tablet removes without reading them.
fn active_snapshot_files(dir: &Path) -> Result<Vec<PathBuf>> {
    let is_snapshot =
        |path: &&PathBuf| path.extension().is_some_and(|e| e == "snap" || e == "installed");

    let mut active = Vec::new();
    for (partition, paths) in files::list(&dir.join("snapshots"))? {
        // A partition has two snapshots while one replaces the other.
        let snapshots: Vec<&PathBuf> = paths.iter().filter(is_snapshot).collect();
        let [path] = snapshots[..] else { continue };

        let snapshot = Snapshot::open(&Disk::real(), path)?;
        let partition_dir = dir.join("snapshots").join(partition.to_string());
        let layers = snapshot.runs().iter().flat_map(IndexRuns::layers);
        active.push(path.clone());
        active.extend(layers.map(|layer| files::run(&partition_dir, layer.file.id())));
    }

    ensure!(!active.is_empty(), "{} has no snapshot", dir.display());
    Ok(active)
}

/// Returns the length of `bytes` without trailing zeros.
fn used_bytes(bytes: &[u8]) -> usize {
    bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)
}

/// Corrupts a file. In a log, the position is chosen from the first half, which was synced long ago, because recovery
/// truncates an unsynced tail without reporting corruption.
fn corrupt_file(
    file: &Path,
    original: &[u8],
    target: Target,
    corruption: Corruption,
    random: &mut StdRng,
) -> Result<()> {
    let used = used_bytes(original);
    let position = match target {
        Target::TabletLog | Target::RaftLog => random.random_range(0..(used / 2).max(1)),
        Target::Snapshot | Target::Fences => random.random_range(0..used),
    };

    match corruption {
        Corruption::BitFlip => {
            let flipped = original[position] ^ (1 << random.random_range(0..8));
            Disk::real().open_write(file)?.write_at(&[flipped], position as u64)?;
        }
        Corruption::ZeroPage => {
            // The page lies within the used part of the file, so it holds data.
            let page = position / PAGE_BYTES * PAGE_BYTES;
            let end = (page + PAGE_BYTES).min(used);
            Disk::real().open_write(file)?.write_at(&vec![0; end - page], page as u64)?;
        }
        Corruption::Truncate => Disk::real().open_write(file)?.set_len(position as u64)?,
    }
    Ok(())
}
