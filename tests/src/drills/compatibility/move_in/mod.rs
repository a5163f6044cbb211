//! A table moves in from a running OpenMLDB ([stand-in](stela_stand_in)), with `stela openmldb follow`.
//!
//! The tablets have deleted their first binlogs, so the command begins with a copy of them. Many rows at once show how fast it
//! is. Then programs write 1,000 rows in a second, and delete some. Meanwhile the partitions get other leaders twice, the command is killed and started again, and
//! the table gets a column and an index. Another command asks the first one to compare the rows, and at the end to finish.
//!
//! Before that, the command is used where it cannot succeed: without the copy, and with a new leader that lacks what the old
//! one had sent. And it gets a table from snapshots that the leaders send.
//!
//! Pass: it says so, and ends; every row that was not deleted is there once, none that was deleted, and nobody sends to the command any more.
//! The writers have to pause for less than a second.

mod source;

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rustix::process::Signal;
use stela::process::Process;
use tokio::time::{sleep, timeout};

use self::source::Source;
use crate::cluster::{Cluster, Setup, stela};
use crate::drills::{Outcome, Plan};

const PER_SECOND: u64 = 1000;
/// The changes before the copy.
const BEFORE: u64 = 3000;
/// The rows that are put at once.
const AT_ONCE: u64 = 10_000;
/// The shortest pause between changes.
const PAUSE: Duration = Duration::from_millis(10);
/// How long the writers may have to wait for the end.
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// What the command says about a table whose rows are right.
const COMPARED: &str = "rows so far: counted and compared";
/// How long the command may take to notice what is wrong.
const NOTICED: Duration = Duration::from_secs(90);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let cluster = Cluster::start(&Setup::default()).await?;
    troubles(&cluster, plan.seed).await?;
    fetched(&cluster, plan.seed).await?;
    let mut source = Source::start("readings", plan.seed).await?;
    let (log, copy) = (cluster.root().join("follow.log"), cluster.root().join("copy"));
    (0..BEFORE).try_for_each(|_| source.change())?;
    source.copy(&copy)?;
    let mut follow = Process::new(log);
    let command = follow_command(&cluster, &source, Some(&copy));
    follow.launch(command()?)?;
    timeout(NOTICED, source.caught_up()).await.context("nobody follows")?;
    let began = Instant::now();
    (0..AT_ONCE).try_for_each(|_| source.put())?;
    timeout(NOTICED, source.caught_up()).await.context("it does not catch up")?;
    println!("it can take {:.0} rows per second", AT_ONCE as f64 / began.elapsed().as_secs_f64());

    let seconds = plan.seconds.unwrap_or(30);
    let (began, mut done, mut compared) = (Instant::now(), 0, None);
    let mut events =
        [1, 2, 3].map(|part| part * seconds * PER_SECOND / 4).into_iter().zip(1..).peekable();
    while done < seconds * PER_SECOND {
        source.change()?;
        done += 1;
        if let Some((_, event)) = events.next_if(|(at, _)| *at == done) {
            println!(
                "after {:.1?}: {}",
                began.elapsed(),
                ["", "other leaders", "kill -9", "other leaders, and a column and an index more"]
                    [event]
            );
            if event == 2 {
                follow.kill().context("follow has ended")?;
                follow.launch(command()?)?;
            } else {
                source.has_note = event == 3;
                source.change_leaders(0);
            }
        }
        if done == seconds * PER_SECOND / 8 {
            let mut compare = tokio::process::Command::from(command()?);
            let compared_now = compare.arg("--compare").kill_on_drop(true).output();
            compared = Some(tokio::spawn(compared_now));
        }
        if done == seconds * PER_SECOND / 2 - 1
            && let Some(compared) = compared.take()
        {
            let output = timeout(NOTICED, compared).await.context("nothing is compared")???;
            let printed = String::from_utf8_lossy(&output.stdout);
            ensure!(output.status.success() && printed.contains(COMPARED), "--compare: {output:?}");
            print!("--compare: {printed}");
        }
        let ahead = Duration::from_millis(done * 1000 / PER_SECOND).saturating_sub(began.elapsed());
        if ahead > PAUSE {
            sleep(ahead).await;
        }
    }

    // As the manual says, the writers stop when the table is compared and not behind.
    let began = Instant::now();
    while !follow
        .printed()
        .rsplit("receives the logs")
        .next()
        .is_some_and(|last| last.contains(COMPARED))
    {
        ensure!(began.elapsed() < NOTICED, "nothing is compared:\n{}", follow.tail());
        source.change()?;
        sleep(PAUSE).await;
    }
    timeout(NOTICED, source.caught_up()).await.context("the changes do not arrive")?;
    (0..PER_SECOND / 100).try_for_each(|_| source.change())?;
    let stopped = Instant::now();
    let mut finish = command()?;
    let output = tokio::task::spawn_blocking(move || finish.arg("--finish").output()).await??;
    let paused = stopped.elapsed();
    println!("finished {paused:.1?} after the writers stopped, with {}", output.status);
    print!("{}{}", follow.printed(), String::from_utf8_lossy(&output.stderr));
    ensure!(cluster.panics().is_empty(), "panics: {:?}", cluster.panics());
    let found = source.compare(&cluster).await?;
    let receivers = source.receivers();
    println!(
        "{} rows, {} missing, {} too many; {receivers} partitions are still sent",
        found.rows, found.missing, found.too_many
    );
    let good = output.status.success() && found.missing + found.too_many == 0 && receivers == 0;
    Ok(if good && (!plan.times || paused < LONGEST_PAUSE) { Outcome::Pass } else { Outcome::Fail })
}

