//! Injects faults, and ends them.

use super::clock::MS;
use super::context::{Event, NAMESERVER, trace};
use super::fault::{Fault, Healing, Role};
use super::point::Point;
use super::random::Random;
use super::world::World;

impl World {
    /// Injects a random fault, and schedules the next one.
    pub fn next_fault(&mut self) {
        if self.context.healed {
            return;
        }
        let every = self.context.profile.every;
        let next = self.context.random.between(every / 4, every * 7 / 4);
        self.context.after(next * MS, Event::NextFault);
        if let Some(fault) = weighed(&mut self.context.random, self.context.profile.faults) {
            let victim = self.victim(fault);
            self.strike(fault, victim, None);
        }
    }

    /// Selects a tablet for a fault. The role is drawn first, as most tablets are followers most of the time.
    fn victim(&mut self, fault: Fault) -> usize {
        let roles: Vec<Role> = Role::ALL.into_iter().filter(|r| fault.befalls(*r)).collect();
        let role = self.context.random.pick(&roles).copied();
        let in_role: Vec<usize> = (0..self.machines.len())
            .filter(|at| {
                self.nameserver.state.partitions.keys().any(|key| self.role(*at, *key) == role)
            })
            .collect();
        match self.context.random.pick(&in_role) {
            Some(at) => *at,
            None => self.context.random.index(self.machines.len()),
        }
    }

    /// Selects another tablet.
    fn other(&mut self, at: usize) -> usize {
        let n = self.machines.len();
        (at + 1 + self.context.random.index(n - 1)) % n
    }

    fn cover(&mut self, fault: Fault, at: usize) {
        let keys: Vec<_> = self.nameserver.state.partitions.keys().copied().collect();
        for key in keys {
            if let Some(role) = self.role(at, key) {
                self.context.coverage.hit(fault, role);
            }
        }
    }

