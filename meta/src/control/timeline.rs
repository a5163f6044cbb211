//! Supplies the [timeline](stela_meta_state::timeline) with the facts that the state machine cannot derive: the causes
//! of the controller's commands, and the reachability of the nameservers.
//!
//! Invariant: nothing is proposed while nothing changes, below the timeline's format level, or without a quorum.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use stela_common::clock::{Millis, wall_ms};
use stela_meta_state::command::{Command, RequestId};
use stela_meta_state::event::TIMELINE_LEVEL;
use stela_meta_state::observed::Phase;
use stela_meta_state::roster::{NameserverStatus, Roster};
use stela_meta_state::state::State;
use stela_meta_state::timeline::{EventFilter, observed_cause};
use stela_types::ids::{Incarnation, NodeId, TabletId};

use super::Control;
use super::volatile_state::VolatileState;
use crate::group::Group;
use crate::raft::membership::voters::MemberStatus;

/// The interval at which the nameservers are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A nameserver is offline after this many polls without a response. Unlike a timeout, a count ignores local pauses.
const OFFLINE_AFTER_POLLS: u32 = 6;
/// A shorter time without a quorum is an ordinary election.
const MIN_QUORUM_LOSS_DURATION: Duration = Duration::from_secs(5);

impl Control {
    /// Returns the commands with their observed causes attached.
    pub(crate) fn explain(&self, commands: &[Command]) -> Vec<Command> {
        self.read_state(|volatile, state| {
            let explain = |command: &Command| {
                let cause = match command {
                    Command::Offline { tablet, incarnation, .. } => {
                        Some(offline_cause(volatile, state, *tablet, *incarnation))
                    }
                    _ => observed_cause(state, volatile.observed(), command),
                };
                command.clone().explained(cause, state.level)
            };
            commands.iter().map(explain).collect()
        })
    }
}

fn offline_cause(
    volatile: &VolatileState,
    state: &State,
    tablet: TabletId,
    incarnation: Incarnation,
) -> String {
    let observed = volatile.observed();
    if observed.phase(state, tablet) == Some(Phase::Stopping) {
        "it was shut down".into()
    } else if observed.tablets.get(&tablet).is_some_and(|liveness| liveness.refused) {
        "its process has exited, or its port refuses connections".into()
    } else {
        silence_cause(volatile, tablet, incarnation)
    }
}

/// States why a tablet counts as silent.
pub(super) fn silence_cause(
    volatile: &VolatileState,
    tablet: TabletId,
    incarnation: Incarnation,
) -> String {
    if let Some(reason) = volatile.reachability.failure_reason(tablet, incarnation) {
        reason
    } else if volatile.detector.is_stuck(tablet, Millis::now()) {
        "it sends heartbeats, but does not confirm what it was sent: check its log".into()
    } else if volatile.suspicions.is_suspected((tablet, incarnation)) {
        "it sends no heartbeats, and its peers receive nothing from it".into()
    } else {
        "it sends no heartbeats".into()
    }
}

/// States why this nameserver takes over. `previous` is the last leader that this process has known.
pub(super) fn takeover_cause(group: &Group, previous: Option<&str>) -> String {
    match (group.take_transfer_reason(), previous) {
        (Some(reason), _) => reason,
        (None, None) => "it started and found no leader".into(),
        (None, Some(previous)) if previous == group.endpoint() => {
            "its own leadership was interrupted".into()
        }
        (None, Some(previous)) => format!("the previous leader {previous} stopped responding"),
    }
}

/// Records the nameservers that join, leave, fail and return, while this one is the active controller.
pub(super) async fn watch_nameservers(control: Arc<Control>) {
    let group = &control.group;
    let mut silence = SilenceCounter::default();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if !has_timeline(group) {
            continue;
        }

        let recorded = group.store().read(State::roster);
        let roster = silence.poll(&group.member_statuses(), &recorded);
        if roster != recorded
            && group.confirm().await.is_ok()
            && let Err(error) = group.propose_batch(vec![Command::NoteNameservers { roster }]).await
        {
            tracing::debug!(%error, "the status of the nameservers is not recorded yet");
        }
    }
}

