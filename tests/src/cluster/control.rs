//! Starts, stops and pauses the servers of a cluster, and injects faults into them.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rand::rngs::StdRng;
use rustix::process::Signal;
use stela_common::fs;
use stela_test_support::Poller;
use stela_test_support::process::server_args;

use super::{Cluster, Role, Server, isolated_command, stela};
use crate::faults::{self, Cut, FaultRequest, Faults};
use crate::truthfulness::Probe;

impl Cluster {
    /// Starts a server that is down.
    ///
    /// # Errors
    /// Fails if the server is already running or cannot be started.
    pub fn launch(&mut self, index: usize) -> Result<()> {
        let nameservers = self.nameservers.clone();
        let has_undo_log = self.can_lose_power(index);
        let server = &mut self.servers[index];
        ensure!(server.pid().is_none(), "{} runs already", server.endpoint);

        if has_undo_log {
            // Without a power cut, everything that the previous process wrote is kept, so its undo log is obsolete.
            let undo = faults::undo_dir(&server.control);
            fs::remove_dir_all(&undo)?;
            fs::create_dir_all(&fs::Disk::real(), &undo)?;
        }

        let mut command = match &server.program {
            Some(program) => isolated_command(program),
            None => stela()?,
        };
        command
            .args(server_args(server.role.word(), &server.endpoint, &nameservers, &server.dir))
            .args(server.zone.map(|zone| format!("--zone={zone}")))
            .args(self.timeouts.flags(server.role))
            .args(&server.extra.flags)
            .envs(server.extra.environment.iter().map(|(name, value)| (name, value)));
        if self.faults {
            command.env(faults::ENVIRONMENT, &server.control);
        }

        // The audit needs to know every server, to check what the cluster reports about it.
        if server.role == Role::Nameserver {
            let probe = Probe { address: server.listen.clone(), flags: server.extra.flags.clone() };
            self.audit.set_nameserver(index, probe);
        } else {
            self.audit.add_tablet(&server.endpoint);
        }

        if server.listen != server.endpoint {
            command.arg(format!("--listen={}", server.listen));
        }
        server.process.launch(command)?;
        if let Some((net, pid)) = self.net.as_ref().zip(server.pid()) {
            net.up(index, pid);
        }
        Ok(())
    }

    /// Starts every server that is down, in the order of the list, and waits until all are ready.
    ///
    /// # Errors
    /// Fails if a server does not become ready.
    pub async fn launch_all(&mut self) -> Result<()> {
        let present: Vec<usize> =
            (0..self.servers.len()).filter(|index| !self.servers[*index].retired).collect();
        for index in present.iter().copied() {
            if !self.is_up(index) {
                self.launch(index)?;
            }
        }

        // Servers wait for each other, so all of them are started before any is awaited.
        for index in present {
            if let Err(e) = self.await_ready(index).await {
                // The server may be waiting for another one, so the state of all servers is reported.
                let state = |server: &mut Server| {
                    format!(
                        "{}: {:?}\n{}",
                        server.endpoint,
                        server.process.exit_status(),
                        server.tail()
                    )
                };
                let others = self.servers.iter_mut().map(state);
                bail!("{e:#}\n{}", others.collect::<Vec<_>>().join("\n"));
            }
        }
        Ok(())
    }

    /// Waits until a server that was started reports that it is ready.
    ///
    /// # Errors
    /// Fails if the server exits, or is not ready within a minute.
    pub async fn await_ready(&mut self, index: usize) -> Result<()> {
        let server = &mut self.servers[index];
        let endpoint = server.endpoint.clone();
        server.process.ready(Duration::from_secs(60)).await.context(endpoint)
    }

    /// Sends SIGKILL.
    ///
    /// # Errors
    /// Fails if the server is not running.
    pub fn kill(&mut self, index: usize) -> Result<()> {
        if let Some(net) = &self.net {
            net.down(index);
        }
        let server = &mut self.servers[index];
        server.process.kill().with_context(|| format!("{} does not run", server.endpoint))?;
        Ok(())
    }

