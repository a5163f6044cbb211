//! Runs the steps of a drill under load, measures them, and checks the rows after each.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Error, Result, bail, ensure};
use stela_client::TableHandle;
use stela_proto::nameserver::{PartitionRow, TableName};
use stela_types::plural::pluralize;

use super::control::Action;
use super::health;
use super::load::Load;
use super::load::check::{ReadBack, ReadBackResult};
use super::operator::wait::Wait;
use super::operator::{Operator, could_not_run};
use super::plan::Step;
use super::report::StepReport;
use super::topology::{Server, describe};
use crate::local::replication;
use crate::local::screen::{count, seconds};
use crate::local::server::Role;

/// How long a follower that is in sync may take to return a row that its leader has acknowledged.
const REPLICA_LAG_TIMEOUT: Duration = Duration::from_secs(10);

/// The settings of the steps.
#[derive(Clone, Copy, Default)]
pub(crate) struct Limits {
    /// How long a killed server stays down at least.
    pub(crate) downtime: Duration,
    pub(crate) max_pause: Option<Duration>,
    pub(crate) max_recovery: Option<Duration>,
}

/// A drill whose load is running.
pub(crate) struct Drill<'o, 'a> {
    pub(crate) operator: &'o mut Operator<'a>,
    pub(crate) table: Arc<TableHandle>,
    pub(crate) load: Load,
    pub(crate) limits: Limits,
    /// The longest pause in the current step of a partition that should have been available.
    unplanned_pause: Duration,
}

/// Returns whether a partition's own guarantees promise service while these servers are down.
fn must_serve(partition: &PartitionRow, down: &[Server]) -> bool {
    let is_down = |endpoint: &str| down.iter().any(|server| server.endpoint == endpoint);
    let running = partition.replicas.iter().filter(|replica| !is_down(&replica.endpoint));
    running.count() >= partition.min_insync.max(1) as usize
}

impl<'o, 'a> Drill<'o, 'a> {
    pub(crate) fn new(
        operator: &'o mut Operator<'a>,
        table: Arc<TableHandle>,
        load: Load,
        limits: Limits,
    ) -> Self {
        Self { operator, table, load, limits, unplanned_pause: Duration::ZERO }
    }

    pub(crate) async fn partitions(&self) -> Result<Vec<PartitionRow>> {
        let table = self.table.schema();
        replication::partitions(&self.operator.client, &table.db, &table.name).await
    }

    pub(crate) fn all_pids(&self) -> Vec<u32> {
        (0..self.table.schema().partition_num).collect()
    }

    pub(crate) fn table_name(&self) -> TableName {
        let table = self.table.schema();
        TableName { db: table.db.clone(), name: table.name.clone(), tid: 0 }
    }

    /// Runs a step. The report has the measurements so far, even if the step fails.
    pub(crate) async fn run_step(&mut self, step: &Step, report: &mut StepReport) -> Result<()> {
        Box::pin(self.prepare(step)).await.map_err(could_not_run)?;

        let began = Instant::now();
        let failed_writes_before = self.load.ledger.lock().writes.failed;
        let failed_reads_before = self.load.ledger.lock().reads.failed;
        self.unplanned_pause = Duration::ZERO;
        let recovery = Box::pin(self.inject_and_recover(step)).await;

        let pids = self.all_pids();
        report.start = began - self.load.started;
        report.end = self.load.started.elapsed();
        report.write_pause = Some(self.load.ledger.lock().writes.longest_pause(&pids, began));
        report.read_pause = Some(self.load.ledger.lock().reads.longest_pause(&pids, began));
        report.failed_writes = self.load.ledger.lock().writes.failed - failed_writes_before;
        report.failed_reads = self.load.ledger.lock().reads.failed - failed_reads_before;

        let recovery = recovery?;
        report.recovery = Some(recovery);
        report.unplanned_pause = Some(self.unplanned_pause);
        self.operator.record_recovery().await?;

        report.rows_checked = Box::pin(self.check_rows()).await?;
        self.judge(step, report, recovery)
    }

    /// Makes the first victim a leader, and checks that the fault is safe.
    async fn prepare(&mut self, step: &Step) -> Result<()> {
        self.operator.await_health(None).await?;

        let victim = match step {
            Step::Kill(servers) => servers.first(),
            Step::Restart(server) if server.role == Role::Tablet => Some(server),
            Step::ManualFailover(tablet) => Some(tablet),
            Step::Restart(_) | Step::KillAll(_) | Step::ManualRecovery(_) => None,
        };
        match victim {
            Some(server) if server.role == Role::Nameserver => {
                self.operator.make_nameserver_lead(&server.endpoint).await?;
            }
            Some(tablet) => self.make_tablet_lead(tablet).await?,
            None => {}
        }
        self.await_service(&self.all_pids()).await?;

        // A restart asks after it has moved the leaders. With `auto_failover` off, no leader is ever ok to stop.
        match (step, victim) {
            (Step::Restart(_), _) | (_, None) => Ok(()),
            (Step::ManualFailover(_), _) if !self.operator.topology.auto_failover => Ok(()),
            (_, Some(victim)) => self.operator.require_ok_to_stop(victim).await,
        }
    }

