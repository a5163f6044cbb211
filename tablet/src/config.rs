//! The configuration of a tablet.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use stela_common::guard::Guard;
use stela_replica::message::Timing;
use stela_types::ids::PartitionKey;
use stela_types::locality::Locality;

pub use stela_engine::format::Format;

/// The settings of a tablet process.
#[derive(Clone, Debug)]
pub struct Config {
    /// The advertised `ip:port`, which is also the tablet's name in the cluster.
    pub endpoint: String,
    /// The `ip:port` to listen on, if it differs from `endpoint` (behind a proxy, in a container).
    pub listen: Option<String>,
    /// The nameservers' endpoints.
    pub nameservers: Vec<String>,
    /// The data directory.
    pub dir: PathBuf,
    /// The cluster's name.
    pub cluster: String,
    /// The failure domains of this tablet.
    pub locality: Locality,
    /// The number of shards, and thus of cores that partition work can use concurrently.
    pub threads: usize,
    /// The interval of heartbeats to the leading nameserver.
    pub heartbeat: Duration,
    /// How often a leader asks each follower to renew its read permit (R11).
    pub keep_alive: Duration,
    /// The size of a log segment, in bytes.
    pub segment_bytes: u64,
    /// The interval between scans for expired rows. It grows if a scan takes long.
    pub sweep: Duration,
    /// How entries and snapshots are written.
    pub data_format: Format,
    /// The index memory limit in bytes, above which puts are rejected; 0 disables it.
    pub max_memory: u64,
    /// The period in which all data is read once to detect corruption; 0 disables scrubbing.
    pub scrub: Duration,
    /// Bytes of free disk space reserved for writes that must not fail. Puts are rejected when less is free.
    pub disk_reserve: u64,
    /// The combined rate limit of all outgoing snapshots, in bytes per second; 0 disables it.
    pub transfer_bytes_s: u64,
    /// The timing of replication.
    pub timing: Timing,
    /// When snapshots are made.
    pub snapshots: Snapshots,
    /// When memtables are flushed, and how runs are merged.
    pub runs: Runs,
    /// The target size of the log, in bytes. Partitions that need older entries are snapshotted. A quarter is always
    /// retained for followers that were briefly unreachable.
    pub log_keep: u64,
    /// The size up to which the log may grow for standby clusters that lag, in bytes.
    pub standby_log_keep: u64,
    /// The combined rate limit of the data sent to standby clusters, in bytes per second; 0 disables it.
    pub standby_bytes_s: u64,
    /// Authentication and authorization of incoming requests.
    pub guard: Arc<Guard>,
}

/// When snapshots are made.
#[derive(Clone, Copy, Debug)]
pub struct Snapshots {
    /// A snapshot is made when the entries since the last snapshot are larger than this many bytes. A full snapshot
    /// also waits until they are larger than the previous one.
    pub min_growth_bytes: u64,
    /// A snapshot is made after this many entries; 0 disables this trigger.
    pub entry_threshold: u64,
    /// The local hour at which every changed replica is snapshotted daily; 24 disables it.
    pub hour: u32,
    /// How often the tablet checks whether a snapshot is needed.
    pub check_interval: Duration,
}

/// When memtables are flushed and how runs are merged and cached, from format level 4.
#[derive(Clone, Copy, Debug)]
pub struct Runs {
    /// The total size of the memtables, in bytes, above which the largest are flushed.
    pub memtable_bytes: u64,
    /// The combined rate at which merges write, in bytes per second; 0 disables the limit.
    pub merge_bytes_s: u64,
    /// The number of runs in an index above which a merge is required.
    pub max_runs: usize,
    /// A flush merges the newest runs into its output, as long as they total at most this many bytes.
    pub flush_merge_bytes: u64,
    /// The size in bytes of the slices in which a flush rebuilds and writes a large memtable.
    pub flush_slice_bytes: u64,
    /// The size in bytes of the cache of rows that gets have decoded; 0 disables it.
    pub row_cache_bytes: u64,
}

impl Config {
    /// The address to listen on.
    #[must_use]
    pub fn listen(&self) -> &str {
        self.listen.as_deref().unwrap_or(&self.endpoint)
    }

    /// Returns the capacity of the row cache in bytes, which is at most a quarter of the memory limit.
    pub(crate) fn row_cache_capacity(&self) -> usize {
        let bytes = match self.max_memory {
            0 => self.runs.row_cache_bytes,
            limit => self.runs.row_cache_bytes.min(limit / 4),
        };
        usize::try_from(bytes).unwrap_or(usize::MAX)
    }

    /// Creates a configuration from the required settings, with defaults for the rest.
    #[must_use]
    pub fn new(endpoint: String, nameservers: Vec<String>, dir: PathBuf, cluster: String) -> Self {
        Self {
            endpoint,
            listen: None,
            nameservers,
            dir,
            cluster,
            locality: Locality::default(),
            threads: 2,
            heartbeat: Duration::from_millis(200),
            keep_alive: Duration::from_millis(100),
            segment_bytes: 64 << 20,
            sweep: Duration::from_secs(5),
            data_format: Format::Summed,
            max_memory: 0,
            scrub: Duration::ZERO,
            disk_reserve: 0,
            transfer_bytes_s: 64 << 20,
            timing: Timing::default(),
            snapshots: Snapshots {
                min_growth_bytes: 64 << 20,
                entry_threshold: 0,
                hour: 24,
                check_interval: Duration::from_secs(1),
            },
            runs: Runs {
                memtable_bytes: 64 << 20,
                merge_bytes_s: 64 << 20,
                max_runs: 24,
                flush_merge_bytes: 256 << 10,
                flush_slice_bytes: 24 << 20,
                row_cache_bytes: 32 << 20,
            },
            log_keep: 1 << 30,
            standby_log_keep: 8 << 30,
            standby_bytes_s: 64 << 20,
            guard: Arc::default(),
        }
    }
}

/// Returns the index of the shard that owns a partition.
#[must_use]
pub fn shard_of(key: PartitionKey, shards: usize) -> usize {
    // Summing spreads both the partitions of one table and consecutive single-partition tables evenly.
    key.tid.0.wrapping_add(key.pid.0) as usize % shards
}
