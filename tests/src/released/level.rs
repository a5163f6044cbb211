//! The released format levels: the addresses of their servers, and the client programs that were written for them.

use std::net::TcpListener;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use stela_client::{Client, ConnectError};
use stela_common::fs;
use stela_golden as golden;

use super::{WAIT_TIMEOUT, level_1, level_2, level_3, level_4, level_5};
use crate::cluster::{Cluster, Role, Setup};

/// The secret with which the servers of a cluster authenticate each other.
const PEER_SECRET: &str = "secret-of-the-release";

/// A released format level. Its cluster also contains the data that the programs for lower levels stored.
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

    /// Returns the last three bytes of the IP address of the level's cluster with this number. They must never
    /// change, because a data directory is tied to its endpoint. The clusters of other drills use 127.1.0.0 to
    /// 127.254.255.255.
    fn address_suffix(self, cluster: u8) -> Result<[u8; 3]> {
        Ok([255, self.0.try_into()?, cluster])
    }

    /// Configures one nameserver and `tablets` tablets, at the addresses that the released servers had.
    pub fn cluster(self, tablets: usize) -> Result<Cluster> {
        let zones: &[&str] = if self >= Self(4) { &level_4::manage::ZONES } else { &[] };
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
        let deadline = Instant::now() + WAIT_TIMEOUT;
        for server in &cluster.servers {
            while let Err(e) = TcpListener::bind(&server.endpoint) {
                if Instant::now() > deadline {
                    bail!(
                        "{} is in use ({e}): the data directories need this endpoint; stop the process that listens on it",
                        server.endpoint
                    );
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
        Ok(())
    }

    /// Connects to this level's cluster, with retries. On a busy machine, verifying the password may exceed the
    /// client's timeout, but the server has the result cached on the next attempt.
    pub async fn connect(self, nameservers: &str) -> Result<Client> {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            let connected = match self {
                Self(1) => level_1::connect(nameservers).await,
                _ => level_2::data::connect(nameservers).await,
            };
            match connected {
                Err(e) if e.is::<ConnectError>() && Instant::now() < deadline => {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
                connected => return connected,
            }
        }
    }

    /// Lists everything that the cluster stores, one fact per line.
    pub async fn read(self, client: &Client) -> Result<String> {
        let mut facts = level_1::read(client).await?;
        if self >= Self(2) {
            facts += &level_2::data::read(client).await?;
        }
        if self >= Self(3) {
            facts += &level_3::data::read(client).await?;
        }
        if self >= Self(4) {
            facts += &level_4::data::read(client).await?;
            facts += &level_4::manage::read(client).await?;
        }
        if self >= Self(5) {
            facts += &level_5::data::read(client).await?;
            facts += &level_5::manage::read(client).await?;
        }
        Ok(facts)
    }

    /// Runs the released client programs on a cluster that already has data.
    pub async fn run_programs(self, client: &Client, tablet: &str) -> Result<()> {
        level_1::write(client, "another").await?;
        level_1::operate(&client.admin(), tablet).await?;
        if self >= Self(2) {
            level_2::requests::run(client, level_2::DB).await?;
            level_2::manage::run(client, level_2::DB).await?;
        }
        if self >= Self(3) {
            level_3::run(client).await?;
        }
        if self >= Self(4) {
            Box::pin(level_4::run(client, tablet)).await?;
        }
        if self >= Self(5) {
            Box::pin(level_5::run(client, tablet)).await?;
        }
        Ok(())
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
