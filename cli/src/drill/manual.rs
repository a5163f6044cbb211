//! The steps that follow OpenMLDB's procedures with `auto_failover` off, as `docs/operate/openmldb-procedures.md`
//! describes them. They also check that nothing happens before the operator's command.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use stela_client::secure::Channel;
use stela_proto::nameserver::PartitionRow;
use stela_proto::tablet::tablet_client::TabletClient;
use stela_proto::tablet::{GetTableStatusRequest, LoadTableRequest, TableStatusRow};
use stela_types::wire;
use tonic::transport::Endpoint;

use super::control::Action;
use super::health;
use super::operator::wait::Wait;
use super::runner::Drill;
use super::topology::Server;
use crate::local::replication;
use crate::local::screen::seconds;

/// The time limit of a request to a tablet.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

impl Drill<'_, '_> {
    /// Follows "Take a failed tablet offline" and "Bring a tablet back".
    pub(super) async fn fail_over_manually(&mut self, tablet: &Server) -> Result<Duration> {
        let admin = self.operator.client.admin();
        let victims = std::slice::from_ref(tablet);
        let available = self.available_without(victims).await?;
        self.operator.disable_auto_failover().await?;

        let led = replication::leaders(&self.partitions().await?).remove(&tablet.endpoint);
        self.operator.take_down(Action::Kill, victims).await?;
        self.await_offline(tablet).await?;
        self.hold_downtime().await?;
        for partition in self.partitions().await? {
            let was_led = led.as_ref().is_some_and(|pids| pids.contains(&partition.pid));
            let successor =
                replication::leader(&partition).filter(|it| it.endpoint != tablet.endpoint);
            ensure!(
                !was_led || successor.is_none(),
                "partition {} has a new leader, although auto_failover is off",
                partition.pid
            );
        }
        self.operator.print_step(&format!("killed {tablet}; no other tablet has taken over"));

        let ordered_at = Instant::now();
        admin.offline_endpoint(&tablet.endpoint, 0).await.context("offlineendpoint has failed")?;
        let pause = self.expect_service(&available, ordered_at).await?;
        self.operator.print_step(&format!(
            "writes and reads resumed {} after offlineendpoint",
            seconds(pause)
        ));

        self.operator.start(victims).await?;
        self.hold_downtime().await?;
        let partitions = self.partitions().await?;
        let mut followed =
            partitions.iter().filter(|it| available.contains(&it.pid)).flat_map(|it| &it.replicas);
        ensure!(
            !followed.any(|replica| replica.endpoint == tablet.endpoint && replica.alive),
            "{tablet} has recovered without a command, although auto_failover is off"
        );
        self.operator.print_step(&format!("started {tablet}; its replicas wait for a command"));

        self.finish_recovery(victims, "recoverendpoint", Instant::now()).await
    }

    /// Waits until the nameservers have noticed a kill. A supervisor may restart the tablet before they do.
    async fn await_offline(&mut self, tablet: &Server) -> Result<()> {
        let wait = Wait::new("the nameservers have not noticed the failure");
        loop {
            let rows = self.operator.client.admin().show_tablet().await?.tablets;
            let is_offline = rows.iter().any(|row| row.endpoint == tablet.endpoint && !row.healthy);
            let answers =
                health::probe(&self.operator.security, std::slice::from_ref(tablet)).await;
            if is_offline || answers.iter().flatten().any(|health| health.has_joined(tablet.role)) {
                return Ok(());
            }
            self.operator.pause(&wait, &format!("{tablet} still counts as healthy")).await?;
        }
    }

