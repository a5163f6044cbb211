//! Runs the four recovery procedures of `docs/operate/openmldb-procedures.md` with `auto_failover` off, each while a
//! replica copy, a `scalein` or an index backfill is open. The failure leaves that work waiting for a leader (R22b).
//!
//! Pass: after each procedure, the partition accepts writes and its running replicas are alive. The interrupted work
//! then finishes, and no row is lost.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use futures::future::join_all;
use rand::SeedableRng as _;
use rand::distr::{Alphanumeric, SampleString as _};
use rand::rngs::StdRng;
use stela_client::{Client, ReadFrom, TableHandle};
use stela_proto::nameserver::alter_table_request::Change;
use stela_proto::nameserver::{PartitionRow, TableName};
use stela_types::row::Value;
use stela_types::schema::{Column, ColumnType, Index, Table};

use crate::cluster::{Cluster, Role, Setup};
use crate::drills::promise::Promise;
use crate::drills::{Outcome, Plan, verdict};
use crate::truthfulness::observe;
use crate::wait::until_ok;
use crate::workload::{
    DB, await_fully_replicated, await_supported_level, create_defined_table, run_job,
};

const TABLE_NAME: &str = "flow";
const ADDED_INDEX: &str = "shop";
/// The initial rows take about four seconds to copy at the lowest rate.
const INITIAL_ROWS: u64 = 80;
const PAYLOAD_BYTES: usize = 60_000;
const PROCEDURE_TIMEOUT: Duration = Duration::from_secs(20);
const WORK_TIMEOUT: Duration = Duration::from_secs(90);

/// The work that is open when the tablets fail.
#[derive(Clone, Copy, Debug)]
enum Work {
    Copy,
    ScaleIn,
    Backfill,
}

#[derive(Clone, Copy, Debug)]
enum Procedure {
    /// `offlineendpoint`, after the leader has failed.
    TakeOffline,
    /// `recoverendpoint`, after all replicas have restarted.
    BringBack,
    /// `recoverdata`, after all replicas have restarted.
    RecoverData,
    /// `updatetablealive` and `recovertable`, after all replicas have restarted.
    RecoverManually,
}

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    use Procedure::{BringBack, RecoverData, RecoverManually, TakeOffline};

    let mut outcome = Outcome::Pass;
    for procedure in [TakeOffline, BringBack, RecoverData, RecoverManually] {
        let kinds = [Work::Copy, Work::ScaleIn, Work::Backfill];
        let cases = kinds.map(|work| Box::pin(run_case(plan, procedure, work)));
        for result in join_all(cases).await {
            outcome = outcome.max(result?);
        }
    }
    Ok(outcome)
}

/// Runs one combination on a cluster of its own.
async fn run_case(plan: Plan, procedure: Procedure, work: Work) -> Result<Outcome> {
    let mut setup = Setup { nameservers: 1, tablets: 4, ..Setup::default() };
    setup.tablet.flags.push("--snapshot_transfer_mb_s=1".into());
    let mut cluster = Cluster::start(&setup).await?;

    let name = format!("{procedure:?} during {work:?}");
    let result = run_scenario(&mut cluster, plan.seed, procedure, work).await;
    let promises = result.context(name.clone()).map(|()| vec![Promise::new(name, true)]);
    Ok(verdict::conclude(plan, cluster, promises))
}

async fn run_scenario(
    cluster: &mut Cluster,
    seed: u64,
    procedure: Procedure,
    work: Work,
) -> Result<()> {
    let mut case = Case::prepare(cluster, seed).await?;
    case.client.admin().conf_set("auto_failover", "false").await?;

    case.start_work(work).await?;
    case.fail_tablets(procedure).await?;
    ensure!(case.has_open_operation().await?, "the work ended before the procedure");

    case.run_procedure(procedure).await?;
    case.await_recovery().await?;
    case.put_row().await.context("the recovered partition rejects a write")?;

    case.cluster.heal().await?;
    case.client.admin().conf_set("auto_failover", "true").await?;
    until_ok("the work is finished", WORK_TIMEOUT, async || case.check_finished(work).await)
        .await?;
    await_fully_replicated(&case.client, WORK_TIMEOUT).await?;
    case.verify_rows().await
}

