//! Asks whether servers run, and whether the cluster is fully replicated. It changes nothing.

use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use futures::future::join_all;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde::Deserialize;
use stela_client::secure::Security;
use stela_client::{Client, Code};
use stela_doctor::names::{self, ALL_JOBS};
use stela_proto::nameserver::TableRow;

use super::topology::Server;
use crate::local::replication::{self, ReplicationGoal};
use crate::local::server::Role;

/// The time limit of a health check.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of the operator's tables that are read concurrently.
const READ_CONCURRENCY: usize = 8;

/// The response to `GET /health`. Earlier releases lack some fields.
#[derive(Clone, Default, Debug, Deserialize)]
#[serde(default)]
pub(crate) struct Health {
    pid: u32,
    run_id: String,
    /// Whether the nameservers know the tablet.
    registered: bool,
    /// The leader that the nameserver knows.
    leader: String,
    pub(crate) version: String,
}

impl Health {
    pub(crate) fn may_be_same_process(&self, other: &Self) -> bool {
        self.pid == other.pid && self.run_id == other.run_id
    }

    /// Without a `run_id`, the processes of a container cannot be told apart, because each has the ID 1.
    pub(crate) fn is_same_process(&self, other: &Self) -> bool {
        self.may_be_same_process(other) && (!self.run_id.is_empty() || self.pid > 1)
    }

    /// Returns whether the server has contact with the nameservers, so that commands about it can succeed.
    pub(crate) fn has_joined(&self, role: Role) -> bool {
        match role {
            Role::Nameserver => !self.leader.is_empty(),
            Role::Tablet => self.registered,
        }
    }
}

/// Asks each server for its health. An error means that it does not answer.
pub(crate) async fn probe(security: &Security, servers: &[Server]) -> Vec<Result<Health, String>> {
    join_all(servers.iter().map(async |server| {
        let body = security.get_within(&server.endpoint, "/health", PROBE_TIMEOUT).await?;
        serde_json::from_str(&body).map_err(|error| format!("invalid response: {error}"))
    }))
    .await
}

/// Returns the servers that do not answer.
pub(crate) async fn find_stopped(security: &Security, servers: &[Server]) -> Vec<Server> {
    let answers = probe(security, servers).await;
    let stopped = servers.iter().zip(answers).filter(|(_, answer)| answer.is_err());
    stopped.map(|(server, _)| server.clone()).collect()
}

/// Lists what keeps the cluster from being healthy: servers that are not ready, replicas that are not in sync, and
/// open jobs.
pub(crate) async fn problems(
    client: &Client,
    security: &Security,
    servers: &[Server],
) -> Vec<String> {
    // Right after a quick restart, the nameservers may still describe the previous process. The server itself knows
    // better, so it is asked first.
    let checks = servers.iter().map(async |server| {
        let error = security.get_within(&server.endpoint, "/readyz", PROBE_TIMEOUT).await.err()?;
        Some(format!("{server} is not ready: {error}"))
    });
    let mut problems: Vec<String> = join_all(checks).await.into_iter().flatten().collect();

    match metadata_problems(client).await {
        Ok(more) => problems.extend(more),
        Err(error) => problems.push(format!("{error:#}")),
    }
    problems
}

async fn metadata_problems(client: &Client) -> Result<Vec<String>> {
    let admin = client.admin();
    let mut problems = Vec::new();

    let members = admin.members().await.context("cannot list the nameservers")?.members;
    let silent = members.iter().filter(|member| !member.answers);
    problems.extend(silent.map(|member| format!("nameserver {} does not answer", member.endpoint)));

    for row in all_tables(client).await? {
        let partitions = row.partitions.iter();
        let missing = partitions.filter_map(|it| replication::missing(it, ReplicationGoal::InSync));
        problems.extend(missing.map(|problem| format!("table {}, {problem}", table_name(&row))));
    }

    // A split runs beside any other job, and may start at any time.
    let jobs = admin.show_jobs(ALL_JOBS).await.context("cannot list the jobs")?.jobs;
    let open = jobs.iter().filter(|job| job.end_time == 0 && job.split.is_none());
    problems.extend(open.map(|job| format!("job {} ({}) is running", job.id, job.kind)));
    Ok(problems)
}

pub(crate) async fn all_tables(client: &Client) -> Result<Vec<TableRow>> {
    let reply = client.admin().show_table("", "", true).await;
    Ok(reply.context("cannot list the tables")?.tables)
}

pub(crate) fn table_name(row: &TableRow) -> String {
    row.table.as_ref().map(|table| names::table_name(&table.db, &table.name)).unwrap_or_default()
}

/// Reads one row from every partition of every table. Returns the number of tables.
pub(crate) async fn read_all_tables(client: &Client) -> Result<usize> {
    let tables = all_tables(client).await?;
    let reads = tables.iter().map(async |row| {
        let outcome = Box::pin(read_table(client, row)).await;
        outcome.with_context(|| format!("table {} cannot be read", table_name(row)))
    });

    stream::iter(reads).buffer_unordered(READ_CONCURRENCY).try_collect::<()>().await?;
    Ok(tables.len())
}

async fn read_table(client: &Client, row: &TableRow) -> Result<()> {
    let Some(definition) = &row.table else { return Ok(()) };
    let outcome = async {
        let table = client.table(&definition.db, &definition.name).await?;
        for pid in 0..table.schema().partition_num {
            client.traverse(&table, pid, table.first_index(), 1, Bytes::new()).await?;
        }
        Ok::<(), stela_types::code::Refusal>(())
    };

    match outcome.await {
        // An application may drop its table at any time.
        Err(refusal) if refusal.code == Code::TableNotFound => Ok(()),
        outcome => Ok(outcome?),
    }
}
