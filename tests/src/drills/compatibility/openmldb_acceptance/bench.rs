//! The test fixture of the appendix items: a shared cluster, its acknowledged rows, and helpers that wait for
//! conditions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use stela_client::{Client, ReadFrom};
use stela_proto::nameserver as ns;
use stela_test_support::Poller;

use crate::cluster::{Cluster, Role, Setup};
use crate::net::{Flow, Net, Party, between};
use crate::truthfulness::observe;
use crate::workload::{DB, create_table};

/// The maximum time to wait for a condition.
pub const CONDITION_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_CONCURRENT_REQUESTS: usize = 32;
/// The number of partitions of table `t`, which most items use.
pub const PARTITIONS: u32 = 4;

/// A cluster with two tables: `t` has three replicas per partition, and `one` has a single replica.
pub struct Bench {
    pub cluster: Cluster,
    pub client: Client,
    /// The acknowledged rows by table and key. The number is both the row's timestamp and its value.
    rows: BTreeMap<(String, String), u64>,
    last_row_number: u64,
}

impl Bench {
    pub async fn start() -> Result<Self> {
        let cluster =
            Cluster::start(&Setup { tablets: 4, links: true, ..Setup::default() }).await?;
        let client = cluster.client_of(0, CONDITION_TIMEOUT).await?;
        create_table(&client, "t", PARTITIONS, 3).await?;
        create_table(&client, "one", 2, 1).await?;

        let mut bench = Self { cluster, client, rows: BTreeMap::new(), last_row_number: 0 };
        bench.await_fully_replicated().await?;
        bench.put("t", 40).await?;
        bench.put("one", 10).await?;
        Ok(bench)
    }

    pub fn acknowledged(&self) -> usize {
        self.rows.len()
    }

    pub fn acknowledged_in(&self, table: &str) -> usize {
        self.rows.keys().filter(|(row_table, _)| row_table == table).count()
    }

    /// Writes `rows` new rows. Fails unless all of them are acknowledged.
    pub async fn put(&mut self, table: &str, rows: usize) -> Result<()> {
        let handle = self.client.table(DB, table).await?;
        let first = self.last_row_number + 1;
        self.last_row_number += rows as u64;

        let put = |number: u64| {
            let row = handle.plain(format!("k{number}"), number.to_string(), number);
            observe(&handle, None, self.client.put(&handle, vec![row]))
        };
        let acknowledged = stream::iter(first..=self.last_row_number)
            .map(put)
            .buffer_unordered(MAX_CONCURRENT_REQUESTS);
        acknowledged.try_for_each(async |_| Ok(())).await.map_err(|e| anyhow::anyhow!("{e:?}"))?;

        self.rows.extend(
            (first..=self.last_row_number)
                .map(|number| ((table.to_owned(), format!("k{number}")), number)),
        );
        Ok(())
    }

    /// Reads back all acknowledged rows.
    pub async fn verify(&self) -> Result<()> {
        let tables: BTreeSet<&String> = self.rows.keys().map(|(table, _)| table).collect();
        for table in tables {
            self.verify_table(table).await?;
        }
        Ok(())
    }

    /// Reads back all acknowledged rows of one table.
    pub async fn verify_table(&self, table: &str) -> Result<()> {
        let handle = &self.client.table(DB, table).await?;
        let index = handle.first_index();
        let rows = self.rows.iter().filter(|((row_table, _), _)| row_table == table);

        stream::iter(rows.map(anyhow::Ok))
            .try_for_each_concurrent(MAX_CONCURRENT_REQUESTS, async |((_, key), value)| {
                let stored =
                    self.client.get(handle, index, key.as_bytes(), 0, ReadFrom::Leader).await?;
                let is_intact =
                    stored.is_some_and(|(ts, bytes)| ts == *value && bytes == value.to_string());
                ensure!(is_intact, "row {key} of '{table}' is lost");
                Ok(())
            })
            .await
    }

    pub async fn partitions(&self, table: &str) -> Result<Vec<ns::PartitionRow>> {
        let reply = self.client.admin().show_table(DB, table, false).await?;
        Ok(reply.tables.into_iter().flat_map(|row| row.partitions).collect())
    }