    /// Injects a fault at a tablet, perhaps because the tablet has reached that point.
    pub fn strike(&mut self, fault: Fault, at: usize, point: Option<Point>) {
        if self.context.healed || !self.may_strike(fault, at) {
            return;
        }
        for hit in (0..self.machines.len()).filter(|hit| fault.is_of_all() || *hit == at) {
            self.cover(fault, hit);
        }
        if let Some(point) = point.filter(|_| {
            matches!(fault, Fault::Kill | Fault::PowerCut) && self.machines[at].process.is_some()
        }) {
            self.context.coverage.crashed_at(point);
        }
        trace!(self.context, "---- {fault}: {at}");
        match fault {
            Fault::Kill => self.kill(at, true),
            Fault::PowerCut => self.power_cut(at),
            Fault::Blackout => (0..self.machines.len()).for_each(|at| self.power_cut(at)),
            Fault::Stop => self.stop(at),
            Fault::Wipe | Fault::RollBack | Fault::Restore | Fault::Damage => self.ruin(fault, at),
            Fault::Image => self.machines[at].make_image(),
            Fault::RestoreAll => self.restore_all(),
            Fault::Rot => self.rot(at),
            Fault::Move => {
                self.kill(at, true);
                self.machines[at].endpoint = format!("moved{}", self.context.number());
            }
            Fault::Exchange => {
                let other = self.other(at);
                if self.is_at_home(other) {
                    [at, other].into_iter().for_each(|at| self.kill(at, true));
                    let theirs = self.machines[other].endpoint.clone();
                    let ours = std::mem::replace(&mut self.machines[at].endpoint, theirs);
                    self.machines[other].endpoint = ours;
                }
            }
            Fault::Clone => self.run_copy(at),
            Fault::Pause => {
                let length = self.stand_still(at);
                trace!(self.context, "{at} is paused for {length} ms");
            }
            Fault::Freeze => {
                let length = self.stand_still(at);
                let machine = &mut self.machines[at];
                machine.frozen_until = machine.frozen_until.max(self.context.now + length * MS);
            }
            Fault::Drift => {
                self.machines[at].clock.drift(self.context.now, &mut self.context.random)
            }
            Fault::Delay => {
                let most = self.context.random.between(10, self.context.pace.lag());
                self.context.lag.insert(at, most * MS);
                let length = self.context.random.between(100, 2500);
                self.context.after(length * MS, Event::Heal(Healing::FastWays(at)));
            }
            Fault::Break => {
                let links: Vec<_> = self
                    .context
                    .links
                    .iter()
                    .filter(|(_, l)| !l.broken && (l.leader.0 == at || l.follower.0 == at))
                    .map(|(conn, _)| *conn)
                    .collect();
                if let Some(conn) = self.context.random.pick(&links).copied() {
                    self.context.break_link(conn, true);
                }
            }
            Fault::Cut => {
                let other = self.other(at);
                self.block(vec![(at, other), (other, at)]);
            }
            Fault::CutOneWay => {
                let other = self.other(at);
                self.block(vec![(at, other)]);
            }
            Fault::Deaf => self.deafen(at),
            Fault::CutOff => {
                let both = vec![(at, NAMESERVER), (NAMESERVER, at)];
                let ways = match self.context.random.below(4) {
                    0 => both.into_iter().take(1).collect(),
                    1 => both.into_iter().skip(1).collect(),
                    _ => both,
                };
                self.block(ways);
            }
            Fault::Isolate => {
                let ends = (0..self.machines.len()).filter(|o| *o != at).chain([NAMESERVER]);
                let ways: Vec<_> = ends.flat_map(|end| [(at, end), (end, at)]).collect();
                self.context.blocked.extend(ways.iter().copied());
                let (lag, lease) = (self.context.pace.lag(), self.context.pace.lease);
                let length = self.context.random.between(lag / 2, 2 * lease);
                self.context.after(length * MS, Event::Heal(Healing::Ways(ways)));
            }
            Fault::WrongSuspicion => self.nameserver.suspect(at, &self.context),
            Fault::SlowDisk => {
                let hangs = self.context.random.chance(100);
                let slow = if hangs { 4000 } else { 600 };
                self.machines[at].slow_ms = self.context.random.between(20, slow);
                let length = self.context.random.between(100, 2500);
                self.context.after(length * MS, Event::Heal(Healing::FastDisk(at)));
            }
            Fault::FullDisk => {
                self.machines[at].disk.full = true;
                let length = self.context.random.between(5, 500);
                self.context.after(length * MS, Event::Heal(Healing::RoomOnDisk(at)));
            }
            Fault::NameserverFailover => self.nameserver.fail(&mut self.context),
            Fault::NameserverPause => {
                let most = self.context.pace.lease * 2;
                let length = self.context.random.between(20, most);
                self.nameserver.stands_until = self.context.now + length * MS;
            }
            Fault::NameserverDrift => {
                self.nameserver.clock.drift(self.context.now, &mut self.context.random);
            }
            Fault::OldView => {
                if let Some((life, told)) = self.nameserver.last_told.get(&at).cloned() {
                    let delay = self.context.random.between(0, 3000);
                    self.context.after(delay * MS, Event::OldNews(at, life, Box::new(told)));
                }
            }
            Fault::PlannedSwitch => self.nameserver.switch(at, &mut self.context),
            Fault::AddReplica
            | Fault::DelReplica
            | Fault::Migrate
            | Fault::ChangeLeader
            | Fault::OfflineEndpoint
            | Fault::RecoverEndpoint
            | Fault::RecoverTable
            | Fault::SetAlive
            | Fault::SetPartition
            | Fault::CancelOp
            | Fault::ScaleIn
            | Fault::Upgrade
            | Fault::RecoverData
            | Fault::ElectUnclean => self.nameserver.command(fault, at, &mut self.context),
            Fault::Toggle => {
                self.nameserver.set_auto_failover(false, &mut self.context);
                let length = self.context.random.between(100, 2000);
                self.context.after(length * MS, Event::Heal(Healing::AutoFailover));
            }
            Fault::NewTable => self.nameserver.make_table(&mut self.context),
            Fault::DropTable => self.nameserver.drop_table(&mut self.context),
            Fault::Options => self.nameserver.change_table(&mut self.context),
            Fault::HoldProposal
            | Fault::LoseReply
            | Fault::Repeat
            | Fault::LateRegistration
            | Fault::LoseRequest
            | Fault::RepeatRequest => {}
        }
    }

