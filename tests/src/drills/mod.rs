//! Drills: end-to-end tests that inject faults into real server processes, and report a verdict with measurements.

mod app_workload;
mod compatibility;
mod faults;
mod gaps;
mod http;
mod operations;
mod promise;
mod scale;
mod sizes;
mod stage;
mod stall_probe;
mod verdict;

use std::fmt;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::ValueEnum as _;
use stela_common::fs::{self, LockError};

pub use self::compatibility::rolling_restart::OTHER as UPGRADE_FROM_VARIABLE;
pub use self::compatibility::upgrade::other_version::{previous_binary, previous_release};
pub use self::sizes::Sizes;
pub use crate::check::Outcome;
use crate::cluster::Setup;
use crate::history::History;
use crate::truthfulness;

/// The available drills. Each variant's doc comment is its `--help` text. The aliases are former names, which the
/// help omits.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Drill {
    /// repeated kill -9 of the tablet that leads the most partitions
    KillLeader,
    /// kill -9 of the leading nameserver, while tables are created and dropped
    KillNameserver,
    /// kill -9 of the leading nameserver and the leading tablet within 100 ms
    KillBothLeaders,
    /// SIGTERM to the leading tablet and the leading nameserver at almost the same time, as in a Helm upgrade
    StopBothLeaders,
    /// SIGSTOP of the tablet that leads the most partitions
    PauseLeader,
    /// a table change waits for the lease of a suspected tablet; a false suspicion doubles the silence timeout
    #[value(alias = "suspicion")]
    FailureDetector,
    /// with min_insync=2, the last tablet in sync fails too, or a nameserver and a tablet fail together
    SecondFailures,
    /// the leading tablet and half of the clients are repeatedly isolated and reconnected
    IsolateLeader,
    /// tablets are isolated from the nameservers only
    IsolateNameservers,
    /// one-way links, a ring of majorities, a flapping link
    PartialPartitions,
    /// the links of all six processes are blocked one by one, and unblocked in a different order
    SwizzleClog,
    /// three zones: after scaleout, scalein and a replacement, each zone is cut off, and one is destroyed
    ZoneLoss,
    /// a primary and a standby across a slow, lossy link: kills, cuts, ten switchovers and a failover; needs ip
    #[value(alias = "two-sites")]
    StandbyOverWan,
    /// clients, servers and a standby at a round-trip time of 300 ms, with and without TLS; needs ip
    #[value(alias = "long-distance")]
    WanLatency,
    /// standbys are added, misconfigured, stopped, restored and removed, with both sets of commands
    Standbys,
    /// a primary loses a partition or is rolled back, and gets its rows back from a standby
    StandbyDisasters,
    /// nameservers are added, replaced and removed
    Membership,
    /// the manual's commands for restarting, recovering and replacing servers
    DocumentedCommands,
    /// tables go from one replica to three, five and three, while servers are killed
    ReplicaCount,
    /// a power loss at every step of a recorded run, without servers
    CrashConsistency,
    /// simultaneous power loss on all machines
    PowerLoss,
    /// a tablet's fsyncs fail or hang, or its disk fills up
    DiskFaults,
    /// one tablet has a slow disk, which must not delay writes for long
    SlowFollower,
    /// an 8 MB row is replicated over 10 Mbit/s links
    SlowLink,
    /// a large replica is copied over 100 Mbit/s links, which must not delay writes to another table
    SlowCopy,
    /// full load while every core is oversubscribed, which must cause at most one failover
    #[value(alias = "busy-machine")]
    CpuOverload,
    /// corrupted bytes on the disk of one server
    DiskCorruption,
    /// a tablet loses its disk
    DiskLoss,
    /// a tablet restarts from a disk snapshot that is a few seconds old, in some rounds before any other tablet
    #[value(alias = "old-image")]
    StaleDisk,
    /// the clock of one server is skewed
    ClockSkew,
    /// rolling restart; with STELA_OTHER, a rolling upgrade from that version, a rollback, and a second upgrade
    RollingRestart,
    /// a primary and a standby of different versions switch over, fail over and are upgraded; see STELA_OTHER
    StandbyUpgrade,
    /// a nameserver is killed between any two steps of every operation
    KillDuringOperations,
    /// auto_failover is toggled continuously
    ToggleFailover,
    /// the manual recovery procedures run while a copy, a scalein or an index backfill is open
    #[value(alias = "procedures")]
    ManualRecovery,
    /// random operator commands under load
    RandomCommands,
    /// servers are killed during snapshots and log compaction
    KillDuringSnapshots,
    /// 200 of 230 tablets fail; the leading nameserver is suspended
    MassFailure,
    /// a peer disappears without closing its connections
    HalfOpenConnections,
    /// two replicas on two tablets: one tablet is killed and restarted
    #[value(alias = "two")]
    TwoReplicas,
    /// one replica: its tablet is killed and restarted
    #[value(alias = "one")]
    OneReplica,
    /// repeated planned leader switches on every partition
    #[value(alias = "switch")]
    LeaderTransfer,
    /// the disks of two of three nameservers are lost
    QuorumLoss,
    /// the disks of all nameservers are lost
    MetadataLoss,
    /// every server moves to a new address, first all together and then one by one
    #[value(alias = "move")]
    AddressChange,
    /// a table is migrated from a running OpenMLDB, while its leaders change and the command is killed
    #[value(alias = "move-in")]
    OpenmldbFollow,
    /// all six processes are killed and restarted in any order
    KillAll,
    /// `confset auto_failover false` survives a crash of all nameservers
    #[value(alias = "failover-switch")]
    FailoverSetting,
    /// `confset leaders_together true` gathers the leaders of an idle cluster, and sheds some under load
    LeadersTogether,
    /// storage and write rate quotas are enforced, also after a nameserver failover and a restart
    Quotas,
    /// the acceptance checks in appendix D of the nameserver's description; --rounds N runs only item N
    #[value(alias = "appendix")]
    OpenmldbAcceptance,
    /// 1,000 tables; a tablet that leads a third of the partitions is killed
    #[value(alias = "scale")]
    ManyTables,
    /// 12,000 partitions of wide tables on three tablets; each tablet is stopped, killed and restarted
    #[value(alias = "starts")]
    StartupTime,
    /// a table four times as large as its tablet's memory limit
    #[value(alias = "larger")]
    LargerThanMemory,
    /// large operations run alongside a light load, and must not stall it
    #[value(alias = "stall")]
    WriteStalls,
    /// a bulk load on one table, or a table at the memory limit, must not starve a small table
    NoisyNeighbor,
    /// write amplification: the bytes that a tablet writes for each byte that it stores
    #[value(alias = "rewrites")]
    WriteAmplification,
    /// a constant load for ten times the TTL, under which rows, disk space, heap and memory maps must level off
    SteadyState,
    /// an index is added to a table under load, and servers are killed during the backfill
    #[value(alias = "index")]
    IndexBackfill,
    /// tables split from 4 to 32 partitions under all kinds of clients, and a server is killed at every step
    Split,
    /// the write pause and the disk space of a split, and a scaleout after it
    SplitCost,
    /// the index memory of a split into 256 partitions, beside that of a split into 2
    SplitMemory,
    /// standbys follow a split through a switchover, a failover and an outage
    SplitStandby,
    /// a table is restored to times before, during and after its split
    SplitBackup,
    /// backups and watches continue across moves, splits, rebuilds and a switchover
    ContinuousBackup,
    /// several clients correct readings in a table with replace=time, while servers fail and an index is added
    #[value(alias = "corrections")]
    RowReplacement,
    /// rows with every column type make a round trip through every write, import and export path
    #[value(alias = "round-trip")]
    DataRoundTrip,
    /// aggregate queries run while tablets are killed, and are compared with reference results
    #[value(alias = "questions")]
    AggregateQueries,
    /// a table follows an OpenMLDB that restarts, loses log tails and is truncated; --rounds is the number of seeds
    OpenmldbHistory,
    /// an OpenMLDB table is imported from its files, while the import and tablets are killed
    OpenmldbImport,
    /// the speed and memory use of an OpenMLDB import, compared with importing the same rows from Parquet
    OpenmldbSpeed,
    /// an OpenMLDB import is disrupted by missing permissions, a full disk, a dropped table or old servers
    #[value(alias = "openmldb-troubles")]
    OpenmldbFaults,
    /// the nameservers are 220 ms apart, and need different timing settings
    #[value(alias = "far-apart")]
    NameserverLatency,
    /// a metadata change takes a second to cross the links between the nameservers
    NameserverBandwidth,
    /// a nameserver is killed at every step of a snapshot install, and restarted
    #[value(alias = "installs")]
    SnapshotInstalls,
    /// Rust and HTTP clients write, watch and increment counters while leaders are killed
    #[value(alias = "applications")]
    ClientFailover,
    /// five tablets under overlapping faults, operations, backups and upgrades, with all kinds of clients
    #[value(alias = "everything")]
    CombinedFaults,
    /// backups under load while servers are killed, then a point-in-time restore into a new cluster
    Backup,
    /// the drill `backup` with an S3 bucket with object lock; needs moto
    BackupS3,
    /// the drill `backup` with an Azure container; needs Azurite
    BackupAzure,
    /// successive backups share their runs, which survive the deletion of the older backup
    #[value(alias = "backup-runs")]
    IncrementalBackup,
    /// backup and restore throughput, compared with that of the disk
    BackupSpeed,
    /// authentication, TLS and peer secrets are enabled under load; secrets and certificates are rotated; a user is
    /// removed
    #[value(alias = "secure")]
    EnableSecurity,
    /// authorization of RPCs and HTTP routes, for every kind of caller and server state
    #[value(alias = "closed")]
    Authorization,
    /// the drill `authorization` with one nameserver of the last release
    #[value(alias = "closed-mixed")]
    AuthorizationMixed,
    /// idle connections, floods and calls from unauthorized clients
    #[value(alias = "hostile")]
    HostileClients,
    /// a reader requests large responses on 500 connections and reads none of them
    #[value(alias = "unread")]
    UnreadResponses,
    /// the most expensive request of every HTTP route and gRPC method, alone and 64 at once, beside another user's gets
    WorstRequests,
    /// every shipped alert is triggered by the problem that it reports; needs prometheus
    Alerts,
    /// the problems that the manual lists are caused, and fixed with the commands that stela doctor prints
    Runbook,
    /// every command of both clients, each success and each error, compared with golden files
    #[value(alias = "golden")]
    CommandOutput,
    /// every call made by OpenMLDB's operations tool
    #[value(alias = "tool")]
    OpenmldbTool,
    /// the operators' document is replayed as a session, and compared with a golden file
    #[value(alias = "transcript")]
    OpenmldbTranscript,
    /// data from released versions is opened, and an application written for them is run
    #[value(alias = "released")]
    BackwardCompatibility,
}

