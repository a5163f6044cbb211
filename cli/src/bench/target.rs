//! The cluster under test: an existing one, or a local one that the benchmark starts.

use std::time::Duration;

use anyhow::{Context, Result};
use stela_client::{Client, Options};

use super::Args;
use crate::local::cluster::{Cluster, Shape, await_format_level};
use crate::local::data_dir::ClusterDir;
use crate::local::server::Role;

/// The request timeout, which is longer than any failover.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The cluster, and the table that was created in it.
pub(super) struct Target {
    nameservers: Vec<String>,
    local_cluster: Option<Cluster>,
    /// The name of the table that must still be dropped.
    pub(super) table: Option<String>,
}

impl Target {
    /// Chooses the cluster, without starting anything.
    pub(super) fn open(args: &Args) -> Result<Self> {
        if !args.nameservers.is_empty() {
            return Ok(Self {
                nameservers: args.nameservers.clone(),
                local_cluster: None,
                table: None,
            });
        }

        let home = ClusterDir::prepare("bench", args.dir.as_deref())?;
        let cluster = Cluster::plan(home, Shape::default(), false)?;
        let nameservers = cluster.endpoints(Role::Nameserver);
        Ok(Self { nameservers, local_cluster: Some(cluster), table: None })
    }

    /// Starts the cluster if it is a local one.
    pub(super) async fn start(&mut self, leaders_together: bool) -> Result<()> {
        let Some(cluster) = &mut self.local_cluster else { return Ok(()) };
        cluster.launch_all(Role::Nameserver).await?;
        cluster.launch_all(Role::Tablet).await?;

        let client = self.client().await?;
        let admin = client.admin();

        // The tablets reconnect to each other when the level rises.
        await_format_level(&client).await?;

        if leaders_together {
            admin.conf_set("leaders_together", "true").await?;
        }
        Ok(())
    }

    /// Connects a new client, which has its own thread and connections.
    pub(super) async fn client(&self) -> Result<Client> {
        let options =
            Options { timeout: REQUEST_TIMEOUT, ..Options::new(self.nameservers.clone()) };
        Ok(Client::connect(options).await?)
    }

    /// Drops the table and any databases that interrupted callers left behind.
    pub(super) async fn clean(&mut self, client: &Client) -> Result<()> {
        let Some(table) = self.table.clone() else { return Ok(()) };
        let admin = client.admin();
        let dropped = admin.drop_table("", &table).await;
        dropped.with_context(|| format!("the table {table} of the benchmark is still there"))?;

        // The metadata workload names its databases after the table.
        for database in admin.show_db().await?.names {
            if database.strip_prefix(&table).is_some_and(|rest| rest.starts_with('_')) {
                admin.drop_db(&database).await.with_context(|| {
                    format!("the database {database} of the benchmark is still there")
                })?;
            }
        }

        self.table = None;
        Ok(())
    }

    /// Removes everything that the benchmark created, even after a failure.
    pub(super) async fn close(&mut self) -> Result<()> {
        if let Some(mut cluster) = self.local_cluster.take() {
            cluster.stop().await;
            return cluster.remove();
        }

        if self.table.is_some() {
            let client = self.client().await?;
            self.clean(&client).await?;
        }
        Ok(())
    }
}