    /// Sends SIGTERM and waits for a clean exit.
    ///
    /// # Errors
    /// Fails if the server is not running, or exits with a non-zero status.
    pub fn stop(&mut self, index: usize) -> Result<()> {
        self.signal(index, Signal::TERM)?;
        if let Some(net) = &self.net {
            net.down(index);
        }

        let server = &mut self.servers[index];
        let child = server.process.release();
        let mut child = child.with_context(|| format!("{} does not run", server.endpoint))?;
        let status = child.wait()?;
        ensure!(status.success(), "{} ended with {status}:\n{}", server.endpoint, server.tail());
        Ok(())
    }

    /// Sends SIGSTOP. The server's connections stay open.
    ///
    /// # Errors
    /// Fails if the server is not running.
    pub fn pause(&self, index: usize) -> Result<()> {
        self.signal(index, Signal::STOP)
    }

    /// Sends SIGCONT.
    ///
    /// # Errors
    /// Fails if the server is not running.
    pub fn resume(&self, index: usize) -> Result<()> {
        self.signal(index, Signal::CONT)
    }

    fn signal(&self, index: usize, signal: Signal) -> Result<()> {
        let server = &self.servers[index];
        server.signal(signal).with_context(|| server.endpoint.clone())
    }

    /// Replaces the faults that are injected into a server. If the server is down, they apply from its next start.
    ///
    /// # Errors
    /// Fails if the server does not confirm the faults, or if fault injection is disabled.
    pub async fn inject_faults(&mut self, index: usize, faults: Faults) -> Result<()> {
        ensure!(self.faults, "this cluster has no faults");
        self.fault_sequence += 1;
        let request = FaultRequest { number: self.fault_sequence, faults };
        faults::request_faults(&self.servers[index].control, request, self.is_up(index)).await
    }

    /// Simulates a power loss on the machine of a killed server by undoing all or some of its unsynced changes. Returns
    /// the number of undone operations and the number of operations that were not durable.
    ///
    /// # Errors
    /// Fails if the server is running, or if the cluster was set up without power loss.
    pub fn power_cut(&self, index: usize, cut: Cut, random: &mut StdRng) -> Result<(usize, usize)> {
        let server = &self.servers[index];
        ensure!(server.pid().is_none(), "{} runs", server.endpoint);
        faults::power_cut(&server.dir, &faults::undo_dir(&server.control), cut, random)
    }

    /// Waits for a running server to exit on its own. Returns `false` if it is still running after `limit`.
    ///
    /// # Errors
    /// Fails if the server is not running.
    pub async fn await_exit(&mut self, index: usize, limit: Duration) -> Result<bool> {
        let poller = Poller::start(limit, Duration::from_millis(2));
        let server = &mut self.servers[index];
        ensure!(server.pid().is_some(), "{} does not run", server.endpoint);

        while server.process.exit_status().is_none() {
            if !poller.next_attempt_async().await {
                return Ok(false);
            }
        }

        server.process.release();
        if let Some(net) = &self.net {
            net.down(index);
        }
        Ok(true)
    }

    /// Returns whether the server was started and has not been seen to exit.
    #[must_use]
    pub fn is_up(&self, index: usize) -> bool {
        self.servers[index].pid().is_some()
    }

    /// Removes the directory of a server that is down.
    ///
    /// # Errors
    /// Fails if the server is running, or if the directory cannot be removed.
    pub fn wipe(&self, index: usize) -> Result<()> {
        let server = &self.servers[index];
        ensure!(server.pid().is_none(), "{} runs", server.endpoint);
        Ok(fs::remove_dir_all(&server.dir)?)
    }

    /// Restores all links, resumes paused servers and restarts stopped ones.
    ///
    /// # Errors
    /// Fails if a server does not become ready.
    pub async fn heal(&mut self) -> Result<()> {
        if let Some(net) = &self.net {
            net.heal();
        }
        for index in 0..self.servers.len() {
            if self.is_up(index) {
                self.resume(index)?;
            }
        }
        self.launch_all().await
    }
}
