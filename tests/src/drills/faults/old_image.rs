//! A tablet returns on an image of its disk that was made some seconds earlier, while it was running, as when the snapshot
//! of a virtual machine is restored. In every second round all tablets are killed at once, and the one on the old disk
//! returns alone at first: nobody else can say what it lacks.
//!
//! After each round, the same happens to the nameservers. One is down while a database is created. Then all are killed,
//! and that one returns together with one on an older image. Both lack the database, and are a majority.
//!
//! Pass: nothing lost, nothing wrong is read, every database is there, and every partition is fully replicated again
//! without a command.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use stela_common::fs;

use crate::cluster::Role;
use crate::drills::gaps::Gaps;
use crate::drills::promise::Promise;
use crate::drills::stage::{Scene, Stage};
use crate::drills::{Outcome, Plan};

/// How old the image is at least. The last second or so before a stop is not covered (`docs/limits.md`).
const AGE: Duration = Duration::from_secs(3);
/// How long a server on an old disk runs without the others. An election takes less than half of that.
const ALONE: Duration = Duration::from_secs(5);
/// Tablets know of a change in the metadata by then (`docs/limits.md`).
const TOLD: Duration = Duration::from_secs(1);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let mut stage = Stage::begin(plan, Scene::default()).await?;
    let (mut wholes, mut rounds) = (Gaps::default(), 0);
    while rounds < 2 || plan.goes_on(rounds, stage.elapsed(), 90) {
        rounds += 1;
        let (at, led) = stage.busiest().await?;
        let image = stage.cluster.root().join(format!("image-{rounds}"));
        make_image(&stage, at, &image)?;
        tokio::time::sleep(AGE).await;
        stage.load.await_acked(1000).await?;
        let together = rounds % 2 == 0;
        let mut others = if together { stage.cluster.of(Role::Tablet) } else { Vec::new() };
        others.retain(|other| *other != at);
        // That one first: if it was left alone, it could acknowledge rows that only its lost disk has.
        for server in [&at].into_iter().chain(&others) {
            stage.cluster.kill(*server)?;
        }
        exchange(&mut stage, at, image)?;
        stage.cluster.launch(at)?;
        stage.cluster.await_ready(at).await?;
        if together {
            tokio::time::sleep(ALONE).await;
        }
        let complete = Instant::now();
        for server in others {
            stage.cluster.launch(server)?;
        }
        stage.await_whole().await?;
        let whole = complete.elapsed();
        println!(
            "round {rounds}: {}, which led {} partitions, returned on an older disk{}; fully replicated {whole:.3?} later",
            stage.cluster.servers[at].endpoint,
            led.len(),
            if together { ", and the others after it" } else { "" }
        );
        wholes.add(whole, format!("round {rounds}"));
        nameservers(&mut stage, rounds).await?;
    }
    println!("until fully replicated: {wholes}");
    let databases = stage.client.admin().show_db().await?.names;
    let there = (1..=rounds).filter(|round| databases.contains(&database(*round))).count();
    let promise = format!("{there} of {rounds} databases are there");
    stage.conclude(&[Promise::new(promise, there == rounds)]).await
}

fn database(round: usize) -> String {
    format!("round{round}")
}

/// Two nameservers return that lack the last database: one was down, the other one is on an older image.
async fn nameservers(stage: &mut Stage, round: usize) -> Result<()> {
    let mut all = stage.cluster.of(Role::Nameserver);
    let count = all.len();
    all.rotate_left(round % count);
    let (old, behind, whole) = (all[0], all[1], all[2]);
    let image = stage.cluster.root().join(format!("image-{round}-meta"));
    make_image(stage, old, &image)?;
    stage.cluster.kill(behind)?;
    // The others elect a leader first, if that one led.
    stage.load.await_acked(500).await?;
    stage.client.admin().create_db(&database(round)).await?;
    tokio::time::sleep(TOLD).await;
    stage.cluster.kill(old)?;
    stage.cluster.kill(whole)?;
    exchange(stage, old, image)?;
    stage.cluster.launch(old)?;
    stage.cluster.launch(behind)?;
    tokio::time::sleep(ALONE).await;
    stage.cluster.launch(whole)?;
    for at in [old, behind, whole] {
        stage.cluster.await_ready(at).await?;
    }
    stage.await_whole().await?;
    println!("round {round}: {} returned on an older disk", stage.cluster.servers[old].endpoint);
    Ok(())
}

/// Copies the disk of a server that is suspended meanwhile, as a snapshot of its machine would.
fn make_image(stage: &Stage, at: usize, image: &Path) -> Result<()> {
    stage.cluster.pause(at)?;
    let copied = Command::new("cp")
        .args(["-a", "--sparse=always"])
        .args([&stage.cluster.servers[at].dir, image])
        .status();
    stage.cluster.resume(at)?;
    ensure!(copied?.success(), "the image cannot be made");
    Ok(())
}

/// Puts the image in place of the disk of a server that is down.
fn exchange(stage: &mut Stage, at: usize, image: PathBuf) -> Result<()> {
    let now = std::mem::replace(&mut stage.cluster.servers[at].dir, image);
    Ok(fs::remove_dir_all(now)?)
}
