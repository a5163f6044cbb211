//! The drills: real processes, real faults, and a verdict with figures.

mod alerts;
mod appendix;
mod applications;
mod backup;
mod backup_location;
mod backup_speed;
mod clock_skew;
mod closed;
mod corrections;
mod crash_consistency;
mod disk_corruption;
mod disk_faults;
mod disk_loss;
mod everything;
mod failover_switch;
mod far_apart;
mod few;
mod gaps;
mod golden;
mod half_open_connections;
mod hostile;
mod index;
mod installs;
mod isolate_leader;
mod isolate_nameservers;
mod kill_all;
mod kill_both_leaders;
mod kill_during_operations;
mod kill_during_snapshots;
mod kill_leader;
mod kill_nameserver;
mod larger;
mod machine;
mod mass_failure;
mod membership;
mod metadata_loss;
mod metrics;
mod move_in;
mod moving;
mod old_image;
mod openmldb_history;
mod openmldb_import;
mod openmldb_speed;
mod openmldb_troubles;
mod partial_partitions;
mod pause_leader;
mod power_loss;
mod programs;
mod prometheus;
mod promise;
mod questions;
mod quorum_loss;
mod random_commands;
mod rewrites;
mod rolling_restart;
mod round_trip;
mod runbook;
mod scale;
mod secure;
mod sizes;
mod slow_follower;
mod slow_link;
mod stage;
mod stall;
mod starts;
mod switch;
mod swizzle_clog;
mod toggle_failover;
mod tool;
mod transcript;
mod unread;
mod upgrade;

use std::fmt;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::ValueEnum as _;
use stela_common::fs::{self, LockError};

pub use self::rolling_restart::OTHER as UPGRADE_FROM_VARIABLE;
pub use self::sizes::Sizes;
pub use self::upgrade::other::{binary as release_binary, releases};
pub use crate::check::Outcome;
use crate::history::History;