    /// Pauses the process of a tablet. Returns for how many milliseconds.
    fn stand_still(&mut self, at: usize) -> u64 {
        let length = self.context.random.between(10, 200) * self.context.random.between(1, 15);
        let machine = &mut self.machines[at];
        machine.paused_until = machine.paused_until.max(self.context.now + length * MS);
        length
    }

    /// Blocks messages from the other tablets to this one. At random, one of them does not receive from it either, and
    /// another one loses the nameservers, which then suspect it.
    fn deafen(&mut self, at: usize) {
        let mut ways: Vec<_> =
            (0..self.machines.len()).filter(|o| *o != at).map(|o| (o, at)).collect();
        let other = self.other(at);
        if self.context.random.chance(600) {
            ways.push((at, other));
        }
        if let Some(third) = (0..self.machines.len()).find(|t| *t != at && *t != other)
            && self.context.random.chance(300)
        {
            ways.push((third, NAMESERVER));
            self.nameserver.lose_sight(third);
        }
        if self.context.random.chance(400) {
            ways.push((NAMESERVER, at));
            let delay = self.context.random.below(self.context.pace.lag() / 6);
            self.context.after(delay * MS, Event::Strike(Fault::WrongSuspicion, at, None));
        }
        self.block(ways);
    }

    /// Blocks routes, mostly for less time than it takes until a connection is given up.
    fn block(&mut self, ways: Vec<(usize, usize)>) {
        self.context.blocked.extend(ways.iter().copied());
        let lag = self.context.pace.lag();
        let most = if self.context.random.chance(200) { 5 * lag } else { 2 * lag };
        let length = self.context.random.between(lag / 50, most);
        self.context.after(length * MS, Event::Heal(Healing::Ways(ways)));
    }

    /// Ends a fault.
    pub fn end_of(&mut self, healing: Healing) {
        match healing {
            Healing::Ways(ways) => {
                for way in ways {
                    self.context.blocked.remove(&way);
                }
            }
            Healing::FastDisk(at) => self.machines[at].slow_ms = 0,
            Healing::FastWays(at) => drop(self.context.lag.remove(&at)),
            Healing::RoomOnDisk(at) => self.machines[at].disk.full = false,
            Healing::AutoFailover => self.nameserver.set_auto_failover(true, &mut self.context),
        }
    }

    /// Ends all faults.
    pub fn heal(&mut self) {
        trace!(self.context, "==== all faults are over");
        self.context.healed = true;
        self.context.blocked.clear();
        self.context.lag.clear();
        self.nameserver.stands_until = 0;
        self.nameserver.set_auto_failover(true, &mut self.context);
        for at in 0..self.machines.len() {
            let machine = &mut self.machines[at];
            machine.slow_ms = 0;
            machine.disk.full = false;
            machine.paused_until = machine.paused_until.min(self.context.now);
            machine.frozen_until = machine.frozen_until.min(self.context.now);
            if machine.process.is_none() {
                machine.starting = true;
                self.context.after(0, Event::Start(at));
            }
        }
    }
}

fn weighed(random: &mut Random, faults: &[(Fault, u32)]) -> Option<Fault> {
    let all: u64 = faults.iter().map(|(_, weight)| u64::from(*weight)).sum();
    let mut drawn = random.below(all);
    for (fault, weight) in faults {
        match drawn.checked_sub(u64::from(*weight)) {
            Some(left) => drawn = left,
            None => return Some(*fault),
        }
    }
    None
}
