//! The drills: real processes, real faults, and a verdict with figures.

mod compatibility;
mod faults;
mod gaps;
mod machine;
mod operations;
mod programs;
mod promise;
mod scale;
mod sizes;
mod stage;

use std::fmt;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::ValueEnum as _;
use stela_common::fs::{self, LockError};

pub use self::compatibility::rolling_restart::OTHER as UPGRADE_FROM_VARIABLE;
pub use self::compatibility::upgrade::other::{binary as release_binary, releases};
pub use self::sizes::Sizes;
pub use crate::check::Outcome;
use crate::history::History;

/// A drill.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Drill {
    /// kill -9 of the tablet that leads the most partitions, again and again
    KillLeader,
    /// kill -9 of the leading nameserver, while tables are created and dropped
    KillNameserver,
    /// kill -9 of the leading nameserver and the leading tablet within 100 ms
    KillBothLeaders,
    /// SIGSTOP of the tablet that leads the most partitions
    PauseLeader,
    /// the leading tablet and half of the clients are cut off, on and off
    IsolateLeader,
    /// tablets are cut off from nameservers only
    IsolateNameservers,
    /// one-way links, a ring of majorities, a flapping link
    PartialPartitions,
    /// the links of all six processes are blocked one after the other, and unblocked in another order
    SwizzleClog,
    /// nameservers are added, replaced and removed
    Membership,
    /// a power loss at every step of a recorded run, without servers
    CrashConsistency,
    /// power loss of all machines at once
    PowerLoss,
    /// syncs of a tablet fail, syncs hang, its disk is full
    DiskFaults,
    /// the disk of one tablet is slow: writes must not wait for it for long
    SlowFollower,
    /// a row of 8 MB crosses links of 10 Mbit/s
    SlowLink,
    /// corrupted bytes on the disk of one server
    DiskCorruption,
    /// a tablet's disk is gone
    DiskLoss,
    /// a tablet returns on an image of its disk that is some seconds old, also alone before all others
    OldImage,
    /// the clock of one server is wrong
    ClockSkew,
    /// rolling restart; with STELA_OTHER, rolling upgrade from that version, back, and forward again
    RollingRestart,
    /// a nameserver is killed between any two steps of every operation
    KillDuringOperations,
    /// auto_failover is turned on and off all the time
    ToggleFailover,
    /// operators' commands at random, under load
    RandomCommands,
    /// kills while snapshots are made and the log is shortened
    KillDuringSnapshots,
    /// 200 of 230 tablets vanish; the leading nameserver is suspended
    MassFailure,
    /// the other end vanishes without closing its connections
    HalfOpenConnections,
    /// two replicas on two tablets: one tablet is killed and restarted (alias two)
    #[value(alias = "two")]
    TwoReplicas,
    /// one replica: its tablet is killed and restarted (alias one)
    #[value(alias = "one")]
    OneReplica,
    /// a planned switch of every leader, again and again
    Switch,
    /// the disks of two of three nameservers are lost
    QuorumLoss,
    /// the disks of all nameservers are lost
    MetadataLoss,
    /// every server gets another address, all at once and one by one
    Move,
    /// a table moves in from a running OpenMLDB, whose leaders change, and the command is killed
    MoveIn,
    /// all six processes are killed and restarted in any order
    KillAll,
    /// `confset auto_failover false` survives the death of all nameservers
    FailoverSwitch,
    /// appendix D of the nameserver's description, item by item; --rounds N runs item N only
    Appendix,
    /// 1,000 tables, and a tablet with a third of the leaders killed
    Scale,
    /// 12,000 partitions of wide tables on three tablets; each tablet is stopped, killed and restarted
    Starts,
    /// a table of four times the memory that its tablet may use
    Larger,
    /// large operations beside a small load, which must not wait for them
    Stall,
    /// the bytes that a tablet writes for each byte that it stores
    Rewrites,
    /// an index is added to a table under load, and servers are killed while it is filled
    Index,
    /// readings are corrected by several programs in a table with replace=time, while servers fail and an index is added
    Corrections,
    /// rows of every type go through each way in and each way out
    RoundTrip,
    /// aggregates of rows are asked for while tablets are killed, and compared with their definitions
    Questions,
    /// a table follows an OpenMLDB that restarts, loses log tails and is truncated; --rounds is the number of seeds
    OpenmldbHistory,
    /// a table of OpenMLDB is imported from its files, while the import and tablets are killed
    OpenmldbImport,
    /// the speed and the memory of an import from OpenMLDB, beside one of the same rows from Parquet
    OpenmldbSpeed,
    /// something comes between an import from OpenMLDB: rights, a full disk, a dropped table, old servers
    OpenmldbTroubles,
    /// the nameservers are 220 ms apart, and need another timing
    FarApart,
    /// a nameserver is killed at every step of a snapshot install, and restarted
    Installs,
    /// programs in Rust and over HTTP write, watch and count while leaders are killed
    Applications,
    /// five tablets with everything at once: overlapping faults, operations, backups, upgrades, all kinds of clients
    Everything,
    /// backups under load and kills; everything is wiped and restored to a moment
    Backup,
    /// the drill `backup` with an S3 bucket with object lock; needs moto
    BackupS3,
    /// the drill `backup` with an Azure container; needs Azurite
    BackupAzure,
    /// the speed of a backup and of a restore beside that of the disk
    BackupSpeed,
    /// users, TLS and secrets turned on under load, secrets and certificates replaced, a user removed
    Secure,
    /// everything that answers is asked by everybody, at servers in every state
    Closed,
    /// the drill `closed` with one nameserver of format level 2
    ClosedMixed,
    /// connections, floods and calls of those who do not belong
    Hostile,
    /// a reader requests large responses on 500 connections and reads none of them
    Unread,
    /// every alert that is shipped, each fired by its trouble; needs prometheus
    Alerts,
    /// every trouble that the manual lists, and the commands that end it, as stela doctor prints them
    Runbook,
    /// every command of both clients, each success and each error, compared with golden files
    Golden,
    /// every call of the operations tool that OpenMLDB ships
    Tool,
    /// the operators' document as a session, compared with a golden file
    Transcript,
    /// data of released versions is opened, and a program that was written for them runs
    Released,
}

