//! The planner passes of the active controller. The production planner produces the commands, and the simulation
//! proposes them, sometimes with a delay.

use std::collections::BTreeSet;

use stela_meta_state::command::Command;
use stela_types::ids::TabletId;

use super::clock::MS;
use super::context::{Context, Event};
use super::nameserver::{MetaEvent, Nameserver, Origin};

impl Nameserver {
    pub(super) fn pass(&mut self, context: &mut Context) {
        let now = self.local(context);
        self.volatile.tick(now);
        self.volatile.watch_dropped(&self.state, now.0, now);
        for (tablet, incarnation) in self.volatile.detector.suspects() {
            let delay = context.latency();
            context.after(delay, Event::Meta(MetaEvent::Probed(tablet, incarnation, now, true)));
        }
        if self.passing.is_some() {
            return;
        }
        let mut commands = (self.law.plan)(&mut self.volatile, &self.state, now);
        self.drain(context);
        commands.retain(|command| !self.is_put_off(command, context));
        let positions = self.positions.due(context.now);
        if commands.is_empty() {
            return self.positions.note(positions);
        }
        self.volatile.deny_leases(&self.state, &commands);
        let proposal_id = self.propose(commands, Origin::Pass, 0, context);
        if let Some(pending) = self.pending.get_mut(&proposal_id) {
            pending.positions = positions;
        }
        self.passing = Some(proposal_id);
        context.after(1000 * MS, Event::Meta(MetaEvent::GiveUp(proposal_id)));
    }

    /// Sends drain requests to the leaders that must surrender for a planned switch (R12).
    fn drain(&mut self, context: &mut Context) {
        let leaders: BTreeSet<TabletId> = self.volatile.drains().map(|d| d.leader).collect();
        let open = self.sessions.iter().filter(|(_, s)| s.open && leaders.contains(&s.id()));
        let sessions: Vec<u64> = open.map(|(number, _)| *number).collect();
        for stream_id in sessions {
            self.tell(stream_id, None, context);
        }
    }

    /// Returns whether to hold back an election that follows a surrender. The delay is an injected fault that
    /// production code does not have.
    fn is_put_off(&mut self, command: &Command, context: &mut Context) -> bool {
        let Command::Elect(elect) = command else { return false };
        if elect.surrendered.is_none() {
            return false;
        }
        let slow = context.random.chance(context.profile.slow_controller) && !context.healed;
        let until = context.now + if slow { 1500 * MS } else { 0 };
        let until = *self.handing.entry(elect.key).or_insert(until);
        if context.now >= until {
            self.handing.remove(&elect.key);
        }
        context.now < until
    }
}
