//! Waits for a healthy cluster, and asks whether a server may stop.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use stela_client::Code;
use stela_proto::nameserver::TableRow;

use super::wait::Wait;
use super::{CouldNotRun, Operator, could_not_run};
use crate::drill::health;
use crate::drill::topology::Server;
use crate::local::server::Role;

/// How long a cluster may take to become healthy before a procedure refuses to start.
const PRECONDITION_TIMEOUT: Duration = Duration::from_secs(10);

impl Operator<'_> {
    /// Refuses to start unless the cluster is healthy, or becomes so within a few seconds.
    pub(crate) async fn require_health(&mut self) -> Result<()> {
        let outcome = self.await_health(Some(PRECONDITION_TIMEOUT)).await;
        outcome.map_err(|error| could_not_run(anyhow!("{error:#}; stela doctor suggests remedies")))
    }

    /// Waits until every server is ready and every replica is in sync, but no longer than `limit`.
    pub(crate) async fn await_health(&mut self, limit: Option<Duration>) -> Result<()> {
        let mut wait = Wait::new("the cluster is not fully replicated").limited_to(limit);
        let mut fewest_problems = usize::MAX;
        let mut copy_progress = String::new();
        loop {
            let problems =
                health::problems(&self.client, &self.security, &self.topology.servers).await;
            let Some(problem) = problems.first() else { return Ok(()) };

            if problems.len() < fewest_problems {
                fewest_problems = problems.len();
                wait.note_progress();
            } else if self.is_copying(&mut copy_progress).await {
                wait.note_progress();
            }
            self.pause(&wait, problem).await?;
        }
    }

    /// Returns whether a replica is loading, or has caught up further than `last_progress` describes.
    async fn is_copying(&self, last_progress: &mut String) -> bool {
        // The reply describes the whole cluster, whichever server it is asked about.
        let any: Vec<String> =
            self.topology.servers.last().map(|it| it.endpoint.clone()).into_iter().collect();
        let Ok(reply) = self.client.admin().check_stop(&any, true).await else { return false };

        let has_advanced = reply.progress != *last_progress;
        *last_progress = reply.progress;
        has_advanced || reply.is_loading
    }

    /// Refuses to continue unless `ok-to-stop` allows this server to stop.
    pub(crate) async fn require_ok_to_stop(&mut self, server: &Server) -> Result<()> {
        // A tablet's reports may be outdated for a moment after the previous step.
        let wait = Wait::new(format!("it is not ok to stop {server}"))
            .limited_to(Some(PRECONDITION_TIMEOUT));
        while let Some(obstacles) = self.obstacles_to_stop(server).await.map_err(could_not_run)? {
            self.pause(&wait, &obstacles).await.map_err(could_not_run)?;
        }
        Ok(())
    }

    async fn obstacles_to_stop(&self, server: &Server) -> Result<Option<String>> {
        let endpoints = std::slice::from_ref(&server.endpoint);
        match self.client.admin().check_stop(endpoints, self.allows_single_replica).await {
            Ok(reply) => Ok((!reply.obstacles.is_empty()).then(|| reply.obstacles.join("; "))),
            Err(refusal) if refusal.code == Code::LevelTooLow => {
                self.estimate_obstacles(server).await
            }
            Err(refusal) => Err(refusal).with_context(|| format!("cannot check {server}")),
        }
    }

    /// Refuses a restart that would fail at one of these servers. For a tablet that has leaders, `ok-to-stop` cannot
    /// tell that yet.
    pub(crate) async fn require_restartable(&mut self, servers: &[Server]) -> Result<()> {
        let tables = health::all_tables(&self.client).await?;
        for server in servers {
            if server.role == Role::Nameserver {
                self.require_ok_to_stop(server).await?;
            } else if let Some(obstacle) = self.find_dependent_table(&tables, server) {
                return Err(CouldNotRun(format!("{server} cannot restart: {obstacle}")).into());
            }
        }
        Ok(())
    }

    /// Stands in for `ok-to-stop` while the leading nameserver is too old for it. The cluster must be healthy.
    async fn estimate_obstacles(&self, server: &Server) -> Result<Option<String>> {
        if server.role == Role::Tablet {
            return Ok(self.find_dependent_table(&health::all_tables(&self.client).await?, server));
        }

        let count = self.topology.with_role(Role::Nameserver).len();
        let is_safe = count >= 3 || (count == 1 && self.allows_single_replica);
        Ok((!is_safe).then(|| "the nameservers would lose their quorum".to_owned()))
    }

    /// Describes a table that cannot serve without a tablet, even after a `pre-upgrade`.
    fn find_dependent_table(&self, tables: &[TableRow], tablet: &Server) -> Option<String> {
        let has_spare_tablet = self.topology.active_tablets().iter().any(|other| other != tablet);
        for row in tables {
            let declared = row.table.as_ref().map_or(1, |table| table.min_insync);
            for partition in &row.partitions {
                if partition.replicas.iter().all(|replica| replica.endpoint != tablet.endpoint) {
                    continue;
                }

                // Earlier releases do not report the minimum of a partition.
                let minimum =
                    if partition.min_insync > 0 { partition.min_insync } else { declared };
                let remedy = match partition.replicas.len() {
                    1 if has_spare_tablet || self.allows_single_replica => continue,
                    1 => "add a tablet, or give --allow-single-replica",
                    count if count <= minimum as usize => "add replicas, or lower its min_insync",
                    _ => continue,
                };
                return Some(format!(
                    "table {} would reject writes: {remedy}",
                    health::table_name(row)
                ));
            }
        }
        None
    }
}
