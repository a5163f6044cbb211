//! Faults that overlap. A server has one fault of its own at a time, and its links may fail besides.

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

/// How long a fault lasts, in ms.
const LASTS: std::ops::Range<u64> = 200..12_000;
/// The extra time of each sync of a slow disk, in ms.
const SLOW: std::ops::Range<u64> = 5..500;
/// A server that ends by itself more often than this cannot be helped by starting it again.
const ENDS: usize = 50;

/// The faults that go on, and how many there were of each kind.
pub(super) struct Trouble {
    /// The released version that servers may run instead of this one.
    old: Option<PathBuf>,
    open: Vec<Open>,
    told: BTreeMap<&'static str, usize>,
    ends: usize,
}

struct Open {
    what: What,
    until: Instant,
}

#[derive(Clone, PartialEq, Eq)]
enum What {
    Down(usize),
    Paused(usize),
    Slow(usize),
    Links(Vec<(Party, Party)>),
}

impl What {
    fn server(&self) -> Option<usize> {
        match self {
            Self::Down(at) | Self::Paused(at) | Self::Slow(at) => Some(*at),
            Self::Links(_) => None,
        }
    }
}

impl Trouble {
    pub(super) fn new(old: Option<PathBuf>) -> Self {
        Self { old, open: Vec::new(), told: BTreeMap::new(), ends: 0 }
    }

    /// From now on, servers start with this version. Returns whether that is new.
    pub(super) fn upgrade(&mut self) -> bool {
        self.old.take().is_some()
    }

    /// Restarts the servers that still run the old version.
    pub(super) async fn replace_old(&mut self, stage: &mut Stage) -> Result<()> {
        for at in 0..stage.cluster.servers.len() {
            if stage.cluster.servers[at].program.is_some() && stage.cluster.is_up(at) {
                stage.cluster.stop(at)?;
                self.launch(stage, at)?;
                stage.cluster.await_ready(at).await?;
                stage.await_whole().await?;
            }
        }
        Ok(())
    }

    /// What has happened since the last call.
    pub(super) fn take_told(&mut self) -> String {
        let told = std::mem::take(&mut self.told);
        let told = told.iter().map(|(what, times)| format!("{times} x {what}"));
        told.collect::<Vec<_>>().join(", ")
    }

    /// Sometimes a server of a whole cluster loses its disk, and another one fails before that is rebuilt.
    pub(super) async fn lose_disk(&mut self, stage: &mut Stage) -> Result<()> {
        let role = match stage.random.random_range(0..6) {
            0 | 1 => Role::Tablet,
            2 => Role::Nameserver,
            _ => return Ok(()),
        };
        let Some(at) = self.free(stage, Some(role)) else { return Ok(()) };
        self.tell("disk lost");
        stage.cluster.kill(at)?;
        stage.cluster.wipe(at)?;
        self.launch(stage, at)?;
        let soon = stage.random.random_range(0..2000);
        tokio::time::sleep(Duration::from_millis(soon)).await;
        if role == Role::Tablet
            && let Some(other) = self.free(stage, Some(role)).filter(|other| *other != at)
        {
            self.bring_down(stage, other, true)?;
        }
        Ok(())
    }

    /// Causes the next fault.
    pub(super) async fn cause(&mut self, stage: &mut Stage) -> Result<()> {
        let kind = stage.random.random_range(0..20);
        let until = self.until(stage);
        match kind {
            0..6 => {
                if let Some(at) = self.free(stage, None) {
                    self.bring_down(stage, at, kind > 2)?;
                }
            }
            6..9 => self.pause(stage, None)?,
            9..12 => {
                // The released version shows no faults.
                let at = self.free(stage, Some(Role::Tablet));
                if let Some(at) = at.filter(|at| stage.cluster.servers[*at].program.is_none()) {
                    self.tell("slow disk");
                    let disk =
                        Disk { stall_ms: stage.random.random_range(SLOW), ..Disk::default() };
                    stage.cluster.order(at, Faults { disk, ..Faults::default() }).await?;
                    self.open.push(Open { what: What::Slow(at), until });
                }
            }
            12..17 => {
                self.tell("one-way link");
                let flow = match stage.random.random_range(0..3) {
                    0 => Flow::Cut,
                    1 => Flow::Hold,
                    _ => Flow::Late(Duration::from_millis(stage.random.random_range(5..400))),
                };
                let servers = stage.cluster.servers.len();
                let [from, to] = [0; 2].map(|_| stage.random.random_range(0..servers));
                let link = (Party::Server(from), Party::Server(to));
                stage.cluster.net()?.set([(link, flow)]);
                self.open.push(Open { what: What::Links(vec![link]), until });
            }
            17 | 18 => {
                self.tell("server cut off");
                let servers = stage.cluster.servers.len();
                let alone = [Party::Server(stage.random.random_range(0..servers))];
                let others: Vec<Party> =
                    (0..servers).map(Party::Server).chain([Party::Clients(0)]).collect();
                let links = between(&alone, &others, Flow::Hold);
                let what = What::Links(links.iter().map(|(link, _)| *link).collect());
                stage.cluster.net()?.set(links);
                self.open.push(Open { what, until });
            }
            // Only the others can answer then.
            _ => {
                self.tell("two paused and a third without power");
                for _ in 0..2 {
                    self.pause(stage, Some(Role::Tablet))?;
                }
                if let Some(at) = self.free(stage, Some(Role::Tablet)) {
                    self.bring_down(stage, at, true)?;
                }
            }
        }
        Ok(())
    }

