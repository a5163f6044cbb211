//! Asks the nameservers of a cluster for its tables.

use std::io;
use std::time::Duration;

use tokio::time::timeout;

use super::call::{Channel, Error, Tablet, authentication};
use super::tables::{NAMESERVER, NOT_LEADER, SHOW_TABLE, ShowTable, ShowTableResponse, TableInfo};

const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// No nameserver returned the list of tables.
#[derive(Debug, thiserror::Error)]
#[error("{}", failures.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
pub struct NoLeaderError {
    failures: Vec<NameserverError>,
}

/// The reason why one nameserver did not return the list of tables.
#[derive(Debug, thiserror::Error)]
enum NameserverError {
    #[error("{address} is not the leading nameserver")]
    NotLeader { address: String },
    #[error("{address} answers with code {code}: {message}")]
    Rejected { address: String, code: i32, message: String },
    #[error("{address}: {error}")]
    Call { address: String, error: Error },
    #[error("{address} does not answer")]
    Timeout { address: String },
}

/// A client for the nameservers of an OpenMLDB cluster.
#[derive(Clone)]
pub struct Nameservers {
    addresses: Vec<String>,
    user: String,
    password: String,
}

impl Nameservers {
    /// Creates a client for these `host:port` addresses that logs in as `root` without a password.
    #[must_use]
    pub fn new(addresses: Vec<String>) -> Self {
        Self { addresses, user: "root".into(), password: String::new() }
    }

    /// Sets the credentials for the nameservers and the tablets.
    #[must_use]
    pub fn login(self, user: &str, password: &str) -> Self {
        Self { user: user.into(), password: password.into(), ..self }
    }

    /// Returns a client for a tablet of this cluster, with the same credentials.
    #[must_use]
    pub fn tablet(&self, address: &str) -> Tablet {
        Tablet::new(address).login(&self.user, &self.password)
    }

    /// Returns all tables, including OpenMLDB's system tables, from the first nameserver that is the leader.
    ///
    /// # Errors
    /// Fails if no nameserver returns them. The error lists the failure of each.
    pub async fn tables(&self) -> Result<Vec<TableInfo>, NoLeaderError> {
        let mut failures = Vec::new();
        for address in self.addresses.iter().cloned() {
            let response = timeout(CALL_TIMEOUT, self.show_tables(&address)).await;
            failures.push(match response {
                Ok(Ok(ShowTableResponse { code: 0, tables, .. })) => return Ok(tables),
                Ok(Ok(ShowTableResponse { code: NOT_LEADER, .. })) => {
                    NameserverError::NotLeader { address }
                }
                Ok(Ok(ShowTableResponse { code, msg, .. })) => {
                    NameserverError::Rejected { address, code, message: msg }
                }
                Ok(Err(error)) => NameserverError::Call { address, error },
                Err(_) => NameserverError::Timeout { address },
            });
        }
        Err(NoLeaderError { failures })
    }

    async fn show_tables(&self, address: &str) -> Result<ShowTableResponse, Error> {
        let mut channel =
            Channel::open(address, authentication(&self.user, &self.password)).await?;
        let request = ShowTable { show_all: Some(true), ..ShowTable::default() };
        channel.call_service(NAMESERVER, SHOW_TABLE, &request, &[]).await
    }

    /// Returns the local IP address from which a nameserver is reached.
    ///
    /// # Errors
    /// Fails if no nameserver is reachable.
    pub async fn local_ip(&self) -> io::Result<std::net::IpAddr> {
        let mut last_error = io::Error::from(io::ErrorKind::NotFound);
        for address in &self.addresses {
            match timeout(CALL_TIMEOUT, tokio::net::TcpStream::connect(address)).await {
                Ok(Ok(stream)) => return Ok(stream.local_addr()?.ip()),
                Ok(Err(error)) => last_error = error,
                Err(elapsed) => last_error = elapsed.into(),
            }
        }
        Err(last_error)
    }
}
