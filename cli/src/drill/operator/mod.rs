//! Does what a careful operator would do to stop servers and to bring them back. Drills and `stela cluster restart`
//! share it.
//!
//! **Invariants**
//! * Every change is in the [`Journal`] before it is made, and stays there until it is undone.
//! * An interruption takes effect only in a [wait] or before a fault, so no request or hook is left half-done.
//! * A closed output never ends a procedure.

mod checks;
mod leaders;
mod processes;
mod undo;
pub(crate) mod wait;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use stela_client::secure::Security;
use stela_client::{Client, Code};
use stela_types::drill::Changes;
use tokio_util::sync::CancellationToken;

use super::control::{Action, Control};
use super::health::Health;
use super::journal::Journal;
use super::topology::{self, Server, Topology};
use crate::local::screen::Screen;
use crate::local::server::Role;
use crate::print::escaped;

/// An error that says nothing about the cluster's guarantees: a refusal, a broken hook or an interruption.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct CouldNotRun(pub(crate) String);

/// Marks an error as [`CouldNotRun`].
pub(crate) fn could_not_run(error: anyhow::Error) -> anyhow::Error {
    CouldNotRun(format!("{error:#}")).into()
}

/// A cluster, and the means to control it.
pub(crate) struct Operator<'a> {
    pub(crate) client: Client,
    pub(crate) security: Security,
    pub(crate) topology: Topology,
    pub(crate) screen: &'a mut Screen,
    pub(crate) journal: Journal,
    /// Whether partitions with one replica, or a single nameserver, may be unavailable.
    pub(crate) allows_single_replica: bool,
    /// Is canceled when the procedure is to end early.
    pub(crate) interrupt: CancellationToken,
    /// What was done to servers, and when.
    pub(crate) actions: Vec<(Instant, Action, String)>,
    control: Control<'a>,
    /// The processes that were stopped or killed, by endpoint. None of them may ever answer again.
    ended_processes: BTreeMap<String, Health>,
    /// A server that was still running after its hook had timed out. The stop may continue without the hook.
    may_still_stop: Option<Server>,
    /// The time limit of a hook, and of a wait without progress.
    timeout: Duration,
}

impl<'a> Operator<'a> {
    pub(crate) async fn new(
        client: Client,
        security: Security,
        control: Control<'a>,
        screen: &'a mut Screen,
        timeout: Duration,
    ) -> Result<Self> {
        Ok(Self {
            topology: Topology::read(&client).await?,
            client,
            security,
            screen,
            journal: Journal::default(),
            allows_single_replica: false,
            interrupt: CancellationToken::new(),
            actions: Vec::new(),
            control,
            ended_processes: BTreeMap::new(),
            may_still_stop: None,
            timeout,
        })
    }

    pub(crate) fn print_title(&mut self, text: &str) {
        let _ = self.screen.title(&escaped(text));
    }

    pub(crate) fn print_step(&mut self, text: &str) {
        let _ = self.screen.step(&escaped(text));
    }

    /// Records that servers may be stopped from now on.
    pub(crate) async fn record_stop(&mut self, servers: &[Server]) -> Result<()> {
        self.check_interrupt()?;
        let add = |changes: &mut Changes| {
            for server in servers {
                let list = match server.role {
                    Role::Nameserver => &mut changes.nameservers,
                    Role::Tablet => &mut changes.tablets,
                };
                if !list.contains(&server.endpoint) {
                    list.push(server.endpoint.clone());
                }
            }
        };
        self.journal.update(add).await.map_err(could_not_run)
    }

    /// Records that all servers are back, with their replicas and leaders.
    pub(crate) async fn record_recovery(&mut self) -> Result<()> {
        let clear = |changes: &mut Changes| {
            changes.nameservers.clear();
            changes.tablets.clear();
        };
        self.journal.update(clear).await
    }

    /// Asks for the recovery of restarted tablets, which the cluster does not begin while `auto_failover` is off.
    pub(crate) async fn request_recovery(&mut self, servers: &[Server]) -> Result<()> {
        let tablets: Vec<&Server> = servers.iter().filter(|it| it.role == Role::Tablet).collect();
        if tablets.is_empty() || topology::read_auto_failover(&self.client).await? {
            return Ok(());
        }

        let admin = self.client.admin();
        let outcome = match tablets[..] {
            [tablet] => admin.recover_endpoint(&tablet.endpoint, false, 0).await,
            _ => admin.start_job("recoverdata", &[], false).await,
        };
        match outcome {
            // A recovery is already under way.
            Err(refusal) if refusal.code == Code::OpExists => Ok(()),
            outcome => outcome.map(drop).context("cannot start the recovery"),
        }
    }

    /// Turns `auto_failover` off until [`restore_auto_failover`](Self::restore_auto_failover), unless it is off anyway.
    pub(crate) async fn disable_auto_failover(&mut self) -> Result<()> {
        if !topology::read_auto_failover(&self.client).await? {
            return Ok(());
        }

        self.check_interrupt()?;
        self.journal.update(|changes| changes.disabled_auto_failover = true).await?;
        let reply = self.client.admin().conf_set("auto_failover", "false").await;
        reply.map(drop).context("cannot turn auto_failover off")
    }

    pub(crate) async fn restore_auto_failover(&mut self) -> Result<()> {
        if !self.journal.changes().disabled_auto_failover {
            return Ok(());
        }

        let reply = self.client.admin().conf_set("auto_failover", "true").await;
        reply.context("cannot turn auto_failover on")?;
        self.journal.update(|changes| changes.disabled_auto_failover = false).await
    }

    /// The first half of a planned restart: moves the leadership away from a server, and stops it.
    pub(crate) async fn stop_for_restart(&mut self, server: &Server) -> Result<()> {
        self.record_stop(std::slice::from_ref(server)).await?;
        self.move_leaders_away(server).await.map_err(could_not_run)?;
        self.require_ok_to_stop(server).await?;
        self.take_down(Action::Stop, std::slice::from_ref(server)).await
    }

    /// Starts servers, and waits until the cluster is fully replicated. Returns the time that this took.
    pub(crate) async fn bring_back(
        &mut self,
        servers: &[Server],
        limit: Option<Duration>,
    ) -> Result<Duration> {
        let started = Instant::now();
        self.start(servers).await?;
        self.request_recovery(servers).await?;
        self.await_health(limit.map(|limit| limit.saturating_sub(started.elapsed()))).await?;
        Ok(started.elapsed())
    }
}
