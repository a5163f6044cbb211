//! `stela cluster`: manages nameservers, tablets and the format level. `level` shows the active level and what blocks
//! the next one, and can hold it back.
//!
//! Invariant: the output is also correct with nameservers of the first release, which predate format levels. While one
//! of them is the leader, level 1 is active.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Result, bail};
use stela_client::{Admin, Client};
use stela_proto::nameserver::change_members_request::Change;
use stela_proto::nameserver::{ShowLevelReply, WriteReply};
use stela_types::code::{Code, Refusal};

use super::{
    Cluster, block_on, members, metadata, placement, recover, replace_machine, timeline,
    with_prefix,
};
use crate::drill::restart;
use crate::print::{Answer, AnswerPart, Cell, Table};

/// The subcommands.
#[derive(clap::Subcommand, Clone, Debug)]
pub(crate) enum Command {
    /// Show or control the format level that all servers of the cluster support
    #[command(after_help = "\
During an upgrade old and new versions work side by side, and nothing is written that an old one does not understand. \
When every process supports the next level, it is raised automatically after a few seconds. From then on the old version \
cannot be started again: use --hold for as long as you may want to roll back.

Examples:
  stela cluster level --nameservers 10.0.0.1:6527            show the level and what blocks the next
  stela cluster level --hold --nameservers 10.0.0.1:6527     before an upgrade, to allow a rollback
  stela cluster level --release --nameservers 10.0.0.1:6527  once the upgrade is final")]
    Level {
        /// Do not raise the level until --release
        #[arg(long, group = "act")]
        hold: bool,
        /// Allow the level to be raised again
        #[arg(long, group = "act")]
        release: bool,
        /// Raise the level now, ignoring offline tablets and unreachable clusters; they must restart with a version that supports it
        #[arg(long, group = "act")]
        raise: bool,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// List the nameservers with their role, reachability and lag
    Members {
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Show the zone, host and capacity of each server, and the failures that each table survives
    #[command(after_help = "\
A table survives the loss of a zone, a host or a server if every partition keeps an in-sync replica, whichever one is \
lost. Its writes survive if min_insync and min_insync_zones are still met. The column achievable shows what the table \
would survive with the best placement. With --output json, four lines list the nameservers, the tablets, the tables \
and the running moves.

Example: stela cluster placement --nameservers 10.0.0.1:6527")]
    Placement {
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Show what happened and why: elections, in-sync changes, server outages, moves, settings and switchovers
    #[command(after_help = "\
Events are listed oldest first, and similar ones are grouped. The command also works without a quorum.

Examples:
  stela cluster timeline --since 12h --nameservers 10.0.0.1:6527
  stela cluster timeline --kind election,in-sync --table shop/orders --nameservers 10.0.0.1:6527")]
    Timeline(timeline::TimelineArgs),
    /// Restart one server at a time, for an upgrade or a changed flag, while the cluster keeps serving
    #[command(after_help = "\
The nameservers restart first. Each server hands over its leadership, stops once ok-to-stop agrees, and gets its leaders \
back when it is in sync again. Those of them that are down are started first, so the command can be repeated after \
an interruption.

Example: stela cluster restart --hook /usr/share/stela/hooks/systemd --nameservers 10.0.0.1:6527")]
    Restart {
        #[command(flatten)]
        args: restart::Args,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Add a nameserver: wait until it has joined and caught up, then promote it to voter
    #[command(after_help = "\
Start the new nameserver with an empty directory, with --nameservers naming all nameservers and itself, and without \
--bootstrap. A nameserver that lost its disk needs no command: restart it, and it rejoins the group.

Example: stela cluster add 10.0.0.4:6527 --nameservers 10.0.0.1:6527")]
    Add {
        /// The nameserver
        #[arg(value_name = "HOST:PORT")]
        endpoint: String,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Promote a learner to voter, without waiting
    Promote {
        /// The nameserver
        #[arg(value_name = "HOST:PORT")]
        endpoint: String,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Remove a nameserver from the Raft group; its process exits
    Remove {
        /// The nameserver
        #[arg(value_name = "HOST:PORT")]
        endpoint: String,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Replace a nameserver with a new one in a single step
    #[command(after_help = "\
Example: stela cluster replace 10.0.0.3:6527 10.0.0.4:6527 --nameservers 10.0.0.1:6527")]
    Replace {
        /// The nameserver to remove
        #[arg(value_name = "OLD")]
        old: String,
        /// The nameserver to add
        #[arg(value_name = "NEW")]
        new: String,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Replace a machine: its nameserver's vote and its tablets' replicas move to a new machine
    #[command(after_help = "\
Start the servers of the new machine with empty directories first. The old machine may be running or lost, and the new \
one may have its address. The command waits until all data is copied, and can be repeated.

Example: stela cluster replace-machine 10.0.0.3 10.0.0.4 --nameservers 10.0.0.1:6527")]
    ReplaceMachine(replace_machine::Args),
    /// Transfer leadership to another nameserver, for example before stopping the leader
    TransferLeader {
        /// The next leader (default: any)
        #[arg(value_name = "HOST:PORT", default_value = "")]
        endpoint: String,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Recover from permanent loss of quorum by restarting from one surviving nameserver
    #[command(after_help = "\
Use this only if the disks of more than half of the nameservers are lost. Otherwise start the nameservers: they recover \
automatically. Stop a surviving nameserver, and run this command on its machine. If several survive, choose the \
one with the highest last log entry. The command first shows the state of the directory, and changes nothing without \
--accept-loss.

Example: stela cluster recover /var/lib/stela/nameserver")]
    Recover {
        /// The directory of the nameserver
        #[arg(value_name = "DIR")]
        dir: PathBuf,
        /// Accept the loss of changes that only the lost nameservers had
        #[arg(long)]
        accept_loss: bool,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Save the metadata to a file, from which it can be restored if all nameservers are lost
    #[command(after_help = "\
Every backup of the whole cluster (stela backup create) has such a file, too: `metadata`.

Example: stela cluster backup --to /mnt/backups/metadata --nameservers 10.0.0.1:6527")]
    Backup {
        /// The file
        #[arg(long, value_name = "FILE")]
        to: PathBuf,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Create a nameserver directory from a metadata backup, after the disks of all nameservers were lost
    #[command(after_help = "\
Example: stela cluster restore /mnt/backups/metadata --to /var/lib/stela/nameserver --endpoint 10.0.0.1:6527")]
    Restore {
        /// The file
        file: PathBuf,
        /// The directory, which must not exist or be empty
        #[arg(long, value_name = "DIR")]
        to: PathBuf,
        /// The address of the new nameserver
        #[arg(long, value_name = "HOST:PORT")]
        endpoint: String,
    },
    /// Rediscover the replicas on the tablets after the nameservers were lost, and resume serving their partitions
    #[command(after_help = "Example: stela cluster adopt --nameservers 10.0.0.1:6527")]
    Adopt {
        /// A tablet that is also lost and is skipped. Can be repeated
        #[arg(long, value_name = "HOST:PORT")]
        without: Vec<String>,
        /// Do not ask whether the list of tablets is complete
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Forget a tablet that is permanently gone and has no replicas left
    Forget {
        /// The tablet
        #[arg(value_name = "HOST:PORT")]
        endpoint: String,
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
        Command::Level { hold, release, raise, cluster } => level(hold, release, raise, &cluster),
        Command::Members { cluster } => members::show(&cluster),
        Command::Placement { cluster } => placement::show(&cluster),
        Command::Timeline(args) => timeline::show(args),
        Command::Restart { args, cluster } => block_on(async {
            let result = restart::run(&args, cluster.connect().await?).await?;
            cluster.print_answer(&Answer::done(result))
        }),
        Command::Add { endpoint, cluster } => {
            let wait_for_catch_up = true;
            members::change(Change::Promote, &endpoint, "", wait_for_catch_up, &cluster)
        }
        Command::Promote { endpoint, cluster } => {
            members::change(Change::Promote, &endpoint, "", false, &cluster)
        }
        Command::Remove { endpoint, cluster } => {
            members::change(Change::Remove, &endpoint, "", false, &cluster)
        }
        Command::Replace { old, new, cluster } => {
            let wait_for_catch_up = true;
            members::change(Change::Replace, &new, &old, wait_for_catch_up, &cluster)
        }
        Command::ReplaceMachine(args) => replace_machine::run(&args),
        Command::TransferLeader { endpoint, cluster } => {
            members::change(Change::Lead, &endpoint, "", false, &cluster)
        }
        Command::Forget { endpoint, cluster } => members::forget(&endpoint, &cluster),
        Command::Backup { to, cluster } => metadata::backup(&to, &cluster),
        Command::Restore { file, to, endpoint } => metadata::restore(&file, &to, &endpoint),
        Command::Adopt { without, yes, cluster } => metadata::adopt(&without, yes, &cluster),
        Command::Recover { dir, accept_loss, yes } => recover::run(&dir, accept_loss, yes),
    }
}

/// Holds, releases or raises the format level if that is requested, and then shows it.
fn level(hold: bool, release: bool, raise: bool, cluster: &Cluster) -> Result<ExitCode> {
    block_on(async {
        let client = cluster.connect().await?;
        let admin = client.admin();
        if hold || release {
            set_level_hold(&admin, hold).await?;
        } else if raise {
            admin.raise_level().await.map_err(with_prefix("the format level is not raised"))?;
        }
        cluster.print_answer(&show(&client).await?)
    })
}

/// Asks every nameserver to hold or release the format level. Nameservers forward the change to unreachable peers
/// later. Older versions do not, so with them a release must reach every nameserver.
async fn set_level_hold(admin: &Admin, hold: bool) -> Result<()> {
    let answers = admin.hold_level(hold).await;
    let (successes, failed): (Vec<_>, Vec<_>) =
        answers.into_iter().partition(|(_, answer)| answer.is_ok());
    let describe_failure = |(endpoint, answer): &(String, Result<WriteReply, Refusal>)| match answer
    {
        Err(refusal) if refusal.code == Code::Malformed => {
            format!("{endpoint} runs a version that knows level 1 only")
        }
        Err(refusal) => refusal.text.clone(),
        Ok(_) => endpoint.clone(),
    };
    let failures = || failed.iter().map(describe_failure).collect::<Vec<_>>().join("; ");

    // One nameserver is enough to hold the level back.
    if hold && successes.is_empty() {
        bail!(
            "no nameserver holds the level back: {}; an old version does so automatically, so retry this once a nameserver is upgraded",
            failures()
        );
    }

    // A nameserver that rejects the request as malformed is too old to have a hold. Any other one that failed may keep
    // its hold, unless a peer promises with `spreads` to forward the release.
    let is_unreachable = |answer: &Result<WriteReply, Refusal>| {
        answer.as_ref().is_err_and(|refusal| refusal.code != Code::Malformed)
    };
    let spreads =
        successes.iter().any(|(_, answer)| answer.as_ref().is_ok_and(|reply| reply.spreads));
    if !hold && !spreads && failed.iter().any(|(_, answer)| is_unreachable(answer)) {
        bail!(
            "not every nameserver was reached, and one is enough to hold the level back: {}; try again",
            failures()
        );
    }
    if !hold && !failed.is_empty() {
        let text = format!(
            "not reached: {}; the others will forward the release when it is reachable again",
            failures()
        );
        crate::eprint_status(&text);
    }
    Ok(())
}

async fn show(client: &Client) -> Result<Answer> {
    let answers = client.admin().show_level().await;
    if let Some((_, Ok(reply))) = answers.iter().find(|(_, answer)| answer.is_ok()) {
        return Ok(level_answer(reply));
    }

    // A nameserver of the first release rejects the request as malformed.
    let old = |(endpoint, answer): &(String, Result<ShowLevelReply, Refusal>)| {
        let is_old = answer.as_ref().is_err_and(|refusal| refusal.code == Code::Malformed);
        is_old.then(|| endpoint.clone())
    };
    let old: Vec<String> = answers.iter().filter_map(old).collect();
    let leader = client.admin().cluster().await.map(|reply| reply.leader).unwrap_or_default();
    if old.contains(&leader) {
        let text = format!(
            "format level 1 is in force: nameserver {leader}, which leads, runs a version that knows no other"
        );
        return Ok(Answer::done(text));
    }

    let causes: Vec<String> = answers
        .into_iter()
        .filter_map(|(_, answer)| answer.err().map(|refusal| refusal.text))
        .collect();
    bail!("no nameserver reports the format level: {}; try again", causes.join("; "))
}

fn level_answer(reply: &ShowLevelReply) -> Answer {
    let table = Table::new(&["role", "endpoint", "knows", "holds"]);
    let mut table = table.with_details(&["needed", "in_force"]);
    for row in &reply.rows {
        let supported_level = (row.known != 0).then_some(u64::from(row.known));
        table.push(vec![
            Cell::text(&row.role),
            Cell::text(&row.endpoint),
            Cell::optional_number(supported_level),
            Cell::yes_no(row.holds),
            Cell::yes_no(row.needed),
            Cell::number(reply.level),
        ]);
    }

    let line = match (reply.level < reply.next, reply.waits.as_str()) {
        // Scripts written for earlier releases wait for "level 3 is in force" or "format level N is in force", so the
        // messages of later levels must contain those words.
        (false, _) if reply.level > 4 => {
            let levels =
                (4..=reply.level).rev().map(|level| format!("format level {level} is in force"));
            let levels = levels.collect::<Vec<_>>().join(", which implies that ");
            format!("{levels}, so level 3 is in force as part of it")
        }
        (false, _) if reply.level == 4 => {
            "format level 4 is in force, so level 3 is in force as part of it".to_owned()
        }
        (false, _) => format!("format level {} is in force", reply.level),
        (true, "") => {
            format!("format level {} is in force; it is about to be raised", reply.level)
        }
        (true, waits) => {
            format!("format level {} is in force; {} waits: {waits}", reply.level, reply.next)
        }
    };
    Answer { parts: vec![AnswerPart::Line(line), AnswerPart::Plain(table)], ..Answer::default() }
}
