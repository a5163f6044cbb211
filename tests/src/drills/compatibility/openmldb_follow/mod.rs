//! Migrates a table from a running OpenMLDB ([stand-in](stela_stand_in)) with `stela openmldb follow`.
//!
//! The source tablets have deleted their oldest binlogs, so the command starts from a copy of their data directories. A
//! burst of rows measures its throughput. Applications then make 1,000 changes per second, some of them deletes.
//! Meanwhile the partition leaders change twice, the command is killed and restarted, and the table gains a column and
//! an index. A second invocation asks the running command to compare the rows (`--compare`), and finally to finish
//! (`--finish`).
//!
//! Before that, the drill runs the command in cases where it must fail, such as without the copy, or with a new leader
//! that lacks entries which the old leader had sent. It also migrates a table from snapshots that the leaders send.
//!
//! Pass: in the failure cases, the command reports the cause and exits. After a migration, every row that was not
//! deleted exists exactly once, no deleted row exists, and the source no longer replicates to the command. The writers
//! must pause for less than a second.

mod source;

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rustix::process::Signal;
use stela::process::Process;
use tokio::time::{sleep, timeout};

use self::source::Source;
use crate::cluster::{Cluster, stela};
use crate::drills::{Outcome, Plan};

const CHANGES_PER_SECOND: u64 = 1000;
/// The number of changes that are made before the copy or snapshot is taken.
const INITIAL_CHANGES: u64 = 3000;
/// The number of rows in the burst that measures throughput.
const BURST_ROWS: u64 = 10_000;
/// The shortest sleep between changes.
const MIN_SLEEP: Duration = Duration::from_millis(10);
/// The maximum time that the writers may have to wait for the cutover.
const MAX_CUTOVER_PAUSE: Duration = Duration::from_secs(1);
/// The text that the command prints for a table whose rows match the source.
const COMPARED_MESSAGE: &str = "rows so far: counted and compared";
/// The maximum time for the command to catch up or to detect a problem.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(90);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let cluster = Cluster::start(&plan.measuring_setup()).await?;
    check_failure_cases(&cluster, plan.seed).await?;
    migrate_from_snapshots(&cluster, plan.seed).await?;

    let mut source = Source::start("readings", plan.seed).await?;
    let log = cluster.root().join("follow.log");
    let copy = cluster.root().join("copy");
    (0..INITIAL_CHANGES).try_for_each(|_| source.change())?;
    source.copy(&copy)?;

    let mut follow = Process::new(log);
    let command = follow_command(&cluster, &source, Some(&copy));
    follow.launch(command()?)?;
    timeout(PROGRESS_TIMEOUT, source.caught_up())
        .await
        .context("follow did not start replicating")?;
    measure_throughput(&mut source).await?;

    let seconds = plan.seconds.unwrap_or(30);
    change_under_faults(&mut source, &mut follow, &command, seconds).await?;

    // As the manual instructs, the writers stop once the table has been compared and has no replication lag.
    await_comparison(&mut source, &follow).await?;
    timeout(PROGRESS_TIMEOUT, source.caught_up()).await.context("follow did not catch up")?;
    (0..CHANGES_PER_SECOND / 100).try_for_each(|_| source.change())?;

    let stopped = Instant::now();
    let mut finish = command()?;
    let output = tokio::task::spawn_blocking(move || finish.arg("--finish").output()).await??;
    let paused = stopped.elapsed();
    println!("finished {paused:.1?} after the writers stopped, with {}", output.status);
    print!("{}{}", follow.printed(), String::from_utf8_lossy(&output.stderr));
    ensure!(cluster.panics().is_empty(), "panics: {:?}", cluster.panics());

    let comparison = source.compare(&cluster).await?;
    let receivers = source.replicated_partitions();
    println!(
        "{} rows, {} missing, {} unexpected; {receivers} partitions are still replicated",
        comparison.rows, comparison.missing, comparison.too_many
    );

    let passed =
        output.status.success() && comparison.missing + comparison.too_many == 0 && receivers == 0;
    Ok(if passed && (!plan.enforce_time_limits || paused < MAX_CUTOVER_PAUSE) {
        Outcome::Pass
    } else {
        Outcome::Fail
    })
}

/// Writes a burst of rows, and prints the rate at which the command migrates them.
async fn measure_throughput(source: &mut Source) -> Result<()> {
    let started = Instant::now();
    (0..BURST_ROWS).try_for_each(|_| source.put())?;
    timeout(PROGRESS_TIMEOUT, source.caught_up()).await.context("follow did not catch up")?;
    println!(
        "throughput: {:.0} rows per second",
        BURST_ROWS as f64 / started.elapsed().as_secs_f64()
    );
    Ok(())
}