    /// Injects the fault of a step, and waits for the recovery. Returns the time from the start of the servers, or from
    /// the command that recovers them, until full replication.
    async fn inject_and_recover(&mut self, step: &Step) -> Result<Duration> {
        match step {
            Step::Restart(server) => self.restart(server).await,
            Step::Kill(servers) => {
                for count in 1..=servers.len() {
                    self.kill(&servers[count - 1..count], &servers[..count]).await?;
                }
                self.bring_back(servers).await
            }
            Step::KillAll(servers) => {
                self.kill(servers, servers).await?;
                self.bring_back(servers).await
            }
            Step::ManualFailover(tablet) => Box::pin(self.fail_over_manually(tablet)).await,
            Step::ManualRecovery(tablets) => Box::pin(self.recover_manually(tablets)).await,
        }
    }

    async fn restart(&mut self, server: &Server) -> Result<Duration> {
        let servers = std::slice::from_ref(server);
        let available = self.available_without(servers).await?;

        let began = Instant::now();
        self.operator.stop_for_restart(server).await?;
        self.operator.print_step(&format!("stopped {server}, which led nothing any longer"));
        self.await_service(&available).await?;

        let recovery = self.bring_back(servers).await?;
        self.operator.return_leaders(servers).await?;
        self.expect_service(&available, began).await?;
        Ok(recovery)
    }

    /// Kills servers, and waits until the partitions serve again that should do so without all servers in `down`.
    async fn kill(&mut self, victims: &[Server], down: &[Server]) -> Result<()> {
        let available = self.available_without(down).await?;

        let began = Instant::now();
        self.operator.take_down(Action::Kill, victims).await?;
        self.operator.print_step(&format!("killed {}", describe(victims)));
        self.await_new_nameserver_leader(down, began).await?;

        self.hold_downtime().await?;
        let pause = self.expect_service(&available, began).await?;
        let excused = self.all_pids().len() - available.len();
        if excused > 0 {
            let partitions = pluralize(excused, "partition has", "partitions have");
            self.operator.print_step(&format!(
                "{partitions} fewer replicas than min_insync, and may reject requests"
            ));
        }
        if !available.is_empty() {
            let partitions = pluralize(available.len(), "partition serves", "partitions serve");
            self.operator.print_step(&format!(
                "{partitions} writes and reads, after a pause of {}",
                seconds(pause)
            ));
        }
        Ok(())
    }

    /// Waits until the metadata is available again, if a minority of the nameservers is down.
    async fn await_new_nameserver_leader(
        &mut self,
        down: &[Server],
        killed_at: Instant,
    ) -> Result<()> {
        let stopped = down.iter().filter(|server| server.role == Role::Nameserver).count();
        let all = self.operator.topology.with_role(Role::Nameserver).len();
        if stopped == 0 || 2 * stopped >= all {
            return Ok(());
        }

        let wait = Wait::new("the nameservers have no leader");
        while let Err(refusal) = self.operator.client.admin().conf_get("auto_failover").await {
            self.operator.pause(&wait, &refusal.text).await?;
        }
        let elapsed = seconds(killed_at.elapsed());
        self.operator.print_step(&format!("the metadata is available again after {elapsed}"));
        Ok(())
    }

    pub(crate) async fn hold_downtime(&mut self) -> Result<()> {
        self.operator.hold(self.limits.downtime, "writing and reading").await
    }

    /// Starts servers, and waits for full replication and for the service of all partitions.
    pub(crate) async fn bring_back(&mut self, servers: &[Server]) -> Result<Duration> {
        let began = Instant::now();
        let recovery = self.operator.bring_back(servers, self.limits.max_recovery).await;
        let recovery = recovery.map_err(|error| self.explain_late_recovery(error, began))?;
        self.operator.print_step(&format!(
            "started {}; every replica was in sync after {}",
            describe(servers),
            seconds(recovery)
        ));

        self.expect_service(&self.all_pids(), began).await?;
        Ok(recovery)
    }

    /// Names `--max-recovery` in the error of a recovery that has exceeded it.
    pub(crate) fn explain_late_recovery(&self, error: Error, began: Instant) -> Error {
        match self.limits.max_recovery.filter(|limit| began.elapsed() >= *limit) {
            Some(limit) => {
                error.context(format!("the recovery exceeds the --max-recovery of {limit:?}"))
            }
            None => error,
        }
    }

    /// Returns the partitions that should serve while these servers are down.
    pub(crate) async fn available_without(&self, down: &[Server]) -> Result<Vec<u32>> {
        let partitions = self.partitions().await?;
        let available = partitions.iter().filter(|partition| must_serve(partition, down));
        Ok(available.map(|partition| partition.pid).collect())
    }

