//! A rolling upgrade under load: every server goes from the other version to this one, back, and forward again.
//!
//! In each phase some nameservers and tablets have one version and some the other, and every command that changes
//! tables and every operation runs (with `--rounds 0`, only before and after). If the other version knows fewer format
//! levels, the level is raised only after the second upgrade; then the other version refuses the directories.
//!
//! Pass: nothing lost; no client sees an error after its own retries; no metadata write waits for more than 2 s; the
//! state that every nameserver had when it was stopped is the one that this version computes from the same entries; all
//! commands answer as the reference does.

mod exercise;
pub mod other;
mod states;
mod writes;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use stela_types::code::Code;
use stela_types::level::Level;

use self::states::States;
use self::writes::Writes;
use crate::cluster::{Role, Setup};
use crate::drills::promise::Promise;
use crate::drills::stage::{Scene, Stage};
use crate::drills::{Outcome, Plan};

/// The longest wait of a metadata write. An election takes less.
const BLOCKED: Duration = Duration::from_secs(2);
/// The longest time until the level is raised when nothing holds it back.
const RAISED: Duration = Duration::from_secs(30);

struct Upgrade {
    stage: Stage,
    states: States,
    /// The other version.
    old: PathBuf,
    /// The highest format level that it knows.
    knows: Level,
    /// How often all commands run while every server is replaced.
    rounds: usize,
    exercised: usize,
    commands: usize,
}

/// From `old` to this version, back, and forward again.
pub async fn run(plan: Plan, old: PathBuf) -> Result<Outcome> {
    let setup = Setup { tablets: 4, program: Some(old.clone()), ..Setup::default() };
    let stage = Stage::begin(plan, Scene { setup, ..Scene::default() }).await?;
    let writes = Writes::start(stage.cluster.client().await?);
    let rounds = plan.rounds.unwrap_or(usize::MAX);
    let states = States::default();
    let mut this =
        Upgrade { stage, states, old, knows: Level::FIRST, rounds, exercised: 0, commands: 0 };
    this.exercise("all old").await?;
    this.knows = this.level().await?;
    this.swap(true, true).await?;
    this.swap(false, false).await?;
    this.swap(true, false).await?;
    let raised = this.raise().await?;
    let written = writes.written();
    drop(writes);
    println!(
        "{} metadata writes, the longest pause {:.3?}; {} commands in {} phases; {} states compared",
        written.count, written.longest, this.commands, this.exercised, this.states.compared
    );
    let refused = !raised || this.refused().await?;
    let errors: usize = this.stage.load.tally.lock().errors.values().sum();
    let differing = std::mem::take(&mut this.states.differing);
    let told = this.stage.cluster.said("differs from that of the others");
    let promises = [
        Promise::within("a metadata write waits", written.longest, BLOCKED),
        Promise::new(
            format!("every metadata write succeeds ({:?})", written.errors),
            written.errors.is_empty(),
        ),
        Promise::new(
            format!("no state differs ({differing:?}, {told:?})"),
            differing.is_empty() && told.is_empty(),
        ),
        Promise::new(format!("no error seen by a client ({errors})"), errors == 0),
        Promise::new("the state of every nameserver was compared twice", this.states.compared >= 6),
        Promise::new("the old version refuses directories of a newer format level", refused),
    ];
    this.stage.conclude(&promises).await
}

impl Upgrade {
    /// Replaces every server by the other version, a nameserver and one or two tablets at a time. With `mixed`, all
    /// commands are run after each step, not only at the end. Then the level is held back as soon as a nameserver
    /// supports that.
    async fn swap(&mut self, new: bool, hold: bool) -> Result<()> {
        let nameservers = self.stage.cluster.of(Role::Nameserver);
        let mut tablets = self.stage.cluster.of(Role::Tablet).into_iter();
        let last = nameservers.len() - 1;
        for (step, nameserver) in nameservers.into_iter().enumerate() {
            self.restart(nameserver, new).await?;
            if hold && step == 0 {
                let told = self.stage.client.admin().hold_level(true).await;
                ensure!(
                    told.iter().any(|(_, answer)| answer.is_ok()),
                    "no nameserver holds the level back: {told:?}"
                );
            }
            let now = if step == last { usize::MAX } else { 1 };
            for tablet in tablets.by_ref().take(now) {
                self.restart(tablet, new).await?;
            }
            let way = if new { "new" } else { "old" };
            if step < self.rounds {
                self.exercise(&format!("{} of {} nameservers are {way}", step + 1, last + 1))
                    .await?;
            }
        }
        Ok(())
    }

