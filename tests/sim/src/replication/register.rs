//! The linearizable register that stands in for the Raft group. It commits proposals and delivers their outcomes.

use std::collections::BTreeMap;

use stela_meta::control::volatile_state::VolatileState;
use stela_meta_state::check;
use stela_meta_state::command::{Batch, Command, Proposal};
use stela_meta_state::object::Changed;
use stela_meta_state::op::{OpKind, OpStatus};
use stela_meta_state::reply::{Reply, Verdict};
use stela_meta_state::state::{Partition, State};
use stela_types::code::Code;
use stela_types::ids::{PartitionKey, TableId, TabletId};
use stela_types::schema::Ack;

use super::clock::MS;
use super::context::{Context, Event, NAMESERVER, TabletAction, trace};
use super::nameserver::{MetaEvent, Nameserver, PendingProposal, ProposalOrigin, timing};
use super::point::Point;
use super::tablet::node_of;

impl Nameserver {
    /// Applies commands to the metadata state immediately, and checks the invariants of the state.
    pub fn apply_commands(&mut self, context: &mut Context, commands: &[Command]) -> Vec<Reply> {
        let now = 1_000_000 + context.now / MS;
        let batch = batch(commands, now);
        let tables_before: Vec<TableId> = self.state.tables.keys().copied().collect();
        let before = self.logic.check_invariants.then(|| self.state.clone());

        let index = self.state.applied + 1;
        let mut changed = Changed::new();
        let replies = (self.logic.apply)(&mut self.state, index, &batch, &mut changed);
        self.changes.record(index, &changed);

        if let Some(before) = before {
            let outcome =
                check::state(&self.state).and_then(|()| check::step(&before, &self.state));
            if let Err(violation) = outcome {
                context.oracle.report_violation(format_args!("metadata: {violation}"));
            }
            if let Some(key) = find_unrequested_election(&before, &self.state, commands) {
                context.oracle.report_violation(format_args!(
                    "{key}: the epoch changed although auto_failover is off"
                ));
            }
        }

        // The oracle must learn which tables no longer have the full guarantees.
        for tid in tables_before.into_iter().filter(|tid| !self.state.tables.contains_key(tid)) {
            context.oracle.forget_table(tid);
        }
        context.live_partitions = self.state.partitions.keys().copied().collect();
        for key in &context.live_partitions {
            if self.state.tables.get(&key.tid).is_some_and(|table| table.options.ack == Ack::Leader)
            {
                context.oracle.mark_weak_durability(*key);
            }
        }

        replies
    }

    /// Proposes commands, which commit after `extra_delay` microseconds plus a random delay. Returns the id of the
    /// proposal.
    pub(super) fn propose(
        &mut self,
        commands: Vec<Command>,
        origin: ProposalOrigin,
        extra_delay: u64,
        context: &mut Context,
    ) -> u64 {
        let proposal_id = context.next_id();
        let slow = context.random.chance(20) && !context.healed;
        let delay = context.random.between(MS / 2, if slow { 400 * MS } else { 6 * MS });
        let positions = BTreeMap::new();
        self.pending.insert(proposal_id, PendingProposal { commands, origin, positions });
        context.schedule_after(extra_delay + delay, Event::Meta(MetaEvent::Commit(proposal_id)));
        proposal_id
    }

    /// Applies a pending proposal, replies to its origin, and pushes the resulting changes to the tablets.
    pub(super) fn commit(&mut self, proposal_id: u64, context: &mut Context) {
        let Some(pending) = self.pending.remove(&proposal_id) else { return };
        if !context.profile.allow_total_loss && self.loses_last_intact_member(&pending.commands) {
            trace!(context, "meta: a proposal is lost: {:?}", pending.commands);
            // In this profile, at least one member of every in-sync set must keep its data, so a proposal that would
            // leave none is dropped. Other profiles cover total loss.
            return;
        }

        let replies = self.apply_commands(context, &pending.commands);
        self.positions.record(pending.positions);
        self.volatile.prune(&self.state);
        for (command, reply) in pending.commands.iter().zip(&replies) {
            self.observe_command(command, reply, context);
        }

        match pending.origin {
            ProposalOrigin::Planner => {
                if self.planner_proposal == Some(proposal_id) {
                    self.planner_proposal = None;
                    self.volatile.allow_leases();
                }
            }
            ProposalOrigin::Register(sender) => {
                self.reply_to_registration(sender, &replies, context)
            }
            ProposalOrigin::Change(sender, change, deliver_reply) => {
                let applied = match replies.first().map(Reply::verdict) {
                    Some(Verdict::Applied(_)) => true,
                    Some(Verdict::Rejected) => false,
                    _ => return self.push_updates(context),
                };

                if applied {
                    context.reached(Point::Applied, sender.0);
                }
                if deliver_reply {
                    let action = TabletAction::ProposalResult(
                        change.key,
                        change.expected,
                        change.in_sync,
                        applied,
                    );
                    self.reply_to_tablet(sender, action, context);
                }
            }
            ProposalOrigin::TakeOver => {
                if let [Reply::Controller(epoch)] = &replies[..] {
                    self.become_controller(*epoch, context);
                }
            }
            ProposalOrigin::Operator => {}
        }

        self.push_updates(context);
    }

