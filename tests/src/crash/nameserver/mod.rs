//! The crash test of a nameserver's directory. It records the writes to the Raft log, the snapshot and the identity,
//! and reopens the directory after a simulated power loss at every step. The sled copy of the state is left out,
//! because it is allowed to be lost.
//!
//! In each state, the nameserver must start, its vote must not regress, every acknowledged entry must be in its log or
//! snapshot without gaps, and its state must reflect only committed entries. An entry that it then appends must survive
//! another restart.

mod recording;

use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use openraft::RaftLogReader as _;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt as _, RaftStateMachine as _};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use stela_common::fs::{self, Disk, Op, Recorder};
use stela_meta::Config;
use stela_meta::identity::Identity;
use stela_meta::raft::types::Entry;
use stela_meta::run::check_directory;

use self::recording::{AckedState, Member, NODE, OtherMembers};
use super::files::Report;
use super::image::{Cut, Image};

/// Runs the test with about `states` distinct crash states. `hasty` injects a bug: a purge does not wait for its
/// snapshot to be durable.
///
/// # Errors
/// Fails if the harness itself fails, in which case there is no verdict.
pub async fn run(seed: u64, states: usize, hasty: bool) -> Result<Report> {
    let base = tmpfs_dir()?;
    let mut random = StdRng::seed_from_u64(seed);
    let mut others = OtherMembers::new(&base.path().join("others")).await?;
    let recorder = Arc::new(Recorder::new().without_physical_sync());
    let config = config(&base.path().join("run"));
    fs::create_dir_all(&Disk::real(), config.dir.join("log"))?;
    let mut member = Member::bootstrap(config.clone(), recorder.clone(), hasty).await?;

    // About one state in seven differs from all earlier ones.
    while recorder.len() * Cut::ALL.len() < 10 * states {
        member = member.step(&mut others, &mut random).await?;
    }

    let log = config.dir.join("log");
    let mut images =
        [&config.dir, &log].map(|dir| Image::with_files(dir, &super::image::Files::new()));
    let mut report = Report::default();
    let mut acked = None;
    let mut seen = HashSet::new();
    let mut has_log = false;
    for (step, op) in recorder.ops().iter().enumerate() {
        for image in &mut images {
            image.apply(op);
        }
        match op {
            Op::Mark { value, .. } => acked = member.acked_states.get(usize::try_from(*value)?),
            Op::Create { path, .. } => has_log |= path.starts_with(&log),
            _ => {}
        }

        for cut in Cut::ALL {
            let files = images.each_ref().map(|image| image.cut(cut, &mut random));

            // A state is checked only once, unless more has been acknowledged since.
            let mut hash = DefaultHasher::new();
            (&files, acked.map(std::ptr::from_ref)).hash(&mut hash);
            if !seen.insert(hash.finish()) {
                continue;
            }
            report.states += 1;

            let crash_dir = tempfile::tempdir_in(base.path())?;
            if has_log {
                fs::create_dir_all(&Disk::real(), crash_dir.path().join("log"))?;
            }
            for (files, dir) in files.iter().zip([crash_dir.path(), &crash_dir.path().join("log")])
            {
                for (name, bytes) in files {
                    fs::write(dir.join(name), bytes)?;
                }
            }

            if let Err(e) = check_recovery(crash_dir.path(), acked, &others.committed).await {
                report.failures.push(format!("step {step}, {cut:?}: {e:#}"));
            }
        }
    }
    Ok(report)
}

/// Creates a temporary directory on tmpfs if possible, because the test syncs thousands of small databases.
fn tmpfs_dir() -> std::io::Result<tempfile::TempDir> {
    tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir())
}

fn config(dir: &Path) -> Config {
    Config::new("a:1".into(), vec!["a:1".into()], dir.into(), "crash".into())
}

/// Opens the directory as a nameserver does, checks it, appends an entry, and opens it again.
async fn check_recovery(
    crash_dir: &Path,
    acked: Option<&AckedState>,
    committed: &[Entry],
) -> Result<()> {
    let config = config(crash_dir);
    check_directory(&config)?;
    let identity = match Identity::read(crash_dir)? {
        Some(identity) => identity,
        None => {
            let identity = Identity::generate(&config);
            identity.write(&Disk::real(), crash_dir)?;
            identity
        }
    };

    let nothing_acked = AckedState::default();
    let acked = acked.unwrap_or(&nothing_acked);
    ensure!(!acked.member || identity.node == NODE, "its number is {}", identity.node);

    let next = {
        let (mut log, mut machine) = recording::open(Disk::real(), crash_dir, false)?;
        ensure!(log.bounds().pristine || identity.node == NODE, "it has a log, but no number");
        recording::load_initial_state(&mut log, &mut machine)
            .await
            .context("the library does not begin")?;

        // The vote and every acknowledged entry must have survived.
        let vote = log.read_vote().await?;
        ensure!(vote >= acked.vote, "its vote went back to {vote:?} from {:?}", acked.vote);
        let bounds = log.bounds();
        let first_index = bounds.purged.map_or(0, |id| id.index + 1);
        for id in &acked.log {
            let is_present = id.index < first_index || log.id_at(id.index) == Some(*id);
            ensure!(is_present, "entry {id} is lost; the log has {bounds:?}");
        }

        // The state machine must reflect exactly a prefix of the committed entries.
        let (applied, _) = machine.applied_state().await?;
        ensure!(
            applied >= bounds.purged,
            "applied up to {applied:?}, purged up to {:?}",
            bounds.purged
        );
        if let Some(applied) = applied {
            let databases = machine.store().read(|state| state.databases.len() as u64);
            let committed_id = committed.get(usize::try_from(applied.index)?).map(|e| e.log_id);
            ensure!(
                committed_id == Some(applied),
                "{applied} is applied, committed is {committed_id:?}"
            );
            ensure!(databases == applied.index, "{databases} databases after {applied}");
        }

        // The recovered log must accept an entry, and keep it across another restart.
        let next = recording::entry(u64::MAX, bounds.last.map_or(0, |id| id.index + 1), "next")?;
        log.save_vote(&stela_meta::raft::types::Vote::new(u64::MAX, 2)).await?;
        log.blocking_append([next.clone()]).await?;
        machine.copy().close();
        next.log_id
    };

    let (log, machine) =
        recording::open(Disk::real(), crash_dir, false).context("the second start")?;
    ensure!(log.bounds().last == Some(next), "what it appended is gone: {:?}", log.bounds());
    machine.copy().close();
    Ok(())
}
