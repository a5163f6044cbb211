//! `stela replication`: manages the standby clusters of a primary.
//!
//! [`add`] adds standbys, [`status`] formats the state, [`promote`] performs switchovers and failovers, [`verify`]
//! compares both sides, and [`repair`] copies a table again.

mod add;
mod promote;
pub(crate) mod repair;
pub(crate) mod status;
mod verify;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use stela_client::Admin;
use stela_proto::nameserver::change_replication_request::Change;
use stela_proto::nameserver::{AddStandby, ShowReplicationReply};
use stela_types::code::{Code, Refusal};

use super::{Cluster, block_on, confirm, with_prefix};
use crate::print::Answer;

/// How long a change is retried while the other cluster is not ready for it, and at what interval.
const RETRY_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The subcommands.
#[derive(clap::Subcommand, Clone, Debug)]
pub(crate) enum Command {
    /// Make another cluster a standby of this one
    #[command(after_help = "\
The standby must have no tables in the replicated databases. The command returns immediately, and the tables are copied \
in the background. All standbys of a primary replicate the same databases. A standby that requires authentication \
must consent with stela replication allow, unless your credentials are those of an admin there too.

Example: stela replication add west --standby 10.1.0.1:6527 --primary-alias east --nameservers 10.0.0.1:6527")]
    Add {
        /// The name by which other commands refer to the standby
        alias: String,
        /// The standby's nameservers; one reachable address is enough
        #[arg(long, value_name = "HOST:PORT,...", required = true, value_delimiter = ',')]
        standby: Vec<String>,
        /// Replicate only these databases (default: all tables)
        #[arg(long, value_name = "DB,...", value_delimiter = ',')]
        databases: Vec<String>,
        /// Also replicate the users, which replace those of the standby
        #[arg(long)]
        users: bool,
        /// With the first standby, the alias of this cluster (default: its cluster name)
        #[arg(long, value_name = "ALIAS")]
        primary_alias: Option<String>,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Let a primary add this cluster as its standby
    #[command(after_help = "\
A cluster that requires authentication becomes a standby only with the consent of one of its admins. The consent is \
valid once, for an hour, and until another nameserver leads. A rejected stela replication add prints this command.

Example: stela replication allow 5f3a9c1e7b2d4068 --nameservers 10.1.0.1:6527")]
    Allow {
        /// The primary's cluster ID, which confget cluster_id shows there; its first 16 digits are enough
        #[arg(value_name = "CLUSTER_ID")]
        primary: String,
        /// Also let the primary's users replace those of this cluster, which gives its admins access to all databases
        #[arg(long)]
        users: bool,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Show the role of each cluster, and the lag of the standbys
    Status {
        /// Show the lag of each table instead
        #[arg(long)]
        tables: bool,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Make a standby the primary without losing writes; run this on the primary
    #[command(after_help = "\
Writes pause until the standby has caught up. The clusters continue a switchover if this command is interrupted, and \
repeating the command waits for its end. If the standby does not catch up within 15 s, the primary resumes writes.

Example: stela replication switchover west --nameservers 10.0.0.1:6527")]
    Switchover {
        /// The standby that becomes the primary
        #[arg(required_unless_present = "abort")]
        alias: Option<String>,
        /// Abort the running switchover, and resume writes on this cluster
        #[arg(long, conflicts_with = "alias")]
        abort: bool,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Make this standby the primary after the loss of the primary; recent writes may be lost
    #[command(after_help = "\
The command first shows up to what time each table is complete. The old primary keeps accepting writes until it reaches \
this cluster again. It then saves the writes that this cluster lacks to lost+found, and becomes a standby.

Example: stela replication failover --nameservers 10.1.0.1:6527")]
    Failover {
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Replace a table with another cluster's version, after a loss or a rollback
    #[command(after_help = "\
Run this on the cluster to overwrite; otherwise the command also logs in there. Rows that only that cluster has move to \
its lost+found. A primary copies only the partitions in which the standby has entries that it lacks, and elects a leader \
for those that have lost all replicas. A standby copies its diverged partitions, or all of them if none has diverged. \
The clusters continue if this command is interrupted.

Example: stela replication repair --table shop.orders --from west --nameservers 10.0.0.1:6527")]
    Repair(repair::Args),
    /// Remove a standby, which keeps its tables and stays read-only until it is opened
    #[command(after_help = "\
To add the cluster again later, you must drop its tables, which are then copied again.

Example: stela replication remove west --nameservers 10.0.0.1:6527")]
    Remove {
        /// The standby to remove; run this on the primary
        #[arg(required_unless_present = "detach")]
        alias: Option<String>,
        /// Make this standby independent and writable instead, if its primary cannot remove it
        #[arg(long, conflicts_with = "alias")]
        detach: bool,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Let a removed standby accept writes
    #[command(after_help = "\
First take its nameservers out of the lists of the clients that should keep writing to the primary.

Example: stela replication open --nameservers 10.1.0.1:6527")]
    Open {
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Compare the rows of the standbys with those of the primary, while writes continue
    #[command(after_help = "\
Both sides read all rows of one partition at a time, as of a common offset that includes every write before the \
command. On a primary, the command also logs in to the standbys. The exit status is 1 if a partition differs, does not \
catch up within 10 s, or could not be compared.

Example: stela replication verify west --table shop.orders --nameservers 10.0.0.1:6527")]
    Verify {
        /// The standby to compare (default: this standby, or all standbys of this primary)
        alias: Option<String>,
        /// Compare only this table
        #[arg(long, value_name = "DB/TABLE")]
        table: Option<String>,
        #[command(flatten)]
        cluster: Cluster,
    },
}

/// Runs the subcommand.
///
/// # Errors
/// Returns an error that states the cause and the remedy.
pub(crate) fn run(command: Command) -> Result<ExitCode> {
    block_on(async {
        match command {
            Command::Add { alias, standby, databases, users, primary_alias, cluster } => {
                let primary_alias = primary_alias.unwrap_or_default();
                let add = AddStandby {
                    alias,
                    nameservers: standby,
                    cluster: String::new(),
                    databases,
                    users,
                    primary_alias,
                };
                add::add(&cluster, add).await
            }
            Command::Allow { primary, users, cluster } => {
                add::allow(&cluster, &primary, users).await
            }
            Command::Status { tables, cluster } => {
                let reply = fetch_status(&cluster.connect().await?.admin()).await?;
                cluster.print_answer(&status::answer(&reply, tables))
            }
            Command::Switchover { alias: Some(alias), cluster, .. } => {
                promote::switch_over(&cluster, &alias).await
            }
            Command::Switchover { alias: None, cluster, .. } => {
                let done = "the switchover was aborted, and this cluster accepts writes again";
                apply(
                    &cluster,
                    Change::AbortSwitchover(true),
                    "cannot abort the switchover",
                    done.into(),
                )
                .await
            }
            Command::Failover { yes, cluster } => promote::fail_over(&cluster, yes).await,
            Command::Repair(args) => repair::run(args).await,
            Command::Remove { alias, yes, cluster, .. } => remove(&cluster, alias, yes).await,
            Command::Open { cluster } => {
                let done = "this cluster accepts writes";
                apply(&cluster, Change::Open(true), "cannot open this cluster", done.into()).await
            }
            Command::Verify { alias, table, cluster } => {
                verify::run(&cluster, alias.as_deref(), table.as_deref()).await
            }
        }
    })
}

async fn fetch_status(admin: &Admin) -> Result<ShowReplicationReply> {
    admin.show_replication().await.map_err(with_prefix("cannot show the replication"))
}

/// Applies a change, and retries briefly while the other cluster is not ready for it.
async fn retry_while_behind(admin: &Admin, change: &Change) -> Result<(), Refusal> {
    let deadline = Instant::now() + RETRY_TIMEOUT;
    loop {
        match admin.change_replication(change.clone()).await {
            Err(error) if error.code == Code::Behind && Instant::now() < deadline => {
                tokio::time::sleep(RETRY_DELAY).await
            }
            outcome => return outcome.map(drop),
        }
    }
}

/// Applies a change, and prints `done` and the nameserver's warning. An error starts with `failure`.
async fn apply(cluster: &Cluster, change: Change, failure: &str, done: String) -> Result<ExitCode> {
    let client = cluster.connect().await?;
    let reply = client.admin().change_replication(change).await.map_err(with_prefix(failure))?;
    if !reply.warning.is_empty() {
        crate::eprint_error(&reply.warning);
    }
    cluster.print_answer(&Answer::done(done))
}

/// Removes the standby `alias`, or without one detaches this cluster from its primary.
async fn remove(cluster: &Cluster, alias: Option<String>, yes: bool) -> Result<ExitCode> {
    let subject =
        alias.as_ref().map_or("this cluster".to_owned(), |alias| format!("standby {alias}"));
    if !confirm(
        &format!("Replication to {subject} will end, and can be resumed only with a full copy."),
        yes,
    )? {
        bail!("nothing was changed");
    }

    let change = alias.map_or(Change::Detach(true), Change::Remove);
    apply(
        cluster,
        change,
        &format!("cannot remove {subject}"),
        format!("{subject} was removed from the replication"),
    )
    .await
}