/// The settings of one run of a drill.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// The drill to run.
    pub drill: Drill,
    /// The seed of the random number generator.
    pub seed: u64,
    /// The number of faults to inject, or `None` for as many as fit into the duration.
    pub rounds: Option<usize>,
    /// The duration in seconds, or `None` for the drill's default.
    pub seconds: Option<u64>,
    /// The maximum duration of a fault in seconds, or `None` for the drill's default.
    pub max_fault_seconds: Option<u64>,
    /// Whether exceeding a time limit fails the drill.
    pub enforce_time_limits: bool,
    /// The data sizes for the drills that take them as options.
    pub sizes: Sizes,
}

impl Plan {
    /// Starts recording the history of this run in a directory next to the executable. Each run locks its own
    /// directory, because runs with the same drill and seed may be concurrent.
    fn start_history(&self) -> Result<History> {
        let executable = std::env::current_exe()?;
        let name = self.drill.to_string();
        let seed = self.seed;
        let dir = executable.parent().context("the executable has no parent directory")?;
        let mut dir = dir.join("drills").join(format!("{name}-seed-{seed}"));

        let dir = loop {
            match fs::lock_dir(&dir) {
                Err(LockError::Held { .. }) => dir.as_mut_os_string().push("-more"),
                locked => break locked?,
            }
        };
        History::begin(dir, &name, seed)
    }

