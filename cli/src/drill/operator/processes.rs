//! Ends and starts the processes of servers, and verifies that the hook has done what it reports.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};

use super::wait::Wait;
use super::{Operator, could_not_run};
use crate::drill::control::{Action, HookTimeout};
use crate::drill::health;
use crate::drill::topology::{Server, describe};
use crate::print::escaped;

/// How long a server may still answer after the hook that has stopped it has returned.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

impl Operator<'_> {
    /// Stops or kills servers, and confirms that their processes have ended. A supervisor may have started new ones.
    pub(crate) async fn take_down(&mut self, action: Action, servers: &[Server]) -> Result<()> {
        self.identify_processes(servers).await?;
        self.record_stop(servers).await?;
        let applied = self.apply(action, servers).await;

        // Neither a failed hook nor an interruption skips this wait, because the cleanup would not start a server that
        // is still exiting.
        let survivor = self.await_exit(servers).await;
        match (applied, survivor) {
            (Ok(()), None) => Ok(()),
            (Ok(()), Some(server)) => {
                bail!(
                    "{server} is still running, although the hook has reported a successful {}",
                    action.word()
                )
            }
            (Err(error), survivor) => {
                self.may_still_stop = survivor.filter(|_| error.is::<HookTimeout>());
                Err(could_not_run(error))
            }
        }
    }

    /// Notes the processes that are about to be ended. A busy server may miss a health check.
    async fn identify_processes(&mut self, servers: &[Server]) -> Result<()> {
        let wait = Wait::new("a server has failed on its own");
        loop {
            let mut problem = None;
            for (server, answer) in servers.iter().zip(health::probe(&self.security, servers).await)
            {
                match answer {
                    Ok(process) => {
                        _ = self.ended_processes.insert(server.endpoint.clone(), process)
                    }
                    Err(error) => problem = Some(format!("{server} does not answer: {error}")),
                }
            }

            let Some(problem) = problem else { return Ok(()) };
            self.pause(&wait, &problem).await?;
        }
    }

    /// Waits until the former processes no longer answer. Returns a server whose process still does after the timeout.
    async fn await_exit(&self, servers: &[Server]) -> Option<Server> {
        let deadline = Instant::now() + EXIT_TIMEOUT;
        loop {
            let answers = health::probe(&self.security, servers).await;
            let (survivor, _) = servers.iter().zip(answers).find(|(server, answer)| {
                let former = &self.ended_processes[&server.endpoint];
                answer.as_ref().is_ok_and(|health| health.may_be_same_process(former))
            })?;

            if Instant::now() >= deadline {
                return Some(survivor.clone());
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Starts servers, and waits until they have contact with the nameservers.
    pub(crate) async fn start(&mut self, servers: &[Server]) -> Result<()> {
        self.apply(Action::Start, servers).await?;
        self.await_joined(servers).await?;

        // A process that was only suspended or cut off does not answer either.
        for (server, answer) in servers.iter().zip(health::probe(&self.security, servers).await) {
            if let (Ok(current), Some(former)) =
                (answer, self.ended_processes.remove(&server.endpoint))
                && current.is_same_process(&former)
            {
                bail!("{server} is the same process as before: the hook has not ended it");
            }
        }
        Ok(())
    }

    pub(super) async fn await_joined(&mut self, servers: &[Server]) -> Result<()> {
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

    pub(super) async fn apply(&mut self, action: Action, servers: &[Server]) -> Result<()> {
        let description = format!("{} {}", action.word(), describe(servers));
        let _ = self.screen.live(&escaped(&description));
        self.actions.push((Instant::now(), action, description));
        Box::pin(self.control.apply(action, servers, self.timeout)).await
    }
}
