//! The released format levels: where their servers were, and the programs that were written for them.

use std::net::TcpListener;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use stela_client::{Client, ConnectError};
use stela_common::fs;
use stela_golden as golden;

use super::{LIMIT, level_1, level_2, level_3};
use crate::cluster::{Cluster, Role, Setup};

/// By which the servers of a cluster know each other.
const SECRET: &str = "secret-of-the-release";

/// A level. Its cluster also has what programs for the levels below have stored.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Level(pub u32);

/// The released levels, lowest first.
pub fn levels() -> Vec<Level> {
    golden::levels().into_iter().map(Level).collect()
}

impl Level {
    /// The folder of its files.
    pub fn name(self) -> String {
        format!("level-{}", self.0)
    }

    /// A directory belongs to an endpoint, so this is for ever. Clusters of other drills are at 127.1.0.0 to
    /// 127.254.255.255.
    fn place(self) -> Result<[u8; 3]> {
        Ok([255, self.0.try_into()?, 1])
    }

    /// One nameserver and some tablets, at the place where the released ones were.
    pub fn cluster(self, tablets: usize) -> Result<Cluster> {
        let mut cluster = Cluster::place(
            &Setup { nameservers: 1, tablets, ..Setup::default() }.with_generous_timeouts(),
            self.place()?,
        )?;
        if self >= Self(2) {
            let secrets = cluster.root().join("secrets");
            fs::write(&secrets, SECRET)?;
            for server in &mut cluster.servers {
                server.extra.flags.push(format!("--peer_secrets={}", secrets.display()));
                if server.role == Role::Nameserver {
                    // A hundred years: the dropped table is older each time.
                    server.extra.flags.push("--drop_keep=52560000".into());
                }
            }
        }
        Ok(cluster)
    }

    /// Waits until nobody else listens where the servers will.
    ///
    /// # Errors
    /// Somebody still does after some time.
    pub async fn await_place(cluster: &Cluster) -> Result<()> {
        let deadline = Instant::now() + LIMIT;
        for server in &cluster.servers {
            while let Err(e) = TcpListener::bind(&server.endpoint) {
                if Instant::now() > deadline {
                    bail!(
                        "{} is taken ({e}): the directories belong to that endpoint; stop who listens there",
                        server.endpoint
                    );
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
        Ok(())
    }

    /// A client of its cluster. On a busy machine a server may verify the password for longer than a client waits, and
    /// knows it the next time.
    pub async fn connect(self, nameservers: &str) -> Result<Client> {
        let deadline = Instant::now() + LIMIT;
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

    /// Everything that is stored there, a fact on a line.
    pub async fn read(self, client: &Client) -> Result<String> {
        let mut facts = level_1::read(client).await?;
        if self >= Self(2) {
            facts += &level_2::data::read(client).await?;
        }
        if self >= Self(3) {
            facts += &level_3::data::read(client).await?;
        }
        Ok(facts)
    }

    /// Runs the programs on a cluster with data.
    pub async fn use_again(self, client: &Client, tablet: &str) -> Result<()> {
        level_1::write(client, "another").await?;
        level_1::operate(&client.admin(), tablet).await?;
        if self >= Self(2) {
            level_2::requests::run(client, level_2::DB).await?;
            level_2::manage::run(client, level_2::DB).await?;
        }
        if self >= Self(3) {
            level_3::run(client).await?;
        }
        Ok(())
    }

    /// What only the release knew: the `token` of a user, and the `moment` that is restored.
    pub fn known(self, name: &str) -> Result<String> {
        let file = golden::path(&format!("{}/known.txt", self.name()));
        let text = fs::read_to_string(&file)?;
        let known = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        Ok(known.with_context(|| format!("{} has no {name}", file.display()))?.to_owned())
    }
}