/// The settings of a run.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// The drill.
    pub drill: Drill,
    /// The seed of the random numbers.
    pub seed: u64,
    /// The number of faults; `None`: as many as there is time for.
    pub rounds: Option<usize>,
    /// The duration in seconds; `None`: the drill's default.
    pub seconds: Option<u64>,
    /// The longest fault in seconds; `None`: the drill's default.
    pub longest: Option<u64>,
    /// Whether a broken promise about time is a failure.
    pub times: bool,
    /// How much data.
    pub sizes: Sizes,
}

impl Plan {
    /// Starts the history of this run, in its own directory beside this program: runs of the same drill with the same
    /// seed may go on at the same time.
    fn history(&self) -> Result<History> {
        let program = std::env::current_exe()?;
        let (name, seed) = (self.drill.to_string(), self.seed);
        let dir = program.parent().context("a program that is nowhere")?;
        let mut dir = dir.join("drills").join(format!("{name}-seed-{seed}"));
        let dir = loop {
            match fs::lock_dir(&dir) {
                Err(LockError::Held { .. }) => dir.as_mut_os_string().push("-more"),
                locked => break locked?,
            }
        };
        History::begin(dir, &name, seed)
    }

    /// Returns whether another fault follows after `done` of them and this time. `seconds` is the drill's default
    /// duration. There is always a first fault.
    fn goes_on(&self, done: usize, elapsed: Duration, seconds: u64) -> bool {
        match (self.rounds, self.seconds) {
            _ if done == 0 => true,
            (Some(rounds), None) => done < rounds,
            (rounds, given) => {
                done < rounds.unwrap_or(usize::MAX)
                    && elapsed < Duration::from_secs(given.unwrap_or(seconds))
            }
        }
    }
}

/// The name on the command line.
impl fmt::Display for Drill {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().unwrap_or_default().get_name())
    }
}

impl Drill {
    /// Returns whether the drill measures the disk, or stores more than fits into memory, so that it cannot use a tmpfs.
    pub fn needs_disk(self) -> bool {
        matches!(self, Self::Rewrites | Self::BackupSpeed | Self::Larger | Self::Stall)
    }

