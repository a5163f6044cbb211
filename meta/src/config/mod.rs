//! Nameserver settings and their validation.

pub(crate) mod initial_policy;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use stela_common::fs::Disk;
use stela_common::guard::Guard;
pub use stela_doctor::round_trip::LONGEST_ROUND_TRIP_MS;
use stela_doctor::round_trip::required_deadline_ms;
use stela_types::endpoint;
use stela_types::locality::Locality;

pub use self::initial_policy::InitialAccess;
use crate::error::StartError;

/// The settings of a nameserver process.
#[derive(Clone, Debug)]
pub struct Config {
    /// The advertised `ip:port`, which is also the nameserver's name in the Raft group.
    pub endpoint: String,
    /// The `ip:port` to listen on, if it differs from `endpoint` (behind a proxy or in a container).
    pub listen: Option<String>,
    /// The nameservers of the cluster, including this one, in any order.
    pub nameservers: Vec<String>,
    /// The data directory.
    pub dir: PathBuf,
    /// The cluster's name.
    pub cluster: String,
    /// The failure domains of this nameserver.
    pub locality: Locality,
    /// Whether to bootstrap a new Raft group if the directories of all nameservers are empty.
    pub bootstrap: bool,
    /// The access policy with which a new cluster starts. Without one, it starts open.
    pub initial_access: Option<InitialAccess>,
    /// The duration of a tablet's lease, in ms. The granting nameserver adds a 10% margin (R17).
    pub lease_ms: u64,
    /// The interval at which tablets send heartbeats, in ms.
    pub heartbeat_ms: u64,
    /// The minimum silence in ms after which a tablet is offline if its peers confirm it (R18b). 0 always waits for the
    /// lease. See [`silence_timeout_ms`](Self::silence_timeout_ms) for the default.
    pub silence_ms: Option<u64>,
    /// How long a tablet may be offline before its replicas are rebuilt on other tablets, in ms. 0 disables rebuilding.
    pub replace_after_ms: u64,
    /// How long a dropped table can still be restored, in ms. 0 makes drops final.
    pub drop_keep_ms: u64,
    /// Whether a new cluster starts with `default_min_insync` set to `majority`.
    pub starts_with_majority: bool,
    /// The timing and the sizes of the Raft group.
    pub raft: RaftConfig,
    /// The authentication and authorization of callers.
    pub guard: Arc<Guard>,
    /// The minimum length of a new password in characters. 0 disables the check.
    pub min_password: usize,
    /// Whether the HTTP gateway opens all tables in advance, so that it can serve them without a quorum.
    pub preloads_tables: bool,
    /// The disk of the Raft log and its snapshots. Tests replace it with one that they can slow down.
    pub log_disk: Disk,
}

/// Timing and sizes of the Raft group.
///
/// With the defaults, an election starts 0.75 to 1 s after the last heartbeat: `election_max_ms`, plus a random time
/// between `election_min_ms` and `election_max_ms`.
#[derive(Clone, Copy, Debug)]
pub struct RaftConfig {
    /// The interval between heartbeats of the leader.
    pub heartbeat_ms: u64,
    /// The minimum election timeout.
    pub election_min_ms: u64,
    /// The maximum election timeout, which is also the leader's lease.
    pub election_max_ms: u64,
    /// The number of entries between snapshots.
    pub snapshot_every: u64,
    /// The number of entries that stay in the log although a snapshot covers them.
    pub keep_entries: u64,
    /// The size of a log segment, in bytes.
    pub segment_bytes: u64,
}

impl Default for RaftConfig {
    fn default() -> Self {
        Self {
            heartbeat_ms: 100,
            election_min_ms: 250,
            election_max_ms: 500,
            snapshot_every: 2_000,
            keep_entries: 1_000,
            segment_bytes: 16 << 20,
        }
    }
}

impl RaftConfig {
    /// Scales the heartbeat and election timing for a round-trip time of `ms` between nameservers. Up to 66 ms, the
    /// default timing applies.
    #[must_use]
    pub fn with_round_trip(self, ms: u64) -> Self {
        let defaults = Self::default();
        let heartbeat_ms = required_deadline_ms(ms).max(defaults.heartbeat_ms);
        let scale = |time: u64| time * heartbeat_ms / defaults.heartbeat_ms;
        Self {
            heartbeat_ms,
            election_min_ms: scale(defaults.election_min_ms),
            election_max_ms: scale(defaults.election_max_ms),
            ..self
        }
    }

    /// Returns the longest round trip at which the leader's lease never lapses. The lease runs from the time when a
    /// heartbeat became due, and must last until the next one is answered (O2).
    #[must_use]
    pub fn deadline_ms(&self) -> u64 {
        self.election_max_ms.saturating_sub(self.heartbeat_ms) / 2
    }

    /// Returns the shortest time from the last heartbeat until a follower starts an election.
    #[must_use]
    pub fn shortest_election_timeout_ms(&self) -> u64 {
        self.election_max_ms + self.election_min_ms
    }

    /// Returns the longest time from the last heartbeat until a follower starts an election.
    #[must_use]
    pub fn longest_election_timeout_ms(&self) -> u64 {
        2 * self.election_max_ms
    }

    /// Scales a timeout that suits a local network to the configured round-trip time.
    #[must_use]
    pub fn scale_timeout(&self, base: Duration) -> Duration {
        // The factor is the heartbeat interval relative to the default of 100 ms, and never shortens the timeout.
        let factor_tenths = u32::try_from(self.heartbeat_ms / 10).unwrap_or(u32::MAX).max(10);
        base * factor_tenths / 10
    }
}

const DEFAULT_LEASE_MS: u64 = 2_000;
const DEFAULT_SILENCE_MS: u64 = 500;

