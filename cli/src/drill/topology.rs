//! The servers of a cluster, and its switch for failovers.

use std::fmt;

use anyhow::{Context as _, Result, ensure};
use stela_client::Client;

use crate::local::server::Role;

/// A nameserver or a tablet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Server {
    pub(crate) role: Role,
    pub(crate) endpoint: String,
}

impl Server {
    pub(crate) fn new(role: Role, endpoint: &str) -> Self {
        Self { role, endpoint: endpoint.to_owned() }
    }
}

impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.role.word(), self.endpoint)
    }
}

/// Names one server, or counts several.
pub(crate) fn describe(servers: &[Server]) -> String {
    match servers {
        [server] => server.to_string(),
        _ => format!("{} servers", servers.len()),
    }
}

/// The cluster as it is before a procedure starts.
#[derive(Clone, Debug)]
pub(crate) struct Topology {
    /// The following nameservers, then the leading one, then the tablets. A rolling restart in this order transfers the
    /// leadership only once, and upgrades the nameservers before the tablets depend on them.
    pub(crate) servers: Vec<Server>,
    /// The running tablets that are drained or being drained, and get no new replicas.
    pub(crate) drained: Vec<String>,
    pub(crate) auto_failover: bool,
}

impl Topology {
    /// Asks the nameservers.
    pub(crate) async fn read(client: &Client) -> Result<Self> {
        let admin = client.admin();
        let mut members = admin.members().await.context("cannot list the nameservers")?.members;
        members.sort_by_key(|member| member.leader);

        // A drained tablet that was shut down is no longer part of the cluster.
        let mut tablets = admin.show_tablet().await.context("cannot list the tablets")?.tablets;
        tablets.retain(|tablet| tablet.healthy || !tablet.leaving || tablet.replicas > 0);
        let drained = tablets.iter().filter(|tablet| tablet.leaving);

        let nameservers =
            members.iter().map(|member| Server::new(Role::Nameserver, &member.endpoint));
        let tablet_servers =
            tablets.iter().map(|tablet| Server::new(Role::Tablet, &tablet.endpoint));
        Ok(Self {
            servers: nameservers.chain(tablet_servers).collect(),
            drained: drained.map(|tablet| tablet.endpoint.clone()).collect(),
            auto_failover: read_auto_failover(client).await?,
        })
    }

    pub(crate) fn with_role(&self, role: Role) -> Vec<Server> {
        self.servers.iter().filter(|server| server.role == role).cloned().collect()
    }

    /// Returns the tablets that can take a new replica.
    pub(crate) fn active_tablets(&self) -> Vec<Server> {
        let mut tablets = self.with_role(Role::Tablet);
        tablets.retain(|tablet| !self.drained.contains(&tablet.endpoint));
        tablets
    }
}

/// Returns the candidates that have these endpoints, or all of them if none is given.
pub(crate) fn select(mut candidates: Vec<Server>, endpoints: &[String]) -> Result<Vec<Server>> {
    let known: Vec<&str> = candidates.iter().map(|server| server.endpoint.as_str()).collect();
    for endpoint in endpoints {
        ensure!(
            known.contains(&endpoint.as_str()),
            "--servers names {endpoint}, but must name some of these: {}",
            known.join(", ")
        );
    }

    candidates.retain(|server| endpoints.is_empty() || endpoints.contains(&server.endpoint));
    Ok(candidates)
}

pub(crate) async fn read_auto_failover(client: &Client) -> Result<bool> {
    let reply = client.admin().conf_get("auto_failover").await;
    let rows = reply.context("cannot read auto_failover")?.rows;
    Ok(rows.iter().any(|row| row.value == "true"))
}
