//! `stela openmldb follow` migrates a table from a [stand-in](stela_stand_in) whose history is generated from a seed:
//! restarts, leader changes, lost log tails, slow loading, snapshots, index builds and drops, truncation, and
//! interruptions of the command, in any order. Each round runs one seed, starting at `--seed`.
//!
//! Pass: the command either finishes with exactly the source's rows and indexes, or exits with an error that names the
//! table. An error is allowed only if the source has lost data. After the command exits, the source retains no log for
//! it.

mod source;

use std::path::Path;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use rustix::process::Signal;
use stela::process::Process;
use stela_client::Code;
use stela_common::fs;
use tokio::time::{sleep, timeout};

use self::source::{DB, Event, LOGIN, Source};
use crate::cluster::{Cluster, Setup, stela};
use crate::drills::{Outcome, Plan};

const DEFAULT_SEEDS: usize = 500;
/// The maximum number of clusters that run seeds concurrently. A seed spends most of its time waiting.
const MAX_CLUSTERS: usize = 12;
/// One in this many seeds starts with a backlog, during which the command is killed and the source trims its logs.
const SEEDS_PER_BACKLOG: u64 = 6;
const EXIT_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let seeds = plan.rounds.unwrap_or(DEFAULT_SEEDS);
    let lanes = seeds.div_ceil(2).min(MAX_CLUSTERS);
    let lane = async |lane: usize| {
        let setup = Setup { nameservers: 1, tablets: 1, ..Setup::default() };
        let cluster = Cluster::start(&setup).await?;
        let mut results = Vec::new();
        for seed in (lane..seeds).step_by(lanes).map(|offset| plan.seed + offset as u64) {
            let result = migrate(&cluster, seed).await;

            // The next seed would report an incomplete table that its source does not have.
            let client = cluster.client().await?;
            let name = format!("t{}", table_id(seed));
            if client.table(DB, &name).await.is_ok() {
                client.drop_table(DB, &name).await?;
            }
            results
                .push(result.inspect_err(|error| println!("WRONG: seed {seed}: {error:#}")).ok());
        }
        ensure!(cluster.panics().is_empty(), "panics: {:?}", cluster.panics());
        Ok(results)
    };

    let results = futures::future::try_join_all((0..lanes).map(lane)).await?.concat();
    let count = |result| results.iter().filter(|actual| **actual == result).count();
    println!(
        "{seeds} seeds: {} ended with the source's rows, {} reported a loss, {} were wrong",
        count(Some(true)),
        count(Some(false)),
        count(None)
    );
    Ok(if count(None) == 0 { Outcome::Pass } else { Outcome::Fail })
}

/// Draws a random event. Events that lose data require `may_lose`, which is set for almost half of the seeds.
fn random_event(random: &mut StdRng, may_lose: bool) -> Event {
    let lost = if may_lose && random.random() { random.random_range(1..6) } else { 0 };
    match random.random_range(0..40) {
        0..14 => Event::Write,
        14..22 => Event::Restart(lost),
        22..29 => Event::ChangeLeader(lost),
        29..33 => Event::Snapshot,
        37..39 if may_lose => Event::Truncate,
        39 if may_lose => Event::DropTable,
        _ => Event::ToggleIndex,
    }
}

fn table_id(seed: u64) -> u32 {
    1 + (seed % 1_000_000) as u32
}

/// Runs one seed. Returns whether the table was migrated.
async fn migrate(cluster: &Cluster, seed: u64) -> Result<bool> {
    let mut random = StdRng::seed_from_u64(seed);
    let home = tempfile::tempdir()?;
    let mut source = Source::start(table_id(seed), &mut random).await?;
    let dir = home.path().join("files");
    let password = home.path().join("password");
    fs::write(&password, format!("{}\n", LOGIN.1))?;
    let base = prepare_source(&mut source, &dir, &mut random)?;

    let from = source.nameserver.address().to_owned();
    let command = |extra_args: &[&str]| {
        let mut command = stela()?;
        command.args([
            "openmldb",
            "follow",
            "--from",
            &from,
            "--from-user",
            LOGIN.0,
            "--seek-timeout=10",
        ]);
        command
            .arg("--from-password-file")
            .arg(&password)
            .args(["--nameservers", cluster.nameservers()])
            .args(&base)
            .args(extra_args);
        anyhow::Ok(command)
    };

    let backlog = seed.is_multiple_of(SEEDS_PER_BACKLOG).then(|| source.write_backlog(&mut random));
    let mut follow = Process::new(home.path().join("follow.log"));
    follow.launch(command(&[])?)?;

    let mut launches = 1;
    if let Some(log_ends) = &backlog {
        kill_during_backlog(&mut follow, &source, log_ends).await?;
        source.trim_logs();
        launches += 1;
        follow.launch(command(&[])?)?;
    }

    // A later loss would excuse a failure to resume after the backlog.
    let may_lose = random.random::<bool>() && backlog.is_none();
    let mut events = Vec::new();
    for _ in 0..random.random_range(4..12) {
        // The event occurs either after the command has caught up, or while it is still working.
        let pause =
            Duration::from_millis(if random.random() { 2500 } else { random.random_range(0..300) });
        let _ = timeout(pause, source.caught_up()).await;

        let event = random_event(&mut random, may_lose);
        let interruption = random
            .random_ratio(1, 10)
            .then(|| if random.random_ratio(1, 3) { Signal::KILL } else { Signal::INT });
        let interruption = interruption
            .filter(|_| follow.exit_status().is_none() && is_receiving(&follow, launches));
        if let Some(signal) = interruption {
            interrupt(&mut follow, &source, signal).await?;
        }

        source.apply(event, &mut random);
        events.push((interruption, event));
        if interruption.is_some() {
            launches += 1;
            follow.launch(command(&[])?)?;
        }
    }

    // Two commands that start together would compete for the lease.
    await_lease(&mut follow, launches).await;

    // Until the source has garbage-collected its deleted rows, they can hide truncated rows from the count.
    source.collect_garbage();
    let mut finish = Process::new(home.path().join("finish.log"));
    let has_exited = follow.exit_status().is_some();
    if !has_exited {
        finish.launch(command(&["--finish"])?)?;
    }

    sleep(Duration::from_millis(random.random_range(0..1000))).await;
    source.finish_loading();
    let status = await_exit(&mut follow).await.with_context(|| format!("{events:?}"))?;
    if !has_exited {
        // If the first command had exited before the second one asked it, the second has made the cutover itself.
        let reported = await_exit(&mut finish).await?;
        let has_deferred = !finish.printed().contains("receives the logs of OpenMLDB");
        ensure!(
            !has_deferred || reported == status,
            "follow ended with {status}, but --finish with {reported}"
        );
    }

    let verdict = check_outcome(cluster, &source, status, &follow.printed()).await;
    verdict
        .with_context(|| format!("{events:?}, {status}\n{}{}", follow.printed(), finish.printed()))
}