    /// Follows "Recover partitions manually" for the drill's table, and the one-click recovery for all others.
    pub(super) async fn recover_manually(&mut self, tablets: &[Server]) -> Result<Duration> {
        self.operator.disable_auto_failover().await?;
        self.operator.take_down(Action::Kill, tablets).await?;
        self.hold_downtime().await?;
        self.operator.start(tablets).await?;
        self.operator.print_step("killed all tablets, and started them again");

        let ordered_at = Instant::now();
        let admin = self.operator.client.admin();
        let partitions = self.partitions().await?;
        for tablet in tablets {
            let mut replicas = partitions.iter().flat_map(|partition| &partition.replicas);
            if replicas.any(|replica| replica.endpoint == tablet.endpoint) {
                let reply = admin
                    .update_table_alive(self.table_name(), None, &tablet.endpoint, false)
                    .await;
                reply.with_context(|| format!("updatetablealive has failed for {tablet}"))?;
            }
        }
        for partition in &partitions {
            let outcome = self.recover_partition(partition).await;
            outcome.with_context(|| format!("cannot recover partition {}", partition.pid))?;
        }

        let pause = self.expect_service(&self.all_pids(), ordered_at).await?;
        self.operator.print_step(&format!(
            "writes and reads resumed {} after the first command",
            seconds(pause)
        ));
        self.finish_recovery(tablets, "the first command", ordered_at).await
    }

    /// Makes the replica with the largest offset the leader, and lets the others follow it.
    async fn recover_partition(&mut self, partition: &PartitionRow) -> Result<()> {
        let pid = partition.pid;
        let mut candidates = Vec::new();
        for replica in &partition.replicas {
            let status = self.await_status(&replica.endpoint, pid, |_| true).await?;
            candidates.push((replica.in_sync, status.offset, &replica.endpoint));
        }
        let (.., leader) = candidates.into_iter().max().context("it has no replica")?;

        let table = self.table.schema();
        let request =
            LoadTableRequest { tid: table.tid.0, pid, name: table.name.clone(), leader: true };
        let reply =
            self.connect(leader)?.load_table(request).await.context("loadtable has failed")?;
        wire::outcome(reply.get_ref().status.as_ref()).context("loadtable has failed")?;
        self.await_status(leader, pid, |status| status.state == "kTableNormal").await?;

        let admin = self.operator.client.admin();
        let released = admin.update_table_alive(self.table_name(), Some(pid), leader, true).await;
        released.context("updatetablealive has failed")?;
        for follower in partition.replicas.iter().filter(|replica| replica.endpoint != *leader) {
            let recovered = admin.recover_table(self.table_name(), pid, &follower.endpoint).await;
            recovered.context("recovertable has failed")?;
        }
        Ok(())
    }

    /// Repeats `gettablestatus` until it shows the replica in a wanted state.
    async fn await_status(
        &mut self,
        endpoint: &str,
        pid: u32,
        is_wanted: fn(&TableStatusRow) -> bool,
    ) -> Result<TableStatusRow> {
        let request =
            GetTableStatusRequest { tid: Some(self.table.schema().tid.0), pid: Some(pid) };
        let mut tablet = self.connect(endpoint)?;
        let wait = Wait::new("the replica is not loaded");
        loop {
            let reply =
                tablet.get_table_status(request).await.context("gettablestatus has failed")?;
            if let Some(status) = reply.into_inner().rows.into_iter().find(is_wanted) {
                return Ok(status);
            }
            self.operator
                .pause(&wait, &format!("tablet {endpoint} is loading partition {pid}"))
                .await?;
        }
    }

    fn connect(&self, endpoint: &str) -> Result<TabletClient<Channel>> {
        let endpoint =
            Endpoint::from_shared(format!("http://{endpoint}"))?.timeout(REQUEST_TIMEOUT);
        Ok(TabletClient::new(self.operator.security.connect_lazy(&endpoint)))
    }

    /// Recovers what is left of these tablets' replicas, and restores `auto_failover`. Returns the time from the
    /// operator's command until full replication.
    async fn finish_recovery(
        &mut self,
        tablets: &[Server],
        command: &str,
        ordered_at: Instant,
    ) -> Result<Duration> {
        self.operator.request_recovery(tablets).await?;
        let outcome = self.operator.await_health(self.limits.max_recovery).await;
        outcome.map_err(|error| self.explain_late_recovery(error, ordered_at))?;
        let recovery = ordered_at.elapsed();
        self.operator.print_step(&format!(
            "every replica was in sync {} after {command}",
            seconds(recovery)
        ));

        self.expect_service(&self.all_pids(), ordered_at).await?;
        self.operator.restore_auto_failover().await?;
        Ok(recovery)
    }
}
