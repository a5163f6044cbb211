//! A tablet restarts from a stale disk image that was taken a few seconds earlier while it was running, as when the
//! snapshot of a virtual machine is restored. In every second round all tablets are killed together, and the one with
//! the stale disk restarts first, so no other tablet can report which entries it lacks.
//!
//! After each round, the drill does the same to the nameservers. One nameserver is down while a database is created.
//! Then the others are killed, and the first restarts together with one that has a stale disk. These two form a
//! majority in which neither knows the database.
//!
//! Pass: no write is lost, no read returns an incorrect result, every database still exists, and every partition
//! becomes fully replicated again without operator action.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use stela_common::fs;

use crate::cluster::Role;
use crate::drills::gaps::Gaps;
use crate::drills::promise::Promise;
use crate::drills::stage::{Stage, StageConfig};
use crate::drills::{Outcome, Plan};

/// The minimum age of the disk image. Losing roughly the last second before a stop cannot be detected
/// (`docs/reference/failover.md#stale-disks`).
const MIN_IMAGE_AGE: Duration = Duration::from_secs(3);
/// How long a server with a stale disk runs without the up-to-date servers. An election takes less than half of this
/// time.
const STALE_RUN_TIME: Duration = Duration::from_secs(5);
/// The time within which tablets learn of a metadata change (`docs/reference/limits.md`).
const METADATA_PROPAGATION_DELAY: Duration = Duration::from_secs(1);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let mut stage = Stage::start(plan, StageConfig::default()).await?;

    let mut recovery_times = Gaps::default();
    let mut rounds = 0;
    while rounds < 2 || plan.should_continue(rounds, stage.elapsed(), 90) {
        rounds += 1;
        let (victim, led) = stage.busiest_tablet().await?;
        let image = stage.cluster.root().join(format!("image-{rounds}"));
        make_image(&stage, victim, &image)?;
        tokio::time::sleep(MIN_IMAGE_AGE).await;
        stage.load.await_acked(1000).await?;

        let together = rounds % 2 == 0;
        let mut others =
            if together { stage.cluster.servers_with_role(Role::Tablet) } else { Vec::new() };
        others.retain(|other| *other != victim);
        // Kill the tablet that will be rolled back first. If it were the last one running, it could acknowledge rows
        // that exist only on the disk that it is about to lose.
        for server in [&victim].into_iter().chain(&others) {
            stage.cluster.kill(*server)?;
        }

        restore_image(&mut stage, victim, image)?;
        stage.cluster.launch(victim)?;
        stage.cluster.await_ready(victim).await?;
        if together {
            tokio::time::sleep(STALE_RUN_TIME).await;
        }

        let restarted_at = Instant::now();
        for server in others {
            stage.cluster.launch(server)?;
        }
        stage.await_fully_replicated().await?;
        let recovery_time = restarted_at.elapsed();

        println!(
            "round {rounds}: {}, which led {} partitions, returned on an older disk{}; \
             fully replicated {recovery_time:.3?} later",
            stage.cluster.servers[victim].endpoint,
            led.len(),
            if together { ", and the others after it" } else { "" }
        );
        recovery_times.add(recovery_time, format!("round {rounds}"));
        roll_back_nameserver(&mut stage, rounds).await?;
    }

    println!("until fully replicated: {recovery_times}");
    let databases = stage.client.admin().show_db().await?.names;
    let surviving = (1..=rounds).filter(|round| databases.contains(&database(*round))).count();
    let promise = format!("{surviving} of {rounds} databases are there");
    stage.conclude(&[Promise::new(promise, surviving == rounds)]).await
}

fn database(round: usize) -> String {
    format!("round{round}")
}

/// Restarts two nameservers that both lack the newest database: one was down when it was created, and the other is
/// rolled back to a stale disk image.
async fn roll_back_nameserver(stage: &mut Stage, round: usize) -> Result<()> {
    let mut nameservers = stage.cluster.servers_with_role(Role::Nameserver);
    let count = nameservers.len();
    nameservers.rotate_left(round % count);
    let rolled_back = nameservers[0];
    let lagging = nameservers[1];
    let up_to_date = nameservers[2];
    let image = stage.cluster.root().join(format!("image-{round}-meta"));
    make_image(stage, rolled_back, &image)?;

    stage.cluster.kill(lagging)?;
    // If the killed nameserver was the leader, give the others time to elect a new one.
    stage.load.await_acked(500).await?;
    stage.client.admin().create_db(&database(round)).await?;
    tokio::time::sleep(METADATA_PROPAGATION_DELAY).await;

    // For a while, the only majority consists of the two nameservers that lack the database.
    stage.cluster.kill(rolled_back)?;
    stage.cluster.kill(up_to_date)?;
    restore_image(stage, rolled_back, image)?;
    stage.cluster.launch(rolled_back)?;
    stage.cluster.launch(lagging)?;
    tokio::time::sleep(STALE_RUN_TIME).await;

    stage.cluster.launch(up_to_date)?;
    for server in [rolled_back, lagging, up_to_date] {
        stage.cluster.await_ready(server).await?;
    }
    stage.await_fully_replicated().await?;
    println!(
        "round {round}: {} returned on an older disk",
        stage.cluster.servers[rolled_back].endpoint
    );
    Ok(())
}

/// Suspends a server and copies its directory, as a virtual machine snapshot would.
fn make_image(stage: &Stage, server: usize, image: &Path) -> Result<()> {
    stage.cluster.pause(server)?;
    let copied = Command::new("cp")
        .args(["-a", "--sparse=always"])
        .args([&stage.cluster.servers[server].dir, image])
        .status();
    stage.cluster.resume(server)?;
    ensure!(copied?.success(), "cannot copy the server's directory to a disk image");
    Ok(())
}

/// Replaces the directory of a stopped server with the image.
fn restore_image(stage: &mut Stage, server: usize, image: PathBuf) -> Result<()> {
    let replaced = std::mem::replace(&mut stage.cluster.servers[server].dir, image);
    Ok(fs::remove_dir_all(replaced)?)
}