    /// Returns the default cluster of a drill that measures throughput or latency. A timed run measures the product's own
    /// timeouts, and an untimed one must tolerate a busy machine.
    fn measuring_setup(&self) -> Setup {
        if self.enforce_time_limits { Setup::production() } else { Setup::default() }
    }

    /// Returns whether to inject another fault, given that `done` faults have been injected in `elapsed`.
    /// `default_seconds` is the drill's default duration. The first fault is always injected.
    fn should_continue(&self, done: usize, elapsed: Duration, default_seconds: u64) -> bool {
        match (self.rounds, self.seconds) {
            _ if done == 0 => true,
            (Some(rounds), None) => done < rounds,
            (rounds, seconds) => {
                done < rounds.unwrap_or(usize::MAX)
                    && elapsed < Duration::from_secs(seconds.unwrap_or(default_seconds))
            }
        }
    }
}

/// Formats the drill as its command-line name.
impl fmt::Display for Drill {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().unwrap_or_default().get_name())
    }
}

impl Drill {
    /// Returns whether the drill measures the disk, or stores more than fits into memory, so that it cannot use a tmpfs.
    pub fn needs_disk(self) -> bool {
        matches!(
            self,
            Self::WriteAmplification
                | Self::BackupSpeed
                | Self::LargerThanMemory
                | Self::WriteStalls
                | Self::NoisyNeighbor
                | Self::SlowCopy
                | Self::SplitCost
        )
    }

