//! The meta group: one linearizable register with the metadata state, and the active controller. Proposals may be slow,
//! lost, applied twice or never answered.
//!
//! The active controller runs the code of `stela-meta`: [`VolatileState`] receives the heartbeats, detects failures,
//! plans and grants leases, and [`updates::Told`] selects what a tablet is sent. The streams, the linearizable read
//! before each lease (R17) and the way of a proposal into the log are simulated.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use stela_common::clock::{Millis, ms};
use stela_meta::control::failure_detector::Timing;
use stela_meta::control::updates;
use stela_meta::control::volatile_state::VolatileState;
use stela_meta::raft::machine::Changes;
use stela_meta_state::command::{Batch, ChangeInSync, Command, Register, Reply};
use stela_meta_state::mutations::Mutations;
use stela_meta_state::object::Changed;
use stela_meta_state::state::State;
use stela_proto::heartbeat as pb;
use stela_types::ids::{Epoch, Incarnation, NodeId, PartitionKey, TableId, TabletId};
use stela_types::schema;
use stela_types::wire::View;

use super::clock::{Clock, MS, Moment};
use super::context::{Context, Event};
use super::images::Positions;
use super::wire::Pipe;

/// The functions that change the state and plan for it, with or without a mutation.
#[derive(Clone, Copy)]
pub struct Law {
    pub(super) apply: fn(&mut State, u64, &Batch, &mut Changed) -> Vec<Reply>,
    pub(super) plan: fn(&mut VolatileState, &State, Millis) -> Vec<Command>,
    /// The invariants of the state are checked, too. This is off where a mutation breaks them.
    pub(super) checked: bool,
}

impl Law {
    /// The functions with these mutations.
    pub fn of<R: Mutations>(checked: bool) -> Self {
        Self {
            apply: |state, index, batch, changed| state.apply_with::<R>(index, batch, changed),
            plan: VolatileState::plan_with::<R>,
            checked,
        }
    }
}

/// A message of the controller to a tablet.
#[derive(Clone, Debug)]
pub struct Told {
    /// The controller epoch.
    pub controller: u64,
    /// All changes for the tablet up to this index have been sent.
    pub index: u64,
    /// Tables whose definition is new to the tablet, with their options.
    pub tables: Vec<(TableId, schema::Options)>,
    /// Partitions that changed, with the options of their tables.
    pub views: Vec<(schema::Options, View)>,
    /// Tables that were dropped.
    pub drops: Vec<TableId>,
    /// Replicas that were removed, with the index of the removal.
    pub removals: Vec<(PartitionKey, u64)>,
    /// Tablets that changed.
    pub addresses: Vec<(usize, Incarnation)>,
    /// The lease: when the heartbeat that it answers was sent, and its length.
    pub lease: Option<(Millis, Duration)>,
    /// R12: partition, epoch, milliseconds until the deadline.
    pub drains: Vec<(PartitionKey, Epoch, u64)>,
}

/// An event at the nameservers.
#[derive(Clone, Debug)]
pub enum MetaEvent {
    /// A heartbeat arrives on this stream.
    Heard(u64),
    /// The linearizable read for this heartbeat has ended.
    Read(u64, Millis),
    /// A registration arrives from this process of a tablet.
    Register((usize, u64), Register),
    /// A proposal of an in-sync set arrives: the process that sent it, the change, an extra delay in microseconds, and
    /// whether the reply gets back.
    Propose((usize, u64), ChangeInSync, u64, bool),
    /// A proposal is applied.
    Commit(u64),
    /// The next pass of the planner.
    Pass,
    /// The operator looks for partitions that only an operator may repair (R16).
    Operate,
    /// The timeout of the proposal of a pass.
    GiveUp(u64),
    /// This stream has ended; whether the tablet's port refuses connections then.
    Ended(u64, bool),
    /// A probe has ended: the tablet, the incarnation that is missed, when the probe began, and whether that
    /// incarnation is gone.
    Probed(TabletId, Incarnation, Millis, bool),
    /// Another nameserver becomes controller.
    TakeOver,
}

/// A heartbeat stream.
#[derive(Debug)]
pub struct Session {
    /// The tablet and the number of its process.
    pub tablet: (usize, u64),
    /// The incarnation of the process.
    pub incarnation: Incarnation,
    /// Messages to the nameserver, each with the position up to which the log was synced.
    pub up: Pipe<(pb::HeartbeatUp, usize)>,
    /// Messages to the tablet.
    pub down: Pipe<Told>,
    /// What the tablet has been sent. `None`: no heartbeat has arrived yet.
    pub told: Option<updates::Told>,
    /// The nameserver has not closed it.
    pub open: bool,
}

