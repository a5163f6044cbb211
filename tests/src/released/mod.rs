//! Checks that this version opens the data of every release, and keeps the interface of the last one
//! (`docs/internals/compatibility.md`).
//!
//! The drill starts a small cluster from the data directories of each release, once after a clean shutdown and once
//! after a kill.
//! * `level` describes the format levels, and `stored` writes, lists and changes the data of each.
//! * `make` records the directories, and `pack` stores them in archives.
//! * `files` restores the backups and imports the exported rows of a release into a new cluster.
//!   `shared_runs` adds two backups that share runs.
//! * `standby_pair` records and starts a primary with its standby, and `snapshots` counts the runs in a recording.
//! * `programs` has the frozen Rust programs of the last release.
//! * `commands` and `http` capture command output and HTTP responses, which `sessions` compares with the last release's.
//! * `wire` checks the protobuf messages, and needs no cluster.
//!
//! The drill passes if all files are readable, the listing of the data matches the one that the release recorded, the
//! cluster accepts further writes, and the frozen programs and sessions have their results.

mod commands;
mod files;
pub mod http;
mod level;
mod make;
mod pack;
mod programs;
mod sessions;
mod shared_runs;
mod snapshots;
mod standby_pair;
mod stored;
#[cfg(test)]
mod wire;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures::future::join_all;
use stela_client::Client;
use stela_common::fs;
use stela_golden as golden;
use tokio::sync::Semaphore;

use self::commands::Runner;
use self::level::{Level, levels};
use crate::check::Outcome;
use crate::cluster::{Cluster, Role, Setup};
use crate::wait::until_ok;
use crate::workload::await_fully_replicated;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The ways in which the servers were shut down before their directories were archived.
const SHUTDOWN_MODES: [&str; 2] = ["killed", "stopped"];
/// The index of the tablet whose address has changed, in the clusters of level 2 and later.
const MOVED_TABLET: usize = 2;

/// Limits the concurrent checks. Each has a cluster, and all of them together would starve each other and other tests.
static CHECK_SLOTS: Semaphore = Semaphore::const_new(3);

fn archive_path(level: Level, shutdown: &str) -> PathBuf {
    golden::path(&format!("{}/data-{shutdown}.tar.gz", level.name()))
}

fn listing_path(level: Level) -> PathBuf {
    golden::path(&format!("{}/data.txt", level.name()))
}

/// Checks the data of all released levels, with the levels running concurrently. Missing recordings are created if
/// `STELA_GOLDEN=write` is set.
///
/// # Errors
/// Fails if a level has no recorded data, or if recording it fails.
pub async fn run() -> Result<Outcome> {
    for level in levels().into_iter().filter(|level| !fs::exists(listing_path(*level))) {
        let name = level.name();
        ensure!(golden::is_recording(), "{name} has no data: tests/released/freeze records it");
        Box::pin(make::record_level(level)).await?;
    }
    let directories = levels().into_iter().map(async |level| {
        let mut outcome = Outcome::Pass;
        for shutdown in SHUTDOWN_MODES {
            outcome = outcome.max(
                run_check(level.name(), shutdown, check_data_directories(level, shutdown)).await,
            );
        }
        outcome
    });
    // Level 1 had no backups.
    let with_files = levels().into_iter().filter(|level| *level >= Level(2));
    let files =
        with_files.map(|level| run_check(level.name(), "files", files::restore_and_import(level)));
    let with_standbys = levels().into_iter().filter(|level| *level >= Level(4));
    let pairs = with_standbys
        .map(|level| run_check(level.name(), "standby", Box::pin(standby_pair::check(level))));
    let interface = run_check("interface".into(), "new cluster", Box::pin(check_new_cluster()));

    let (interface, directories, files, pairs) =
        futures::join!(interface, join_all(directories), join_all(files), join_all(pairs));
    Ok(directories.into_iter().chain(files).chain(pairs).fold(interface, Outcome::max))
}

/// Runs one check once a slot is free, and prints its result.
async fn run_check(
    name: String,
    label: &str,
    check: impl Future<Output = Result<usize>>,
) -> Outcome {
    let _slot = CHECK_SLOTS.acquire().await;
    let started = Instant::now();
    match check.await {
        Ok(facts) => {
            println!("{name}, {label}: {facts} facts in {:.1?}", started.elapsed());
            Outcome::Pass
        }
        Err(e) => {
            println!("{name}, {label}: {e:#}");
            Outcome::Fail
        }
    }
}

