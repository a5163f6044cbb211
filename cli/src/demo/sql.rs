//! Starts `stela-sql` for a cluster that keeps running.

use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

use anyhow::{Context as _, Result};

use crate::local::child;
use crate::local::cluster::Cluster;
use crate::local::process::Process;
use crate::local::server::Role;
use crate::sql_server;

const POSTGRESQL_PORT: u16 = 5432;
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// A running `stela-sql`.
pub(super) struct SqlServer {
    pub(super) address: SocketAddr,
    pub(super) process: Process,
}

/// Starts the server on the cluster's address, if it is installed.
pub(super) async fn start(cluster: &Cluster) -> Result<Option<SqlServer>> {
    let Some(program) = sql_server::find() else { return Ok(None) };
    let nameserver = cluster.endpoints(Role::Nameserver).into_iter().next().unwrap_or_default();
    let ip = nameserver.parse::<SocketAddr>()?.ip();

    // PostgreSQL itself may have the usual port.
    let listener = TcpListener::bind((ip, POSTGRESQL_PORT)).or_else(|_| TcpListener::bind((ip, 0)));
    let address = listener?.local_addr()?;

    let flags = [format!("--listen={address}"), format!("--nameservers={}", cluster.nameservers())];
    let mut command = child::command(&program, &flags.map(Into::into), false);
    child::clear_settings(&mut command);

    let mut process = Process::new(cluster.home().path().join("stela-sql.log"));
    process.launch(command)?;
    process.ready(START_TIMEOUT).await.context("stela-sql")?;
    Ok(Some(SqlServer { address, process }))
}
