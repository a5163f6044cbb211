//! The simulated metadata group: a single linearizable register that holds the metadata state, plus the active
//! controller. Proposals may be delayed, lost, applied twice or never answered.
//!
//! The active controller runs production code from `stela-meta`. [`VolatileState`] processes heartbeats, detects
//! failures, plans and grants leases, and [`updates::UpdateTracker`] selects the updates for each tablet. The streams,
//! the linearizable read before each lease (R17) and the Raft replication of proposals are simulated.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use stela_common::clock::{Millis, ms};
use stela_meta::control::detectors::failure_detector::Timing;
use stela_meta::control::updates;
use stela_meta::control::volatile_state::VolatileState;
use stela_meta::raft::storage::machine::ChangeHistory;
use stela_meta_state::command::{Batch, ChangeInSync, Command, Register};
use stela_meta_state::mutations::Mutations;
use stela_meta_state::object::Changed;
use stela_meta_state::reply::Reply;
use stela_meta_state::state::State;
use stela_proto::heartbeat as pb;
use stela_types::ids::{Epoch, Incarnation, NodeId, PartitionKey, TableId, TabletId};
use stela_types::schema;
use stela_types::wire::View;

use super::clock::{Clock, MS, SimTime};
use super::context::{Context, Event};
use super::stale_disks::SyncedPositions;
use super::wire::Pipe;

/// The state machine and planner functions of the metadata group, with or without a mutation.
#[derive(Clone, Copy)]
pub struct MetaLogic {
    pub(super) apply: fn(&mut State, u64, &Batch, &mut Changed) -> Vec<Reply>,
    pub(super) plan: fn(&mut VolatileState, &State, Millis) -> Vec<Command>,
    /// Whether the invariants of the metadata state are checked. Mutations that break these invariants disable the
    /// check.
    pub(super) check_invariants: bool,
}

impl MetaLogic {
    /// Returns the logic with the mutations `R`.
    pub fn with_mutations<R: Mutations>(check_invariants: bool) -> Self {
        Self {
            apply: |state, index, batch, changed| state.apply_with::<R>(index, batch, changed),
            plan: VolatileState::plan_with::<R>,
            check_invariants,
        }
    }
}

/// A message from the controller to a tablet.
#[derive(Clone, Debug)]
pub struct ControllerMessage {
    /// The controller epoch.
    pub controller: u64,
    /// The Raft index up to which the tablet has been sent all changes.
    pub index: u64,
    /// The tables whose definition is new to the tablet, with their options.
    pub tables: Vec<(TableId, schema::Options)>,
    /// The partitions that changed, with the options of their tables.
    pub views: Vec<(schema::Options, View)>,
    /// The tables that were dropped.
    pub drops: Vec<TableId>,
    /// The replicas that were removed, each with the Raft index of its removal.
    pub removals: Vec<(PartitionKey, u64)>,
    /// The tablets that changed, as node and registered incarnation.
    pub addresses: Vec<(usize, Incarnation)>,
    /// The granted lease, as the send time of the heartbeat that requested it and the lease duration.
    pub lease: Option<(Millis, Duration)>,
    /// The drain requests of planned switches (R12), as partition, epoch and milliseconds until the deadline.
    pub drains: Vec<(PartitionKey, Epoch, u64)>,
    /// The partition count of the permanent table, or 0 if its definition is not included.
    pub partition_count: u32,
    /// The replicas that must prepare for a split, each with the ID of the child (S2).
    pub preparations: BTreeMap<PartitionKey, u32>,
}

