//! A randomized simulation of membership changes, in which nameservers crash, lose their disks, move, and are copied,
//! added and removed. The leader uses the logic of [`addresses`](crate::raft::network::addresses) and [`voters`](super::voters). The
//! rest of Raft is modelled: a leader has a majority of the voters, and an entry is committed once a majority of each
//! configuration has it.
//!
//! Invariant: every committed entry is on the disks of a majority of the voters, unless a fault alone has destroyed
//! that. At the end, with all nameservers running, every voter is fully caught up at its current address.
//!
//! [`stale_disks`] simulates directories that are restored from stale disk snapshots.

mod stale_disks;

use std::collections::{BTreeMap, BTreeSet};

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::voters::{MemberStatus, MembershipChange, voters_after, voters_after_rejoin};
use crate::raft::types::Peer;

/// A nameserver's machine.
#[derive(Clone, Debug)]
struct Machine {
    endpoint: String,
    disk: Disk,
    up: bool,
}

#[derive(Clone, Debug)]
struct Disk {
    uuid: String,
    entries: usize,
}

struct Group {
    random: StdRng,
    machines: Vec<Machine>,
    /// The members by node ID.
    members: BTreeMap<u64, Peer>,
    voters: BTreeSet<u64>,
    committed: usize,
    /// The last number that was used for a node ID or a disk UUID.
    numbers: u64,
    ports: u64,
}

impl Group {
    fn new(seed: u64) -> Self {
        let mut group = Self {
            random: StdRng::seed_from_u64(seed),
            machines: Vec::new(),
            members: BTreeMap::new(),
            voters: BTreeSet::new(),
            committed: 0,
            numbers: 0,
            ports: 0,
        };
        for _ in 0..3 {
            group.add_machine();
            let Machine { endpoint, disk, .. } = group.machines.last().unwrap().clone();
            let id = group.number();
            group.members.insert(id, Peer { endpoint, dir_uuid: disk.uuid });
            group.voters.insert(id);
        }
        group
    }

    fn number(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
    }

    fn address(&mut self) -> String {
        self.ports += 1;
        format!("a:{}", self.ports)
    }

    fn add_machine(&mut self) {
        let endpoint = self.address();
        let disk = self.empty_disk();
        self.machines.push(Machine { endpoint, disk, up: true });
    }

    fn empty_disk(&mut self) -> Disk {
        Disk { uuid: format!("disk{}", self.number()), entries: 0 }
    }

    /// Returns the machine that holds the member's directory.
    fn machine_of(&self, id: u64) -> Option<usize> {
        let uuid = &self.members.get(&id)?.dir_uuid;
        self.machines.iter().position(|m| m.disk.uuid == *uuid)
    }

    fn is_majority(voters: &BTreeSet<u64>, of: &BTreeSet<u64>) -> bool {
        voters.intersection(of).count() * 2 > voters.len()
    }

    /// Returns the running members.
    fn running(&self) -> BTreeSet<u64> {
        let up = |id: &u64| self.machine_of(*id).is_some_and(|at| self.machines[at].up);
        self.members.keys().copied().filter(up).collect()
    }

    /// Returns the members that have all committed entries.
    fn up_to_date(&self) -> BTreeSet<u64> {
        let whole = |id: &u64| {
            self.machine_of(*id).is_some_and(|at| self.machines[at].disk.entries >= self.committed)
        };
        self.members.keys().copied().filter(whole).collect()
    }

    /// Appends an entry at the leader and at others, and commits it if a majority of the voters before and after it has
    /// it. Returns whether it is committed.
    fn commit(&mut self, next: &BTreeSet<u64>) -> bool {
        let running = self.running();
        if !Self::is_majority(&self.voters, &running) || !Self::is_majority(next, &running) {
            return false;
        }
        // Some members are slow, but a majority of each configuration gets the entry.
        let mut have = running.clone();
        for id in running {
            let without: BTreeSet<u64> =
                have.iter().copied().filter(|other| *other != id).collect();
            let enough =
                Self::is_majority(&self.voters, &without) && Self::is_majority(next, &without);
            if enough && self.random.random_bool(0.3) {
                have = without;
            }
        }
        self.committed += 1;
        for id in have {
            if let Some(at) = self.machine_of(id) {
                self.machines[at].disk.entries = self.committed;
            }
        }
        true
    }

