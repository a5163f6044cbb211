//! A rolling upgrade under load: every server is upgraded from an older version to this one, rolled back, and upgraded
//! again.
//!
//! The nameservers and tablets run a mix of both versions. After each step, the drill runs every command that changes
//! tables and every operation (with `--rounds 0`, only before and after the upgrades). If the old version supports
//! fewer format levels, the level is raised only after the second upgrade. The old version must then reject the data
//! directories. Servers get a `--zone` with their first upgrade, and keep it. The partitions are flushed before each
//! change of version, so that each version reads the other's runs.
//!
//! Pass: no data is lost, no client sees an error after its own retries, and no metadata write waits for more than 2 s.
//! The state of each stopped nameserver equals the state that this version computes from the same log entries, and all
//! commands respond as in the reference. Zone options and quotas work, whichever version has set them. The hold on the
//! level survives every change of version.

mod exercise;
pub mod other_version;
pub mod standbys;
pub mod states;
mod writes;
mod zones;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use stela_client::Client;
use stela_proto::nameserver::TableName;
use stela_types::level::Level;

use self::states::StateChecker;
use self::writes::MetadataWriter;
use self::zones::zone_of;
use crate::cluster::{Role, Setup, Timeouts};
use crate::drills::promise::Promise;
use crate::drills::stage::{PARTITIONS, Stage, StageConfig, TABLES};
use crate::drills::{Outcome, Plan};
use crate::wait::until_ok;
use crate::workload::DB;

/// The maximum time that a metadata write may wait. An election takes less.
const MAX_METADATA_WRITE_PAUSE: Duration = Duration::from_secs(2);
/// The maximum time until the format level is raised once nothing holds it back.
const LEVEL_RAISE_TIMEOUT: Duration = Duration::from_secs(30);
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

struct Upgrade {
    stage: Stage,
    states: StateChecker,
    /// The binary of the old version.
    old: PathBuf,
    /// The highest format level that the old version supports.
    old_level: Level,
    /// The maximum number of steps per upgrade or rollback after which all commands are run.
    rounds: usize,
    /// The databases that have zone options and a quota, in the order of their creation.
    zoned_databases: Vec<String>,
    phases: usize,
    commands: usize,
}

/// Upgrades the cluster from the binary `old` to this version, rolls it back, and upgrades it again.
pub async fn run(plan: Plan, old: PathBuf) -> Result<Outcome> {
    let timeouts = if plan.enforce_time_limits { Timeouts::Production } else { Timeouts::Generous };
    let setup = Setup { tablets: 4, program: Some(old.clone()), timeouts, ..Setup::default() };
    let stage = Stage::start(plan, StageConfig { setup, ..StageConfig::default() }).await?;
    let writes = MetadataWriter::start(stage.cluster.client().await?);
    let rounds = plan.rounds.unwrap_or(usize::MAX);
    let states = StateChecker::default();
    let old_level = active_level(&stage.client).await?;
    let mut upgrade = Upgrade {
        stage,
        states,
        old,
        old_level,
        rounds,
        zoned_databases: Vec::new(),
        phases: 0,
        commands: 0,
    };

    upgrade.exercise("all old").await?;
    upgrade.hold_level().await?;
    upgrade.switch_version(true).await?;
    upgrade.switch_version(false).await?;
    upgrade.switch_version(true).await?;
    let raised = upgrade.raise_level().await?;
    if raised {
        upgrade.check_zones_and_quotas().await?;
    }

    // A reached quota is a bad state, which must end when the quota is removed.
    for database in &upgrade.zoned_databases {
        upgrade.stage.client.admin().set_quota(database, Some(0), None).await?;
    }

    let written = writes.stats();
    drop(writes);
    println!(
        "{} metadata writes, the longest pause {:.3?}; {} commands in {} phases; {} states compared",
        written.count, written.longest, upgrade.commands, upgrade.phases, upgrade.states.compared
    );

    let mut promises = Vec::new();
    if raised {
        let is_rejected = upgrade.old_version_rejects_directories().await?;
        promises.push(Promise::new(
            "the old version refuses directories of a newer format level",
            is_rejected,
        ));
    }
    promises.extend(collect_promises(&mut upgrade, &written));
    upgrade.stage.conclude(&promises).await
}

