//! A simulation in which nameservers stop and restart from disk snapshots of any age, alone or together. Leaders are
//! elected by the rules of Raft and of [`witnesses`](crate::raft::election::witnesses).
//!
//! Invariant: every elected leader has all committed entries, as long as one tablet is running. Once a majority is
//! running and one of them has all entries, that one is elected.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::raft::election::witnesses::{ElectionContext, WitnessEvidence};
use crate::raft::types::{LogId, Peer, log_id};

/// The time between two steps.
const STEP: Duration = Duration::from_millis(100);
/// The number of steps in which a tablet searching for a leader contacts every nameserver.
const ROUND: usize = 3;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Rule {
    AllChecks,
    /// Only Raft's own rules.
    NoWitnesses,
    /// Tablets are not used as witnesses.
    NoTablets,
}

/// An entry: its ID and a unique payload.
type Entry = (LogId, usize);

#[derive(Clone, Default)]
struct Disk {
    log: Vec<Entry>,
    /// The term and the candidate.
    vote: (u64, u64),
}

impl Disk {
    fn last(&self) -> Option<LogId> {
        self.log.last().map(|entry| entry.0)
    }
}

#[derive(Default)]
struct Server {
    disk: Disk,
    /// The snapshots of the disk, to which a fault can roll it back.
    images: Vec<Disk>,
    up: bool,
    started: usize,
    known: WitnessEvidence,
}

struct Group {
    random: StdRng,
    rule: Rule,
    step: usize,
    servers: Vec<Server>,
    leader: Option<usize>,
    committed: Vec<Entry>,
    /// The term and index of the latest decision that the tablets have received.
    tablet_position: (u64, u64),
}

fn name(at: usize) -> String {
    format!("disk{at}")
}