    /// Sends the outcome of a registration if it is final. Without a reply, the process retries.
    fn reply_to_registration(
        &self,
        sender: (usize, u64),
        replies: &[Reply],
        context: &mut Context,
    ) {
        // As in a real tablet, a superseded incarnation is rejected permanently and its process exits.
        let is_permanent = |code| [Code::InvalidParameter, Code::StaleEpoch].contains(&code);

        let action = match replies {
            [Reply::Registered(id)] if node_of(*id) == sender.0 => TabletAction::Registered,
            [reply] if reply.refusal().is_some_and(|refusal| is_permanent(refusal.code)) => {
                TabletAction::RegistrationRejected
            }
            _ => return,
        };
        self.reply_to_tablet(sender, action, context);
    }

    /// Activates a new controller, which starts with empty volatile state.
    fn become_controller(&mut self, epoch: u64, context: &mut Context) {
        self.controller_epoch = epoch;
        self.up = true;
        self.volatile = VolatileState::new(timing(context), self.local_time(context));
        if context.random.chance(300) {
            // A newly started nameserver has no change history, so it sends the tablets everything.
            self.changes.forget(self.state.applied);
        }

        // The new controller has no streams. Tablets that have a stream to another nameserver must reconnect.
        let stream_ids: Vec<u64> = self.streams.keys().copied().collect();
        for stream_id in stream_ids {
            self.close_stream(stream_id, context);
        }
        trace!(context, "meta: a nameserver becomes controller with epoch {epoch}");
    }

    /// Returns whether the commands would leave a partition without a trusted member whose disk is intact.
    fn loses_last_intact_member(&self, commands: &[Command]) -> bool {
        if self.nodes_with_data_loss.is_empty()
            && !commands.iter().any(|command| self.registers_other_disk(command))
        {
            return false;
        }

        let has_intact_member = |partition: &Partition| {
            let mut trusted = partition.in_sync.iter().filter(|member| !member.untrusted);
            trusted.any(|member| !self.nodes_with_data_loss.contains(&node_of(member.tablet)))
        };

        // A trial on a copy of the state shows what the commands would do.
        let mut after = self.state.clone();
        let batch = batch(commands, self.state.applied);
        (self.logic.apply)(&mut after, self.state.applied + 1, &batch, &mut Changed::new());
        let lost = |(key, before): (&PartitionKey, &Partition)| {
            has_intact_member(before)
                && after.partitions.get(key).is_some_and(|partition| !has_intact_member(partition))
        };
        commands.iter().any(|command| self.leaves_no_intact_member(command))
            || self.state.partitions.iter().any(lost)
    }

    /// Returns whether the command registers a tablet with a different disk than the known one. Such a registration can
    /// arrive late, when a clone of the directory was started and the original tablet has returned since.
    fn registers_other_disk(&self, command: &Command) -> bool {
        let Command::Register(register) = command else { return false };
        let registered = self.state.registered(&register.endpoint, &register.dir_uuid);
        registered.is_some_and(|(_, tablet)| !register.starts.contains(&tablet.incarnation))
    }

    /// Returns whether the command elects a leader that has lost data, or proposes an in-sync set without an intact,
    /// trusted member.
    fn leaves_no_intact_member(&self, command: &Command) -> bool {
        let has_lost_data = |tablet: TabletId| self.nodes_with_data_loss.contains(&node_of(tablet));
        match command {
            Command::Elect(elect) => has_lost_data(elect.leader),
            Command::ChangeInSync(change) => {
                let partition = self.state.partitions.get(&change.key);
                let untrusted = |tablet| {
                    partition
                        .and_then(|partition| partition.member(tablet))
                        .is_some_and(|member| member.untrusted)
                };
                change
                    .in_sync
                    .iter()
                    .all(|member| has_lost_data(member.tablet) || untrusted(member.tablet))
            }
            _ => false,
        }
    }

