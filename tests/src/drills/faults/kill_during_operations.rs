//! Kills a nameserver between every two steps of every kind of operation.
//!
//! Each operation first runs once without faults, to record the failpoints that the nameservers pass. It then runs once
//! per recorded failpoint, and the first nameserver to reach that failpoint is killed.
//!
//! Pass: a kill occurs at every recorded failpoint, apart from a progress report that no later run makes. Each time,
//! the operation either completes, or is reported as failed and leaves nothing behind. The replicas are the desired
//! ones, each tablet holds exactly what the catalog lists, both in memory and on disk, and no table is partially
//! created.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use stela_client::{Client, Options};
use stela_common::fs;
use stela_meta_state::op::Task;
use stela_proto::{nameserver as ns, tablet as tp};

use crate::cluster::{Cluster, ExtraSettings, Role, Setup};
use crate::drills::{Outcome, Plan};
use crate::faults::points;
use crate::workload::{DB, create_table};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Some failpoints are reached only with certain timing, so the operation runs up to this many times.
const MAX_OPERATIONS_PER_FAILPOINT: usize = 5;

/// The kinds of operation that the drill interrupts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Operation {
    CreateTable,
    DropTable,
    AddReplica,
    DelReplica,
    Migrate,
    ChangeLeader,
    OfflineEndpoint,
    RecoverTable,
    MakeSnapshot,
}

const OPERATIONS: [Operation; 9] = [
    Operation::CreateTable,
    Operation::DropTable,
    Operation::AddReplica,
    Operation::DelReplica,
    Operation::Migrate,
    Operation::ChangeLeader,
    Operation::OfflineEndpoint,
    Operation::RecoverTable,
    Operation::MakeSnapshot,
];

struct Harness {
    cluster: Cluster,
    failpoint_dir: PathBuf,
    kills: usize,
}

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let temp_dir = tempfile::tempdir()?;
    let points = temp_dir.path().to_owned();
    let environment = vec![(points::ENVIRONMENT.to_owned(), points.display().to_string())];
    // Remove dropped tables immediately.
    let flags = vec!["--drop_keep=0".into()];
    let nameserver = ExtraSettings { environment, flags };
    let cluster = Cluster::start(&Setup { tablets: 4, nameserver, ..Setup::default() }).await?;
    let mut harness = Harness { cluster, failpoint_dir: points, kills: 0 };

    let client = harness.client().await?;
    create_table(&client, "t", 1, 3).await?;
    client.admin().conf_set("auto_failover", "false").await?;
    harness.await_replicas_alive(&client).await?;

    let failpoints = harness.record_failpoints().await?;
    let recorded = failpoints.len();
    let failpoints: Vec<_> = match plan.rounds {
        // Take an evenly spaced sample.
        Some(rounds) => failpoints.into_iter().step_by((recorded / rounds.max(1)).max(1)).collect(),
        None => failpoints,
    };

    let mut missed = Vec::new();
    for (operation, name) in &failpoints {
        let started = Instant::now();
        harness.kill_at(*operation, name).await?;
        if points::is_armed(&harness.failpoint_dir, name) {
            missed.push(name.clone());
            fs::remove_file(harness.failpoint_dir.join(name))?;
        }
        println!("{operation:?} killed at {name}: desired state {:.1?} later", started.elapsed());
    }

    println!(
        "{} kills at {} of {recorded} recorded failpoints{}",
        harness.kills,
        failpoints.len(),
        if missed.is_empty() { String::new() } else { format!("; never reached: {missed:?}") }
    );
    ensure!(harness.cluster.panics().is_empty(), "panics: {:?}", harness.cluster.panics());
    let has_killed_at_every_step = missed.iter().all(|name| is_progress_report(name));
    Ok(match (has_killed_at_every_step, recorded >= 2 * OPERATIONS.len()) {
        (true, true) => Outcome::Pass,
        _ => Outcome::Unknown,
    })
}

/// Whether a failpoint belongs to the report that a replica is catching up. The nameserver omits that report if the
/// replica is in sync before the next planning pass, so one run may record a failpoint that the others do not reach.
fn is_progress_report(failpoint: &str) -> bool {
    failpoint.split('.').nth(1) == Some(Task::CheckBinlogSyncProgress.word())
}

