//! The configuration of a cluster and of its servers.

use std::net::Ipv4Addr;
use std::path::PathBuf;

use super::Role;

/// The timeouts with which the servers of a cluster detect failures.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Timeouts {
    /// Timeouts so long that a busy machine causes no election or failover. A killed server is still detected quickly,
    /// by its closed port.
    #[default]
    Generous,
    /// The defaults of the product, for a drill that is about timing.
    Production,
}

impl Timeouts {
    /// Returns the flags that select these timeouts for a server.
    pub(super) fn flags(self, role: Role) -> &'static [&'static str] {
        match (self, role) {
            (Self::Production, _) => &[],
            (Self::Generous, Role::Nameserver) => {
                &["--nameserver_round_trip_ms=200", "--tablet_heartbeat_timeout=5000"]
            }
            (Self::Generous, Role::Tablet) => &["--replica_lag_ms=5000", "--slow_follower_ms=2500"],
        }
    }
}

/// Additional settings of a server.
#[derive(Clone, Default, Debug)]
pub struct ExtraSettings {
    /// Flags in the form `--name=value`.
    pub flags: Vec<String>,
    /// Names and values of environment variables.
    pub environment: Vec<(String, String)>,
}

/// The configuration of a cluster.
#[derive(Clone, Debug)]
pub struct Setup {
    /// The number of nameservers.
    pub nameservers: usize,
    /// The number of tablets.
    pub tablets: usize,
    /// The zones over which the servers of each role are distributed in turn. If it is empty, no server has a zone.
    pub zones: &'static [&'static str],
    /// The address of all servers, or `None` for a random one on loopback.
    pub address: Option<Ipv4Addr>,
    /// Puts a proxy in front of every server, so that links can fail.
    pub links: bool,
    /// The binary that all servers run initially, or `None` for this binary.
    pub program: Option<PathBuf>,
    /// An older binary for the first tablet.
    pub old_tablet: Option<PathBuf>,
    /// Enables fault injection inside the servers.
    pub faults: bool,
    /// Enables fault injection and simulated power loss, for which every server records its unsynced changes.
    pub power: bool,
    /// The timeouts of all servers, including those that are added later. Their additional flags take precedence.
    pub timeouts: Timeouts,
    /// Additional settings of every nameserver.
    pub nameserver: ExtraSettings,
    /// Additional settings of every tablet.
    pub tablet: ExtraSettings,
}

impl Setup {
    /// Returns the default configuration with the product's own timeouts.
    #[must_use]
    pub fn production() -> Self {
        Self { timeouts: Timeouts::Production, ..Self::default() }
    }
}

impl Default for Setup {
    fn default() -> Self {
        Self {
            nameservers: 3,
            tablets: 3,
            zones: &[],
            address: None,
            links: false,
            program: None,
            old_tablet: None,
            faults: false,
            power: false,
            timeouts: Timeouts::default(),
            nameserver: ExtraSettings::default(),
            tablet: ExtraSettings::default(),
        }
    }
}