/// Gives the source its initial history. Returns the arguments that make the command start from the logs alone, from
/// a copy in `dir`, or from snapshots that it fetches to `dir`.
fn prepare_source<'a>(
    source: &mut Source,
    dir: &'a Path,
    random: &mut StdRng,
) -> Result<Vec<&'a Path>> {
    // Give the source a history in which its terms have both risen and fallen.
    for event in
        [Event::Write, Event::ChangeLeader(0), Event::Write, Event::Restart(0), Event::Write]
    {
        source.apply(event, random);
    }

    Ok(match random.random_range(0..3) {
        0 => Vec::new(),
        1 => source.copy(dir).map(|()| vec![dir])?,
        _ => {
            source.apply(Event::Snapshot, random);
            source.is_lossy = false;
            vec![Path::new("--fetch"), dir]
        }
    })
}

/// Ends the command with a signal. If the command handles the signal, it must release the source's logs.
async fn interrupt(follow: &mut Process, source: &Source, signal: Signal) -> Result<()> {
    follow.signal(signal)?;
    let status = await_exit(follow).await?;
    ensure!(
        status.code().is_none() || !source.keeps_logs(),
        "logs are kept after {status}:\n{}",
        follow.tail()
    );
    Ok(())
}

/// Waits until the latest invocation has acquired the lease or exited, for at most [`EXIT_TIMEOUT`].
async fn await_lease(follow: &mut Process, launches: usize) {
    let _ = timeout(EXIT_TIMEOUT, async {
        while follow.exit_status().is_none() && !is_receiving(follow, launches) {
            sleep(POLL_INTERVAL).await;
        }
    })
    .await;
}

/// Kills the command as soon as it has acknowledged a part of the backlog that follows `log_ends`.
async fn kill_during_backlog(
    follow: &mut Process,
    source: &Source,
    log_ends: &[u64],
) -> Result<()> {
    let started = Instant::now();
    while !source.is_acknowledged_beyond(log_ends) {
        let is_working = follow.exit_status().is_none() && started.elapsed() < EXIT_TIMEOUT;
        ensure!(is_working, "the command did not acknowledge the backlog:\n{}", follow.tail());
        sleep(Duration::from_millis(1)).await;
    }

    follow.signal(Signal::KILL)?;
    await_exit(follow).await.map(drop)
}

/// Returns whether each of the `launches` invocations has acquired the lease.
fn is_receiving(follow: &Process, launches: usize) -> bool {
    follow.printed().matches("receives the logs").count() >= launches
}

async fn await_exit(process: &mut Process) -> Result<ExitStatus> {
    let started = Instant::now();
    loop {
        if let Some(status) = process.exit_status() {
            process.release();
            return Ok(status);
        }
        ensure!(started.elapsed() < EXIT_TIMEOUT, "the command did not exit:\n{}", process.tail());
        sleep(POLL_INTERVAL).await;
    }
}

async fn check_outcome(
    cluster: &Cluster,
    source: &Source,
    status: ExitStatus,
    printed: &str,
) -> Result<bool> {
    ensure!(!source.keeps_logs(), "the source still keeps logs for the command");
    if !status.success() {
        ensure!(source.is_lossy, "the command failed, although the source has lost nothing");
        ensure!(
            printed.contains(&format!("{}: ", source.name)),
            "the error does not name the table"
        );
        return Ok(false);
    }

    let table = match cluster.client().await?.table(DB, &source.name).await {
        Err(e)
            if source.is_dropped
                && matches!(e.code, Code::TableNotFound | Code::DatabaseNotFound) =>
        {
            return Ok(true);
        }
        table => table?,
    };

    #[derive(serde::Deserialize)]
    struct Row {
        n: i64,
    }
    let mut stored: Vec<i64> = table.rows::<Row>().map_ok(|row| row.n).try_collect().await?;
    stored.sort_unstable();
    ensure!(
        stored.iter().eq(&source.rows()),
        "the {} stored rows differ from the {} rows of the source",
        stored.len(),
        source.rows().len()
    );

    let indexes = table.schema().live_indexes().count();
    ensure!(indexes == 1 + usize::from(source.has_second_index), "the table has {indexes} indexes");
    Ok(true)
}
