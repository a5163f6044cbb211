//! Small scenarios that drive [`Replica::step`](super::Replica::step) directly and check all of its outputs.

mod barrier;
mod commit;
mod drain;
mod eligibility;
mod following;
mod joining;
mod members;
mod options;
mod permits;
mod planted;
mod rebuild;
mod roles;
mod slow;
mod split;
mod zones;

use std::any::TypeId;
use std::time::Duration;

use stela_types::clock::{Millis, ms};
use stela_types::eligibility::{Eligibility, EligibilityChange, EntryId};
use stela_types::ids::{Epoch, Incarnation, Offset, PartitionKey, TabletId, Version};
use stela_types::schema::{Ack, Options, Sync};
use stela_types::wire::{Member, View};

use super::{Accepted, Env, Replica};
use crate::epochs::Epochs;
use crate::lag::Lags;
use crate::lease::{Grants, Permits};
use crate::message::{
    Conn, Identity, Input, Output, Refusal, Standing, Stored, Timing, ToFollower, ToLeader, Write,
};
use crate::mutations::{Mutations, NoMutations};

/// The tablet under test.
const ME: u32 = 1;
/// The start time of its process.
const START: u64 = 1_000;
/// A time at which all permits granted before the start have expired.
const LATER: u64 = 10_000;
/// The interval between ticks.
const TICK: Duration = ms(50);

/// Returns the incarnation of a tablet.
fn incarnation_of(tablet: u32) -> Incarnation {
    Incarnation(u64::from(tablet) * 100)
}

/// A connection to or from a tablet.
fn conn(tablet: u32) -> Conn {
    Conn(u64::from(tablet))
}

fn member(tablet: u32) -> Member {
    Member { tablet: TabletId(tablet), incarnation: incarnation_of(tablet), untrusted: false }
}

fn members(tablets: &[u32]) -> Vec<Member> {
    tablets.iter().map(|t| member(*t)).collect()
}

/// A decision of the meta group, with three replicas.
fn view(version: u64, epoch: u64, leader: u32, in_sync: &[u32]) -> View {
    View {
        key: PartitionKey::new(1, 0),
        epoch: Epoch(epoch),
        version: Version(version),
        leader: TabletId(leader),
        leader_incarnation: incarnation_of(leader),
        in_sync: members(in_sync),
        replicas: vec![TabletId(1), TabletId(2), TabletId(3)],
        last_unclean: Epoch(0),
        uncleans: 0,
        surrendered: None,
        held: Vec::new(),
        zones: Vec::new(),
        eligibility: Eligibility::default(),
        split_points: Vec::new(),
        new_replicas: 0,
    }
}

/// A decision in epoch 2 that names this tablet as the leader. Tablets 1 and 2 share a zone, and tablet 3 is in
/// another.
fn zoned_view(version: u64, in_sync: &[u32]) -> View {
    View { zones: vec![1, 1, 3], ..view(version, 2, ME, in_sync) }
}

/// The options of a table with `min_insync_zones=2`.
fn two_zones() -> Options {
    Options { min_insync_zones: 2, ..Options::default() }
}

/// A log, given by the epochs of its entries.
fn log(epochs: &[u64]) -> (Epochs, Offset) {
    let mut history = Epochs::default();
    for (at, epoch) in epochs.iter().enumerate() {
        history.appended(Epoch(*epoch), Offset(at as u64 + 1));
    }
    (history, Offset(epochs.len() as u64))
}

fn stored(epoch: u64, epochs: &[u64]) -> Stored {
    let (epochs, last) = log(epochs);
    Stored { epoch: Epoch(epoch), epochs, last, ..Stored::default() }
}

/// One replica with its environment and a simulated clock.
struct Harness<V: Mutations = NoMutations> {
    replica: Replica<V>,
    permits: Permits,
    grants: Grants,
    lags: Lags,
    now: Millis,
}

impl Harness {
    fn new(stored: Stored) -> Self {
        Self::with_identity(stored, |_| {})
    }
}

impl<V: Mutations> Harness<V> {
    fn with_identity(stored: Stored, change: impl FnOnce(&mut Identity)) -> Self {
        let mut me = Identity {
            key: PartitionKey::new(1, 0),
            tablet: TabletId(ME),
            incarnation: incarnation_of(ME),
            options: Options::default(),
            timing: Timing::default(),
            creation_time: std::time::Duration::ZERO,
        };
        change(&mut me);
        crate::invariant::set_enabled(TypeId::of::<V>() == TypeId::of::<NoMutations>());

        let mut lags = Lags::default();
        lags.tick::<V>(Millis(LATER), TICK, &me.timing);
        Self {
            replica: Replica::new(me, stored, Millis(START)),
            permits: Permits::default(),
            grants: Grants::new(Millis(START)),
            lags,
            now: Millis(LATER),
        }
    }