    /// Runs the drill that `plan` names, prints its progress, and returns the verdict.
    ///
    /// # Errors
    /// Returns an error if the harness itself fails, in which case there is no verdict.
    pub async fn run(plan: Plan) -> Result<Outcome> {
        println!("drill {}, seed {}", plan.drill, plan.seed);
        let outcome = truthfulness::enforce(Box::pin(Self::run_scenario(plan))).await?;
        println!("{outcome}");
        Ok(outcome)
    }

    async fn run_scenario(plan: Plan) -> Result<Outcome> {
        Ok(match plan.drill {
            Self::KillLeader => faults::kill_leader::run(plan).await?,
            Self::KillNameserver => faults::kill_nameserver::run(plan).await?,
            Self::KillBothLeaders => faults::kill_both_leaders::run(plan).await?,
            Self::StopBothLeaders => faults::stop_both_leaders::run(plan).await?,
            Self::PauseLeader => faults::pause_leader::run(plan).await?,
            Self::FailureDetector => faults::failure_detector::run(plan).await?,
            Self::SecondFailures => faults::second_failures::run(plan).await?,
            Self::IsolateLeader => faults::isolate_leader::run(plan).await?,
            Self::IsolateNameservers => faults::isolate_nameservers::run(plan).await?,
            Self::PartialPartitions => faults::partial_partitions::run(plan).await?,
            Self::SwizzleClog => faults::swizzle_clog::run(plan).await?,
            Self::ZoneLoss => faults::zone_loss::run(plan).await?,
            Self::StandbyOverWan => faults::standby_over_wan::run(plan).await?,
            Self::WanLatency => faults::wan_latency::run(plan).await?,
            Self::StandbyDisasters => operations::standby_disasters::run(plan).await?,
            Self::Standbys => operations::standbys::run(plan).await?,
            Self::Membership => operations::membership::run(plan).await?,
            Self::DocumentedCommands => operations::documented_commands::run(plan).await?,
            Self::ReplicaCount => operations::replica_count::run(plan).await?,
            Self::QuorumLoss => operations::quorum_loss::run(plan).await?,
            Self::MetadataLoss => operations::metadata_loss::run(plan).await?,
            Self::AddressChange => operations::address_change::run(plan).await?,
            Self::OpenmldbFollow => compatibility::openmldb_follow::run(plan).await?,
            Self::OpenmldbHistory => compatibility::openmldb_history::run(plan).await?,
            Self::CrashConsistency => faults::crash_consistency::run(plan).await?,
            Self::PowerLoss => faults::power_loss::run(plan).await?,
            Self::DiskFaults => faults::disk_faults::run(plan).await?,
            Self::DiskCorruption => faults::disk_corruption::run(plan).await?,
            Self::DiskLoss => faults::disk_loss::run(plan).await?,
            Self::SlowFollower => faults::slow_follower::run(plan).await?,
            Self::StaleDisk => faults::stale_disk::run(plan).await?,
            Self::ClockSkew => faults::clock_skew::run(plan).await?,
            Self::RollingRestart => compatibility::rolling_restart::run(plan).await?,
            Self::StandbyUpgrade => compatibility::upgrade::standbys::run(plan).await?,
            Self::KillDuringOperations => faults::kill_during_operations::run(plan).await?,
            Self::ToggleFailover => operations::toggle_failover::run(plan).await?,
            Self::ManualRecovery => operations::manual_recovery::run(plan).await?,
            Self::RandomCommands => operations::random_commands::run(plan).await?,
            Self::KillDuringSnapshots => faults::kill_during_snapshots::run(plan).await?,
            Self::MassFailure => scale::mass_failure::run(plan).await?,
            Self::HalfOpenConnections => faults::half_open_connections::run(plan).await?,
            Self::TwoReplicas => faults::few_replicas::run(plan, 2).await?,
            Self::OneReplica => faults::few_replicas::run(plan, 1).await?,
            Self::LeaderTransfer => operations::leader_transfer::run(plan).await?,
            Self::KillAll => faults::kill_all::run(plan).await?,
            Self::FailoverSetting => operations::failover_setting::run(plan).await?,
            Self::LeadersTogether => operations::leaders_together::run(plan).await?,
            Self::Quotas => operations::quotas::run(plan).await?,
            Self::OpenmldbAcceptance => compatibility::openmldb_acceptance::run(plan).await?,
            Self::ManyTables => scale::many_tables::run(plan).await?,
            Self::StartupTime => scale::startup_time::run(plan).await?,
            Self::LargerThanMemory => scale::larger_than_memory::run(plan).await?,
            Self::WriteStalls => scale::write_stalls::run(plan).await?,
            Self::NoisyNeighbor => scale::noisy_neighbor::run(plan).await?,
            Self::WriteAmplification => scale::write_amplification::run(plan).await?,
            Self::IndexBackfill => operations::index_backfill::run(plan).await?,
            Self::Split => operations::split::run(plan).await?,
            Self::SplitMemory => scale::split_memory::run(plan).await?,
            Self::SplitCost => scale::split_cost::run(plan).await?,
            Self::SplitStandby => operations::standby_disasters::splits::run(plan).await?,
            Self::ContinuousBackup => operations::continuous_backup::run(plan).await?,
            Self::SplitBackup => operations::split_backup::run(plan).await?,
            Self::RowReplacement => faults::row_replacement::run(plan).await?,
            Self::DataRoundTrip => operations::data_round_trip::run(plan).await?,
            Self::AggregateQueries => faults::aggregate_queries::run(plan).await?,
            Self::OpenmldbImport => compatibility::openmldb_import::run(plan).await?,
            Self::OpenmldbSpeed => scale::openmldb_speed::run(plan).await?,
            Self::OpenmldbFaults => compatibility::openmldb_faults::run(plan).await?,
            Self::NameserverLatency => faults::nameserver_latency::run(plan).await?,
            Self::NameserverBandwidth => faults::nameserver_bandwidth::run(plan).await?,
            Self::SlowCopy => faults::slow_copy::run(plan).await?,
            Self::CpuOverload => faults::cpu_overload::run(plan).await?,
            Self::SlowLink => faults::slow_link::run(plan).await?,
            Self::SteadyState => scale::steady_state::run(plan).await?,
            Self::WorstRequests => scale::worst_requests::run(plan).await?,
            Self::UnreadResponses => scale::unread_responses::run(plan).await?,
            Self::SnapshotInstalls => faults::snapshot_installs::run(plan).await?,
            Self::ClientFailover => faults::client_failover::run(plan).await?,
            Self::CombinedFaults => faults::combined_faults::run(plan).await?,
            Self::Backup => operations::backup::run(plan).await?,
            Self::BackupS3 => operations::backup::run_with_s3(plan).await?,
            Self::BackupAzure => operations::backup::run_with_azure(plan).await?,
            Self::IncrementalBackup => operations::incremental_backup::run(plan).await?,
            Self::BackupSpeed => scale::backup_speed::run(plan).await?,
            Self::EnableSecurity => operations::enable_security::run(plan).await?,
            Self::Authorization => operations::authorization::run(plan).await?,
            Self::AuthorizationMixed => operations::authorization::run_mixed(plan).await?,
            Self::HostileClients => faults::hostile_clients::run(plan).await?,
            Self::Alerts => operations::alerts::run(plan).await?,
            Self::Runbook => operations::runbook::run(plan).await?,
            Self::CommandOutput => compatibility::command_output::run(plan).await?,
            Self::OpenmldbTool => compatibility::openmldb_tool::run(plan).await?,
            Self::OpenmldbTranscript => compatibility::openmldb_transcript::run(plan).await?,
            Self::BackwardCompatibility => {
                truthfulness::allow_broken_ends(
                    "the drill replays recordings, some without their tablets",
                );
                crate::released::run().await?
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use crate::Command;

    /// Each former name of a drill, with its current name.
    const RENAMED: &[(&str, &str)] = &[
        ("appendix", "openmldb-acceptance"),
        ("applications", "client-failover"),
        ("backup-runs", "incremental-backup"),
        ("busy-machine", "cpu-overload"),
        ("closed", "authorization"),
        ("closed-mixed", "authorization-mixed"),
        ("corrections", "row-replacement"),
        ("everything", "combined-faults"),
        ("failover-switch", "failover-setting"),
        ("far-apart", "nameserver-latency"),
        ("golden", "command-output"),
        ("hostile", "hostile-clients"),
        ("index", "index-backfill"),
        ("installs", "snapshot-installs"),
        ("larger", "larger-than-memory"),
        ("long-distance", "wan-latency"),
        ("move", "address-change"),
        ("move-in", "openmldb-follow"),
        ("old-image", "stale-disk"),
        ("one", "one-replica"),
        ("openmldb-troubles", "openmldb-faults"),
        ("procedures", "manual-recovery"),
        ("questions", "aggregate-queries"),
        ("released", "backward-compatibility"),
        ("rewrites", "write-amplification"),
        ("round-trip", "data-round-trip"),
        ("scale", "many-tables"),
        ("secure", "enable-security"),
        ("stall", "write-stalls"),
        ("starts", "startup-time"),
        ("suspicion", "failure-detector"),
        ("switch", "leader-transfer"),
        ("tool", "openmldb-tool"),
        ("transcript", "openmldb-transcript"),
        ("two", "two-replicas"),
        ("two-sites", "standby-over-wan"),
        ("unread", "unread-responses"),
    ];

    #[test]
    fn former_names_select_the_same_drills() {
        for &(former, current) in RENAMED {
            let command = Command::try_parse_from(["stela-tests", "drill", former]);
            assert!(
                matches!(command, Ok(Command::Drill { drill, .. }) if drill.to_string() == current),
                "{former}"
            );
            assert!(Command::try_parse_from(["stela-tests", "suite", former]).is_ok(), "{former}");
        }
    }

    #[test]
    fn help_lists_only_current_names() {
        let help =
            Command::try_parse_from(["stela-tests", "drill", "--help"]).err().unwrap().to_string();
        for (former, current) in RENAMED {
            assert!(help.contains(&format!("- {current}:")), "{current}");
            assert!(!help.contains(&format!("- {former}:")), "{former}");
        }
    }
}