/// Changes the source at a steady rate, and injects a fault after each of the first three quarters of the changes.
async fn change_under_faults(
    source: &mut Source,
    follow: &mut Process,
    command: impl Fn() -> Result<Command>,
    seconds: u64,
) -> Result<()> {
    let started = Instant::now();
    let mut changes = 0;
    let mut compared = None;
    let mut events = [1, 2, 3]
        .map(|part| part * seconds * CHANGES_PER_SECOND / 4)
        .into_iter()
        .zip(1..)
        .peekable();

    while changes < seconds * CHANGES_PER_SECOND {
        source.change()?;
        changes += 1;
        if let Some((_, event)) = events.next_if(|(due, _)| *due == changes) {
            println!(
                "after {:.1?}: {}",
                started.elapsed(),
                ["", "leader change", "kill -9", "leader change, new column and new index"][event]
            );
            if event == 2 {
                follow.kill().context("follow has already exited")?;
                follow.launch(command()?)?;
            } else {
                source.has_note = event == 3;
                source.change_leaders(0);
            }
        }

        // The comparison runs during the changes, and must end before the command is killed.
        if changes == seconds * CHANGES_PER_SECOND / 8 {
            let mut compare = tokio::process::Command::from(command()?);
            let compared_now = compare.arg("--compare").kill_on_drop(true).output();
            compared = Some(tokio::spawn(compared_now));
        }
        if changes == seconds * CHANGES_PER_SECOND / 2 - 1
            && let Some(compared) = compared.take()
        {
            let output =
                timeout(PROGRESS_TIMEOUT, compared).await.context("--compare timed out")???;
            let printed = String::from_utf8_lossy(&output.stdout);
            ensure!(
                output.status.success() && printed.contains(COMPARED_MESSAGE),
                "--compare: {output:?}"
            );
            print!("--compare: {printed}");
        }

        let ahead = Duration::from_millis(changes * 1000 / CHANGES_PER_SECOND)
            .saturating_sub(started.elapsed());
        if ahead > MIN_SLEEP {
            sleep(ahead).await;
        }
    }
    Ok(())
}

/// Keeps changing the source until the latest invocation of the command has compared the table.
async fn await_comparison(source: &mut Source, follow: &Process) -> Result<()> {
    let started = Instant::now();
    while !follow
        .printed()
        .rsplit("receives the logs")
        .next()
        .is_some_and(|last| last.contains(COMPARED_MESSAGE))
    {
        ensure!(
            started.elapsed() < PROGRESS_TIMEOUT,
            "no comparison was reported:\n{}",
            follow.tail()
        );
        source.change()?;
        sleep(MIN_SLEEP).await;
    }
    Ok(())
}

/// Migrates a table without a copy, from snapshots that the leaders send. The command is killed and restarted during
/// the transfer.
async fn migrate_from_snapshots(cluster: &Cluster, seed: u64) -> Result<()> {
    let mut source = Source::start("levels", seed).await?;
    (0..INITIAL_CHANGES).try_for_each(|_| source.change())?;
    source.trim();

    let log = cluster.root().join("fetched.log");
    let dir = cluster.root().join("snapshots");
    let command = follow_command(cluster, &source, None);
    let fetch = || {
        let mut command = command()?;
        command.arg("--fetch").arg(&dir);
        anyhow::Ok(command)
    };
    let mut follow = Process::new(log);
    follow.launch(fetch()?)?;

    // A leader pauses its snapshots while it sends one, which shows that the transfer has begun.
    let started = Instant::now();
    while source.paused_partitions() == 0 {
        ensure!(
            started.elapsed() < PROGRESS_TIMEOUT,
            "no snapshot was fetched:\n{}",
            follow.tail()
        );
        sleep(Duration::from_millis(1)).await;
    }
    follow.kill().context("follow has already exited")?;

    (0..CHANGES_PER_SECOND).try_for_each(|_| source.change())?;
    follow.launch(fetch()?)?;
    timeout(PROGRESS_TIMEOUT, source.caught_up())
        .await
        .context("follow did not catch up after a snapshot")?;
    (0..CHANGES_PER_SECOND).try_for_each(|_| source.change())?;

    let mut finish = fetch()?;
    let output = tokio::task::spawn_blocking(move || finish.arg("--finish").output()).await??;
    print!("{}{}", follow.printed(), String::from_utf8_lossy(&output.stderr));

    let comparison = source.compare(cluster).await?;
    println!(
        "from snapshots: {comparison:?}, {} partitions with snapshots paused",
        source.paused_partitions()
    );
    ensure!(
        output.status.success()
            && comparison.missing + comparison.too_many + source.paused_partitions() == 0,
        "the migration failed; --finish exited with {}",
        output.status
    );
    ensure!(std::fs::read_dir(&dir)?.next().is_none(), "snapshots are left in {}", dir.display());
    Ok(())
}

