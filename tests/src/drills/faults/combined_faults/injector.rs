//! Injects overlapping faults. Each server has at most one process or disk fault at a time, but its links may fail in
//! addition.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;

use crate::cluster::Role;
use crate::drills::stage::Stage;
use crate::faults::{Cut, Disk, Faults};
use crate::net::{Flow, Party, between};

/// The range from which the duration of a fault is drawn.
const FAULT_DURATION_MS: std::ops::Range<u64> = 200..12_000;
/// The range from which the extra latency of each sync on a slow disk is drawn.
const SYNC_DELAY_MS: std::ops::Range<u64> = 5..500;
/// The drill fails after this many unexpected server exits, because restarting evidently does not help.
const MAX_UNEXPECTED_EXITS: usize = 50;

/// Injects and heals faults, and counts them by kind.
pub(super) struct FaultInjector {
    /// The binary of the released version, which servers may run instead of the current build.
    old_binary: Option<PathBuf>,
    active: Vec<ActiveFault>,
    counts: BTreeMap<&'static str, usize>,
    unexpected_exits: usize,
}

struct ActiveFault {
    fault: Fault,
    until: Instant,
}

#[derive(Clone, PartialEq, Eq)]
enum Fault {
    Down(usize),
    Paused(usize),
    Slow(usize),
    Links(Vec<(Party, Party)>),
}

impl Fault {
    fn server(&self) -> Option<usize> {
        match self {
            Self::Down(index) | Self::Paused(index) | Self::Slow(index) => Some(*index),
            Self::Links(_) => None,
        }
    }
}

impl FaultInjector {
    pub(super) fn new(old: Option<PathBuf>) -> Self {
        Self { old_binary: old, active: Vec::new(), counts: BTreeMap::new(), unexpected_exits: 0 }
    }

    /// Makes all later starts use the current build. Returns `false` if that was already the case.
    pub(super) fn upgrade(&mut self) -> bool {
        self.old_binary.take().is_some()
    }

    /// Restarts the servers that still run the old version.
    pub(super) async fn restart_old_servers(&mut self, stage: &mut Stage) -> Result<()> {
        for index in 0..stage.cluster.servers.len() {
            if stage.cluster.servers[index].program.is_some() && stage.cluster.is_up(index) {
                stage.cluster.stop(index)?;
                self.launch(stage, index)?;
                stage.cluster.await_ready(index).await?;
                stage.await_fully_replicated().await?;
            }
        }
        Ok(())
    }

    /// Returns a summary of the faults injected since the last call, and resets the counts.
    pub(super) fn take_summary(&mut self) -> String {
        let counts = std::mem::take(&mut self.counts);
        let counts = counts.iter().map(|(kind, times)| format!("{times} x {kind}"));
        counts.collect::<Vec<_>>().join(", ")
    }

    /// Wipes the disk of a random server in half of the calls. If the server is a tablet, a second tablet fails shortly
    /// afterwards, so that the failure can overlap the rebuild. The cluster must be fully replicated.
    pub(super) async fn maybe_wipe_disk(&mut self, stage: &mut Stage) -> Result<()> {
        let role = match stage.random.random_range(0..6) {
            0 | 1 => Role::Tablet,
            2 => Role::Nameserver,
            _ => return Ok(()),
        };
        let Some(index) = self.pick_healthy_server(stage, Some(role)) else { return Ok(()) };

        self.count_fault("disk lost");
        stage.cluster.kill(index)?;
        stage.cluster.wipe(index)?;
        self.launch(stage, index)?;

        let delay_ms = stage.random.random_range(0..2000);
        tokio::time::sleep(Duration::from_millis(delay_ms)).await;
        if role == Role::Tablet
            && let Some(other) =
                self.pick_healthy_server(stage, Some(role)).filter(|other| *other != index)
        {
            self.bring_down(stage, other, true)?;
        }
        Ok(())
    }

    /// Injects a random fault.
    pub(super) async fn inject_fault(&mut self, stage: &mut Stage) -> Result<()> {
        let kind = stage.random.random_range(0..20);
        let until = self.random_deadline(stage);
        match kind {
            0..6 => {
                if let Some(index) = self.pick_healthy_server(stage, None) {
                    self.bring_down(stage, index, kind > 2)?;
                }
            }
            6..9 => self.pause(stage, None)?,
            9..12 => self.slow_down_disk(stage, until).await?,
            12..17 => self.disturb_one_direction(stage, until)?,
            17 | 18 => self.isolate_server(stage, until)?,
            // Take out three tablets together, so that only the remaining ones can respond.
            _ => {
                self.count_fault("two paused and a third without power");
                for _ in 0..2 {
                    self.pause(stage, Some(Role::Tablet))?;
                }
                if let Some(index) = self.pick_healthy_server(stage, Some(Role::Tablet)) {
                    self.bring_down(stage, index, true)?;
                }
            }
        }
        Ok(())
    }

    /// Delays every sync of a random tablet.
    async fn slow_down_disk(&mut self, stage: &mut Stage, until: Instant) -> Result<()> {
        // The released binary does not support fault injection.
        if let Some(tablet) = self.pick_healthy_server(stage, Some(Role::Tablet))
            && stage.cluster.servers[tablet].program.is_none()
        {
            self.count_fault("slow disk");
            let disk =
                Disk { stall_ms: stage.random.random_range(SYNC_DELAY_MS), ..Disk::default() };
            stage.cluster.inject_faults(tablet, Faults { disk, ..Faults::default() }).await?;
            self.active.push(ActiveFault { fault: Fault::Slow(tablet), until });
        }
        Ok(())
    }

