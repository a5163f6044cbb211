//! The released format levels: the addresses of their servers, and the values that were recorded with them.

use std::net::TcpListener;

use anyhow::{Context as _, Result};
use stela_client::secure::{Credentials, Security};
use stela_client::{Client, Options};
use stela_common::fs;
use stela_golden as golden;

use super::WAIT_TIMEOUT;
use super::stored::{level_2, zones_and_quotas};
use crate::cluster::{Cluster, Role, Setup};
use crate::wait::until_ok;

/// The secret with which the servers of a cluster authenticate each other.
const PEER_SECRET: &str = "secret-of-the-release";

/// A released format level. Its cluster also contains the data of all lower levels.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Level(pub u32);

/// Returns the released levels, lowest first.
pub fn levels() -> Vec<Level> {
    golden::levels().into_iter().map(Level).collect()
}

impl Level {
    /// Returns the name of the directory with this level's recorded files.
    pub fn name(self) -> String {
        format!("level-{}", self.0)
    }

    /// Returns whether this is the level of the last release, whose cluster also produces the recorded sessions.
    pub fn is_newest(self) -> bool {
        levels().last() == Some(&self)
    }

    /// Returns the last three bytes of the IP address of the level's cluster with this number. They must never
    /// change, because a data directory is tied to its endpoint. The clusters of other drills use 127.1.0.0 to
    /// 127.254.255.255.
    fn address_suffix(self, cluster: u8) -> Result<[u8; 3]> {
        Ok([255, self.0.try_into()?, cluster])
    }

    /// Configures one nameserver and `tablets` tablets, at the addresses that the released servers had.
    pub fn cluster(self, tablets: usize) -> Result<Cluster> {
        let zones: &[&str] = if self >= Self(4) { &zones_and_quotas::ZONES } else { &[] };
        let mut cluster = Cluster::prepare(
            &Setup { nameservers: 1, tablets, zones, ..Setup::default() },
            self.address_suffix(1)?,
        )?;
        if self >= Self(2) {
            let secrets = cluster.root().join("secrets");
            fs::write(&secrets, PEER_SECRET)?;
            for server in &mut cluster.servers {
                server.extra.flags.push(format!("--peer_secrets={}", secrets.display()));
                if server.role == Role::Nameserver {
                    // Keep the dropped table for a hundred years, because it is older on every run.
                    server.extra.flags.push("--drop_keep=52560000".into());
                }
            }
        }
        Ok(cluster)
    }

    /// Configures a primary and its standby, at the addresses that the released servers had.
    pub fn standby_pair(self) -> Result<[Cluster; 2]> {
        let setup = Setup { nameservers: 1, tablets: 1, ..Setup::default() };
        let prepare = |number| Cluster::prepare(&setup, self.address_suffix(number)?);
        Ok([prepare(2)?, prepare(3)?])
    }

    /// Waits until the endpoints of all servers are free.
    ///
    /// # Errors
    /// Fails if another process still listens on one of them after the timeout.
    pub async fn await_free_endpoints(cluster: &Cluster) -> Result<()> {
        for server in &cluster.servers {
            let condition = format!("no other process listens on {}", server.endpoint);
            until_ok(&condition, WAIT_TIMEOUT, async || {
                Ok(TcpListener::bind(&server.endpoint).map(drop)?)
            })
            .await?;
        }
        Ok(())
    }

    /// Connects to this level's cluster, which requires a login from level 2 on. On a busy machine, verifying the
    /// password may exceed the client's timeout, but the server has the result cached on the next attempt.
    pub async fn connect(self, nameservers: &str) -> Result<Client> {
        let (name, password) = level_2::ADMIN;
        let user = (self >= Self(2)).then(|| (name.to_owned(), password.to_owned()));
        let security = Security::new(&Credentials { user, ..Credentials::default() });
        let security = security.map_err(anyhow::Error::msg)?;

        let options = Options { timeout: WAIT_TIMEOUT, ..Options::from(nameservers) };
        until_ok("the client has connected", WAIT_TIMEOUT, async || {
            Ok(Client::connect_with(options.clone(), security.clone()).await?)
        })
        .await
    }

    /// Returns a value that was recorded with the release: a user's `token`, or the point in time to restore
    /// (`moment`).
    pub fn recorded_value(self, name: &str) -> Result<String> {
        let file = golden::path(&format!("{}/known.txt", self.name()));
        let text = fs::read_to_string(&file)?;
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        Ok(value.with_context(|| format!("{} has no {name}", file.display()))?.to_owned())
    }
}
