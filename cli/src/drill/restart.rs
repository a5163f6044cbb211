//! `stela cluster restart`: restarts one server at a time, with the steps of the drill `rolling-restart`.
//!
//! Invariant: it works with every released version of the servers, because it is the means to upgrade them. It holds
//! the drills' lock only if the format level has one.

use std::io::ErrorKind;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use stela_client::Client;
use stela_client::secure::Security;
use stela_types::drill::{DrillRecord, Verdict};
use stela_types::plural::pluralize;
use stela_types::route::murmur64;

use super::args::parse_duration;
use super::control::{Control, Hook};
use super::journal::{self, Journal};
use super::operator::Operator;
use super::topology::{Server, select};
use super::{health, print_plan, watch_signals};
use crate::confirm::confirm;
use crate::local::screen::{Screen, seconds};
use crate::local::server::Role;
use crate::print::escaped;

/// The arguments of `stela cluster restart`, besides those that select the cluster.
#[derive(clap::Args, Clone, Debug)]
#[group(skip)]
pub(crate) struct Args {
    /// The executable that controls the servers; it is run as: FILE stop|start ROLE HOST:PORT
    #[arg(long, value_name = "FILE")]
    hook: PathBuf,
    /// Restart only these servers
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',')]
    servers: Vec<String>,
    /// Accept that single-replica partitions, or a single nameserver, are unavailable while their server is down. By
    /// default the partitions get a temporary second replica
    #[arg(long)]
    allow_single_replica: bool,
    /// Give up if the hook runs, or a recovery makes no progress, for this long
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = parse_duration)]
    step_timeout: Duration,
    /// Print the plan and check its preconditions, but change nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

/// Restarts the servers, and returns the sentence that states the result. The progress goes to standard error.
pub(crate) async fn run(args: &Args, client: Client) -> Result<String> {
    let mut screen = Screen::on_stderr();
    let outcome = Box::pin(plan_and_restart(args, client, &mut screen)).await;
    screen.clear_live();
    outcome
}

async fn plan_and_restart(args: &Args, client: Client, screen: &mut Screen) -> Result<String> {
    let hook = Hook::open(&args.hook)?;
    journal::require_permission(&client).await?;
    let title = format!(
        "Rolling restart of the cluster {} with {}",
        client.cluster(),
        hook.path().display()
    );
    let security = Security::process_default();
    let mut operator =
        Operator::new(client, security, Control::Hook(hook), screen, args.step_timeout).await?;
    operator.allows_single_replica = args.allow_single_replica;

    let open = journal::read_open(&operator.client).await?;
    if let Some(drill) = open.as_ref().filter(|record| record.scenario.is_some()) {
        return Err(journal::blocked_by(drill));
    }

    let servers = select(operator.topology.servers.clone(), &args.servers)?;
    let unfinished = find_unfinished(&operator, &servers, open.as_ref()).await?;
    let returns = unfinished.iter().map(|server| format!("bring back {server}"));
    let restarts = servers.iter().map(|server| format!("restart {server}"));
    print_plan(operator.screen, &title, &returns.chain(restarts).collect::<Vec<_>>());

    if unfinished.is_empty() {
        operator.require_health().await?;
        operator.require_restartable(&servers).await?;
    }

    let has_record = journal::is_supported(&operator.client).await?;
    if !has_record {
        let _ = operator.screen.lines(
            "At this format level, the cluster cannot refuse a second restart from another machine. Run only one.\n",
        );
    }
    let count = pluralize(servers.len(), "server", "servers");
    if args.dry_run {
        return Ok(format!("{count} would be restarted"));
    }

    operator.screen.clear_live();
    let prompt = format!("This restarts {count} of the cluster {}.", operator.client.cluster());
    ensure!(confirm(&escaped(&prompt), args.yes)?, "nothing was restarted");
    let _local_lock = lock_on_this_machine(&operator)?;
    if has_record {
        let changes = open.as_ref().map(|record| record.changes.clone()).unwrap_or_default();
        let record = DrillRecord { changes, ..DrillRecord::default() };
        operator.journal = Journal::acquire(&operator.client, record, open.as_ref()).await?;
    }

    operator.interrupt = watch_signals(1)?;
    let summary = format!("{count} restarted");
    let outcome = Box::pin(restart_all(&mut operator, &unfinished, &servers)).await;
    Box::pin(finish(&mut operator, outcome, &summary)).await?;
    Ok(summary)
}