/// A table with one partition, which has replicas on three of four tablets.
struct Case<'a> {
    cluster: &'a mut Cluster,
    client: Client,
    table: Arc<TableHandle>,
    random: StdRng,
    rows: u64,
    /// The endpoints of the initial replicas, starting with the leader.
    holders: Vec<String>,
    /// The endpoint of the fourth tablet.
    spare: String,
}

impl<'a> Case<'a> {
    async fn prepare(cluster: &'a mut Cluster, seed: u64) -> Result<Self> {
        let client = cluster.client().await?;
        await_supported_level(&client).await?;
        let table = create_defined_table(&client, &definition()).await?;
        await_fully_replicated(&client, WORK_TIMEOUT).await?;

        let mut replicas = partition(&client).await?.replicas;
        replicas.sort_by_key(|replica| !replica.leader);
        let holders: Vec<String> = replicas.into_iter().map(|replica| replica.endpoint).collect();
        let tablets = cluster.servers_with_role(Role::Tablet);
        let spare = tablets
            .into_iter()
            .map(|tablet| cluster.servers[tablet].endpoint.clone())
            .find(|endpoint| !holders.contains(endpoint))
            .context("every tablet has a replica")?;

        let random = StdRng::seed_from_u64(seed);
        let mut case = Self { cluster, client, table, random, rows: 0, holders, spare };
        for _ in 0..INITIAL_ROWS {
            case.put_row().await?;
        }
        Ok(case)
    }

    async fn start_work(&self, work: Work) -> Result<()> {
        let admin = self.client.admin();
        match work {
            Work::Copy => {
                admin.add_replica(table_name(), vec![0], &self.spare).await?;
                self.await_copy().await
            }
            Work::ScaleIn => {
                admin.start_job("scalein", &self.holders[2..], false).await?;
                self.await_copy().await
            }
            Work::Backfill => {
                // A running leader would finish the backfill before it fails.
                self.cluster.pause(self.server(&self.holders[0])?)?;
                let index = Index::new(ADDED_INDEX, &["shop"]);
                admin.alter_table(table_name(), Change::AddIndex((&index).into())).await?;
                Ok(())
            }
        }
    }

    async fn await_copy(&self) -> Result<()> {
        until_ok("the copy has started", PROCEDURE_TIMEOUT, async || {
            ensure!(self.has_replica_on(&self.spare).await?, "the new replica is not assigned");
            Ok(())
        })
        .await
    }

    /// Causes the failure from which the procedure recovers.
    async fn fail_tablets(&mut self, procedure: Procedure) -> Result<()> {
        let restarts = !matches!(procedure, Procedure::TakeOffline);
        let failed = if restarts { self.holders.clone() } else { self.holders[..1].to_vec() };
        for endpoint in &failed {
            self.cluster.kill(self.server(endpoint)?)?;
        }
        self.await_health(&failed, false).await?;

        if restarts {
            self.cluster.launch_all().await?;
            self.await_health(&failed, true).await?;
        }
        Ok(())
    }

    async fn await_health(&self, endpoints: &[String], is_healthy: bool) -> Result<()> {
        until_ok("the nameserver has noticed the tablets' state", PROCEDURE_TIMEOUT, async || {
            for tablet in self.client.admin().show_tablet().await?.tablets {
                let is_concerned = endpoints.contains(&tablet.endpoint);
                ensure!(!is_concerned || tablet.healthy == is_healthy, "{tablet:?}");
            }
            Ok(())
        })
        .await
    }