impl Harness {
    /// Runs each operation without faults, and returns the failpoints that the nameservers passed.
    async fn record_failpoints(&mut self) -> Result<Vec<(Operation, String)>> {
        // Attribute each failpoint to the first operation that passes it, including its setup and cleanup.
        let mut failpoints: Vec<(Operation, String)> = Vec::new();
        let mut attributed = BTreeSet::new();
        for operation in OPERATIONS {
            self.run_round(operation).await?;
            let mut passed = points::passed(&self.failpoint_dir);
            // The storage failpoints of Raft belong to no operation. The `snapshot-installs` drill covers them.
            passed.retain(|name| !name.starts_with("raft."));

            let new: Vec<String> = passed.difference(&attributed).cloned().collect();
            println!("{operation:?}: {} failpoints: {}", new.len(), new.join(" "));
            failpoints.extend(new.into_iter().map(|name| (operation, name)));
            attributed = passed;
        }
        Ok(failpoints)
    }

    /// Arms the failpoint `name`, and repeats the operation until a nameserver reaches it or the attempts are used up.
    async fn kill_at(&mut self, operation: Operation, name: &str) -> Result<()> {
        points::arm(&self.failpoint_dir, name)?;
        for _ in 0..MAX_OPERATIONS_PER_FAILPOINT {
            self.run_round(operation).await.with_context(|| format!("with a kill at {name}"))?;
            points::await_reached(&self.failpoint_dir, name).await;

            self.restart_killed().await?;
            self.await_settled().await?;
            if !points::is_armed(&self.failpoint_dir, name) {
                break;
            }
        }
        Ok(())
    }