pub(super) enum Origin {
    Pass,
    Register((usize, u64)),
    Change((usize, u64), ChangeInSync, bool),
    TakeOver,
    Operator,
}

pub(super) struct Pending {
    pub(super) commands: Vec<Command>,
    pub(super) origin: Origin,
    /// The synced positions that the nameservers must know once this is committed.
    pub(super) positions: BTreeMap<Incarnation, usize>,
}

/// The simulated meta group with its active controller.
pub struct Nameserver {
    /// The metadata state.
    pub state: State,
    pub(super) law: Law,
    pub(super) pending: BTreeMap<u64, Pending>,
    /// There is an active controller.
    pub up: bool,
    pub(super) controller: u64,
    /// Heartbeat streams.
    pub sessions: BTreeMap<u64, Session>,
    /// The volatile state of the controller.
    pub(super) volatile: VolatileState,
    pub(super) clock: Clock,
    /// The controller is paused until then. The group is not.
    pub stands_until: Moment,
    /// The proposal of the last pass, until its outcome is known.
    pub(super) passing: Option<u64>,
    /// Delayed elections after a surrender.
    pub(super) handing: BTreeMap<PartitionKey, Moment>,
    /// The index at which each object last changed.
    pub(super) changes: Changes,
    /// The number of tables that were created.
    pub(super) made: u32,
    /// The last message to each tablet with partitions in it, and the number of the process.
    pub last_told: BTreeMap<usize, (u64, Told)>,
    /// Tablets that have lost data and have not registered since.
    pub spoiled: BTreeSet<usize>,
    /// How far the tablets have synced their logs.
    pub positions: Positions,
    /// The epochs that an operator began with an unclean election (R16).
    pub ordered: BTreeSet<(PartitionKey, Epoch)>,
}

/// The interval between passes of the planner, in milliseconds.
pub(super) const PASS: u64 = 50;
/// The interval between checks of the operator, in milliseconds.
pub(super) const OPERATE: u64 = 700;

impl Nameserver {
    /// An empty group.
    pub fn new(law: Law, context: &mut Context) -> Self {
        let clock = Clock::draw(&mut context.random);
        Self {
            state: State::default(),
            law,
            pending: BTreeMap::new(),
            up: true,
            controller: 0,
            sessions: BTreeMap::new(),
            volatile: VolatileState::new(timing(context), clock.at(0)),
            clock,
            stands_until: 0,
            passing: None,
            handing: BTreeMap::new(),
            changes: Changes::default(),
            made: 0,
            last_told: BTreeMap::new(),
            spoiled: BTreeSet::new(),
            positions: Positions::default(),
            ordered: BTreeSet::new(),
        }
    }

    /// The time on the controller's clock.
    pub(super) fn local(&self, context: &Context) -> Millis {
        self.clock.at(context.now)
    }

    /// Handles an event.
    pub fn go_on(&mut self, event: MetaEvent, context: &mut Context) {
        match event {
            MetaEvent::Commit(number) => self.commit(number, context),
            MetaEvent::TakeOver => {
                self.propose(
                    vec![Command::TakeOver { node: NodeId(1) }],
                    Origin::TakeOver,
                    0,
                    context,
                );
            }
            MetaEvent::Pass => {
                context.after(PASS * MS, Event::Meta(MetaEvent::Pass));
                if self.up {
                    self.pass(context);
                }
            }
            MetaEvent::Operate => {
                context.after(OPERATE * MS, Event::Meta(MetaEvent::Operate));
                if self.up {
                    self.operate(context);
                }
            }
            MetaEvent::GiveUp(number) => {
                if self.passing == Some(number) {
                    self.passing = None;
                    self.volatile.allow_leases();
                }
            }
            _ if !self.up => {}
            MetaEvent::Heard(session) => self.heard(session, context),
            MetaEvent::Read(session, sent) => self.read(session, sent, context),
            MetaEvent::Register(of, register) => {
                self.propose(vec![Command::Register(register)], Origin::Register(of), 0, context);
            }
            MetaEvent::Propose(of, change, held, answered) => {
                let origin = Origin::Change(of, change.clone(), answered);
                self.propose(vec![Command::ChangeInSync(change)], origin, held, context);
            }
            MetaEvent::Ended(session, refuses) => self.ended(session, refuses, context),
            MetaEvent::Probed(tablet, run, begun, gone) => {
                if gone {
                    self.volatile.detector.refused(tablet, run, begun);
                }
            }
        }
    }
}

/// How long leases last, and how often tablets send heartbeats.
pub(super) fn timing(context: &Context) -> Timing {
    Timing {
        replace_after: ms(context.profile.replace_after),
        ..Timing::new(context.pace.lease, context.pace.heartbeat)
    }
}