    async fn run_procedure(&self, procedure: Procedure) -> Result<()> {
        let admin = self.client.admin();
        match procedure {
            Procedure::TakeOffline => {
                admin.offline_endpoint(&self.holders[0], 0).await?;
            }
            Procedure::BringBack => {
                for endpoint in &self.holders {
                    admin.recover_endpoint(endpoint, false, 0).await?;
                }
            }
            Procedure::RecoverData => run_job(&self.client, "recoverdata", &[]).await?,
            Procedure::RecoverManually => {
                for endpoint in &self.holders {
                    admin.update_table_alive(table_name(), None, endpoint, false).await?;
                }

                // The command fails until the restarted tablet has loaded and reported its replica.
                until_ok("the chosen replica is released", PROCEDURE_TIMEOUT, async || {
                    Ok(admin
                        .update_table_alive(table_name(), Some(0), &self.holders[0], true)
                        .await?)
                })
                .await?;

                for endpoint in &self.holders[1..] {
                    admin.recover_table(table_name(), 0, endpoint).await?;
                }
            }
        }
        Ok(())
    }

    /// Waits until the partition has a serving leader, and every initial replica on a running tablet is alive.
    async fn await_recovery(&self) -> Result<()> {
        until_ok("the partition has recovered", PROCEDURE_TIMEOUT, async || {
            let partition = partition(&self.client).await?;
            ensure!(partition.serving, "no leader serves: {partition:?}");
            for replica in &partition.replicas {
                let is_running = self.cluster.is_up(self.server(&replica.endpoint)?);
                let is_expected = is_running && replica.endpoint != self.spare;
                ensure!(replica.alive || !is_expected, "a replica is not alive: {replica:?}");
            }
            Ok(())
        })
        .await
    }

    async fn check_finished(&self, work: Work) -> Result<()> {
        ensure!(!self.has_open_operation().await?, "an operation is open");
        let is_finished = match work {
            Work::Copy => self.has_replica_on(&self.spare).await?,
            Work::ScaleIn => !self.has_replica_on(&self.holders[2]).await?,
            Work::Backfill => {
                let table = self.client.table(DB, TABLE_NAME).await?;
                table.schema().index(ADDED_INDEX).is_some() && table.schema().filling().is_none()
            }
        };
        ensure!(is_finished, "the work has ended without its result");
        Ok(())
    }

    async fn has_open_operation(&self) -> Result<bool> {
        let operations = self.client.admin().show_op_status(DB, TABLE_NAME, None).await?.ops;
        Ok(operations.iter().any(|operation| operation.end_time == 0))
    }

    async fn has_replica_on(&self, endpoint: &str) -> Result<bool> {
        let replicas = partition(&self.client).await?.replicas;
        Ok(replicas.iter().any(|replica| replica.endpoint == endpoint))
    }

    async fn put_row(&mut self) -> Result<()> {
        let payload = Alphanumeric.sample_string(&mut self.random, PAYLOAD_BYTES);
        let values = [format!("card{}", self.rows), "corner".into(), payload].map(Value::Varchar);
        let row = self.table.row(&values, 1)?;
        observe(&self.table, None, self.client.put(&self.table, vec![row]))
            .await
            .map_err(|e| anyhow!("{e}"))?;
        self.rows += 1;
        Ok(())
    }

    async fn verify_rows(&self) -> Result<()> {
        for number in 0..self.rows {
            let key = format!("card{number}");
            let index = self.table.first_index();
            let row = self.client.get(&self.table, index, key.as_bytes(), 0, ReadFrom::Leader);
            ensure!(row.await?.is_some(), "row {key} is lost");
        }
        Ok(())
    }

    fn server(&self, endpoint: &str) -> Result<usize> {
        self.cluster.find(endpoint).with_context(|| format!("{endpoint} is unknown"))
    }
}

fn definition() -> Table {
    let column =
        |name: &str| Column { name: name.into(), kind: ColumnType::Varchar, not_null: true };
    Table {
        db: DB.into(),
        columns: ["card", "shop", "payload"].map(column).into(),
        indexes: vec![Index::new("card", &["card"])],
        ..Table::new(TABLE_NAME, 1, 3)
    }
}

fn table_name() -> TableName {
    TableName { db: DB.into(), name: TABLE_NAME.into(), ..TableName::default() }
}

async fn partition(client: &Client) -> Result<PartitionRow> {
    let tables = client.admin().show_table(DB, TABLE_NAME, false).await?.tables;
    let mut partitions = tables.into_iter().flat_map(|table| table.partitions);
    partitions.next().context("the table is not listed")
}
