//! Finds the cluster of a client command that names none: that of the Debian package, or else the demo's.
//!
//! Invariant: servers never use this default, so none can join a demo by accident.

use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::Result;

use crate::local::address::NAMESERVER_PORTS;
use crate::package_config;

/// The timeout for connecting to a loopback port. The kernel answers immediately unless the port's backlog is full.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The variables that show, even if they are empty, that the user means a cluster other than the demo.
const ADDRESS_VARIABLES: [&str; 4] =
    ["STELA_NAMESERVERS", "STELA_ZK_CLUSTER", "STELA_ENDPOINT", package_config::PATH_VARIABLE];

/// The error for a command that has no cluster to connect to.
#[derive(Debug, thiserror::Error)]
#[error(
    "no cluster is configured, and none runs at the default address {0}: give --nameservers HOST:PORT, \
     set STELA_NAMESERVERS, or start a cluster with stela demo --keep"
)]
pub(crate) struct NoCluster(SocketAddr);

/// Returns the comma-separated nameservers, or `None` if the package names none and a variable rules out the demo.
///
/// # Errors
/// Fails if the package's configuration is unreadable, or with [`NoCluster`].
pub(crate) fn nameservers() -> Result<Option<String>> {
    let configured = package_config::nameservers()?;
    if configured.is_some() || ADDRESS_VARIABLES.iter().any(|name| std::env::var_os(name).is_some())
    {
        return Ok(configured);
    }

    let is_listening =
        |address: &SocketAddr| TcpStream::connect_timeout(address, PROBE_TIMEOUT).is_ok();
    Ok(Some(demo_nameservers(is_listening)?))
}

/// Returns the running nameservers of the demo, separated by commas.
fn demo_nameservers(is_listening: impl Fn(&SocketAddr) -> bool) -> Result<String, NoCluster> {
    let addresses = NAMESERVER_PORTS.map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    let running: Vec<String> =
        addresses.into_iter().filter(is_listening).map(|address| address.to_string()).collect();
    if running.is_empty() { Err(NoCluster(addresses[0])) } else { Ok(running.join(",")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_running_nameserver_of_the_demo_is_enough() {
        let running = demo_nameservers(|address| address.port() != 6527).unwrap();
        assert_eq!(running, "127.0.0.1:6528,127.0.0.1:6529");

        let error = demo_nameservers(|_| false).unwrap_err().to_string();
        assert!(error.contains("127.0.0.1:6527: give --nameservers"), "{error}");
    }
}