    /// Waits until each of these partitions has served a write and a read from now on.
    pub(crate) async fn await_service(&mut self, pids: &[u32]) -> Result<()> {
        let since = Instant::now();
        let wait = Wait::new("the service has not resumed");
        loop {
            let problem = {
                let ledger = self.load.ledger.lock();
                let Some(problem) = ledger.unserved_since(pids, since) else { return Ok(()) };
                match &ledger.last_error {
                    Some(error) => format!("{problem}; the last error was: {error}"),
                    None => problem,
                }
            };
            self.operator.pause(&wait, &problem).await?;
        }
    }

    /// Waits for the service of partitions that should have been available from `since` on. Returns their longest pause
    /// since then, which counts towards `--max-pause`.
    pub(crate) async fn expect_service(
        &mut self,
        pids: &[u32],
        since: Instant,
    ) -> Result<Duration> {
        self.await_service(pids).await?;

        let ledger = self.load.ledger.lock();
        let pause =
            ledger.writes.longest_pause(pids, since).max(ledger.reads.longest_pause(pids, since));
        self.unplanned_pause = self.unplanned_pause.max(pause);
        Ok(pause)
    }

    /// Prepares to read back the rows that are acknowledged by now.
    pub(crate) fn read_back(&self) -> ReadBack<'_> {
        let series = self.load.ledger.lock().series.clone();
        ReadBack { client: &self.operator.client, table: &self.table, series }
    }

    /// Reads every acknowledged row from its leader and from each replica. Fails if the load's readers have missed one.
    pub(crate) async fn read_back_everywhere(&mut self) -> Result<ReadBackResult> {
        if let Some(row) = self.load.ledger.lock().wrong_reads.first() {
            bail!("a read has succeeded without the acknowledged row {row}");
        }

        let _ = self
            .operator
            .screen
            .live("reading every row back, from the leaders and from each replica");
        let rows = self.read_back();
        let mut result = rows.read_leaders().await;

        // A follower learns of a commit after the writer does, and a replica may be moving.
        let deadline = Instant::now() + REPLICA_LAG_TIMEOUT;
        loop {
            let replicas = rows.read_replicas(&self.partitions().await?).await;
            if replicas.problem().is_none() || Instant::now() >= deadline {
                result.add(replicas);
                return Ok(result);
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Checks the drill's rows and the operator's tables. Returns the number of acknowledged rows.
    async fn check_rows(&mut self) -> Result<u64> {
        let rows = self.load.acked();
        if let Some(problem) = self.read_back_everywhere().await?.problem() {
            bail!("{problem}");
        }

        let other_tables = health::read_all_tables(&self.operator.client).await?.saturating_sub(1);
        let mut text = format!("read {} rows back from every replica: none is lost", count(rows));
        if other_tables > 0 {
            text += &format!(
                "; {} reads",
                pluralize(other_tables, "other table serves", "other tables serve")
            );
        }
        self.operator.print_step(&text);
        Ok(rows)
    }

    /// Compares the measurements of a completed step with the limits.
    fn judge(&self, step: &Step, report: &StepReport, recovery: Duration) -> Result<()> {
        if let Some(limit) = self.limits.max_pause {
            let pause = self.unplanned_pause;
            ensure!(
                pause <= limit,
                "requests paused for {}, but --max-pause is {limit:?}",
                seconds(pause)
            );
        }
        if let Some(limit) = self.limits.max_recovery {
            ensure!(
                recovery <= limit,
                "the recovery took {}, but --max-recovery is {limit:?}",
                seconds(recovery)
            );
        }

        let failed = report.failed_writes + report.failed_reads;
        let must_not_fail =
            matches!(step, Step::Restart(_)) && !self.operator.allows_single_replica;
        if must_not_fail && failed > 0 {
            let error = self.load.ledger.lock().last_error.clone().unwrap_or_default();
            bail!(
                "{} failed during a planned restart: {error}",
                pluralize(failed, "request", "requests")
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use stela_proto::nameserver::ReplicaRow;

    use super::*;

    #[test]
    fn a_partition_is_judged_by_its_own_min_insync() {
        let endpoints = ["a:1", "b:1", "c:1"];
        let replicas = endpoints.map(|it| ReplicaRow { endpoint: it.into(), ..Default::default() });
        let servers = endpoints.map(|endpoint| Server::new(Role::Tablet, endpoint));

        for (min_insync, tolerated) in [(1, 2), (2, 1), (3, 0)] {
            let partition =
                PartitionRow { replicas: replicas.to_vec(), min_insync, ..Default::default() };
            assert!(must_serve(&partition, &servers[..tolerated]));
            assert!(!must_serve(&partition, &servers[..=tolerated]));
        }
    }
}
