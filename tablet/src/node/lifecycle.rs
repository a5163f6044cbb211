//! Keeps a rolling restart from interrupting writes. A tablet is ready only once its replicas have rejoined their
//! in-sync sets, and it hands over its leaders before it stops. The nameserver counts the partitions that are still
//! pending.
//!
//! **Invariants**
//! * A tablet that has been ready stays ready until it stops, so a later failover does not fail its probe. Only an
//!   invalid certificate does.
//! * Stopping never waits long, and does not wait at all without a nameserver that supports the handover.

use std::time::{Duration, Instant};

use stela_common::credential_problems::CredentialProblems;
use stela_proto::heartbeat as pb;
use tokio::sync::watch;
use tokio::time::timeout;

/// A tablet that no leader connects to reports that it is ready after this time. An orchestrator may publish a server's
/// name only once it is ready, and the tablet would wait forever. This is three times a typical DNS cache lifetime.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(90);
/// How long a stopping tablet waits for its handover. Docker allows a container 10 s to stop.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a stopping tablet waits for a nameserver's first response, also after its stream has closed.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason why a registered tablet is not ready.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum NotReady {
    #[error("this tablet is waiting for the nameservers to report the state of its replicas")]
    Unknown,
    #[error(
        "{0} of this tablet's replicas are not in sync yet, and no leader has connected: check that its --endpoint is reachable"
    )]
    Unreachable(u32),
    #[error("{0} of this tablet's replicas are not in sync yet")]
    CatchingUp(u32),
    #[error("{0} of this tablet's replicas are not in sync, and {1}")]
    KeptOut(u32, String),
    #[error("this tablet is stopping")]
    Stopping,
}

/// The progress of a tablet's start and stop.
#[derive(Default)]
pub(crate) struct Lifecycle {
    state: watch::Sender<State>,
    pub(crate) credential_problems: CredentialProblems,
}

#[derive(Clone, Default)]
struct State {
    has_joined: bool,
    is_stopping: bool,
    /// Whether a leader has connected to this incarnation.
    was_reached: bool,
    /// The time when the tablet first received its list of replicas.
    joining_since: Option<Instant>,
    /// The last counts on the open heartbeat stream, or `None` if the last nameserver did not support them.
    pending: Option<pb::Lifecycle>,
}

impl Lifecycle {
    /// Records a complete message from the nameserver. Returns whether to send the next heartbeat immediately, because
    /// the tablet is waiting for its response.
    pub(crate) fn on_message(
        &self,
        pending: Option<pb::Lifecycle>,
        has_replicas: bool,
        now: Instant,
    ) -> bool {
        // A nameserver that does not support the counts leaves nothing to wait for.
        let to_join = pending.as_ref().map_or(Some(0), |pending| pending.replicas_to_join);
        let is_kept_out = pending.as_ref().is_some_and(|pending| !pending.join_obstacle.is_empty());
        self.state.send_modify(|state| {
            state.pending = pending;
            let waited = now.duration_since(*state.joining_since.get_or_insert(now));
            state.has_joined |= to_join == Some(0) || !has_replicas;
            if !(state.has_joined || state.was_reached || is_kept_out) && waited >= UNREACHABLE_TIMEOUT {
                tracing::warn!("no leader has connected to this tablet: reporting it as ready, although its replicas are not in sync");
                state.has_joined = true;
            }
        });

        let state = self.state.borrow();
        let awaits_join_count = !state.has_joined && to_join.is_none();
        state.pending.is_some() && (state.is_stopping || awaits_join_count)
    }

    /// Forgets the counts. The next nameserver reports them again, for example after its predecessor has been stopped.
    pub(crate) fn on_stream_closed(&self) {
        self.state.send_modify(|state| {
            state.pending = state.pending.take().map(|_| pb::Lifecycle::default())
        });
    }

    pub(crate) fn on_leader_connected(&self) {
        self.state.send_modify(|state| state.was_reached = true);
    }

    pub(crate) fn is_joining(&self) -> bool {
        !self.state.borrow().has_joined
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.state.borrow().is_stopping
    }

    /// Returns the problem with a certificate or a secret that keeps this tablet out of its cluster.
    pub(crate) fn credential_problem(&self) -> Option<String> {
        let was_accepted = self.state.borrow().joining_since.is_some();
        self.credential_problems.current(was_accepted)
    }

    /// Checks whether the next tablet may be restarted.
    pub(crate) fn readiness(&self) -> Result<(), NotReady> {
        let state = self.state.borrow();
        if state.is_stopping {
            return Err(NotReady::Stopping);
        }
        if state.has_joined {
            return Ok(());
        }

        let Some(pending) = &state.pending else { return Err(NotReady::Unknown) };
        match pending.replicas_to_join {
            Some(replicas) if !pending.join_obstacle.is_empty() => {
                Err(NotReady::KeptOut(replicas, pending.join_obstacle.clone()))
            }
            Some(replicas) if state.was_reached => Err(NotReady::CatchingUp(replicas)),
            Some(replicas) => Err(NotReady::Unreachable(replicas)),
            None => Err(NotReady::Unknown),
        }
    }