/// Without a copy, the leaders send their snapshots. The command is killed while it gets them.
async fn fetched(cluster: &Cluster, seed: u64) -> Result<()> {
    let mut source = Source::start("levels", seed).await?;
    (0..BEFORE).try_for_each(|_| source.change())?;
    source.trim();
    let (log, dir) = (cluster.root().join("fetched.log"), cluster.root().join("snapshots"));
    let command = follow_command(cluster, &source, None);
    let fetch = || {
        let mut command = command()?;
        command.arg("--fetch").arg(&dir);
        anyhow::Ok(command)
    };
    let mut follow = Process::new(log);
    follow.launch(fetch()?)?;
    let began = Instant::now();
    while source.paused() == 0 {
        ensure!(began.elapsed() < NOTICED, "nothing is fetched:\n{}", follow.tail());
        sleep(Duration::from_millis(1)).await;
    }
    follow.kill().context("follow has ended")?;
    (0..PER_SECOND).try_for_each(|_| source.change())?;
    follow.launch(fetch()?)?;
    timeout(NOTICED, source.caught_up()).await.context("nobody follows after a snapshot")?;
    (0..PER_SECOND).try_for_each(|_| source.change())?;
    let mut finish = fetch()?;
    let output = tokio::task::spawn_blocking(move || finish.arg("--finish").output()).await??;
    print!("{}{}", follow.printed(), String::from_utf8_lossy(&output.stderr));
    let found = source.compare(cluster).await?;
    println!("from snapshots: {found:?}, {} partitions without new ones", source.paused());
    ensure!(
        output.status.success() && found.missing + found.too_many + source.paused() == 0,
        "it ended with {}",
        output.status
    );
    ensure!(std::fs::read_dir(&dir)?.next().is_none(), "snapshots are left in {}", dir.display());
    Ok(())
}

/// Makes the command that follows a cluster.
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

/// What cannot succeed is said, and OpenMLDB need not keep its logs for it.
async fn troubles(cluster: &Cluster, seed: u64) -> Result<()> {
    let mut source = Source::start("alarms", seed).await?;
    let (log, copy) = (cluster.root().join("troubles.log"), cluster.root().join("alarms"));
    (0..PER_SECOND).try_for_each(|_| source.change())?;
    source.copy(&copy)?;
    let mut follow = Process::new(log);
    follow.launch(follow_command(cluster, &source, None)()?)?;
    ended(&mut follow, 1, "name copies of the tablets").await?;

    let command = follow_command(cluster, &source, Some(&copy));
    follow.launch(command()?)?;
    timeout(NOTICED, source.caught_up()).await.context("nobody follows")?;
    follow.signal(Signal::INT)?;
    ended(&mut follow, 130, "interrupted").await?;
    ensure!(source.receivers() == 0, "OpenMLDB keeps its logs after an interruption");

    follow.launch(command()?)?;
    (0..PER_SECOND).try_for_each(|_| source.change())?;
    timeout(NOTICED, source.caught_up()).await.context("nobody follows any more")?;
    follow.kill().context("follow has ended")?;
    let listen = source.receiver().context("a command that was killed is still added")?;
    let mut release = stela()?;
    release.args(["openmldb", "release", "--from", &source.addresses(), "--listen", &listen]);
    let released = tokio::task::spawn_blocking(move || release.status()).await??;
    ensure!(released.success() && source.receivers() == 0, "OpenMLDB keeps its logs: {released}");

    follow.launch(command()?)?;
    timeout(NOTICED, source.caught_up()).await.context("nobody follows after a kill")?;
    cluster.client().await?.drop_table("plant", "alarms").await?;
    (0..PER_SECOND).try_for_each(|_| source.change())?;
    ended(&mut follow, 1, "dropped in Stela").await?;
    ensure!(source.receivers() == 0, "OpenMLDB keeps its logs for a table that is not there");

    follow.launch(command()?)?;
    timeout(NOTICED, source.caught_up()).await.context("nobody follows after a drop")?;
    source.change_leaders(5);
    ended(&mut follow, 1, "does not have them").await?;
    ensure!(source.receivers() == 0, "OpenMLDB keeps its logs for a table that is given up");
    Ok(())
}

/// Waits until the command ends with this status, and has said this.
async fn ended(follow: &mut Process, status: i32, said: &str) -> Result<()> {
    let began = Instant::now();
    let ended = loop {
        match follow.ended() {
            Some(ended) => break ended,
            None => ensure!(began.elapsed() < NOTICED, "it goes on:\n{}", follow.tail()),
        }
        sleep(Duration::from_millis(50)).await;
    };
    follow.release();
    let fits = ended.code() == Some(status) && follow.printed().contains(said);
    ensure!(fits, "it ended with {ended}, and did not say {said:?}:\n{}", follow.tail());
    println!("it said in time: {said:?}");
    Ok(())
}
