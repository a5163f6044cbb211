//! The register of the meta group: proposals, and their outcomes.

use std::collections::BTreeMap;

use stela_meta::control::volatile_state::VolatileState;
use stela_meta_state::check;
use stela_meta_state::command::{Batch, Command, Proposal, Reply, Verdict};
use stela_meta_state::object::Changed;
use stela_meta_state::op::{OpKind, OpStatus};
use stela_meta_state::state::{Partition, State};
use stela_types::code::Code;
use stela_types::ids::{PartitionKey, TableId, TabletId};
use stela_types::schema::Ack;

use super::clock::MS;
use super::context::{Context, Doing, Event, NAMESERVER, trace};
use super::nameserver::{MetaEvent, Nameserver, Origin, Pending, timing};
use super::point::Point;
use super::tablet::place_of;

impl Nameserver {
    /// Applies commands immediately, as at the beginning of a run.
    pub fn decide(&mut self, context: &mut Context, commands: &[Command]) -> Vec<Reply> {
        let now = 1_000_000 + context.now / MS;
        let orders = commands;
        let batch = batch(commands, now);
        let before_tables: Vec<TableId> = self.state.tables.keys().copied().collect();
        let before = self.law.checked.then(|| self.state.clone());
        let index = self.state.applied + 1;
        let mut changed = Changed::new();
        let replies = (self.law.apply)(&mut self.state, index, &batch, &mut changed);
        self.changes.note(index, &changed);
        if let Some(before) = before {
            let outcome =
                check::state(&self.state).and_then(|()| check::step(&before, &self.state));
            if let Err(broken) = outcome {
                context.oracle.broken(format_args!("metadata: {broken}"));
            }
            if let Some(key) = moved_by_itself(&before, &self.state, orders) {
                context
                    .oracle
                    .broken(format_args!("{key}: the epoch changed although auto_failover is off"));
            }
        }
        for tid in before_tables.into_iter().filter(|tid| !self.state.tables.contains_key(tid)) {
            context.oracle.dropped(tid);
        }
        context.live = self.state.partitions.keys().copied().collect();
        let weak = |key: &&PartitionKey| {
            self.state.tables.get(&key.tid).is_some_and(|t| t.options.ack == Ack::Leader)
        };
        context.live.iter().filter(weak).for_each(|key| context.oracle.weaken(*key));
        replies
    }

    /// Proposes commands. They are applied after a delay.
    pub(super) fn propose(
        &mut self,
        commands: Vec<Command>,
        origin: Origin,
        held: u64,
        context: &mut Context,
    ) -> u64 {
        let number = context.number();
        let slow = context.random.chance(20) && !context.healed;
        let delay = context.random.between(MS / 2, if slow { 400 * MS } else { 6 * MS });
        let positions = BTreeMap::new();
        self.pending.insert(number, Pending { commands, origin, positions });
        context.after(held + delay, Event::Meta(MetaEvent::Commit(number)));
        number
    }

    pub(super) fn commit(&mut self, number: u64, context: &mut Context) {
        let Some(pending) = self.pending.remove(&number) else { return };
        if !context.profile.ruin && self.loses_last(&pending.commands) {
            trace!(context, "meta: a proposal is lost: {:?}", pending.commands);
            // In this profile at least one member of an in-sync set must keep its disk. A command that would leave none
            // is lost. Other profiles cover that case.
            return;
        }
        let replies = self.decide(context, &pending.commands);
        self.positions.note(pending.positions);
        self.volatile.prune(&self.state);
        for (command, reply) in pending.commands.iter().zip(&replies) {
            self.note(command, reply, context);
        }
        match pending.origin {
            Origin::Pass => {
                if self.passing == Some(number) {
                    self.passing = None;
                    self.volatile.allow_leases();
                }
            }
            Origin::Register((at, life)) => {
                let doing = match &replies[..] {
                    [Reply::Registered(id)] if place_of(*id) == at => Some(Doing::Registered),
                    // As in the real tablet: a superseded incarnation is refused permanently, and its process ends.
                    [reply] => reply
                        .refusal()
                        .filter(|r| [Code::InvalidParameter, Code::StaleEpoch].contains(&r.code))
                        .map(|_| Doing::Outcast),
                    _ => None,
                };
                if let Some(doing) = doing {
                    self.answer((at, life), doing, context);
                }
            }
            Origin::Change(of, change, answered) => {
                let verdict = replies.first().map(Reply::verdict);
                let applied = match verdict {
                    Some(Verdict::Applied(_)) => true,
                    Some(Verdict::Rejected) => false,
                    _ => return self.push(context),
                };
                if applied {
                    context.reached(Point::Applied, of.0);
                }
                if answered {
                    let doing =
                        Doing::Verdict(change.key, change.expected, change.in_sync, applied);
                    self.answer(of, doing, context);
                }
            }
            Origin::TakeOver => {
                if let [Reply::Controller(epoch)] = &replies[..] {
                    self.controller = *epoch;
                    self.up = true;
                    self.volatile = VolatileState::new(timing(context), self.local(context));
                    if context.random.chance(300) {
                        // A new process remembers no changes, so tablets are sent everything.
                        self.changes.forget(self.state.applied);
                    }
                    // The new controller has no streams. Tablets with a stream to another nameserver connect to this
                    // one.
                    let sessions: Vec<u64> = self.sessions.keys().copied().collect();
                    sessions.into_iter().for_each(|session| self.hang_up(session, context));
                    trace!(context, "meta: a nameserver becomes controller with epoch {epoch}");
                }
            }
            Origin::Operator => {}
        }
        self.push(context);
    }