    /// Runs a step, and returns its outputs.
    fn step(&mut self, input: Input) -> Vec<Output> {
        if matches!(input, Input::Tick) {
            self.lags.tick::<V>(self.now, TICK, &Timing::default());
        }
        let mut out = Vec::new();
        let env = Env { permits: &self.permits, grants: &self.grants, lags: &self.lags };
        self.replica.step(self.now, &env, input, &mut out);
        out
    }

    /// Advances the clock with a tick every 50 ms, and returns all outputs.
    fn elapse(&mut self, length: u64) -> Vec<Output> {
        let mut out = Vec::new();
        let until = self.now.plus(ms(length));
        while self.now < until {
            self.now = self.now.plus(TICK).min(until);
            out.extend(self.step(Input::Tick));
        }
        out
    }

    /// Advances the clock while `followers` keep granting permits.
    fn elapse_with_permits(&mut self, length: u64, followers: &[u32]) -> Vec<Output> {
        let mut out = Vec::new();
        let until = self.now.plus(ms(length));
        while self.now < until {
            followers.iter().for_each(|f| self.permit(*f));
            let left = until.since(self.now).min(ms(50));
            out.extend(self.elapse(left.as_millis() as u64));
        }
        out
    }

    fn permit(&mut self, follower: u32) {
        self.permits.granted(conn(follower), self.now);
    }

    fn decide(&mut self, view: View) -> Vec<Output> {
        self.step(Input::View(view))
    }

    /// Reports all writes so far as synced.
    fn sync(&mut self) -> Vec<Output> {
        self.step(Input::Synced(self.replica.base.log.written()))
    }

    fn synced(&mut self, write: u64) -> Vec<Output> {
        self.step(Input::Synced(Write(write)))
    }

    fn lease(&mut self, ms: u64) -> Vec<Output> {
        self.step(Input::MetaLease(self.now.plus(Duration::from_millis(ms))))
    }

    fn connect(&mut self, peer: u32) -> Vec<Output> {
        self.connect_on(peer, conn(peer))
    }

    fn connect_on(&mut self, peer: u32, conn: Conn) -> Vec<Output> {
        self.step(Input::Connected {
            conn,
            peer: TabletId(peer),
            incarnation: incarnation_of(peer),
        })
    }

    fn disconnect(&mut self, peer: u32) -> Vec<Output> {
        self.step(Input::Disconnected(conn(peer)))
    }

    /// A follower sends a Hello with its log.
    fn hello(&mut self, follower: u32, epoch: u64, nonce: u64, epochs: &[u64]) -> Vec<Output> {
        let (history, last) = log(epochs);
        self.receive_from_follower(
            follower,
            ToLeader::Hello { epoch: Epoch(epoch), nonce, history, last, rebuild: false },
        )
    }

    fn ack(&mut self, follower: u32, epoch: u64, nonce: u64, offset: u64) -> Vec<Output> {
        self.receive_from_follower(
            follower,
            ToLeader::Ack { epoch: Epoch(epoch), nonce, offset: Offset(offset) },
        )
    }

    fn left(&mut self, follower: u32, epoch: u64) -> Vec<Output> {
        self.receive_from_follower(follower, ToLeader::Left { epoch: Epoch(epoch) })
    }

    fn receive_from_follower(&mut self, follower: u32, message: ToLeader) -> Vec<Output> {
        self.step(Input::FromFollower { conn: conn(follower), message })
    }

    /// Delivers a message from a leader.
    fn receive_from_leader(&mut self, leader: u32, message: ToFollower) -> Vec<Output> {
        self.receive_from_leader_on(leader, conn(leader), message)
    }

    fn receive_from_leader_on(
        &mut self,
        leader: u32,
        conn: Conn,
        message: ToFollower,
    ) -> Vec<Output> {
        self.step(Input::FromLeader {
            conn,
            peer: TabletId(leader),
            incarnation: incarnation_of(leader),
            message,
        })
    }

    fn lead(&mut self, leader: u32, epoch: u64) -> Vec<Output> {
        self.receive_from_leader(leader, ToFollower::Lead { epoch: Epoch(epoch) })
    }

