//! `stela ops`: jobs over many partitions, and unclean elections.

use std::process::ExitCode;

use anyhow::Result;
use stela_doctor::names::ALL_JOBS;

use super::jobs::{self, JobArgs, Overrides, ScaleArgs};
use super::{Cluster, elect, elect_all, ok_to_stop};

/// The subcommands.
#[derive(clap::Subcommand, Clone, Debug)]
pub(crate) enum Command {
    /// Recover all replicas and leaders, even if auto_failover is off
    #[command(after_help = "\
This is the counterpart of OpenMLDB's recoverdata tool. It does not change auto_failover.

Example: stela ops recoverdata --wait --nameservers 10.0.0.1:6527")]
    Recoverdata(JobArgs),
    /// Spread replicas and leaders over all tablets, including new ones
    #[command(after_help = "\
Example: stela ops scaleout --wait --nameservers 10.0.0.1:6527")]
    Scaleout(ScaleArgs),
    /// Drain tablets, so that they can be shut down
    #[command(after_help = "\
With --dry-run, the exit status is 1 if the job would not start or finish.

Example: stela ops scalein --endpoints 10.0.0.4:9527 --wait --nameservers 10.0.0.1:6527")]
    Scalein {
        /// The tablets
        #[arg(long, value_name = "HOST:PORT,...", required = true, value_delimiter = ',')]
        endpoints: Vec<String>,
        #[command(flatten)]
        args: ScaleArgs,
    },
    /// Check whether servers can be stopped now without interrupting the cluster
    #[command(after_help = "\
The exit status is 0 if every partition would keep serving reads and writes, and the nameservers would keep their \
quorum. Only replicas that are running and in sync count.

Example: stela ops ok-to-stop 10.0.0.4:9527 --wait --nameservers 10.0.0.1:6527")]
    OkToStop(ok_to_stop::Args),
    /// Move leadership away from a tablet before it is stopped
    #[command(after_help = "\
Example: stela ops pre-upgrade --endpoints 10.0.0.4:9527 --wait --nameservers 10.0.0.1:6527")]
    PreUpgrade {
        /// The tablet
        #[arg(long, value_name = "HOST:PORT", required = true)]
        endpoints: String,
        /// Accept that single-replica partitions are unavailable while the tablet is down. By default they get a
        /// temporary second replica
        #[arg(long)]
        allow_single_replica: bool,
        /// Start even if partitions would stop serving or reject writes without the tablet
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        start: JobArgs,
    },
    /// Return leadership to a tablet after its pre-upgrade
    #[command(after_help = "\
Example: stela ops post-upgrade --endpoints 10.0.0.4:9527 --wait --nameservers 10.0.0.1:6527")]
    PostUpgrade {
        /// The tablet
        #[arg(long, value_name = "HOST:PORT", required = true)]
        endpoints: String,
        #[command(flatten)]
        start: JobArgs,
    },
    /// List the recorded jobs
    List {
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Show a job
    Show {
        /// The job id
        job: u64,
        /// Show progress until the job finishes; the exit status reflects its result
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Cancel a job; completed steps are not undone
    Cancel {
        /// The job id
        job: u64,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Make a replica the leader although it may lack acknowledged writes
    #[command(after_help = "\
Use this only if all in-sync replicas are permanently lost, or if the leader has a stale disk. The command first \
shows what each replica has and what would be lost. A replica that returns later keeps its tail in lost+found: see \
stela lost.

If all tablets were restored from older disk snapshots, --all elects a leader for every partition: the replica with the \
longest log. Partitions with an unreachable replica are skipped.

Examples:
  stela ops elect --unclean db1.orders 3 10.0.0.2:9527 --nameservers 10.0.0.1:6527
  stela ops elect --unclean --all --nameservers 10.0.0.1:6527")]
    Elect {
        /// Confirm that acknowledged writes may be lost
        #[arg(long, required = true)]
        unclean: bool,
        /// Elect the longest log in every partition that has no replica known to be complete
        #[arg(long, conflicts_with = "table")]
        all: bool,
        /// The table, as TABLE, DB/TABLE or DB.TABLE
        #[arg(required_unless_present = "all", requires = "endpoint")]
        table: Option<String>,
        /// The partition
        pid: Option<u32>,
        /// The new leader
        endpoint: Option<String>,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        cluster: Cluster,
    },
}

/// Runs the subcommand.
///
/// # Errors
/// Returns an error that states the cause and the remedy.
pub(crate) fn run(command: Command) -> Result<ExitCode> {
    match command {
        Command::Recoverdata(start) => {
            jobs::start("recoverdata", &[], Overrides::default(), &start)
        }
        Command::OkToStop(args) => ok_to_stop::run(&args),
        Command::Scaleout(args) => jobs::scale("scaleout", &[], &args),
        Command::Scalein { endpoints, args } => jobs::scale("scalein", &endpoints, &args),
        Command::PreUpgrade { endpoints, allow_single_replica, force, start } => jobs::start(
            "pre-upgrade",
            &[endpoints],
            Overrides { allow_single_replica, force },
            &start,
        ),
        Command::PostUpgrade { endpoints, start } => {
            jobs::start("post-upgrade", &[endpoints], Overrides::default(), &start)
        }
        Command::List { cluster } => jobs::show(ALL_JOBS, false, &cluster),
        Command::Show { job, wait, cluster } => jobs::show(job, wait, &cluster),
        Command::Cancel { job, cluster } => jobs::cancel(job, &cluster),
        Command::Elect { unclean: _, all: _, table, pid, endpoint, yes, cluster } => {
            match (table, pid, endpoint) {
                (Some(table), Some(pid), Some(endpoint)) => {
                    elect::run(&table, pid, &endpoint, yes, &cluster)
                }
                _ => elect_all::run(yes, &cluster),
            }
        }
    }
}