    /// Cuts, holds or delays the traffic from one random server to another.
    fn disturb_one_direction(&mut self, stage: &mut Stage, until: Instant) -> Result<()> {
        self.count_fault("one-way link");
        let flow = match stage.random.random_range(0..3) {
            0 => Flow::Cut,
            1 => Flow::Hold,
            _ => Flow::Late(Duration::from_millis(stage.random.random_range(5..400))),
        };

        let servers = stage.cluster.servers.len();
        let [from, to] = [0; 2].map(|_| stage.random.random_range(0..servers));
        let path = (Party::Server(from), Party::Server(to));
        stage.cluster.net()?.set([(path, flow)]);
        self.active.push(ActiveFault { fault: Fault::Links(vec![path]), until });
        Ok(())
    }

    /// Holds the traffic between a random server and the other servers and clients.
    fn isolate_server(&mut self, stage: &mut Stage, until: Instant) -> Result<()> {
        self.count_fault("server cut off");
        let servers = stage.cluster.servers.len();
        let isolated = [Party::Server(stage.random.random_range(0..servers))];
        let others: Vec<Party> =
            (0..servers).map(Party::Server).chain([Party::Clients(0)]).collect();

        let flows = between(&isolated, &others, Flow::Hold);
        let fault = Fault::Links(flows.iter().map(|(path, _)| *path).collect());
        stage.cluster.net()?.set(flows);
        self.active.push(ActiveFault { fault, until });
        Ok(())
    }

    fn random_deadline(&self, stage: &mut Stage) -> Instant {
        Instant::now() + Duration::from_millis(stage.random.random_range(FAULT_DURATION_MS))
    }

    fn count_fault(&mut self, kind: &'static str) {
        *self.counts.entry(kind).or_default() += 1;
    }

    /// Picks a random server that is running and has no process or disk fault.
    fn pick_healthy_server(&self, stage: &mut Stage, role: Option<Role>) -> Option<usize> {
        let cluster = &stage.cluster;
        let mut candidates: Vec<usize> = (0..cluster.servers.len()).collect();
        candidates.retain(|index| {
            role.is_none_or(|role| cluster.servers[*index].role == role)
                && cluster.is_up(*index)
                && self.active.iter().all(|active| active.fault.server() != Some(*index))
        });
        candidates.choose(&mut stage.random).copied()
    }

    fn pause(&mut self, stage: &mut Stage, role: Option<Role>) -> Result<()> {
        if let Some(index) = self.pick_healthy_server(stage, role) {
            self.count_fault("pause");
            stage.cluster.pause(index)?;
            let until = self.random_deadline(stage);
            self.active.push(ActiveFault { fault: Fault::Paused(index), until });
        }
        Ok(())
    }

    fn bring_down(&mut self, stage: &mut Stage, index: usize, power: bool) -> Result<()> {
        stage.cluster.kill(index)?;

        // The released binary does not record its unsynced writes, so a power loss cannot be simulated for it.
        let server = &stage.cluster.servers[index];
        if power && server.program.is_none() && stage.cluster.can_lose_power(index) {
            self.count_fault("power loss");
            let cut = if stage.random.random_bool(0.5) { Cut::Drop } else { Cut::Some };
            stage.cluster.power_cut(index, cut, &mut stage.random)?;
        } else {
            self.count_fault("kill");
        }

        let until = self.random_deadline(stage);
        self.active.push(ActiveFault { fault: Fault::Down(index), until });
        Ok(())
    }

    fn launch(&self, stage: &mut Stage, index: usize) -> Result<()> {
        let old = self.old_binary.clone().filter(|_| stage.random.random_bool(0.5));
        stage.cluster.servers[index].program = old;
        stage.cluster.launch(index)
    }

    /// Heals the faults whose deadline has passed, and restarts servers that exited unexpectedly, as a supervisor
    /// would.
    pub(super) async fn heal_expired(&mut self, stage: &mut Stage) -> Result<()> {
        let now = Instant::now();
        let (expired, ongoing) =
            std::mem::take(&mut self.active).into_iter().partition(|active| active.until <= now);
        self.active = ongoing;
        for ActiveFault { fault, .. } in expired {
            self.heal_fault(stage, fault).await?;
        }

        for index in 0..stage.cluster.servers.len() {
            if stage.cluster.reap(index)? {
                self.unexpected_exits += 1;
                let output = stage.cluster.servers[index].tail();
                println!("{} exited unexpectedly: {output}", stage.cluster.servers[index].endpoint);
                ensure!(
                    self.unexpected_exits < MAX_UNEXPECTED_EXITS,
                    "too many unexpected server exits"
                );
                self.launch(stage, index)?;
            }
        }
        Ok(())
    }

    async fn heal_fault(&self, stage: &mut Stage, fault: Fault) -> Result<()> {
        match fault {
            Fault::Down(index) => self.launch(stage, index)?,
            Fault::Paused(index) => stage.cluster.resume(index)?,
            Fault::Slow(index) => {
                // If the server has exited, it reads the cleared fault settings when it restarts.
                stage.cluster.reap(index)?;
                stage.cluster.inject_faults(index, Faults::default()).await?;
                if !stage.cluster.is_up(index) {
                    self.launch(stage, index)?;
                }
            }
            Fault::Links(links) => {
                stage.cluster.net()?.set(links.into_iter().map(|link| (link, Flow::Pass)));
            }
        }
        Ok(())
    }

    /// Heals all faults, and waits until all servers are ready.
    pub(super) async fn heal_all(&mut self, stage: &mut Stage) -> Result<()> {
        for ActiveFault { fault, .. } in std::mem::take(&mut self.active) {
            self.heal_fault(stage, fault).await?;
        }
        self.heal_expired(stage).await?;
        stage.cluster.heal().await
    }
}
