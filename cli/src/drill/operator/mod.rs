//! Does what a careful operator would do to stop servers and to bring them back. Drills and `stela cluster restart`
//! share it.
//!
//! **Invariants**
//! * Every change is in the [`Journal`] before it is made, and stays there until it is undone.
//! * An interruption takes effect only in a [wait] or before a fault, so no request or hook is left half-done.
//! * A closed output never ends a procedure.

mod leaders;
mod undo;
pub(crate) mod wait;

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail};
use stela_client::secure::Security;
use stela_client::{Client, Code};
use stela_proto::nameserver::TableRow;
use stela_types::drill::Changes;
use tokio_util::sync::CancellationToken;

use self::wait::Wait;
use super::control::{Action, Control};
use super::health::{self, Health};
use super::journal::Journal;
use super::topology::{self, Server, Topology, describe};
use crate::local::screen::Screen;
use crate::local::server::Role;
use crate::print::escaped;

/// How long a server may still answer after the hook that has stopped it has returned.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a cluster may take to become healthy before a procedure refuses to start.
const PRECONDITION_TIMEOUT: Duration = Duration::from_secs(10);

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
            timeout,
        })
    }

    pub(crate) fn print_title(&mut self, text: &str) {
        let _ = self.screen.title(&escaped(text));
    }

    pub(crate) fn print_step(&mut self, text: &str) {
        let _ = self.screen.step(&escaped(text));
    }

    /// Refuses to start unless the cluster is healthy, or becomes so within a few seconds.
    pub(crate) async fn require_health(&mut self) -> Result<()> {
        let outcome = self.await_health(Some(PRECONDITION_TIMEOUT)).await;
        outcome.map_err(|error| could_not_run(anyhow!("{error:#}; stela doctor suggests remedies")))
    }

    /// Waits until every server is ready and every replica is in sync, but no longer than `limit`.
    pub(crate) async fn await_health(&mut self, limit: Option<Duration>) -> Result<()> {
        let mut wait = Wait::new("the cluster is not fully replicated").limited_to(limit);
        let mut fewest_problems = usize::MAX;
        let mut copy_progress = String::new();
        loop {
            let problems =
                health::problems(&self.client, &self.security, &self.topology.servers).await;
            let Some(problem) = problems.first() else { return Ok(()) };

            if problems.len() < fewest_problems {
                fewest_problems = problems.len();
                wait.note_progress();
            } else if self.is_copying(&mut copy_progress).await {
                wait.note_progress();
            }
            self.pause(&wait, problem).await?;
        }
    }

    /// Returns whether a replica is loading, or has caught up further than `last_progress` describes.
    async fn is_copying(&self, last_progress: &mut String) -> bool {
        // The reply describes the whole cluster, whichever server it is asked about.
        let any: Vec<String> =
            self.topology.servers.last().map(|it| it.endpoint.clone()).into_iter().collect();
        let Ok(reply) = self.client.admin().check_stop(&any, true).await else { return false };

        let has_advanced = reply.progress != *last_progress;
        *last_progress = reply.progress;
        has_advanced || reply.is_loading
    }

    /// Refuses to continue unless `ok-to-stop` allows this server to stop.
    pub(crate) async fn require_ok_to_stop(&mut self, server: &Server) -> Result<()> {
        // A tablet's reports may be outdated for a moment after the previous step.
        let wait = Wait::new(format!("it is not ok to stop {server}"))
            .limited_to(Some(PRECONDITION_TIMEOUT));
        while let Some(obstacles) = self.obstacles_to_stop(server).await.map_err(could_not_run)? {
            self.pause(&wait, &obstacles).await.map_err(could_not_run)?;
        }
        Ok(())
    }

    async fn obstacles_to_stop(&self, server: &Server) -> Result<Option<String>> {
        let endpoints = std::slice::from_ref(&server.endpoint);
        match self.client.admin().check_stop(endpoints, self.allows_single_replica).await {
            Ok(reply) => Ok((!reply.obstacles.is_empty()).then(|| reply.obstacles.join("; "))),
            Err(refusal) if refusal.code == Code::LevelTooLow => {
                self.estimate_obstacles(server).await
            }
            Err(refusal) => Err(refusal).with_context(|| format!("cannot check {server}")),
        }
    }

    /// Stands in for `ok-to-stop` while the leading nameserver is too old for it. The cluster must be healthy.
    async fn estimate_obstacles(&self, server: &Server) -> Result<Option<String>> {
        if server.role == Role::Nameserver {
            let count = self.topology.with_role(Role::Nameserver).len();
            let is_safe = count >= 3 || (count == 1 && self.allows_single_replica);
            return Ok((!is_safe).then(|| "the nameservers would lose their quorum".to_owned()));
        }

        let tables = health::all_tables(&self.client).await?;
        let is_needed = |row: &&TableRow| {
            let minimum = row.table.as_ref().map_or(1, |table| table.min_insync.max(1) as usize);
            row.partitions.iter().any(|partition| {
                let count = partition.replicas.len();
                let has_replica =
                    partition.replicas.iter().any(|it| it.endpoint == server.endpoint);
                has_replica && count <= minimum && !(count == 1 && self.allows_single_replica)
            })
        };
        let table = tables.iter().find(is_needed).map(health::table_name);
        Ok(table.map(|name| format!("table {name} would reject writes: add replicas")))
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

    /// Stops or kills servers, and confirms that their processes have ended. A supervisor may have started new ones.
    pub(crate) async fn take_down(&mut self, action: Action, servers: &[Server]) -> Result<()> {
        let mut processes = Vec::new();
        for (server, answer) in servers.iter().zip(health::probe(&self.security, servers).await) {
            processes
                .push(answer.map_err(|error| anyhow!("{server} has failed on its own: {error}"))?);
        }

        self.record_stop(servers).await?;
        self.apply(action, servers).await.map_err(could_not_run)?;

        // An interruption must not end this wait, because a server that is still exiting would not be started again.
        let deadline = Instant::now() + EXIT_TIMEOUT;
        while let Some(server) = self.find_survivor(servers, &processes).await {
            if Instant::now() >= deadline {
                bail!(
                    "{server} is still running, although the hook has reported a successful {}",
                    action.word()
                );
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    }

    /// Returns a server whose former process still answers.
    async fn find_survivor(&self, servers: &[Server], processes: &[Health]) -> Option<Server> {
        let answers = health::probe(&self.security, servers).await;
        let survives = |index: &usize| {
            answers[*index].as_ref().is_ok_and(|health| health.is_same_process(&processes[*index]))
        };
        (0..servers.len()).find(survives).map(|index| servers[index].clone())
    }

    /// Starts servers, and waits until they have contact with the nameservers.
    pub(crate) async fn start(&mut self, servers: &[Server]) -> Result<()> {
        self.apply(Action::Start, servers).await?;
        self.await_joined(servers).await
    }

    async fn await_joined(&mut self, servers: &[Server]) -> Result<()> {
        let wait = Wait::new("a server has not returned");
        loop {
            let answers = health::probe(&self.security, servers).await;
            let problem = servers.iter().zip(answers).find_map(|(server, answer)| match answer {
                Ok(health) if health.has_joined(server.role) => None,
                Ok(_) => Some(format!("{server} has no contact with a leading nameserver")),
                Err(error) => Some(format!("{server} does not answer: {error}")),
            });

            let Some(problem) = problem else { return Ok(()) };
            self.pause(&wait, &problem).await?;
        }
    }

    async fn apply(&mut self, action: Action, servers: &[Server]) -> Result<()> {
        let description = format!("{} {}", action.word(), describe(servers));
        let _ = self.screen.live(&escaped(&description));
        self.actions.push((Instant::now(), action, description));
        Box::pin(self.control.apply(action, servers, self.timeout)).await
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