/// Records each period in which this nameserver had no quorum, once it has ended. Every nameserver runs this task.
pub(super) async fn watch_quorum(group: Group) {
    await_first_quorum(&group).await;

    let mut lost_at: Option<Instant> = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if !group.has_majority() {
            lost_at = lost_at.or_else(|| Some(Instant::now()));
            continue;
        }

        let duration = lost_at.take().map(|lost_at| lost_at.elapsed()).unwrap_or_default();
        if duration >= MIN_QUORUM_LOSS_DURATION {
            note_quorum_loss(&group, duration, None).await;
        }
    }
}

/// Waits until the cluster has a timeline and a quorum, and records an outage that began before this process.
///
/// The leader that ends an outage has either seen it begin, or has had no quorum since it started. This function covers
/// the second case.
async fn await_first_quorum(group: &Group) {
    let started_at = Instant::now();
    let started_at_ms = wall_ms();

    // A restarted nameserver remembers its last leader, so only a confirmed read proves a quorum.
    while !(has_timeline(group) && group.has_majority() && group.linearizable().await.is_ok()) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    let is_leader = group.leadership().borrow().here;
    let before_start = EventFilter { until: Some(started_at_ms), ..Default::default() };
    let has_history = group.store().read(|state| state.events(&before_start).next().is_some());
    if is_leader && has_history {
        let cause = "the nameservers were down or had no leader when it started; the duration of the outage is unknown";
        note_quorum_loss(group, started_at.elapsed(), Some(cause.to_owned())).await;
    }
}

async fn note_quorum_loss(group: &Group, duration: Duration, cause: Option<String>) {
    let command = Command::NoteQuorumLoss {
        endpoint: group.endpoint().to_owned(),
        duration_ms: duration.as_millis() as u64,
    };

    // With a request ID, the command is retried across the elections that often follow an outage.
    let request = RequestId { client: rand::random(), seq: 1 };
    if let Err(error) = group.propose(command.explained(cause, TIMELINE_LEVEL), Some(request)).await
    {
        tracing::warn!(%error, ?duration, "cannot record a loss of quorum in the timeline");
    }
}

fn has_timeline(group: &Group) -> bool {
    group.store().read(|state| state.level >= TIMELINE_LEVEL)
}

/// The number of consecutive polls in which each member has not responded.
#[derive(Default)]
struct SilenceCounter(BTreeMap<u64, u32>);

impl SilenceCounter {
    /// Returns the current roster. A member that has only just fallen silent keeps its recorded status.
    fn poll(&mut self, members: &[MemberStatus], recorded: &Roster) -> Roster {
        let previous = std::mem::take(&mut self.0);
        let mut roster = Roster::new();
        for member in members {
            let silent_polls = previous.get(&member.id).map_or(1, |polls| polls.saturating_add(1));
            if !member.responsive {
                self.0.insert(member.id, silent_polls);
            }

            let id = NodeId(member.id);
            let was_online = recorded.get(&id).is_none_or(|status| status.is_online);
            let is_online = member.responsive || (was_online && silent_polls < OFFLINE_AFTER_POLLS);
            roster.insert(
                id,
                NameserverStatus {
                    endpoint: member.endpoint.clone(),
                    is_voter: member.voter,
                    is_online,
                },
            );
        }
        roster
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(responsive: bool) -> [MemberStatus; 1] {
        [MemberStatus {
            id: 1,
            endpoint: "a:1".into(),
            voter: true,
            leader: false,
            responsive,
            lag: None,
        }]
    }

    #[test]
    fn only_lasting_silence_changes_the_roster() {
        let mut silence = SilenceCounter::default();
        let online = silence.poll(&member(true), &Roster::new());
        for _ in 0..2 {
            assert_eq!(silence.poll(&member(true), &online), online);
            for _ in 1..OFFLINE_AFTER_POLLS {
                assert_eq!(silence.poll(&member(false), &online), online);
            }
        }
        let offline = silence.poll(&member(false), &online);
        assert!(!offline[&NodeId(1)].is_online);

        let mut next_leader = SilenceCounter::default();
        assert_eq!(next_leader.poll(&member(false), &offline), offline);
        assert_eq!(next_leader.poll(&member(true), &offline), online);
    }
}