/// An event at the nameservers.
#[derive(Clone, Debug)]
pub enum MetaEvent {
    /// A heartbeat arrives on the given stream.
    Heartbeat(u64),
    /// The linearizable read for a lease request completes. The fields are the stream and the send time of the
    /// heartbeat.
    LeaseReadDone(u64, Millis),
    /// A registration arrives from the given process (node and generation).
    Register((usize, u64), Register),
    /// An in-sync set proposal arrives. The fields are the sending process, the change, an extra delay in microseconds,
    /// and whether the reply is delivered.
    Propose((usize, u64), ChangeInSync, u64, bool),
    /// The given proposal is committed and applied.
    Commit(u64),
    /// The planner runs its next pass.
    PlannerPass,
    /// The operator checks for partitions that only an unclean election can repair (R16).
    OperatorCheck,
    /// The operator orders or cancels the split of the permanent table.
    OrderSplit,
    /// The given proposal of the planner times out.
    ProposalTimeout(u64),
    /// The given heartbeat stream has ended. The flag is set if the tablet's port refuses connections.
    StreamEnded(u64, bool),
    /// A probe completes. The fields are the tablet, the suspected incarnation, the start time of the probe, and
    /// whether that incarnation is gone.
    Probed(TabletId, Incarnation, Millis, bool),
    /// Another nameserver becomes the active controller.
    TakeOver,
}

/// A heartbeat stream between a tablet process and the active controller.
#[derive(Debug)]
pub struct HeartbeatStream {
    /// The node and generation of the tablet process.
    pub tablet: (usize, u64),
    /// The incarnation of the process.
    pub incarnation: Incarnation,
    /// The heartbeats in flight, each with the position up to which the tablet had synced its log.
    pub to_controller: Pipe<(pb::HeartbeatUp, usize)>,
    /// The messages in flight to the tablet.
    pub to_tablet: Pipe<ControllerMessage>,
    /// Tracks which updates the tablet has been sent. `None` until the first heartbeat arrives.
    pub tracker: Option<updates::UpdateTracker>,
    /// Whether the controller still has the stream open.
    pub open: bool,
}

/// The source of a proposal, which determines who receives the reply.
pub(super) enum ProposalOrigin {
    Planner,
    Register((usize, u64)),
    Change((usize, u64), ChangeInSync, bool),
    TakeOver,
    Operator,
}

pub(super) struct PendingProposal {
    pub(super) commands: Vec<Command>,
    pub(super) origin: ProposalOrigin,
    /// The synced positions that the nameservers must know once the proposal is committed.
    pub(super) positions: BTreeMap<Incarnation, usize>,
}

/// The simulated metadata group with its active controller.
pub struct Nameserver {
    /// The metadata state.
    pub state: State,
    pub(super) logic: MetaLogic,
    pub(super) pending: BTreeMap<u64, PendingProposal>,
    /// Whether there is an active controller.
    pub up: bool,
    pub(super) controller_epoch: u64,
    /// The heartbeat streams, by id.
    pub streams: BTreeMap<u64, HeartbeatStream>,
    /// The volatile state of the controller.
    pub(super) volatile: VolatileState,
    pub(super) clock: Clock,
    /// The time until which the controller is paused. The group keeps committing proposals meanwhile.
    pub paused_until: SimTime,
    /// The id of the planner's last proposal, while its outcome is unknown.
    pub(super) planner_proposal: Option<u64>,
    /// The time until which each election that follows a surrender is delayed.
    pub(super) delayed_elections: BTreeMap<PartitionKey, SimTime>,
    /// The Raft index at which each object last changed.
    pub(super) changes: ChangeHistory,
    /// The number of tables that were created.
    pub(super) tables_created: u32,
    /// For each node, the last message that contained partition views, with the generation of the process that it was
    /// sent to.
    pub last_messages: BTreeMap<usize, (u64, ControllerMessage)>,
    /// The nodes that have lost data and have not registered since.
    pub nodes_with_data_loss: BTreeSet<usize>,
    /// The synced log positions that the tablets have reported.
    pub positions: SyncedPositions,
    /// The epochs that an operator started with an unclean election (R16).
    pub operator_epochs: BTreeSet<(PartitionKey, Epoch)>,
    /// The replicas, as partition and node, whose eligibility a leader has revoked during the current step (R47).
    pub revocations: Vec<(PartitionKey, usize)>,
}