/// Keeps a second restart of this cluster from running on the same machine, also below the format level of the record.
/// The lock is the name of an abstract socket, which needs no file and ends with the process.
fn lock_on_this_machine(operator: &Operator<'_>) -> Result<UnixListener> {
    let nameservers = operator.topology.with_role(Role::Nameserver);
    let first =
        nameservers.iter().map(|server| &server.endpoint).min().cloned().unwrap_or_default();
    let name = format!("stela-restart-{:016x}", murmur64(first.as_bytes(), 0));

    match UnixListener::bind_addr(&SocketAddr::from_abstract_name(name)?) {
        Err(error) if error.kind() == ErrorKind::AddrInUse => {
            bail!("rolling restart is running: wait until it has ended")
        }
        outcome => outcome.context("cannot lock the cluster on this machine"),
    }
}

/// Returns the servers that an earlier run may have left stopped, or without their leaders. Below the format level of
/// the record, only the state of the servers and the jobs can tell.
async fn find_unfinished(
    operator: &Operator<'_>,
    selected: &[Server],
    open: Option<&DrillRecord>,
) -> Result<Vec<Server>> {
    let stopped = health::find_stopped(&operator.security, selected).await;
    let without_leaders = operator.tablets_without_leaders().await?;
    let is_recorded = |server: &Server| {
        open.is_some_and(|record| {
            record.changes.nameservers.contains(&server.endpoint)
                || record.changes.tablets.contains(&server.endpoint)
        })
    };

    let mut unfinished = operator.topology.servers.clone();
    unfinished.retain(|server| {
        let lacks_leaders = selected.contains(server) && without_leaders.contains(server);
        stopped.contains(server) || lacks_leaders || is_recorded(server)
    });
    Ok(unfinished)
}

async fn restart_all(
    operator: &mut Operator<'_>,
    unfinished: &[Server],
    servers: &[Server],
) -> Result<()> {
    operator.record_stop(unfinished).await?;
    operator.undo().await?;

    for (server, number) in servers.iter().zip(1..) {
        operator.print_title(&format!("Step {number} of {}: restart {server}", servers.len()));
        restart(operator, server)
            .await
            .with_context(|| format!("the restart of {server} has not finished"))?;
    }
    Ok(())
}

async fn restart(operator: &mut Operator<'_>, server: &Server) -> Result<()> {
    let servers = std::slice::from_ref(server);
    operator.await_health(None).await?;
    operator.stop_for_restart(server).await?;
    operator.print_step("stopped");

    let recovery = operator.bring_back(servers, None).await?;
    operator.return_leaders(servers).await?;
    operator.record_recovery().await?;

    let health = health::probe(&operator.security, servers).await.into_iter().flatten().next();
    let version = health.map(|health| health.version).unwrap_or_default();
    operator.print_step(&format!(
        "running version {version}; every replica was in sync after {}",
        seconds(recovery)
    ));
    Ok(())
}

/// Brings back what a failed restart has stopped, and releases the lock.
async fn finish(operator: &mut Operator<'_>, outcome: Result<()>, summary: &str) -> Result<()> {
    let Err(error) = outcome else { return operator.journal.close(Verdict::Passed, summary).await };

    let cause = format!("{error:#}");
    operator.print_title(&format!("Cleaning up, because {cause}"));
    operator.begin_cleanup();
    let undone = operator.undo().await;
    let closed = operator.journal.close(Verdict::Failed, &cause).await;
    match undone.and(closed) {
        Ok(()) => bail!("{cause}; what it had stopped is running again, and it can be repeated"),
        Err(error) => bail!(
            "{cause}; the cleanup has failed too: {error:#}; correct that, and repeat the command"
        ),
    }
}