/// Returns the format level that is active in the cluster.
async fn active_level(client: &Client) -> Result<Level> {
    let replies = client.admin().show_level().await;
    let level = replies.iter().find_map(|(_, reply)| Some(Level(reply.as_ref().ok()?.level)));
    level.with_context(|| format!("no nameserver reports the level: {replies:?}"))
}

/// Returns the pass criteria on client errors, metadata writes and the nameservers' states.
fn collect_promises(upgrade: &mut Upgrade, written: &writes::WriteStats) -> [Promise; 5] {
    let errors: usize = upgrade.stage.load.tally.lock().write_errors.values().sum();
    let differing = std::mem::take(&mut upgrade.states.differing);
    let mismatch_reports =
        upgrade.stage.cluster.log_lines_containing("differs from that of the others");

    [
        Promise::within("a metadata write waits", written.longest, MAX_METADATA_WRITE_PAUSE),
        Promise::new(
            format!("every metadata write succeeds ({:?})", written.errors),
            written.errors.is_empty(),
        ),
        Promise::new(
            format!("no state differs ({differing:?}, {mismatch_reports:?})"),
            differing.is_empty() && mismatch_reports.is_empty(),
        ),
        Promise::new(format!("no error seen by a client ({errors})"), errors == 0),
        Promise::new(
            "the state of every nameserver was compared twice",
            upgrade.states.compared >= 6,
        ),
    ]
}

impl Upgrade {
    /// Holds the format level back, so that the old version can return.
    async fn hold_level(&self) -> Result<()> {
        let replies = self.stage.client.admin().hold_level(true).await;
        ensure!(
            replies.iter().any(|(_, answer)| answer.is_ok()),
            "no nameserver holds the level back: {replies:?}"
        );
        Ok(())
    }

    /// Restarts every server with the new version, or with the old one if `to_new` is false. Each step replaces one
    /// nameserver and one or two tablets, and the first `rounds` steps then run all commands.
    async fn switch_version(&mut self, to_new: bool) -> Result<()> {
        self.flush().await?;

        let nameservers = self.stage.cluster.servers_with_role(Role::Nameserver);
        let mut tablets = self.stage.cluster.servers_with_role(Role::Tablet).into_iter();
        let last = nameservers.len() - 1;
        for (step, nameserver) in nameservers.into_iter().enumerate() {
            self.restart(nameserver, to_new).await?;

            let tablet_count = if step == last { usize::MAX } else { 1 };
            for tablet in tablets.by_ref().take(tablet_count) {
                self.restart(tablet, to_new).await?;
            }

            let version = if to_new { "new" } else { "old" };
            if step < self.rounds {
                self.exercise(&format!("{} of {} nameservers are {version}", step + 1, last + 1))
                    .await?;
            }
        }

        self.check_hold().await?;
        self.check_zones_and_quotas().await
    }

    /// Makes a snapshot of every partition that the load writes.
    async fn flush(&self) -> Result<()> {
        let admin = self.stage.client.admin();
        for name in TABLES {
            for pid in 0..PARTITIONS {
                admin
                    .make_snapshot(TableName { db: DB.into(), name: name.into(), tid: 0 }, pid)
                    .await?;
            }
        }
        exercise::await_operations(&self.stage.client).await
    }

    /// Checks that every nameserver reports the hold. If both versions have the same level, nothing else shows it.
    async fn check_hold(&self) -> Result<()> {
        until_ok("every nameserver holds the level back", WAIT_TIMEOUT, async || {
            for (_, reply) in self.stage.client.admin().show_level().await {
                let reply = reply?;
                let mut nameservers = reply.rows.iter().filter(|row| row.role == "nameserver");
                ensure!(!reply.rows.is_empty() && nameservers.all(|row| row.holds), "{reply:?}");
                ensure!(Level(reply.level) == self.old_level, "{reply:?}");
            }
            Ok(())
        })
        .await
    }

    /// Checks that the zone options and quotas that were set so far are still enforced, and sets new ones.
    async fn check_zones_and_quotas(&mut self) -> Result<()> {
        let Stage { cluster, client, .. } = &self.stage;
        for database in &self.zoned_databases {
            Box::pin(zones::check_kept(client, database)).await?;
        }
        let database = format!("zoned{}", self.zoned_databases.len());
        Box::pin(zones::check_supported(cluster, client, &database)).await?;
        self.zoned_databases.push(database);
        Ok(())
    }