    pub async fn partition(&self, table: &str, pid: u32) -> Result<ns::PartitionRow> {
        let partitions = self.partitions(table).await?;
        partitions
            .into_iter()
            .find(|partition| partition.pid == pid)
            .with_context(|| format!("partition {pid} of {table} does not exist"))
    }

    /// Returns the endpoint of the partition's leader, or an empty string if no leader is alive.
    pub async fn leader(&self, table: &str, pid: u32) -> Result<String> {
        Ok(alive_leader(&self.partition(table, pid).await?))
    }

    pub async fn followers(&self, table: &str, pid: u32) -> Result<Vec<String>> {
        let rows = self.partition(table, pid).await?.replicas.into_iter();
        Ok(rows
            .filter(|replica| !replica.leader && replica.alive)
            .map(|replica| replica.endpoint)
            .collect())
    }

    /// Returns a tablet that has no replica of the partition.
    pub async fn spare_tablet(&self, table: &str, pid: u32) -> Result<String> {
        let replicas = self.partition(table, pid).await?.replicas;
        let tablets = self.cluster.servers_with_role(Role::Tablet).into_iter();
        let mut free = tablets
            .map(|server| self.cluster.servers[server].endpoint.clone())
            .filter(|endpoint| replicas.iter().all(|replica| replica.endpoint != *endpoint));
        free.next().context("every tablet has a replica")
    }

    pub fn server_index(&self, endpoint: &str) -> Result<usize> {
        self.cluster.find(endpoint).with_context(|| format!("unknown server {endpoint}"))
    }

    pub fn net(&self) -> Result<&Net> {
        self.cluster.net()
    }

    /// Disconnects a server from all other servers and from the default client.
    pub fn isolate(&self, server: usize) -> Result<()> {
        let others: Vec<Party> = (0..self.cluster.servers.len())
            .filter(|other| *other != server)
            .map(Party::Server)
            .chain([Party::Clients(0)])
            .collect();
        self.net()?.set(between(&[Party::Server(server)], &others, Flow::Cut));
        Ok(())
    }

    /// Applies `flow` to the links between a server and all other servers with the role `from`.
    pub fn cut_off(&self, server: usize, from: Role, flow: Flow) -> Result<()> {
        let others: Vec<Party> = self
            .cluster
            .servers_with_role(from)
            .into_iter()
            .filter(|other| *other != server)
            .map(Party::Server)
            .collect();
        self.net()?.set(between(&[Party::Server(server)], &others, flow));
        Ok(())
    }

    /// Polls until `holds` returns true, and returns the elapsed time. On timeout, the error includes the state of all
    /// replicas.
    pub async fn wait_until<F: Future<Output = Result<bool>>>(
        &self,
        description: &str,
        holds: impl Fn() -> F,
    ) -> Result<Duration> {
        let started = Instant::now();
        let poller = Poller::start(CONDITION_TIMEOUT, Duration::from_millis(10));
        loop {
            // A failed request counts as a condition that does not hold yet.
            if holds().await.unwrap_or(false) {
                return Ok(started.elapsed());
            }
            ensure!(
                poller.next_attempt_async().await,
                "timed out waiting until {description}: {}",
                self.describe_replicas().await
            );
        }
    }

    /// Formats the current state of all replicas for an error message.
    async fn describe_replicas(&self) -> String {
        let admin = self.client.admin();
        let reply = match admin.show_table(DB, "", false).await {
            Ok(reply) => reply,
            Err(e) => return e.to_string(),
        };

        let mut text = String::new();
        for row in &reply.tables {
            let name = row.table.as_ref().map_or("", |table| &table.name);
            text.extend(row.partitions.iter().map(|partition| describe_partition(name, partition)));
        }
        text
    }

    /// Waits until every replica of `table` on `endpoint` is reported with the given `alive` status.
    pub async fn await_alive_status(
        &self,
        table: &str,
        endpoint: &str,
        alive: bool,
    ) -> Result<Duration> {
        self.wait_until(&format!("{endpoint} is alive={alive}"), || async {
            let partitions = self.partitions(table).await?;
            let mut rows = partitions.iter().flat_map(|partition| &partition.replicas);
            Ok(rows.all(|replica| replica.endpoint != endpoint || replica.alive == alive))
        })
        .await
    }