impl Group {
    fn new(seed: u64, rule: Rule) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let count = if random.random_bool(0.8) { 3 } else { 5 };
        let servers = (0..count).map(|_| Server { up: true, ..Server::default() }).collect();
        let leader = None;
        let committed = Vec::new();
        Self { random, rule, step: 0, servers, leader, committed, tablet_position: (0, 0) }
    }

    fn up(&self) -> Vec<usize> {
        (0..self.servers.len()).filter(|at| self.servers[*at].up).collect()
    }

    fn is_majority(&self, of: usize) -> bool {
        of * 2 > self.servers.len()
    }

    /// The leader appends an entry, and commits it if a majority has it.
    fn append(&mut self, leader: usize) {
        let (term, _) = self.servers[leader].disk.vote;
        let index = self.servers[leader].disk.log.len() as u64 + 1;
        let entry = (log_id(term, leader as u64, index), self.step);
        self.servers[leader].disk.log.push(entry);

        // Random followers miss the entry, as long as a majority still receives it.
        let mut have = self.up();
        while self.is_majority(have.len() - 1) && self.random.random_bool(0.3) {
            let slow = self.random.random_range(0..have.len());
            if have[slow] != leader {
                have.remove(slow);
            }
        }

        let Disk { log, vote } = self.servers[leader].disk.clone();
        for at in &have {
            self.servers[*at].disk = Disk { log: log.clone(), vote };
        }

        if self.is_majority(have.len()) {
            self.committed = log;
            self.tablet_position = (term, index);
            for at in have {
                self.servers[at]
                    .known
                    .record_leader(&name(leader), self.committed.last().map(|e| e.0));
            }
        }
    }

    /// Lets every nameserver poll the others, and the tablets search for a leader.
    fn exchange_claims(&mut self) {
        let up = self.up();
        let last: Vec<Option<LogId>> = self.servers.iter().map(|s| s.disk.last()).collect();
        for at in &up {
            let evidence = &mut self.servers[*at].known;
            for other in up.iter().filter(|other| *other != at) {
                evidence.record_peer(&name(*other), None, last[*other]);
            }
            evidence.record_round(up.iter().map(|at| name(*at)).collect(), [].into());
            if (at + self.step).is_multiple_of(ROUND) && self.rule != Rule::NoTablets {
                evidence.record_tablet(self.tablet_position.0, self.tablet_position.1, "tablet");
            }
        }
    }

    /// Returns whether server `at` accepts a candidate whose log ends with `last`.
    fn agrees(&self, at: usize, last: Option<LogId>) -> bool {
        let server = &self.servers[at];
        let others = (0..self.servers.len()).filter(|other| *other != at);
        let now = ElectionContext {
            uptime: STEP * u32::try_from(self.step - server.started).unwrap(),
            voters: others.map(|o| Peer { endpoint: name(o), dir_uuid: name(o) }).collect(),
            has_tablets: self.rule != Rule::NoTablets,
        };
        self.rule == Rule::NoWitnesses || server.known.objection(last, &now).is_none()
    }

    /// Lets a random running server stand for election. Returns `false` if it was elected without having all committed
    /// entries.
    fn elect(&mut self) -> bool {
        let up = self.up();
        let Some(at) = up.get(self.random.random_range(0..self.servers.len())).copied() else {
            return true;
        };
        let last = self.servers[at].disk.last();
        if !self.agrees(at, last) {
            return true;
        }

        // After a restart, terms are seeded with the time.
        let term = self.servers[at].disk.vote.0.max(self.step as u64) + 1;
        let vote = (term, at as u64);
        let grants = |voter: &usize| {
            let disk = &self.servers[*voter].disk;
            *voter == at || (vote > disk.vote && last >= disk.last() && self.agrees(*voter, last))
        };
        let granted: Vec<usize> = up.into_iter().filter(grants).collect();
        granted.iter().for_each(|voter| self.servers[*voter].disk.vote = vote);
        if !self.is_majority(granted.len()) {
            return true;
        }

        self.leader = Some(at);
        self.servers[at].known.record_leader(&name(at), None);
        self.servers[at].disk.log.starts_with(&self.committed)
    }

    fn stop(&mut self, at: usize) {
        self.servers[at].up = false;
        self.leader = self.leader.filter(|leader| *leader != at);
    }

    fn start(&mut self, at: usize) {
        let server = &mut self.servers[at];
        if !server.up {
            server.up = true;
            server.started = self.step;
            server.known = WitnessEvidence::default();
        }
    }

    /// Stops or starts a random server, takes or restores a snapshot of its disk, or occasionally stops all servers.
    fn fault(&mut self) {
        let at = self.random.random_range(0..self.servers.len());
        match self.random.random_range(0..8) {
            0 | 1 => self.stop(at),
            2..=4 => self.start(at),
            5 => {
                let image = self.servers[at].disk.clone();
                self.servers[at].images.push(image);
            }
            6 if !self.servers[at].up && !self.servers[at].images.is_empty() => {
                let image = self.random.random_range(0..self.servers[at].images.len());
                self.servers[at].disk = self.servers[at].images[image].clone();
            }
            7 if self.random.random_bool(0.2) => {
                (0..self.servers.len()).for_each(|at| self.stop(at));
            }
            _ => {}
        }
    }

    /// Runs one step. Returns `false` if a leader was elected without all committed entries.
    fn run_step(&mut self) -> bool {
        self.step += 1;
        match self.leader {
            Some(leader) => {
                self.append(leader);
                true
            }
            None => {
                self.exchange_claims();
                self.elect()
            }
        }
    }

    /// Runs the simulation. The error is the step at which a leader was elected without all committed entries.
    fn run(&mut self) -> Result<(), usize> {
        for _ in 0..300 {
            if self.random.random_bool(0.15) {
                self.fault();
            }
            if !self.run_step() {
                return Err(self.step);
            }
        }
        Ok(())
    }
}

#[test]
fn leader_has_all_committed_entries_despite_stale_disks() {
    let mut back = 0;
    for seed in 0..1_000 {
        let mut group = Group::new(seed, Rule::AllChecks);
        assert_eq!(group.run(), Ok(()), "seed {seed}");
        (0..group.servers.len()).for_each(|at| group.start(at));
        let whole = |server: &Server| server.disk.log.starts_with(&group.committed);
        let whole = group.servers.iter().any(whole);
        (0..200).for_each(|_| assert!(group.run_step(), "seed {seed}"));
        assert_eq!(group.leader.is_some(), whole, "seed {seed}");
        back += usize::from(whole);
    }
    assert!(back > 300, "the group came back {back} times");
}

#[test]
fn stale_leader_is_elected_without_witnesses() {
    for rule in [Rule::NoWitnesses, Rule::NoTablets] {
        let failing_seed = (0..1_000).find(|seed| Group::new(*seed, rule).run().is_err());
        assert!(failing_seed.is_some(), "{rule:?}");
    }
}