    /// Traces an applied command, and updates the coverage and the failure detector.
    pub(super) fn observe_command(
        &mut self,
        command: &Command,
        reply: &Reply,
        context: &mut Context,
    ) {
        trace!(context, "meta: {} {command:?}: {reply:?}", self.state.applied);
        match (command, reply) {
            (Command::Elect(elect), Reply::Version(_)) => {
                context.reached(Point::Elected, node_of(elect.leader));
                let history =
                    self.state.partitions.get(&elect.key).map(|partition| &partition.history[..]);
                let moved = matches!(history, Some([.., a, b]) if a.leader != b.leader);
                if elect.unclean.is_some() && !elect.auto {
                    let epoch = history
                        .and_then(|history| history.last())
                        .map(|leadership| leadership.epoch);
                    self.operator_epochs.extend(epoch.map(|epoch| (elect.key, epoch)));
                }

                context.coverage.leader_changes += u64::from(moved);
                let is_from_outside = self
                    .state
                    .partitions
                    .get(&elect.key)
                    .is_some_and(|partition| partition.eligibility.awaits_fencing);
                context.coverage.eligible_elections += u64::from(is_from_outside);
            }
            (Command::SplitPartition(split), _) => self.observe_split(split, context),
            (Command::ChangeInSync(change), Reply::Version(_)) => {
                let revoked =
                    change.eligibility.revoked.iter().map(|tablet| (change.key, node_of(*tablet)));
                self.revocations.extend(revoked);
            }
            (Command::Register(register), Reply::Registered(id)) => {
                let node = node_of(*id);
                context.reached(Point::RegisterApplied, node);
                if let Some(incarnation) = register.starts.last() {
                    self.volatile.detector.registered(*id, *incarnation, self.local_time(context));
                }
            }
            _ => {}
        }
    }

    /// Sends a reply to a tablet process, unless there is no active controller or the route is blocked.
    pub(super) fn reply_to_tablet(
        &self,
        (node, generation): (usize, u64),
        action: TabletAction,
        context: &mut Context,
    ) {
        if self.up && !context.is_blocked(NAMESERVER, node) {
            let delay = context.latency();
            context.schedule_after(delay, Event::Tablet(node, generation, action));
        }
    }
}

fn batch(commands: &[Command], now: u64) -> Batch {
    let proposal = |command: &Command| Proposal { request: None, now, command: command.clone() };
    Batch { commands: commands.iter().map(proposal).collect() }
}

/// Returns a partition whose epoch changed without an operator's command while `auto_failover` was off, which R21
/// forbids.
fn find_unrequested_election(
    before: &State,
    after: &State,
    commands: &[Command],
) -> Option<PartitionKey> {
    let enables_failover =
        |command: &Command| matches!(command, Command::SetConfig { value, .. } if value == "true");
    if before.allows_automatic_changes() || commands.iter().any(enables_failover) {
        return None;
    }

    let epoch = |state: &State, key| state.partitions.get(key).map(|partition| partition.epoch);
    let moved = after.partitions.keys().filter(|key| {
        epoch(before, key).is_some_and(|old_epoch| Some(old_epoch) != epoch(after, key))
    });

    moved.copied().find(|key| !is_requested_election(before, *key, commands))
}

/// Returns whether an operator is responsible for the election that `commands` have caused in a partition.
fn is_requested_election(before: &State, key: PartitionKey, commands: &[Command]) -> bool {
    let is_switching =
        before.partitions.get(&key).is_some_and(|partition| partition.switch.is_some());
    let ops = || before.ops.values().filter(|op| op.key == key);

    // An operator may cancel a switch while its election is being proposed.
    let is_canceled = ops().any(|op| op.kind.is_switch() && op.status == OpStatus::Canceled);

    // An operator may recover a replica or request another leader while the partition has none. Both require an
    // election.
    let is_recovering =
        ops().any(|op| (op.kind == OpKind::ReAddReplica || op.kind.is_switch()) && !op.auto);
    let is_requested = is_switching || is_canceled || is_recovering;

    commands.iter().any(|command| match command {
        Command::Order(_) => true,
        Command::SplitPartition(split) => split.key == key,
        Command::Elect(elect) if elect.key == key && !elect.auto => {
            is_requested || elect.surrendered.is_some() || elect.unclean.is_some()
        }
        _ => false,
    })
}