    /// Waits until every partition of `table` is served by a leader other than `endpoint`.
    pub async fn await_failover_from(&self, table: &str, endpoint: &str) -> Result<Duration> {
        self.wait_until(&format!("all leaders have moved off {endpoint}"), || async {
            let partitions = self.partitions(table).await?;
            Ok(partitions.iter().all(|partition| {
                let leader = alive_leader(partition);
                partition.serving && !leader.is_empty() && leader != endpoint
            }))
        })
        .await
    }

    /// Waits until all operations have finished.
    pub async fn await_operations(&self) -> Result<()> {
        self.wait_until("all operations have finished", || async {
            let ops = self.client.admin().show_op_status("", "", None).await?.ops;
            Ok(ops.iter().all(|op| op.end_time != 0))
        })
        .await
        .map(drop)
    }

    /// Waits until every partition is serving and all its replicas are alive and at the same offset.
    pub async fn await_fully_replicated(&self) -> Result<Duration> {
        self.wait_until("all replicas are alive and caught up", || async {
            let tables = self.client.admin().show_table(DB, "", false).await?.tables;
            Ok(tables.iter().flat_map(|table| &table.partitions).all(|partition| {
                let offset = partition.replicas.first().map(|replica| replica.offset);
                partition.serving
                    && partition.replicas.iter().all(|replica| {
                        replica.alive && replica.known && Some(replica.offset) == offset
                    })
            }))
        })
        .await
    }

    pub async fn set_auto_failover(&self, enabled: bool) -> Result<()> {
        self.client.admin().conf_set("auto_failover", &enabled.to_string()).await?;
        Ok(())
    }

    /// Returns the error message of a rejected command. Fails if the command succeeded.
    pub fn expect_rejection<T>(result: Result<T, stela_types::code::Refusal>) -> Result<String> {
        match result {
            Ok(_) => anyhow::bail!("the command must be rejected, but it succeeded"),
            Err(refusal) => Ok(refusal.text),
        }
    }

    pub fn table_name(table: &str) -> ns::TableName {
        ns::TableName { db: DB.into(), name: table.into(), tid: 0 }
    }

    pub async fn restart(&mut self, endpoint: &str) -> Result<()> {
        let server = self.server_index(endpoint)?;
        self.cluster.kill(server)?;
        self.cluster.launch(server)?;
        self.cluster.await_ready(server).await
    }

    pub async fn start_server(&mut self, endpoint: &str) -> Result<()> {
        let server = self.server_index(endpoint)?;
        self.cluster.launch(server)?;
        self.cluster.await_ready(server).await
    }

    /// Restores the initial state: all links work, all servers run, `auto_failover` is on, every partition is fully
    /// replicated, and `t` has three replicas per partition. Fails if a server has panicked.
    pub async fn reset_cluster(&mut self) -> Result<()> {
        self.cluster.heal().await?;
        self.set_auto_failover(true).await?;
        self.await_operations().await?;
        self.await_fully_replicated().await?;

        for partition in self.partitions("t").await? {
            if partition.replicas.len() > 3 {
                let follower = self.followers("t", partition.pid).await?.remove(0);
                let admin = self.client.admin();
                admin.del_replica(Self::table_name("t"), vec![partition.pid], &follower).await?;
            }
        }

        self.await_operations().await?;
        self.await_fully_replicated().await?;
        ensure!(self.cluster.panics().is_empty(), "panics: {:?}", self.cluster.panics());
        Ok(())
    }
}

fn describe_partition(name: &str, partition: &ns::PartitionRow) -> String {
    let describe = |replica: &ns::ReplicaRow| {
        format!(
            "{} leader={} alive={} known={} offset={}",
            replica.endpoint, replica.leader, replica.alive, replica.known, replica.offset
        )
    };
    let rows: Vec<String> = partition.replicas.iter().map(describe).collect();
    let rows = rows.join(", ");
    format!("[{name} {} serving={} {rows} {}]", partition.pid, partition.serving, partition.waits)
}

pub fn alive_leader(partition: &ns::PartitionRow) -> String {
    let leader = partition.replicas.iter().find(|replica| replica.leader && replica.alive);
    leader.map(|replica| replica.endpoint.clone()).unwrap_or_default()
}