    /// Returns the members as the leader sees them, each at the current address of its directory.
    fn seen(&self) -> Vec<MemberStatus> {
        let leader = self.running().intersection(&self.voters).next().copied();
        let member = |(id, peer): (&u64, &Peer)| {
            let at = self.machine_of(*id).filter(|at| self.machines[*at].up);
            let lacks = |at: usize| (self.committed - self.machines[at].disk.entries) as u64;
            MemberStatus {
                id: *id,
                endpoint: at
                    .map_or_else(|| peer.endpoint.clone(), |at| self.machines[at].endpoint.clone()),
                voter: self.voters.contains(id),
                leader: leader == Some(*id),
                responsive: at.is_some(),
                lag: at.map(lacks),
            }
        };
        self.members.iter().map(member).collect()
    }

    fn change(&mut self, voters: BTreeSet<u64>) {
        // First the joint configuration, then the new one.
        if self.commit(&voters) {
            let before = std::mem::replace(&mut self.voters, voters);
            self.members.retain(|id, _| !before.contains(id) || self.voters.contains(id));
        }
    }

    /// Performs the leader's automatic work: adding learners, updating addresses and replacing wiped voters.
    fn lead(&mut self) {
        let stay = self.voters.clone();
        if !self.commit(&stay) {
            return;
        }
        for at in 0..self.machines.len() {
            let Machine { endpoint, disk, up } = self.machines[at].clone();
            let member_id =
                self.members.iter().find(|(_, p)| p.dir_uuid == disk.uuid).map(|(id, _)| *id);
            match member_id.filter(|_| up) {
                Some(id) => {
                    self.machines[at].disk.entries = self.committed;
                    self.members.insert(id, Peer { endpoint, dir_uuid: disk.uuid });
                }
                None if up && disk.entries == 0 => {
                    let id = self.number();
                    self.members.insert(id, Peer { endpoint, dir_uuid: disk.uuid });
                }
                None => {}
            }
        }
        if let Some(voters) = voters_after_rejoin(&self.seen()) {
            self.change(voters);
        }
    }

    /// Returns whether a majority of the voters would still have all entries without that disk.
    fn may_lose(&self, at: usize) -> bool {
        let mut whole = self.up_to_date();
        whole.retain(|id| self.machine_of(*id) != Some(at));
        Self::is_majority(&self.voters, &whole)
    }

    /// Disturbs a random machine: it stops, starts, loses its disk, moves, or swaps addresses with another one.
    /// Otherwise an operator adds a machine, or removes or promotes a member.
    fn fault(&mut self) {
        let at = self.random.random_range(0..self.machines.len());
        match self.random.random_range(0..8) {
            0 | 1 => self.machines[at].up = false,
            2 | 3 => self.machines[at].up = true,
            4 if self.may_lose(at) => self.machines[at].disk = self.empty_disk(),
            5 => self.machines[at].endpoint = self.address(),
            6 => {
                let other = self.random.random_range(0..self.machines.len());
                let theirs = self.machines[other].endpoint.clone();
                let ours = std::mem::replace(&mut self.machines[at].endpoint, theirs);
                self.machines[other].endpoint = ours;
            }
            _ => {
                let endpoint = self.machines[at].endpoint.clone();
                let change = match self.random.random_range(0..3) {
                    0 if self.machines.len() < 7 => {
                        self.add_machine();
                        return;
                    }
                    1 => MembershipChange::Remove(endpoint),
                    _ => MembershipChange::Promote(endpoint),
                };
                if let Ok(voters) = voters_after(&self.seen(), &change) {
                    self.change(voters);
                }
            }
        }
    }
}

#[test]
fn committed_entries_stay_on_majority_through_membership_changes() {
    for seed in 0..2_000 {
        let mut group = Group::new(seed);
        for step in 0..200 {
            if group.random.random_bool(0.5) {
                group.lead()
            } else {
                group.fault()
            }
            let whole = group.up_to_date();
            assert!(
                Group::is_majority(&group.voters, &whole),
                "seed {seed}, step {step}: {whole:?} of {:?} have all entries",
                group.voters
            );
        }
        group.machines.iter_mut().for_each(|machine| machine.up = true);
        (0..10).for_each(|_| group.lead());
        // An operator removes any voter that lost both its disk and its address.
        while let Some(gone) = group.seen().iter().find(|m| m.voter && !m.responsive) {
            let voters =
                voters_after(&group.seen(), &MembershipChange::Remove(gone.id.to_string()));
            group.change(voters.unwrap_or_else(|reason| panic!("seed {seed}: {gone:?}: {reason}")));
            group.lead();
        }
        let back = |m: &MemberStatus| !m.voter || m.lag == Some(0);
        assert!(group.seen().iter().all(back), "seed {seed}: {:?}", group.seen());
    }
}