    async fn restart(&mut self, index: usize, to_new: bool) -> Result<()> {
        self.stage.load.await_acked(500).await?;
        let started = Instant::now();
        self.stage.cluster.stop(index)?;

        let server = &mut self.stage.cluster.servers[index];
        server.program = (!to_new).then(|| self.old.clone());
        server.zone = Some(zone_of(index));
        let role = server.role;
        let endpoint = server.endpoint.clone();
        let dir = server.dir.clone();
        if role == Role::Nameserver {
            self.states.compare(&endpoint, &dir)?;
        }

        self.stage.cluster.launch(index)?;
        self.stage.cluster.await_ready(index).await?;
        self.stage.await_fully_replicated().await?;
        let version = if to_new { "new" } else { "old" };
        println!("{role:?} {endpoint} is {version}, after {:.1?}", started.elapsed());
        Ok(())
    }

    async fn exercise(&mut self, phase: &str) -> Result<()> {
        let started = Instant::now();
        let database = format!("phase{}", self.phases);
        let commands = Box::pin(exercise::run_all(&self.stage, &database)).await;
        let commands = commands.with_context(|| format!("while {phase}"))?;
        self.check_queries(&database).await.with_context(|| format!("while {phase}"))?;

        self.phases += 1;
        self.commands += commands;
        println!("{phase}: {commands} commands in {:.1?}", started.elapsed());
        Ok(())
    }

    /// Checks that a filtered count and a filtered scan find their row.
    async fn check_queries(&self, database: &str) -> Result<()> {
        let table = self.stage.client.table(database, "rows").await?;
        let counted = table.count("c1").filter("value > 2").await;
        let scanned = table.scan::<serde_json::Value>("c1").filter("value > 2").await;

        for count in [counted, scanned.map(|rows| rows.len() as u64)] {
            ensure!(matches!(count, Ok(1)), "a filtered query returned {count:?}");
        }
        Ok(())
    }

    /// Releases the hold on the format level, waits until the level is raised, and runs all commands at the new level.
    /// Returns `false` if there is no higher level.
    async fn raise_level(&mut self) -> Result<bool> {
        ensure!(
            active_level(&self.stage.client).await? == self.old_level,
            "the level was not held back"
        );
        self.stage.client.admin().hold_level(false).await;
        if self.old_level == Level::KNOWN {
            println!("both versions have level {}, so it is not raised", self.old_level);
            return Ok(false);
        }

        let started = Instant::now();
        while active_level(&self.stage.client).await? < Level::KNOWN {
            ensure!(started.elapsed() < LEVEL_RAISE_TIMEOUT, "the level is not raised");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        println!(
            "level {} is active {:.1?} after it was released",
            Level::KNOWN,
            started.elapsed()
        );

        self.exercise("the new level is active").await?;
        Ok(true)
    }

    /// Restarts a nameserver and a tablet with the old version. Returns whether both exit with a message that names the
    /// format level.
    async fn old_version_rejects_directories(&mut self) -> Result<bool> {
        let mut all_rejected = true;
        for role in [Role::Nameserver, Role::Tablet] {
            let index = *self.stage.cluster.servers_with_role(role).last().context("no server")?;
            self.stage.cluster.stop(index)?;
            self.stage.cluster.servers[index].program = Some(self.old.clone());
            self.stage.cluster.launch(index)?;

            let exited = self.stage.cluster.await_exit(index, Duration::from_secs(20)).await?;
            let printed = self.stage.cluster.servers[index].printed();
            let last_line = printed.lines().last().unwrap_or_default();
            println!("{role:?} as the old version: {last_line}");
            all_rejected &= exited && last_line.contains(&format!("format {}", Level::KNOWN));
            if !exited {
                self.stage.cluster.kill(index)?;
            }

            // The rejection must have left the directory usable for this version.
            self.stage.cluster.servers[index].program = None;
            self.stage.cluster.launch(index)?;
            self.stage.cluster.await_ready(index).await?;
            self.stage.await_fully_replicated().await?;
        }
        Ok(all_rejected)
    }
}