impl Config {
    /// The address to listen on.
    #[must_use]
    pub fn listen(&self) -> &str {
        self.listen.as_deref().unwrap_or(&self.endpoint)
    }

    /// Returns the minimum silence after which a tablet is suspected, in ms. An operator who has lengthened the lease
    /// wants pauses to be tolerated, so the default is then 0.
    #[must_use]
    pub fn silence_timeout_ms(&self) -> u64 {
        let default = if self.lease_ms > DEFAULT_LEASE_MS { 0 } else { DEFAULT_SILENCE_MS };
        self.silence_ms.unwrap_or(default)
    }

    /// The required settings, with defaults for all others.
    #[must_use]
    pub fn new(endpoint: String, nameservers: Vec<String>, dir: PathBuf, cluster: String) -> Self {
        Self {
            endpoint,
            listen: None,
            nameservers,
            dir,
            cluster,
            bootstrap: false,
            initial_access: None,
            locality: Locality::default(),
            lease_ms: DEFAULT_LEASE_MS,
            heartbeat_ms: 200,
            silence_ms: None,
            replace_after_ms: 30 * 60_000,
            drop_keep_ms: 24 * 3_600_000,
            starts_with_majority: false,
            raft: RaftConfig::default(),
            min_password: 0,
            preloads_tables: false,
            log_disk: Disk::real(),
            guard: Arc::default(),
        }
    }

    /// Returns the sorted nameserver endpoints. At bootstrap, node IDs are the positions in this list, starting at 1.
    #[must_use]
    pub fn list(&self) -> BTreeSet<String> {
        self.nameservers
            .iter()
            .map(|endpoint| endpoint.trim().to_owned())
            .filter(|endpoint| !endpoint.is_empty())
            .collect()
    }

    /// Returns the fingerprint of the initial access policy, which is empty if there is none.
    pub(crate) fn initial_fingerprint(&self) -> &[u8] {
        self.initial_access.as_ref().map_or(&[], |initial| &initial.fingerprint)
    }

    /// Validates the settings without accessing the disk or the network.
    ///
    /// # Errors
    /// Returns an error for the first invalid setting.
    pub fn check(&self) -> Result<(), StartError> {
        self.check_nameservers()?;

        let invalid = |text: String| Err(StartError::Config(text));
        if self.cluster.is_empty()
            || self.cluster.len() > 255
            || self.cluster.chars().any(char::is_control)
        {
            return invalid(
                "the cluster's name must have 1 to 255 printable characters; correct --cluster"
                    .into(),
            );
        }

        if self.lease_ms < 3 * self.heartbeat_ms.max(1) {
            return invalid(format!(
                "the lease of {} ms is shorter than three heartbeats of {} ms; raise tablet_heartbeat_timeout",
                self.lease_ms, self.heartbeat_ms
            ));
        }

        let raft = &self.raft;
        if raft.heartbeat_ms < 20
            || raft.election_min_ms <= raft.heartbeat_ms
            || raft.election_max_ms <= raft.election_min_ms
            || raft.election_max_ms < 2 * raft.heartbeat_ms
        {
            return invalid(
                "raft timing: needs heartbeat >= 20 ms, election_min above it, election_max above that and >= 2 heartbeats"
                    .into(),
            );
        }
        if raft.segment_bytes < 256 << 10 {
            return invalid("the segments of the log need at least 256 KiB".into());
        }
        Ok(())
    }

    /// Checks that the list has at most seven valid and distinct endpoints, including this nameserver's.
    fn check_nameservers(&self) -> Result<(), StartError> {
        let invalid = |text: String| Err(StartError::Config(text));
        let list = self.list();
        let entry_count = self.nameservers.iter().filter(|entry| !entry.trim().is_empty()).count();
        if entry_count != list.len() {
            return invalid("a nameserver is named twice; correct --nameservers".into());
        }

        if !list.contains(&self.endpoint) {
            return Err(StartError::NotInList {
                endpoint: self.endpoint.clone(),
                list: Vec::from_iter(list).join(","),
            });
        }

        for nameserver in &list {
            if let Err(reason) = endpoint::check(nameserver) {
                return invalid(format!("{reason}; correct --nameservers"));
            }
        }

        if list.len() > 7 {
            return invalid(format!(
                "{} nameservers are too many: give 1, 3 or 5 with --nameservers",
                list.len()
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timing_scales_with_round_trip() {
        let usual = RaftConfig::default();
        for near in [0, 1, 66] {
            assert_eq!(usual.with_round_trip(near).heartbeat_ms, usual.heartbeat_ms);
        }
        for ms in [67, 110, LONGEST_ROUND_TRIP_MS] {
            let raft = usual.with_round_trip(ms);
            assert!(raft.deadline_ms() >= ms * 4 / 3, "{raft:?}");
            let config = Config::new("a:1".into(), vec!["a:1".into()], "/x".into(), "c".into());
            Config { raft, ..config }.check().unwrap();
        }
    }

    #[test]
    fn rejects_list_without_own_endpoint_or_with_invalid_endpoint() {
        let config = |own: &str, list: &[&str]| {
            Config::new(
                own.into(),
                list.iter().map(|e| (*e).into()).collect(),
                "/nowhere".into(),
                "c".into(),
            )
            .check()
        };
        assert!(config("a:1", &["a:1"]).is_ok());
        assert!(config("a:1", &["a:1", " b:2", ""]).is_ok());
        assert!(matches!(config("a:1", &["b:1"]), Err(StartError::NotInList { .. })));
        assert!(matches!(config("a:1", &["a:1", "b"]), Err(StartError::Config(_))));
        assert!(matches!(config("a:1", &["a:1", "b:0"]), Err(StartError::Config(_))));
    }
}
