//! The planner passes of the active controller. The production planner produces the commands, and the simulation
//! proposes them, sometimes with a delay.

use std::collections::BTreeSet;

use stela_meta_state::command::Command;
use stela_types::ids::TabletId;

use super::clock::MS;
use super::context::{Context, Event};
use super::nameserver::{MetaEvent, Nameserver, ProposalOrigin};

impl Nameserver {
    pub(super) fn run_planner_pass(&mut self, context: &mut Context) {
        let now = self.local_time(context);
        self.volatile.tick(now);
        self.volatile.watch_dropped(&self.state, now.0, now);

        for (tablet, incarnation) in self.volatile.detector.suspects() {
            let delay = context.latency();
            context.schedule_after(
                delay,
                Event::Meta(MetaEvent::Probed(tablet, incarnation, now, true)),
            );
        }

        // The planner has at most one proposal in flight.
        if self.planner_proposal.is_some() {
            return;
        }

        let mut commands = (self.logic.plan)(&mut self.volatile, &self.state, now);
        self.send_drain_requests(context);
        if !commands.is_empty() {
            // A nameserver confirms its leadership at this point, and proposes only what it then plans again.
            commands = (self.logic.plan)(&mut self.volatile, &self.state, now);
        }
        commands.retain(|command| !self.should_delay_election(command, context));

        let positions = self.positions.take_overdue(context.now);
        if commands.is_empty() {
            return self.positions.record(positions);
        }

        self.volatile.deny_leases(&self.state, &commands);
        let proposal_id = self.propose(commands, ProposalOrigin::Planner, 0, context);
        if let Some(pending) = self.pending.get_mut(&proposal_id) {
            pending.positions = positions;
        }
        self.planner_proposal = Some(proposal_id);
        context.schedule_after(1000 * MS, Event::Meta(MetaEvent::ProposalTimeout(proposal_id)));
    }

    /// Sends drain requests to the leaders that must surrender for a planned switch (R12).
    fn send_drain_requests(&mut self, context: &mut Context) {
        let leaders: BTreeSet<TabletId> =
            self.volatile.drains().map(|drain| drain.leader).collect();
        let open = self
            .streams
            .iter()
            .filter(|(_, stream)| stream.open && leaders.contains(&stream.tablet_id()));
        let stream_ids: Vec<u64> = open.map(|(id, _)| *id).collect();
        for stream_id in stream_ids {
            self.send_update(stream_id, None, context);
        }
    }

    /// Returns whether to hold back an election that follows a surrender. The delay is an injected fault that
    /// production code does not have.
    fn should_delay_election(&mut self, command: &Command, context: &mut Context) -> bool {
        let key = match command {
            Command::Elect(elect) if elect.surrendered.is_some() => elect.key,
            Command::SplitPartition(split) => split.key,
            _ => return false,
        };

        let slow = context.random.chance(context.profile.slow_switch_per_mille) && !context.healed;
        let until = context.now + if slow { 1500 * MS } else { 0 };
        let until = *self.delayed_elections.entry(key).or_insert(until);
        if context.now >= until {
            self.delayed_elections.remove(&key);
        }
        context.now < until
    }
}