    /// Runs it, prints what happens, and returns the verdict.
    ///
    /// # Errors
    /// The harness failed, so there is no verdict.
    pub async fn run(plan: Plan) -> Result<Outcome> {
        println!("drill {}, seed {}", plan.drill, plan.seed);
        let outcome = match plan.drill {
            Self::KillLeader => faults::kill_leader::run(plan).await?,
            Self::KillNameserver => faults::kill_nameserver::run(plan).await?,
            Self::KillBothLeaders => faults::kill_both_leaders::run(plan).await?,
            Self::PauseLeader => faults::pause_leader::run(plan).await?,
            Self::IsolateLeader => faults::isolate_leader::run(plan).await?,
            Self::IsolateNameservers => faults::isolate_nameservers::run(plan).await?,
            Self::PartialPartitions => faults::partial_partitions::run(plan).await?,
            Self::SwizzleClog => faults::swizzle_clog::run(plan).await?,
            Self::Membership => operations::membership::run(plan).await?,
            Self::QuorumLoss => operations::quorum_loss::run(plan).await?,
            Self::MetadataLoss => operations::metadata_loss::run(plan).await?,
            Self::Move => operations::moving::run(plan).await?,
            Self::MoveIn => compatibility::move_in::run(plan).await?,
            Self::OpenmldbHistory => compatibility::openmldb_history::run(plan).await?,
            Self::CrashConsistency => faults::crash_consistency::run(plan).await?,
            Self::PowerLoss => faults::power_loss::run(plan).await?,
            Self::DiskFaults => faults::disk_faults::run(plan).await?,
            Self::DiskCorruption => faults::disk_corruption::run(plan).await?,
            Self::DiskLoss => faults::disk_loss::run(plan).await?,
            Self::SlowFollower => faults::slow_follower::run(plan).await?,
            Self::OldImage => faults::old_image::run(plan).await?,
            Self::ClockSkew => faults::clock_skew::run(plan).await?,
            Self::RollingRestart => compatibility::rolling_restart::run(plan).await?,
            Self::KillDuringOperations => faults::kill_during_operations::run(plan).await?,
            Self::ToggleFailover => operations::toggle_failover::run(plan).await?,
            Self::RandomCommands => operations::random_commands::run(plan).await?,
            Self::KillDuringSnapshots => faults::kill_during_snapshots::run(plan).await?,
            Self::MassFailure => scale::mass_failure::run(plan).await?,
            Self::HalfOpenConnections => faults::half_open_connections::run(plan).await?,
            Self::TwoReplicas => faults::few::run(plan, 2).await?,
            Self::OneReplica => faults::few::run(plan, 1).await?,
            Self::Switch => operations::switch::run(plan).await?,
            Self::KillAll => faults::kill_all::run(plan).await?,
            Self::FailoverSwitch => operations::failover_switch::run(plan).await?,
            Self::Appendix => compatibility::appendix::run(plan).await?,
            Self::Scale => scale::many_tables::run(plan).await?,
            Self::Starts => scale::starts::run(plan).await?,
            Self::Larger => scale::larger::run(plan).await?,
            Self::Stall => scale::stall::run(plan).await?,
            Self::Rewrites => scale::rewrites::run(plan).await?,
            Self::Index => operations::index::run(plan).await?,
            Self::Corrections => faults::corrections::run(plan).await?,
            Self::RoundTrip => operations::round_trip::run(plan).await?,
            Self::Questions => faults::questions::run(plan).await?,
            Self::OpenmldbImport => compatibility::openmldb_import::run(plan).await?,
            Self::OpenmldbSpeed => scale::openmldb_speed::run(plan).await?,
            Self::OpenmldbTroubles => compatibility::openmldb_troubles::run(plan).await?,
            Self::FarApart => faults::far_apart::run(plan).await?,
            Self::SlowLink => faults::slow_link::run(plan).await?,
            Self::Unread => scale::unread::run(plan).await?,
            Self::Installs => faults::installs::run(plan).await?,
            Self::Applications => faults::applications::run(plan).await?,
            Self::Everything => faults::everything::run(plan).await?,
            Self::Backup => operations::backup::run(plan).await?,
            Self::BackupS3 => operations::backup::run_with_s3(plan).await?,
            Self::BackupAzure => operations::backup::run_with_azure(plan).await?,
            Self::BackupSpeed => scale::backup_speed::run(plan).await?,
            Self::Secure => operations::secure::run(plan).await?,
            Self::Closed => operations::closed::run(plan).await?,
            Self::ClosedMixed => operations::closed::run_mixed(plan).await?,
            Self::Hostile => faults::hostile::run(plan).await?,
            Self::Alerts => operations::alerts::run(plan).await?,
            Self::Runbook => operations::runbook::run(plan).await?,
            Self::Golden => compatibility::golden::run(plan).await?,
            Self::Tool => compatibility::tool::run(plan).await?,
            Self::Transcript => compatibility::transcript::run(plan).await?,
            Self::Released => crate::released::run().await?,
        };
        println!("{outcome}");
        Ok(outcome)
    }
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum as _;

    use super::Drill;

    /// The help lists the old name of each drill, and the command line accepts it.
    #[test]
    fn old_names_are_listed_and_accepted() {
        for drill in Drill::value_variants() {
            let value = drill.to_possible_value().unwrap();
            let help = value.get_help().unwrap().to_string();
            let listed = help.rsplit_once(" (alias ").map(|(_, alias)| alias.trim_end_matches(')'));
            assert_eq!(listed, value.get_name_and_aliases().nth(1), "{drill}");
            for name in value.get_name_and_aliases() {
                assert_eq!(Drill::from_str(name, false), Ok(*drill));
            }
        }
    }
}