    fn until(&self, stage: &mut Stage) -> Instant {
        Instant::now() + Duration::from_millis(stage.random.random_range(LASTS))
    }

    fn tell(&mut self, what: &'static str) {
        *self.told.entry(what).or_default() += 1;
    }

    /// A server that runs and has no fault of its own.
    fn free(&self, stage: &mut Stage, role: Option<Role>) -> Option<usize> {
        let cluster = &stage.cluster;
        let mut free: Vec<usize> = (0..cluster.servers.len()).collect();
        free.retain(|at| {
            role.is_none_or(|role| cluster.servers[*at].role == role)
                && cluster.is_up(*at)
                && self.open.iter().all(|open| open.what.server() != Some(*at))
        });
        free.choose(&mut stage.random).copied()
    }

    fn pause(&mut self, stage: &mut Stage, role: Option<Role>) -> Result<()> {
        if let Some(at) = self.free(stage, role) {
            self.tell("pause");
            stage.cluster.pause(at)?;
            let until = self.until(stage);
            self.open.push(Open { what: What::Paused(at), until });
        }
        Ok(())
    }

    fn bring_down(&mut self, stage: &mut Stage, at: usize, power: bool) -> Result<()> {
        stage.cluster.kill(at)?;
        // Nobody records what the released version does not sync.
        let server = &stage.cluster.servers[at];
        if power && server.program.is_none() && stage.cluster.loses_power(at) {
            self.tell("power loss");
            let cut = if stage.random.random_bool(0.5) { Cut::Drop } else { Cut::Some };
            stage.cluster.power_cut(at, cut, &mut stage.random)?;
        } else {
            self.tell("kill");
        }
        let until = self.until(stage);
        self.open.push(Open { what: What::Down(at), until });
        Ok(())
    }

    fn launch(&self, stage: &mut Stage, at: usize) -> Result<()> {
        let old = self.old.clone().filter(|_| stage.random.random_bool(0.5));
        stage.cluster.servers[at].program = old;
        stage.cluster.launch(at)
    }

    /// Ends the faults that have lasted long enough, and starts servers that have ended by themselves, as a supervisor
    /// does.
    pub(super) async fn end_due(&mut self, stage: &mut Stage) -> Result<()> {
        let now = Instant::now();
        let (due, open) = std::mem::take(&mut self.open).into_iter().partition(|o| o.until <= now);
        self.open = open;
        for Open { what, .. } in due {
            self.end_one(stage, what).await?;
        }
        for at in 0..stage.cluster.servers.len() {
            if stage.cluster.reap(at)? {
                self.ends += 1;
                let said = stage.cluster.servers[at].tail();
                println!("{} has ended: {said}", stage.cluster.servers[at].endpoint);
                ensure!(self.ends < ENDS, "servers end again and again");
                self.launch(stage, at)?;
            }
        }
        Ok(())
    }

    async fn end_one(&self, stage: &mut Stage, what: What) -> Result<()> {
        match what {
            What::Down(at) => self.launch(stage, at)?,
            What::Paused(at) => stage.cluster.resume(at)?,
            What::Slow(at) => {
                // One that has ended by itself reads them when it starts again.
                stage.cluster.reap(at)?;
                stage.cluster.order(at, Faults::default()).await?;
                if !stage.cluster.is_up(at) {
                    self.launch(stage, at)?;
                }
            }
            What::Links(links) => {
                stage.cluster.net()?.set(links.into_iter().map(|link| (link, Flow::Pass)));
            }
        }
        Ok(())
    }

    /// Ends all faults, and waits until all servers are ready.
    pub(super) async fn end(&mut self, stage: &mut Stage) -> Result<()> {
        for Open { what, .. } in std::mem::take(&mut self.open) {
            self.end_one(stage, what).await?;
        }
        self.end_due(stage).await?;
        stage.cluster.heal().await
    }
}