    /// Returns a client that tries the leading nameserver first.
    async fn client(&self) -> Result<Client> {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            let client = self.cluster.client().await?;
            let membership = client.admin().cluster().await;
            if let Ok(reply) = membership
                && !reply.leader.is_empty()
            {
                let members = reply.nameservers.into_iter().map(|member| member.endpoint);
                let endpoints = std::iter::once(reply.leader.clone())
                    .chain(members.filter(|endpoint| *endpoint != reply.leader))
                    .collect();
                return Ok(Client::connect(Options {
                    timeout: WAIT_TIMEOUT,
                    ..Options::new(endpoints)
                })
                .await?);
            }

            ensure!(Instant::now() < deadline, "no nameserver leads");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    fn tablets(&self) -> Vec<String> {
        let tablets = self.cluster.servers_with_role(Role::Tablet);
        tablets.into_iter().map(|index| self.cluster.servers[index].endpoint.clone()).collect()
    }

    /// Returns the replicas of table `t` as `(endpoint, is_leader, is_alive)`.
    async fn replicas(client: &Client) -> Result<Vec<(String, bool, bool)>> {
        let listing = client.admin().show_table(DB, "t", false).await?;
        let partition = listing.tables.first().and_then(|table| table.partitions.first());
        let rows = partition.context("table t is gone")?.replicas.iter();
        Ok(rows.map(|row| (row.endpoint.clone(), row.leader && row.alive, row.alive)).collect())
    }

    fn table() -> ns::TableName {
        ns::TableName { db: DB.into(), name: "t".into(), tid: 0 }
    }

    /// Returns the only tablet that has no replica of table `t`.
    async fn spare_tablet(&self, client: &Client) -> Result<String> {
        let occupied: BTreeSet<String> =
            Self::replicas(client).await?.into_iter().map(|(endpoint, ..)| endpoint).collect();
        let spare = self.tablets().into_iter().find(|endpoint| !occupied.contains(endpoint));
        spare.context("every tablet has a replica")
    }

    async fn follower(client: &Client) -> Result<String> {
        let replicas = Self::replicas(client).await?;
        let follower = replicas.into_iter().find(|(_, leads, alive)| !leads && *alive);
        Ok(follower.context("no follower is alive")?.0)
    }

    /// Creates the state that the operation needs.
    async fn prepare(&mut self, operation: Operation) -> Result<()> {
        let client = self.client().await?;
        let admin = client.admin();
        match operation {
            Operation::DropTable => {
                create_table(&client, "u", 2, 3).await?;
            }
            Operation::DelReplica => {
                let spare = self.spare_tablet(&client).await?;
                admin.add_replica(Self::table(), vec![0], &spare).await?;
            }
            Operation::RecoverTable => {
                let follower = Self::follower(&client).await?;
                admin.offline_endpoint(&follower, 0).await?;
            }
            _ => {}
        }
        self.await_settled().await
    }

    async fn execute(&mut self, operation: Operation) -> Result<()> {
        let client = self.client().await?;
        let admin = client.admin();
        let outcome = match operation {
            Operation::CreateTable => create_table(&client, "u", 2, 3).await.map(drop),
            Operation::DropTable => admin.drop_table(DB, "u").await.map(drop).map_err(Into::into),
            Operation::AddReplica => {
                let spare = self.spare_tablet(&client).await?;
                admin
                    .add_replica(Self::table(), vec![0], &spare)
                    .await
                    .map(drop)
                    .map_err(Into::into)
            }
            Operation::DelReplica | Operation::OfflineEndpoint | Operation::Migrate => {
                let follower = Self::follower(&client).await?;
                match operation {
                    Operation::DelReplica => {
                        admin.del_replica(Self::table(), vec![0], &follower).await
                    }
                    Operation::Migrate => {
                        let spare = self.spare_tablet(&client).await?;
                        admin.migrate(&follower, Self::table(), vec![0], &spare).await
                    }
                    _ => admin.offline_endpoint(&follower, 0).await,
                }
                .map(drop)
                .map_err(Into::into)
            }
            Operation::ChangeLeader => admin
                .change_leader_by_hand(DB, "t", 0, Some(""))
                .await
                .map(drop)
                .map_err(Into::into),
            Operation::RecoverTable => {
                let replicas = Self::replicas(&client).await?;
                let offline = replicas
                    .iter()
                    .find(|(.., alive)| !alive)
                    .context("there is no replica to recover: all are alive")?;
                admin
                    .recover_table(Self::table(), 0, &offline.0)
                    .await
                    .map(drop)
                    .map_err(Into::into)
            }
            Operation::MakeSnapshot => {
                admin.make_snapshot(Self::table(), 0).await.map(drop).map_err(Into::into)
            }
        };
        outcome.with_context(|| format!("{operation:?} was rejected"))
    }

    /// Prepares and runs an operation, waits for it to finish, and restores the initial state.
    async fn run_round(&mut self, operation: Operation) -> Result<()> {
        self.prepare(operation).await.context("cannot prepare the operation")?;
        self.execute(operation).await?;
        self.await_settled().await.with_context(|| format!("{operation:?}"))?;
        self.restore().await.context("cannot restore the initial state")
    }

    /// Restarts the nameservers that were killed.
    async fn restart_killed(&mut self) -> Result<()> {
        for nameserver in self.cluster.servers_with_role(Role::Nameserver) {
            if self.cluster.reap(nameserver)? {
                self.kills += 1;
                self.cluster.launch(nameserver)?;
                self.cluster.await_ready(nameserver).await?;
            }
        }
        Ok(())
    }

    /// Waits until every operation has finished and each tablet holds what the catalog lists.
    async fn await_settled(&mut self) -> Result<()> {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            let mismatch = self.find_mismatch().await?;
            let Some(mismatch) = mismatch else { return Ok(()) };
            if Instant::now() > deadline {
                bail!("{mismatch}");
            }
            self.restart_killed().await?;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Describes the first difference from the expected state, or returns `None` if there is none.
    async fn find_mismatch(&self) -> Result<Option<String>> {
        let client = self.client().await?;
        let admin = client.admin();
        let ops = admin.show_op_status("", "", None).await;
        let listing = admin.show_table(DB, "", false).await;
        let (Ok(ops), Ok(listing)) = (ops, listing) else {
            return Ok(Some("no nameserver answers".into()));
        };
        if let Some(op) = ops.ops.iter().find(|op| op.end_time == 0) {
            return Ok(Some(format!("{op:?} is still running")));
        }

        let mut expected: BTreeMap<String, BTreeSet<(u32, u32)>> =
            self.tablets().into_iter().map(|endpoint| (endpoint, BTreeSet::new())).collect();
        for table in &listing.tables {
            let definition = table.table.as_ref().context("a table without a definition")?;
            if table.partitions.len() != definition.partition_num as usize {
                return Ok(Some(format!(
                    "table {} has only some of its partitions",
                    definition.name
                )));
            }
            for partition in &table.partitions {
                if !partition.serving {
                    return Ok(Some(format!(
                        "{} {} is not served",
                        definition.name, partition.pid
                    )));
                }
                for replica in &partition.replicas {
                    let replicas =
                        expected.get_mut(&replica.endpoint).context("an unknown tablet")?;
                    replicas.insert((definition.tid, partition.pid));
                }
            }
        }

        self.find_tablet_mismatch(&expected).await
    }

    /// Compares each tablet's replicas and files with the `(tid, pid)` pairs that are expected for its endpoint.
    async fn find_tablet_mismatch(
        &self,
        expected: &BTreeMap<String, BTreeSet<(u32, u32)>>,
    ) -> Result<Option<String>> {
        for index in self.cluster.servers_with_role(Role::Tablet) {
            let server = &self.cluster.servers[index];
            let expected = &expected[&server.endpoint];
            let request = tp::GetTableStatusRequest::default();
            let mut tablet = self.cluster.tablet_at(index, 0)?;
            let rows = tablet.get_table_status(request).await?.into_inner().rows;
            let actual: BTreeSet<(u32, u32)> = rows.iter().map(|row| (row.tid, row.pid)).collect();
            if actual != *expected {
                return Ok(Some(format!("{} has {actual:?}, not {expected:?}", server.endpoint)));
            }

            // Dropped tables and removed replicas must leave no files behind.
            let tables: BTreeSet<u32> = expected.iter().map(|(tid, _)| *tid).collect();
            let files = file_names(&server.dir.join("tables"))?;
            let on_disk: BTreeSet<u32> =
                files.iter().filter_map(|name| name.parse().ok()).collect();
            if on_disk != tables {
                return Ok(Some(format!(
                    "{} has files of tables {on_disk:?}, not {tables:?}",
                    server.endpoint
                )));
            }

            let keys: BTreeSet<String> =
                expected.iter().map(|(tid, pid)| format!("{tid}_{pid}")).collect();
            let leftovers: Vec<String> = file_names(&server.dir.join("snapshots"))?
                .into_iter()
                .filter(|name| !keys.contains(name))
                .collect();
            if !leftovers.is_empty() {
                return Ok(Some(format!("{} has snapshots of {leftovers:?}", server.endpoint)));
            }
        }
        Ok(None)
    }

    async fn await_replicas_alive(&self, client: &Client) -> Result<()> {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while !Self::replicas(client).await?.iter().all(|(.., alive)| *alive) {
            ensure!(
                Instant::now() < deadline,
                "some replicas are still not alive: {:?}",
                Self::replicas(client).await?
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }

    /// Restores the initial state, in which only table `t` exists and its three replicas are alive.
    async fn restore(&mut self) -> Result<()> {
        let client = self.client().await?;
        let admin = client.admin();
        if admin.show_table(DB, "u", false).await?.tables.len() == 1 {
            admin.drop_table(DB, "u").await?;
        }
        for (endpoint, _, alive) in Self::replicas(&client).await? {
            if !alive {
                admin.recover_table(Self::table(), 0, &endpoint).await?;
            }
        }

        self.await_settled().await?;
        let client = self.client().await?;
        self.await_replicas_alive(&client).await?;

        // The operation may have added a fourth replica.
        let replicas = Self::replicas(&client).await?;
        if replicas.len() > 3 {
            let follower = Self::follower(&client).await?;
            client.admin().del_replica(Self::table(), vec![0], &follower).await?;
        }
        ensure!(replicas.len() >= 3, "a replica is lost: {replicas:?}");
        self.await_settled().await
    }
}

fn file_names(dir: &std::path::Path) -> Result<Vec<String>> {
    if !fs::exists(dir) {
        return Ok(Vec::new());
    }
    let name = |path: PathBuf| path.file_name().map(|n| n.to_string_lossy().into_owned());
    Ok(fs::read_dir(dir)?.into_iter().filter_map(name).collect())
}
