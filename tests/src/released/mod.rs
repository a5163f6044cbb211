//! This version opens what released versions stored, and answers what they answered (`docs/compatibility.md`).
//!
//! The directories of a small cluster, once stopped cleanly and once killed, are opened with all their data: `level` has
//! the levels, `level_N` the programs that wrote the data and read it again, `pack` the directories in
//! archives, `make` makes them. `files`: backups and exported rows, which a new cluster takes. `commands` and `http`: what
//! is printed and answered, compared in `sessions`. Without a cluster: `wire`, the messages.
//!
//! Pass: all files can be read, the listing is the one that the release made, and the programs that were written for it
//! run.

mod commands;
mod files;
pub mod http;
mod level;
#[expect(deprecated, reason = "it is written against the first release")]
mod level_1;
mod level_2;
mod level_3;
mod make;
mod pack;
mod sessions;
#[cfg(test)]
mod wire;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures::future::join_all;
use stela_common::fs;
use stela_golden as golden;

use self::commands::Runner;
use self::level::{Level, levels};
use crate::check::Outcome;
use crate::cluster::{Cluster, Role};
use crate::workload::await_whole;

const LIMIT: Duration = Duration::from_secs(60);
/// How the servers had ended.
const ENDS: [&str; 2] = ["killed", "stopped"];
/// The position of the tablet that has moved, from level 2 on.
const MOVED: usize = 2;

fn archive(level: Level, end: &str) -> PathBuf {
    golden::path(&format!("{}/data-{end}.tar.gz", level.name()))
}

fn listing(level: Level) -> PathBuf {
    golden::path(&format!("{}/data.txt", level.name()))
}

/// Opens all of them, those of different levels at the same time. Missing ones are created on request.
///
/// # Errors
/// The harness failed.
pub async fn run() -> Result<Outcome> {
    for level in levels().into_iter().filter(|level| !fs::exists(listing(*level))) {
        let name = level.name();
        ensure!(golden::writes(), "{name} has no data: tests/released/freeze records it");
        Box::pin(make::make(level)).await?;
    }
    let directories = levels().into_iter().map(async |level| {
        let mut outcome = Outcome::Pass;
        for end in ENDS {
            outcome = outcome.max(verdict(level, end, open(level, end)).await);
        }
        outcome
    });
    // Level 1 had no backups.
    let with_files = levels().into_iter().filter(|level| *level >= Level(2));
    let files = with_files.map(|level| verdict(level, "files", files::open(level)));
    let (directories, files) = futures::join!(join_all(directories), join_all(files));
    Ok(directories.into_iter().chain(files).fold(Outcome::Pass, Outcome::max))
}

/// Prints how a part went.
async fn verdict(level: Level, what: &str, part: impl Future<Output = Result<usize>>) -> Outcome {
    let (name, began) = (level.name(), Instant::now());
    match part.await {
        Ok(facts) => {
            println!("{name}, {what}: {facts} facts in {:.1?}", began.elapsed());
            Outcome::Pass
        }
        Err(e) => {
            println!("{name}, {what}: {e:#}");
            Outcome::Fail
        }
    }
}

/// Everything is there, and can be used as then; tells how many facts that are.
async fn open(level: Level, end: &str) -> Result<usize> {
    let mut cluster = level.cluster(2)?;
    if level >= Level(2) {
        cluster.move_away(MOVED)?;
    }
    Level::await_place(&cluster).await?;
    pack::unpack(&archive(level, end), cluster.root())?;
    let token = if level >= Level(2) { Some(level.known("token")?) } else { None };
    let nameservers = cluster.nameservers().to_owned();
    let stela = Runner { nameservers, token, dir: cluster.root().to_owned() };
    for at in cluster.of(Role::Tablet) {
        // It finds nothing wrong.
        stela.succeed(&format!("inspect {}", cluster.servers[at].dir.display())).await?;
    }
    cluster.launch_all().await?;
    let client = level.connect(cluster.nameservers()).await?;
    await_whole(&client, LIMIT).await?;
    let listing = fs::read_to_string(listing(level))?;
    // The released programs assume that no leader changes while they run. The log shows whether one did.
    let log = || format!("the log of the nameserver ends with:\n{}\n", cluster.servers[0].tail());
    same(&listing, &level.read(&client).await.with_context(log)?)?;
    if end == "stopped" {
        answers(level, &cluster, &stela).await?;
    }
    level.use_again(&client, &cluster.servers[1].endpoint).await?;
    ensure!(cluster.panics().is_empty(), "a server panicked: {:?}", cluster.panics());
    Ok(listing.lines().count())
}

/// What commands and metrics say about the cluster.
async fn answers(level: Level, cluster: &Cluster, stela: &Runner) -> Result<()> {
    let name = &level.name();
    if level == Level(1) {
        return sessions::compare(name, "stela", &stela.session(commands::FIRST).await?);
    }
    http::metrics(name, cluster, stela.token.clone()).await?;
    let health = http::health(cluster).await?;
    let fields = stela.fields(&cluster.servers[1].endpoint).await?;
    sessions::compare(name, "json", &(health + &fields))?;
    let mut session = stela.session(commands::SECOND).await?;
    if level >= Level(3) {
        session += &stela.session(commands::THIRD).await?;
    }
    sessions::compare(name, "stela", &session)
}

/// Every fact is there, and no other but operations that came since.
fn same(want: &str, found: &str) -> Result<()> {
    let (want, found): (Vec<&str>, Vec<&str>) = (want.lines().collect(), found.lines().collect());
    let missing: Vec<&&str> = want.iter().filter(|line| !found.contains(line)).collect();
    let more = found.iter().filter(|line| !line.starts_with("op ") && !want.contains(line));
    let more: Vec<&&str> = more.collect();
    ensure!(missing.is_empty() && more.is_empty(), "it lacks {missing:#?}\nand has {more:#?}");
    Ok(())
}