    async fn restart(&mut self, at: usize, new: bool) -> Result<()> {
        self.stage.load.await_acked(500).await?;
        let begun = Instant::now();
        self.stage.cluster.stop(at)?;
        let server = &mut self.stage.cluster.servers[at];
        server.program = (!new).then(|| self.old.clone());
        let (role, endpoint, dir) = (server.role, server.endpoint.clone(), server.dir.clone());
        if role == Role::Nameserver {
            self.states.compare(&endpoint, &dir)?;
        }
        self.stage.cluster.launch(at)?;
        self.stage.cluster.await_ready(at).await?;
        self.stage.await_whole().await?;
        let version = if new { "new" } else { "old" };
        println!("{role:?} {endpoint} is {version}, after {:.1?}", begun.elapsed());
        Ok(())
    }

    async fn exercise(&mut self, phase: &str) -> Result<()> {
        let begun = Instant::now();
        let database = format!("phase{}", self.exercised);
        let said = exercise::all(&self.stage, &database).await;
        let said = said.with_context(|| format!("while {phase}"))?;
        self.questions(&database).await.with_context(|| format!("while {phase}"))?;
        self.exercised += 1;
        self.commands += said;
        println!("{phase}: {said} commands in {:.1?}", begun.elapsed());
        Ok(())
    }

    /// Aggregates and conditions are refused while an old tablet may belong to the cluster, and answered afterwards.
    async fn questions(&self, database: &str) -> Result<()> {
        let table = self.stage.client.table(database, "rows").await?;
        let counted = table.count("c1").filter("value > 2").await;
        let scanned = table.scan::<serde_json::Value>("c1").filter("value > 2").await;
        let expected = if self.level().await? < Level(3) { Err(Code::LevelTooLow) } else { Ok(1) };
        for found in [counted, scanned.map(|rows| rows.len() as u64)] {
            ensure!(found.clone().map_err(|e| e.code) == expected, "a condition gives {found:?}");
        }
        Ok(())
    }

    /// The format level in force. Nameservers of the first release do not tell it.
    async fn level(&self) -> Result<Level> {
        let mut told = Vec::new();
        for (endpoint, answer) in self.stage.client.admin().show_level().await {
            match answer {
                Ok(answer) => return Ok(Level(answer.level)),
                Err(refusal) if refusal.code == Code::Malformed => return Ok(Level::FIRST),
                Err(refusal) => told.push((endpoint, refusal)),
            }
        }
        anyhow::bail!("no nameserver reports the level: {told:?}")
    }

    /// The level is raised when no nameserver holds it back, and everything works at the new level. `false`: there is no
    /// higher level.
    async fn raise(&mut self) -> Result<bool> {
        ensure!(self.level().await? == self.knows, "the level was not held back");
        self.stage.client.admin().hold_level(false).await;
        if self.knows == Level::KNOWN {
            return Ok(false);
        }
        let begun = Instant::now();
        while self.level().await? < Level::KNOWN {
            ensure!(begun.elapsed() < RAISED, "the level is not raised");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        println!(
            "level {} is in force {:.1?} after it was released",
            Level::KNOWN,
            begun.elapsed()
        );
        self.exercise("the new level is in force").await?;
        Ok(true)
    }

    /// Starts a nameserver and a tablet as the old version again. Each must end with a clear message.
    async fn refused(&mut self) -> Result<bool> {
        let mut refused = true;
        for role in [Role::Nameserver, Role::Tablet] {
            let at = *self.stage.cluster.of(role).last().context("no server")?;
            self.stage.cluster.stop(at)?;
            self.stage.cluster.servers[at].program = Some(self.old.clone());
            self.stage.cluster.launch(at)?;
            let ended = self.stage.cluster.await_end(at, Duration::from_secs(20)).await?;
            let printed = self.stage.cluster.servers[at].printed();
            let why = printed.lines().last().unwrap_or_default();
            println!("{role:?} as the old version: {why}");
            refused &= ended && why.contains(&format!("format {}", Level::KNOWN));
            if !ended {
                self.stage.cluster.kill(at)?;
            }
            self.stage.cluster.servers[at].program = None;
            self.stage.cluster.launch(at)?;
            self.stage.cluster.await_ready(at).await?;
            self.stage.await_whole().await?;
        }
        Ok(refused)
    }
}