/// Starts a cluster from the archived directories, and checks that all data is present and usable. Returns the number
/// of verified facts.
async fn check_data_directories(level: Level, shutdown: &str) -> Result<usize> {
    let mut cluster = level.cluster(2)?;
    if level >= Level(2) {
        cluster.change_address(MOVED_TABLET)?;
    }
    Level::await_free_endpoints(&cluster).await?;
    pack::unpack(&archive_path(level, shutdown), cluster.root())?;
    if level >= Level(4) {
        let found = snapshots::survey(&cluster)?;
        ensure!(found.dead_rows > 0, "the directories have no run with dead rows: {found:?}");
    }
    let token = if level >= Level(2) { Some(level.recorded_value("token")?) } else { None };
    let nameservers = cluster.nameservers().to_owned();
    let stela = Runner { nameservers, token, dir: cluster.root().to_owned() };
    for at in cluster.servers_with_role(Role::Tablet) {
        // `stela inspect` must find no problem in the directory.
        stela.succeed(&format!("inspect {}", cluster.servers[at].dir.display())).await?;
    }
    cluster.launch_all().await?;
    let client = level.connect(cluster.nameservers()).await?;
    await_fully_replicated(&client, WAIT_TIMEOUT).await?;
    let listing = fs::read_to_string(listing_path(level))?;
    // The listing assumes that no leader changes while it is made. The log shows whether one did.
    let log = || format!("the log of the nameserver ends with:\n{}\n", cluster.servers[0].tail());
    ensure_same_facts(&listing, &stored::read(level, &client).await.with_context(log)?)?;
    if level.is_newest() && shutdown == "stopped" {
        compare_outputs(&cluster, &client, &stela).await?;
    }
    stored::change(level, &client, &cluster.servers[1].endpoint).await?;
    ensure!(cluster.panics().is_empty(), "a server panicked: {:?}", cluster.panics());
    Ok(listing.lines().count())
}

/// Runs the HTTP calls, the SQL statements and the frozen programs on a new cluster. Returns the number of compared
/// lines.
async fn check_new_cluster() -> Result<usize> {
    let cluster = Cluster::start(&Setup { nameservers: 1, tablets: 1, ..Setup::default() }).await?;
    let nameservers = cluster.nameservers().to_owned();
    let stela = Runner { nameservers, token: None, dir: cluster.root().to_owned() };

    let calls = http::session(&cluster.servers[1].endpoint).await?;
    sessions::compare("http", &calls)?;
    let statements = stela.sql_session().await?;
    sessions::compare("sql", &statements)?;
    programs::run(cluster.nameservers()).await?;

    ensure!(cluster.panics().is_empty(), "a server panicked: {:?}", cluster.panics());
    Ok(calls.lines().count() + statements.lines().count())
}

/// Compares the command output, JSON fields and metrics of the newest recorded cluster with those of the last release.
async fn compare_outputs(cluster: &Cluster, client: &Client, stela: &Runner) -> Result<()> {
    programs::log_in(cluster.nameservers(), stored::level_2::ADMIN).await?;
    http::check_metrics(cluster, stela.token.clone()).await?;

    let health = http::health(cluster).await?;
    let fields = stela.json_fields_session(&cluster.servers[1].endpoint).await?;
    sessions::compare("json", &(health + &fields))?;

    await_resource_reports(client).await?;
    let mut session = stela.session(commands::COMMANDS).await?;
    session += &stela.json_lines_session(commands::VARYING_COMMANDS).await?;
    sessions::compare("stela", &session)
}

/// Waits until every tablet has reported its capacity. Until then, some cells of the placement are empty.
async fn await_resource_reports(client: &Client) -> Result<()> {
    until_ok("every tablet has reported its resources", WAIT_TIMEOUT, async || {
        let tablets = client.admin().show_placement().await?.tablets;
        ensure!(tablets.iter().all(|tablet| tablet.resources.is_some()), "{tablets:?}");
        Ok(())
    })
    .await
}

/// Checks that both listings have the same facts. Only operations that ran after the recording may be new.
fn ensure_same_facts(expected: &str, found: &str) -> Result<()> {
    let (expected, found): (Vec<&str>, Vec<&str>) =
        (expected.lines().collect(), found.lines().collect());
    let missing: Vec<&&str> = expected.iter().filter(|line| !found.contains(line)).collect();
    let unexpected =
        found.iter().filter(|line| !line.starts_with("op ") && !expected.contains(line));
    let unexpected: Vec<&&str> = unexpected.collect();
    ensure!(
        missing.is_empty() && unexpected.is_empty(),
        "missing facts: {missing:#?}\nunexpected facts: {unexpected:#?}"
    );
    Ok(())
}