/// A drill. Drills that had numbers keep them as aliases.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Drill {
    /// kill -9 of the tablet that leads the most partitions, again and again (alias D1)
    #[value(alias = "D1")]
    KillLeader,
    /// kill -9 of the leading nameserver, while tables are created and dropped (alias D2)
    #[value(alias = "D2")]
    KillNameserver,
    /// kill -9 of the leading nameserver and the leading tablet within 100 ms (alias D3)
    #[value(alias = "D3")]
    KillBothLeaders,
    /// SIGSTOP of the tablet that leads the most partitions (alias D4)
    #[value(alias = "D4")]
    PauseLeader,
    /// the leading tablet and half of the clients are cut off, on and off (alias D5)
    #[value(alias = "D5")]
    IsolateLeader,
    /// tablets are cut off from nameservers only (alias D6)
    #[value(alias = "D6")]
    IsolateNameservers,
    /// one-way links, a ring of majorities, a flapping link (alias D7)
    #[value(alias = "D7")]
    PartialPartitions,
    /// the links of all six processes are blocked one after the other, and unblocked in another order (alias D8)
    #[value(alias = "D8")]
    SwizzleClog,
    /// nameservers are added, replaced and removed (alias D9)
    #[value(alias = "D9")]
    Membership,
    /// a power loss at every step of a recorded run, without servers (alias D10)
    #[value(alias = "D10")]
    CrashConsistency,
    /// power loss of all machines at once (alias D11)
    #[value(alias = "D11")]
    PowerLoss,
    /// syncs of a tablet fail, syncs hang, its disk is full (alias D12)
    #[value(alias = "D12")]
    DiskFaults,
    /// the disk of one tablet is slow: writes must not wait for it for long
    SlowFollower,
    /// a row of 8 MB crosses links of 10 Mbit/s
    SlowLink,
    /// corrupted bytes on the disk of one server (alias D13)
    #[value(alias = "D13")]
    DiskCorruption,
    /// a tablet's disk is gone (alias D14)
    #[value(alias = "D14")]
    DiskLoss,
    /// a tablet returns on an image of its disk that is some seconds old, also alone before all others
    OldImage,
    /// the clock of one server is wrong (alias D15)
    #[value(alias = "D15")]
    ClockSkew,
    /// rolling restart; with STELA_OTHER, rolling upgrade from that version, back, and forward again (alias D16)
    #[value(alias = "D16")]
    RollingRestart,
    /// a nameserver is killed between any two steps of every operation (alias D17)
    #[value(alias = "D17")]
    KillDuringOperations,
    /// auto_failover is turned on and off all the time (alias D18)
    #[value(alias = "D18")]
    ToggleFailover,
    /// operators' commands at random, under load (alias D19)
    #[value(alias = "D19")]
    RandomCommands,
    /// kills while snapshots are made and the log is shortened (alias D20)
    #[value(alias = "D20")]
    KillDuringSnapshots,
    /// 200 of 230 tablets vanish; the leading nameserver is suspended (alias D21)
    #[value(alias = "D21")]
    MassFailure,
    /// the other end vanishes without closing its connections (alias D23)
    #[value(alias = "D23")]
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
            Self::KillLeader => kill_leader::run(plan).await?,
            Self::KillNameserver => kill_nameserver::run(plan).await?,
            Self::KillBothLeaders => kill_both_leaders::run(plan).await?,
            Self::PauseLeader => pause_leader::run(plan).await?,
            Self::IsolateLeader => isolate_leader::run(plan).await?,
            Self::IsolateNameservers => isolate_nameservers::run(plan).await?,
            Self::PartialPartitions => partial_partitions::run(plan).await?,
            Self::SwizzleClog => swizzle_clog::run(plan).await?,
            Self::Membership => membership::run(plan).await?,
            Self::QuorumLoss => quorum_loss::run(plan).await?,
            Self::MetadataLoss => metadata_loss::run(plan).await?,
            Self::Move => moving::run(plan).await?,
            Self::MoveIn => move_in::run(plan).await?,
            Self::OpenmldbHistory => openmldb_history::run(plan).await?,
            Self::CrashConsistency => crash_consistency::run(plan).await?,
            Self::PowerLoss => power_loss::run(plan).await?,
            Self::DiskFaults => disk_faults::run(plan).await?,
            Self::DiskCorruption => disk_corruption::run(plan).await?,
            Self::DiskLoss => disk_loss::run(plan).await?,
            Self::SlowFollower => slow_follower::run(plan).await?,
            Self::OldImage => old_image::run(plan).await?,
            Self::ClockSkew => clock_skew::run(plan).await?,
            Self::RollingRestart => rolling_restart::run(plan).await?,
            Self::KillDuringOperations => kill_during_operations::run(plan).await?,
            Self::ToggleFailover => toggle_failover::run(plan).await?,
            Self::RandomCommands => random_commands::run(plan).await?,
            Self::KillDuringSnapshots => kill_during_snapshots::run(plan).await?,
            Self::MassFailure => mass_failure::run(plan).await?,
            Self::HalfOpenConnections => half_open_connections::run(plan).await?,
            Self::TwoReplicas => few::run(plan, 2).await?,
            Self::OneReplica => few::run(plan, 1).await?,
            Self::Switch => switch::run(plan).await?,
            Self::KillAll => kill_all::run(plan).await?,
            Self::FailoverSwitch => failover_switch::run(plan).await?,
            Self::Appendix => appendix::run(plan).await?,
            Self::Scale => scale::run(plan).await?,
            Self::Starts => starts::run(plan).await?,
            Self::Larger => larger::run(plan).await?,
            Self::Stall => stall::run(plan).await?,
            Self::Rewrites => rewrites::run(plan).await?,
            Self::Index => index::run(plan).await?,
            Self::Corrections => corrections::run(plan).await?,
            Self::RoundTrip => round_trip::run(plan).await?,
            Self::Questions => questions::run(plan).await?,
            Self::OpenmldbImport => openmldb_import::run(plan).await?,
            Self::OpenmldbSpeed => openmldb_speed::run(plan).await?,
            Self::OpenmldbTroubles => openmldb_troubles::run(plan).await?,
            Self::FarApart => far_apart::run(plan).await?,
            Self::SlowLink => slow_link::run(plan).await?,
            Self::Unread => unread::run(plan).await?,
            Self::Installs => installs::run(plan).await?,
            Self::Applications => applications::run(plan).await?,
            Self::Everything => everything::run(plan).await?,
            Self::Backup => backup::run(plan).await?,
            Self::BackupS3 => backup::run_with_s3(plan).await?,
            Self::BackupAzure => backup::run_with_azure(plan).await?,
            Self::BackupSpeed => backup_speed::run(plan).await?,
            Self::Secure => secure::run(plan).await?,
            Self::Closed => closed::run(plan).await?,
            Self::ClosedMixed => closed::run_mixed(plan).await?,
            Self::Hostile => hostile::run(plan).await?,
            Self::Alerts => alerts::run(plan).await?,
            Self::Runbook => runbook::run(plan).await?,
            Self::Golden => golden::run(plan).await?,
            Self::Tool => tool::run(plan).await?,
            Self::Transcript => transcript::run(plan).await?,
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