    /// Asks the nameserver to move this tablet's leaders, and waits until other tablets serve their partitions.
    /// `send_heartbeat` must trigger a heartbeat.
    pub(crate) async fn hand_over(&self, send_heartbeat: impl FnOnce()) {
        self.state.send_modify(|state| state.is_stopping = true);
        send_heartbeat();

        // The count is unknown until a nameserver responds, and again whenever its stream closes.
        let remaining = |state: &State| {
            state.pending.as_ref().map_or(Some(0), |pending| pending.leaders_to_hand_over)
        };
        let mut changes = self.state.subscribe();
        let finished = async {
            loop {
                let response = changes.wait_for(|state| remaining(state).is_some());
                if timeout(RESPONSE_TIMEOUT, response).await.is_err() {
                    return false;
                }

                // A count of 0 completes the handover. If the stream closes first, the next nameserver must respond.
                let ended =
                    changes.wait_for(|state| remaining(state).is_none_or(|count| count == 0)).await;
                if ended.is_ok_and(|state| remaining(&state).is_some()) {
                    return true;
                }
            }
        };

        if timeout(HANDOVER_TIMEOUT, finished).await == Ok(true) {
            return;
        }
        tracing::warn!(
            "the handover of this tablet's leaders timed out: its partitions will fail over"
        );
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    fn pending(to_join: Option<u32>, to_hand_over: Option<u32>) -> Option<pb::Lifecycle> {
        Some(pb::Lifecycle {
            replicas_to_join: to_join,
            leaders_to_hand_over: to_hand_over,
            join_obstacle: String::new(),
        })
    }

    #[test]
    fn a_tablet_is_ready_from_the_time_when_its_replicas_have_joined() {
        let tablet = Lifecycle::default();
        let now = Instant::now();
        assert!(tablet.on_message(pending(None, None), true, now), "it asks again immediately");
        assert_eq!(tablet.readiness(), Err(NotReady::Unknown));
        assert!(!tablet.on_message(pending(Some(2), None), true, now));
        assert_eq!(tablet.readiness(), Err(NotReady::Unreachable(2)));
        tablet.on_leader_connected();
        tablet.on_message(pending(Some(1), None), true, now + 100 * UNREACHABLE_TIMEOUT);
        assert_eq!(tablet.readiness(), Err(NotReady::CatchingUp(1)));
        for to_join in [Some(0), Some(1), None] {
            tablet.on_message(pending(to_join, None), true, now);
            assert_eq!(tablet.readiness(), Ok(()));
        }
    }

    #[test]
    fn a_tablet_does_not_wait_for_what_may_never_happen() {
        let now = Instant::now();
        for (case, message, has_replicas, delay) in [
            ("an older nameserver", None, true, Duration::ZERO),
            ("no replicas", pending(None, None), false, Duration::ZERO),
            ("no leader connects", pending(Some(1), None), true, UNREACHABLE_TIMEOUT),
        ] {
            let tablet = Lifecycle::default();
            tablet.on_message(message.clone(), has_replicas, now);
            tablet.on_message(message.clone(), has_replicas, now + delay);
            assert_eq!(tablet.readiness(), Ok(()), "{case}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stopping_waits_for_the_handover_but_not_for_long() {
        let tablet = Lifecycle::default();
        let now = Instant::now();
        assert!(tablet.hand_over(|| {}).now_or_never().is_some(), "there is no nameserver");
        assert_eq!(tablet.readiness(), Err(NotReady::Stopping));
        for (remaining, wait) in
            [(None, RESPONSE_TIMEOUT), (Some(3), HANDOVER_TIMEOUT), (Some(0), Duration::ZERO)]
        {
            let started = tokio::time::Instant::now();
            tablet.on_message(pending(None, remaining), true, now);
            tablet.hand_over(|| {}).await;
            assert_eq!(started.elapsed(), wait, "{remaining:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_handover_continues_with_the_next_nameserver() {
        let tablet = Lifecycle::default();
        let now = Instant::now();
        tablet.on_message(pending(None, Some(3)), true, now);
        let mut handover = std::pin::pin!(tablet.hand_over(|| {}));
        assert!(handover.as_mut().now_or_never().is_none());
        tablet.on_stream_closed();
        assert!(handover.as_mut().now_or_never().is_none());
        tablet.on_message(pending(None, Some(0)), true, now);
        assert!(handover.now_or_never().is_some());
    }
}