/// The interval between passes of the planner, in milliseconds.
pub(super) const PLANNER_INTERVAL_MS: u64 = 50;
/// The interval between the operator's checks, in milliseconds.
pub(super) const OPERATOR_INTERVAL_MS: u64 = 700;

impl Nameserver {
    /// Creates a group with empty metadata.
    pub fn new(logic: MetaLogic, context: &mut Context) -> Self {
        let clock = Clock::random(&mut context.random);
        Self {
            state: State::default(),
            logic,
            pending: BTreeMap::new(),
            up: true,
            controller_epoch: 0,
            streams: BTreeMap::new(),
            volatile: VolatileState::new(timing(context), clock.at(0)),
            clock,
            paused_until: 0,
            planner_proposal: None,
            delayed_elections: BTreeMap::new(),
            changes: ChangeHistory::default(),
            tables_created: 0,
            last_messages: BTreeMap::new(),
            nodes_with_data_loss: BTreeSet::new(),
            positions: SyncedPositions::default(),
            operator_epochs: BTreeSet::new(),
            revocations: Vec::new(),
        }
    }

    /// Returns the current time on the controller's clock.
    pub(super) fn local_time(&self, context: &Context) -> Millis {
        self.clock.at(context.now)
    }

    /// Handles an event. Messages from tablets are dropped while there is no active controller.
    pub fn handle_event(&mut self, event: MetaEvent, context: &mut Context) {
        match event {
            MetaEvent::Commit(proposal_id) => self.commit(proposal_id, context),
            MetaEvent::TakeOver => {
                self.propose(
                    vec![Command::TakeOver { node: NodeId(1) }],
                    ProposalOrigin::TakeOver,
                    0,
                    context,
                );
            }
            MetaEvent::PlannerPass => {
                context
                    .schedule_after(PLANNER_INTERVAL_MS * MS, Event::Meta(MetaEvent::PlannerPass));
                if self.up {
                    self.run_planner_pass(context);
                }
            }
            MetaEvent::OperatorCheck => {
                context.schedule_after(
                    OPERATOR_INTERVAL_MS * MS,
                    Event::Meta(MetaEvent::OperatorCheck),
                );
                if self.up {
                    self.repair_stuck_partitions(context);
                }
            }
            MetaEvent::OrderSplit => self.order_split(context),
            MetaEvent::ProposalTimeout(proposal_id) => {
                if self.planner_proposal == Some(proposal_id) {
                    self.planner_proposal = None;
                    self.volatile.allow_leases();
                }
            }
            _ if !self.up => {}
            MetaEvent::Heartbeat(stream_id) => self.handle_heartbeat(stream_id, context),
            MetaEvent::LeaseReadDone(stream_id, sent) => {
                self.finish_lease_read(stream_id, sent, context)
            }
            MetaEvent::Register(sender, register) => {
                self.propose(
                    vec![Command::Register(register)],
                    ProposalOrigin::Register(sender),
                    0,
                    context,
                );
            }
            MetaEvent::Propose(sender, change, extra_delay, deliver_reply) => {
                let origin = ProposalOrigin::Change(sender, change.clone(), deliver_reply);
                let silent = self.volatile.silent_members(&self.state, &change);
                let change = ChangeInSync { silent, ..change };
                self.propose(vec![Command::ChangeInSync(change)], origin, extra_delay, context);
            }
            MetaEvent::StreamEnded(stream_id, port_closed) => {
                self.handle_stream_end(stream_id, port_closed, context)
            }
            MetaEvent::Probed(tablet, incarnation, started_at, gone) => {
                if gone {
                    self.volatile.detector.on_probe_refused(tablet, incarnation, started_at);
                }
            }
        }
    }
}

/// Returns the failure detector's timing for this execution's profile.
pub(super) fn timing(context: &Context) -> Timing {
    Timing {
        silence: ms(context.timeouts.lease_ms / 4),
        replace_after: ms(context.profile.replace_after_ms),
        ..Timing::new(context.timeouts.lease_ms, context.timeouts.heartbeat_interval_ms)
    }
}
