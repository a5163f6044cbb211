//! Processes that end, and disks that lose data.

use stela_meta_state::command::Register;
use stela_meta_state::state::Partition;
use stela_types::ids::Incarnation;

use super::clock::MS;
use super::context::{Event, trace};
use super::fault::Fault;
use super::nameserver::MetaEvent;
use super::tablet::{id_of, place_of};
use super::world::World;

impl World {
    /// Ends the process. With `told` the machine still runs, and closes the connections.
    pub(super) fn kill(&mut self, at: usize, told: bool) {
        let machine = &mut self.machines[at];
        let life = machine.life;
        let Some(process) = machine.process.take() else { return };
        if let Some(to) = process.syncing
            && self.context.random.chance(500)
        {
            machine.disk.sync(to);
        }
        let links: Vec<_> = self
            .context
            .links
            .iter()
            .filter(|(_, l)| l.leader == (at, life) || l.follower == (at, life))
            .map(|(conn, _)| *conn)
            .collect();
        for conn in links {
            let lossy = self.context.random.chance(700);
            self.context.break_link(conn, lossy);
        }
        if let Some(session) = process.session {
            let known = told || self.context.random.chance(300);
            let after = if known { self.context.random.between(MS, 60 * MS) } else { 3_000 * MS };
            self.context.after(after, Event::Meta(MetaEvent::Ended(session, known)));
        }
        machine.starting = true;
        let most = self.context.profile.away_ms;
        let away = if self.context.random.chance(300) { most * 5 } else { most };
        let away = self.context.random.between(1, away);
        self.context.after(away * MS, Event::Start(at));
    }

    pub(super) fn power_cut(&mut self, at: usize) {
        self.kill(at, false);
        let machine = &mut self.machines[at];
        if machine.process.is_none() {
            let torn = machine.disk.cut(&mut self.context.random);
            trace!(self.context, "{at} loses {} unsynced records", torn.lost);
            self.context.coverage.lost_records += torn.lost;
            self.context.coverage.holes += torn.holes;
            machine.boot += 1;
            machine.clean = false;
            if self.nameserver.state.partitions.values().any(|p| p.may_lose_tail) {
                self.spoil(at);
            }
        }
    }

    pub(super) fn stop(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        if machine.process.is_some() {
            machine.disk.sync(machine.disk.end());
            machine.clean = true;
            self.kill(at, true);
        }
    }

    /// Makes a disk lose synced data by the next start.
    pub(super) fn ruin(&mut self, fault: Fault, at: usize) {
        self.kill(at, false);
        let registered = self.registered_run(at);
        let machine = &mut self.machines[at];
        match fault {
            Fault::Wipe => machine.wipe(&mut self.context),
            Fault::RollBack => machine.roll_back(registered),
            Fault::Restore => machine.restore(registered, self.nameserver.positions.of(registered)),
            _ => {
                machine.disk.recover();
                let key = machine.disk.damage(&mut self.context.random);
                trace!(self.context, "{at}: the log of {key:?} is damaged");
            }
        }
        self.spoil(at);
    }

    /// Puts the disks of several tablets back at the same time.
    pub(super) fn restore_all(&mut self) {
        for at in 0..self.machines.len() {
            if self.has_image(at) && self.context.random.chance(700) {
                self.ruin(Fault::Restore, at);
            }
        }
    }

    /// Returns whether there is an image of the present run that the nameservers must recognize.
    fn has_image(&self, at: usize) -> bool {
        let run = self.registered_run(at);
        self.machines[at].has_image_within(run, self.nameserver.positions.of(run))
    }

    /// A running process finds a synced record damaged.
    pub(super) fn rot(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        if machine.process.is_none() || machine.spoiled {
            return;
        }
        let here: Vec<_> =
            machine.process.iter().flat_map(|p| p.shard.partitions.keys()).copied().collect();
        let Some(key) = self.context.random.pick(&here).copied() else { return };
        trace!(self.context, "{at}: the log of {key} is found damaged");
        machine.disk.find_damage(key);
        machine.rotten.insert(key);
        machine.act(&mut self.context, |acting| acting.quarantine(key));
    }

    /// Returns whether the nameservers know this tablet by its directory and its address. A disk that is replaced at
    /// the same time as the address would be another tablet.
    pub(super) fn is_at_home(&self, at: usize) -> bool {
        let machine = &self.machines[at];
        self.nameserver.state.tablets.get(&id_of(at)).is_some_and(|t| {
            t.endpoint == machine.endpoint
                && t.dir_uuid == format!("directory{}", machine.fences.directory)
        })
    }

    /// A copy of the directory registers while the tablet is down, and ends. (If the tablet runs, the nameserver
    /// refuses the copy.) The tablet has to prove its disk anew when it returns.
    pub(super) fn run_copy(&mut self, at: usize) {
        let Some(copy) = self.registration(at) else { return };
        self.kill(at, true);
        let run = Incarnation(self.context.number() << 20);
        let starts = copy.starts.into_iter().chain([run]).collect();
        let life = self.machines[at].life;
        let register = Register { starts, ..copy };
        let delay = self.context.latency();
        self.context.after(delay, Event::Meta(MetaEvent::Register((at, life), register)));
        self.spoil(at);
    }

    fn spoil(&mut self, at: usize) {
        self.machines[at].spoil();
        self.context.oracle.forgets(at);
        self.nameserver.spoiled.insert(at);
    }

    fn registered_run(&self, at: usize) -> Incarnation {
        let tablet = self.nameserver.state.tablets.get(&id_of(at));
        tablet.map(|t| t.incarnation).unwrap_or_default()
    }

    /// Returns whether the fault is possible and keeps within what the promises assume.
    pub(super) fn may_strike(&self, fault: Fault, at: usize) -> bool {
        let machine = &self.machines[at];
        match fault {
            Fault::PowerCut => self.may_lose(at, |p| p.may_lose_tail),
            // R15: the members lose only the ends of their logs.
            Fault::Blackout => self.context.profile.ruin || self.nothing_is_lost(),
            Fault::Restore => self.has_image(at) && self.may_lose(at, |_| true),
            // The operator has to choose among the copies afterwards.
            Fault::RestoreAll => self.context.profile.ruin,
            Fault::RollBack => {
                machine.has_image_before(self.registered_run(at)) && self.may_lose(at, |_| true)
            }
            Fault::Move | Fault::Exchange => self.is_at_home(at),
            Fault::Clone => self.is_at_home(at) && self.may_lose(at, |_| true),
            Fault::Damage | Fault::Rot => machine.disk.end() > 0 && self.may_lose(at, |_| true),
            Fault::Wipe => self.is_at_home(at) && self.may_lose(at, |_| true),
            _ => true,
        }
    }

    fn nothing_is_lost(&self) -> bool {
        let mut partitions = self.nameserver.state.partitions.values();
        self.nameserver.spoiled.is_empty()
            && partitions.all(|p| p.in_sync.iter().all(|m| !m.untrusted))
    }

    /// A disk may lose data while another trusted member of each in-sync set has all of it (promise 1), or if the
    /// profile allows such losses.
    fn may_lose(&self, at: usize, concerned: impl Fn(&Partition) -> bool) -> bool {
        let mut partitions = self.nameserver.state.partitions.iter().filter(|(_, p)| concerned(p));
        self.context.profile.ruin
            || partitions.all(|(key, partition)| {
                partition.in_sync.iter().filter(|m| !m.untrusted).any(|m| {
                    let other = place_of(m.tablet);
                    other != at
                        && !self.nameserver.spoiled.contains(&other)
                        && !self.machines[other].is_rotten(*key)
                })
            })
    }
}
