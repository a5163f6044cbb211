//! The configuration of a cluster and of its servers.

use std::net::Ipv4Addr;
use std::path::PathBuf;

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
    /// Additional settings of every nameserver.
    pub nameserver: ExtraSettings,
    /// Additional settings of every tablet.
    pub tablet: ExtraSettings,
}

impl Setup {
    /// Lengthens the timeouts that detect failures, so that a busy machine causes no election or failover. Use it in
    /// drills that are not about timing. A killed server is still detected quickly, by its closed port.
    #[must_use]
    pub fn with_generous_timeouts(mut self) -> Self {
        let nameserver = ["--nameserver_round_trip_ms=200", "--tablet_heartbeat_timeout=5000"];
        self.nameserver.flags.extend(nameserver.map(String::from));
        self.tablet.flags.push("--replica_lag_ms=5000".into());
        self.tolerating_stragglers()
    }

    /// Keeps followers in sync that a busy machine delays briefly. Use it in drills that expect exact leaders or
    /// operations.
    #[must_use]
    pub fn tolerating_stragglers(mut self) -> Self {
        self.tablet.flags.push("--slow_follower_ms=2500".into());
        self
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
            nameserver: ExtraSettings::default(),
            tablet: ExtraSettings::default(),
        }
    }
}