/// Returns a closure that builds the `stela openmldb follow` command for `source`.
fn follow_command<'a>(
    cluster: &'a Cluster,
    source: &Source,
    copy: Option<&'a Path>,
) -> impl Fn() -> Result<Command> + use<'a> {
    let from = source.addresses();
    move || {
        let mut command = stela()?;
        command.args(["openmldb", "follow", "--from", &from]);
        command.args(["--nameservers", cluster.nameservers()]).args(copy);
        Ok(command)
    }
}

/// Checks that the command reports each case in which it cannot succeed, and that OpenMLDB does not have to retain its
/// binlogs afterwards.
async fn check_failure_cases(cluster: &Cluster, seed: u64) -> Result<()> {
    let mut source = Source::start("alarms", seed).await?;
    let log = cluster.root().join("troubles.log");
    let copy = cluster.root().join("alarms");
    (0..CHANGES_PER_SECOND).try_for_each(|_| source.change())?;
    source.copy(&copy)?;

    let mut follow = Process::new(log);
    follow.launch(follow_command(cluster, &source, None)()?)?;
    expect_exit(&mut follow, 1, "name copies of the tablets").await?;

    let command = follow_command(cluster, &source, Some(&copy));
    follow.launch(command()?)?;
    timeout(PROGRESS_TIMEOUT, source.caught_up())
        .await
        .context("follow did not start replicating")?;
    follow.signal(Signal::INT)?;
    expect_exit(&mut follow, 130, "interrupted").await?;
    ensure!(source.replicated_partitions() == 0, "OpenMLDB keeps its logs after an interruption");

    // A killed command cannot deregister itself, so `release` has to.
    follow.launch(command()?)?;
    (0..CHANGES_PER_SECOND).try_for_each(|_| source.change())?;
    timeout(PROGRESS_TIMEOUT, source.caught_up()).await.context("follow did not resume")?;
    follow.kill().context("follow has already exited")?;
    let listen = source.receiver().context("a killed command must remain registered")?;
    let mut release = stela()?;
    release.args(["openmldb", "release", "--from", &source.addresses(), "--listen", &listen]);
    let released = tokio::task::spawn_blocking(move || release.status()).await??;
    ensure!(
        released.success() && source.replicated_partitions() == 0,
        "OpenMLDB keeps its logs: {released}"
    );

    follow.launch(command()?)?;
    timeout(PROGRESS_TIMEOUT, source.caught_up())
        .await
        .context("follow did not resume after a kill")?;
    cluster.client().await?.drop_table("plant", "alarms").await?;
    (0..CHANGES_PER_SECOND).try_for_each(|_| source.change())?;
    expect_exit(&mut follow, 1, "dropped in Stela").await?;
    ensure!(source.replicated_partitions() == 0, "OpenMLDB keeps its logs for a dropped table");

    // The new leaders lack entries that the command has already received.
    follow.launch(command()?)?;
    timeout(PROGRESS_TIMEOUT, source.caught_up())
        .await
        .context("follow did not resume after a drop")?;
    source.change_leaders(5);
    expect_exit(&mut follow, 1, "does not have them").await?;
    ensure!(source.replicated_partitions() == 0, "OpenMLDB keeps its logs for an abandoned table");

    // Later runs would report the incomplete table, which their source does not have.
    cluster.client().await?.drop_table("plant", "alarms").await?;
    Ok(())
}

/// Waits for the command to exit, and checks its exit status and that its output contains `message`.
async fn expect_exit(follow: &mut Process, status: i32, message: &str) -> Result<()> {
    let started = Instant::now();
    let ended = loop {
        match follow.exit_status() {
            Some(ended) => break ended,
            None => ensure!(
                started.elapsed() < PROGRESS_TIMEOUT,
                "follow did not exit:\n{}",
                follow.tail()
            ),
        }
        sleep(Duration::from_millis(50)).await;
    };
    follow.release();

    let is_expected = ended.code() == Some(status) && follow.printed().contains(message);
    ensure!(
        is_expected,
        "follow exited with {ended}; expected status {status} and {message:?}:\n{}",
        follow.tail()
    );
    println!("follow reported in time: {message:?}");
    Ok(())
}