    /// Returns whether the commands would leave a partition without a member that has kept its disk.
    fn loses_last(&self, commands: &[Command]) -> bool {
        if self.spoiled.is_empty() && !commands.iter().any(|command| self.is_of_other_disk(command))
        {
            return false;
        }
        let whole = |partition: &Partition| {
            let mut trusted = partition.in_sync.iter().filter(|m| !m.untrusted);
            trusted.any(|m| !self.spoiled.contains(&place_of(m.tablet)))
        };
        let mut after = self.state.clone();
        let batch = batch(commands, self.state.applied);
        (self.law.apply)(&mut after, self.state.applied + 1, &batch, &mut Changed::new());
        let lost = |(key, before): (&PartitionKey, &Partition)| {
            whole(before) && after.partitions.get(key).is_some_and(|p| !whole(p))
        };
        commands.iter().any(|command| self.leaves_none(command))
            || self.state.partitions.iter().any(lost)
    }

    /// Returns whether a tablet registers with another disk than the known one. That can be late: a copy of its
    /// directory was started, and the tablet itself has returned since.
    fn is_of_other_disk(&self, command: &Command) -> bool {
        let Command::Register(register) = command else { return false };
        let known = self.state.registered(&register.endpoint, &register.dir_uuid);
        known.is_some_and(|(_, tablet)| !register.starts.contains(&tablet.incarnation))
    }

    /// Returns whether the command would leave no member that has kept its disk.
    fn leaves_none(&self, command: &Command) -> bool {
        let spoiled = |t: TabletId| self.spoiled.contains(&place_of(t));
        match command {
            Command::Elect(elect) => spoiled(elect.leader),
            Command::ChangeInSync(change) => {
                let partition = self.state.partitions.get(&change.key);
                let untrusted =
                    |t| partition.and_then(|p| p.member(t)).is_some_and(|m| m.untrusted);
                change.in_sync.iter().all(|m| spoiled(m.tablet) || untrusted(m.tablet))
            }
            _ => false,
        }
    }

    pub(super) fn note(&mut self, command: &Command, reply: &Reply, context: &mut Context) {
        trace!(context, "meta: {} {command:?}: {reply:?}", self.state.applied);
        match (command, reply) {
            (Command::Elect(elect), Reply::Version(_)) => {
                context.reached(Point::Elected, place_of(elect.leader));
                let history = self.state.partitions.get(&elect.key).map(|p| &p.history[..]);
                let moved = matches!(history, Some([.., a, b]) if a.leader != b.leader);
                if elect.unclean.is_some() && !elect.auto {
                    let epoch = history.and_then(|h| h.last()).map(|l| l.epoch);
                    self.ordered.extend(epoch.map(|epoch| (elect.key, epoch)));
                }
                context.coverage.switches += u64::from(moved);
            }
            (Command::Register(register), Reply::Registered(id)) => {
                let at = place_of(*id);
                context.reached(Point::RegisterApplied, at);
                if let Some(incarnation) = register.starts.last() {
                    self.volatile.detector.registered(*id, *incarnation, self.local(context));
                }
            }
            _ => {}
        }
    }

    pub(super) fn answer(&self, (at, life): (usize, u64), doing: Doing, context: &mut Context) {
        if self.up && !context.is_blocked(NAMESERVER, at) {
            let delay = context.latency();
            context.after(delay, Event::Tablet(at, life, doing));
        }
    }
}

fn batch(commands: &[Command], now: u64) -> Batch {
    let proposal = |command: &Command| Proposal { request: None, now, command: command.clone() };
    Batch { commands: commands.iter().map(proposal).collect() }
}

/// Returns a partition whose epoch changed without an order while `auto_failover` was off (R21).
fn moved_by_itself(before: &State, after: &State, orders: &[Command]) -> Option<PartitionKey> {
    let on = |c: &Command| matches!(c, Command::SetConfig { value, .. } if value == "true");
    if before.acts_by_itself() || orders.iter().any(on) {
        return None;
    }
    let epoch = |state: &State, key| state.partitions.get(key).map(|p| p.epoch);
    let moved = after
        .partitions
        .keys()
        .filter(|key| epoch(before, key).is_some_and(|known| Some(known) != epoch(after, key)));
    moved.copied().find(|key| {
        let wanted = before.partitions.get(key).is_some_and(|p| p.switch.is_some());
        // An operator may cancel a switch while its election is proposed.
        let cancelled = before.ops.values().any(|op| {
            op.key == *key && op.kind.is_switch() && op.status == OpStatus::Canceled
        });
        // An operator may bring a replica back, or want another leader, while nobody leads: that takes a leader.
        let brought_back = before
            .ops
            .values()
            .any(|op| op.key == *key && (op.kind == OpKind::ReAddReplica || op.kind.is_switch()) && !op.auto);
        let wanted = wanted || cancelled || brought_back;
        let by_order = |c: &Command| {
            matches!(c, Command::Order(_))
                || matches!(c, Command::Elect(e)
                    if e.key == *key && !e.auto && (wanted || e.surrendered.is_some() || e.unclean.is_some()))
        };
        !orders.iter().any(by_order)
    })
}