    fn common_point(&mut self, leader: u32, epoch: u64, nonce: u64, offset: u64) -> Vec<Output> {
        let message = ToFollower::CommonPoint {
            epoch: Epoch(epoch),
            nonce,
            offset: Offset(offset),
            unclean: false,
        };
        self.receive_from_leader(leader, message)
    }

    /// Delivers the records after the entry `prev`, given by their epochs.
    fn records(
        &mut self,
        leader: u32,
        epoch: u64,
        prev: (u64, u64),
        epochs: &[u64],
        commit: u64,
    ) -> Vec<Output> {
        let entries = (prev.0 + 1..).zip(epochs).map(|(o, e)| (Offset(o), Epoch(*e))).collect();
        let prev = (Offset(prev.0), Epoch(prev.1));
        let message =
            ToFollower::Records { epoch: Epoch(epoch), prev, entries, commit: Offset(commit) };
        self.receive_from_leader(leader, message)
    }

    fn accept_write(&mut self) -> Result<Accepted, Refusal> {
        self.replica.accept_write(Ack::All, self.now)
    }

    fn may_read(&self) -> Result<(), Refusal> {
        self.may_read_since(self.now)
    }

    fn may_read_since(&self, since: Millis) -> Result<(), Refusal> {
        let env = Env { permits: &self.permits, grants: &self.grants, lags: &self.lags };
        self.replica.may_read(since, self.now, &env)
    }

    /// Joins a leader and returns the nonce of the handshake.
    fn follow(&mut self, leader: u32, epoch: u64, common: u64) -> u64 {
        self.lead(leader, epoch);
        let nonce = nonce_of(&self.sync()).or_else(|| nonce_of(&self.lead(leader, epoch))).unwrap();
        self.common_point(leader, epoch, nonce, common);
        self.sync();
        nonce
    }

    /// Becomes the leader in `epoch` with a synced log. The followers in `in_sync` join with nonce 1 and have all
    /// entries.
    fn elect(&mut self, version: u64, epoch: u64, in_sync: &[u32]) -> Vec<Output> {
        let mut out = self.decide(view(version, epoch, ME, in_sync));
        out.extend(self.sync());
        let last = self.replica.last();
        let history = self.replica.base.log.epochs().clone();
        for follower in in_sync.iter().copied().filter(|t| *t != ME) {
            out.extend(self.connect(follower));
            let hello = ToLeader::Hello {
                epoch: Epoch(epoch),
                nonce: 1,
                history: history.clone(),
                last,
                rebuild: false,
            };
            out.extend(self.receive_from_follower(follower, hello));
            out.extend(self.ack(follower, epoch, 1, last.0));
            self.permit(follower);
        }
        out
    }

    /// Accepts a write and syncs it.
    fn write(&mut self) -> Vec<Output> {
        let accepted = self.accept_write().unwrap();
        self.step(Input::Synced(accepted.write))
    }
}

/// The nonce of a Hello among the outputs.
fn nonce_of(out: &[Output]) -> Option<u64> {
    out.iter().find_map(|o| match o {
        Output::SendLeader(_, ToLeader::Hello { nonce, .. }) => Some(*nonce),
        _ => None,
    })
}

/// The sets that are proposed in the outputs, as tablets.
fn proposed(out: &[Output]) -> Vec<Vec<u32>> {
    out.iter()
        .filter_map(|o| match o {
            Output::Propose { in_sync, .. } => Some(in_sync.iter().map(|m| m.tablet.0).collect()),
            _ => None,
        })
        .collect()
}

/// The last write that the outputs acknowledge.
fn acknowledged(out: &[Output]) -> Option<u64> {
    out.iter().rev().find_map(|o| match o {
        Output::Acknowledged(offset) => Some(offset.0),
        _ => None,
    })
}

fn serves(out: &[Output]) -> bool {
    out.iter().any(|o| matches!(o, Output::Serving { .. }))
}

fn sent_to_leader(leader: u32, message: ToLeader) -> Output {
    Output::SendLeader(conn(leader), message)
}

fn sent_to_follower(follower: u32, message: ToFollower) -> Output {
    Output::SendFollower(conn(follower), message)
}

fn ack_of(leader: u32, epoch: u64, nonce: u64, offset: u64) -> Output {
    sent_to_leader(leader, ToLeader::Ack { epoch: Epoch(epoch), nonce, offset: Offset(offset) })
}

fn commit_of(follower: u32, epoch: u64, commit: u64) -> Output {
    sent_to_follower(follower, ToFollower::Commit { epoch: Epoch(epoch), commit: Offset(commit) })
}
