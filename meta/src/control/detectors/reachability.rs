//! Detects tablets that send heartbeats but accept no connections, for example because of an incorrect `--endpoint` or
//! `--listen`, a firewall, or a missing port forward. Such tablets count as offline, because clients and other tablets
//! cannot use them.
//!
//! **Invariants**
//! * A tablet counts as offline only if probes have failed for some time, this nameserver can reach some other tablet,
//!   and no other nameserver can reach it either. Otherwise this nameserver's own network may be at fault.
//! * Each incarnation of a tablet is evaluated separately.
//!
//! Apart from the probe loop, this module is pure: the time is an input.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream;
use stela_common::clock::Millis;
use stela_meta_state::observed::TabletLiveness;
use stela_meta_state::state::State;
use stela_types::ids::{Incarnation, TabletId};

use super::PROBE_ROUND_INTERVAL;
use crate::control::Control;
use crate::control::volatile_state::VolatileState;
use crate::probe::{self, ProbeResult};

/// The interval at which a reachable tablet is probed again.
const REPROBE_INTERVAL: Duration = Duration::from_secs(10);
/// A port that refuses connections for this long is assumed not to belong to the tablet.
const REFUSED_TIMEOUT: Duration = Duration::from_secs(1);
/// A port that does not respond for this long is unreachable. Even a busy tablet responds sooner.
const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_secs(15);
/// The maximum number of probes per round. Probing hundreds of tablets concurrently would delay heartbeats on a
/// nameserver that has just become controller.
const MAX_PROBES_PER_ROUND: usize = 8;

/// The probe results for each tablet's port.
#[derive(Debug, Default)]
pub struct Reachability(BTreeMap<TabletId, PortStatus>);

#[derive(Debug)]
struct PortStatus {
    incarnation: Incarnation,
    /// The time when the last probe finished.
    last_probed: Millis,
    /// The current series of failed probes.
    failing: Option<ProbeFailures>,
    /// Whether another nameserver has confirmed that the port is unreachable.
    confirmed: bool,
    /// The last problem with TLS since the last conclusive probe, with its remedy.
    tls_problem: Option<String>,
}

/// Consecutive probes that have failed in the same way.
#[derive(Clone, Copy, Debug)]
struct ProbeFailures {
    since: Millis,
    /// Whether the port refuses connections, as opposed to not responding.
    refuses: bool,
}

impl PortStatus {
    /// Returns whether probes have been failing for long enough to suspect the port.
    fn is_suspect(&self, now: Millis) -> bool {
        let Some(failures) = self.failing else { return false };
        let timeout = if failures.refuses { REFUSED_TIMEOUT } else { UNRESPONSIVE_TIMEOUT };
        now.since(failures.since) >= timeout
    }
}

impl Reachability {
    /// If the incarnation is due for a probe, returns the time of its last probe. Callers probe the oldest first.
    #[must_use]
    pub fn probe_priority(
        &self,
        tablet: TabletId,
        incarnation: Incarnation,
        now: Millis,
    ) -> Option<Millis> {
        match self.0.get(&tablet).filter(|port| port.incarnation == incarnation) {
            None => Some(Millis(0)),
            Some(port) => {
                let is_due =
                    port.failing.is_some() || now.since(port.last_probed) >= REPROBE_INTERVAL;
                is_due.then_some(port.last_probed)
            }
        }
    }

    /// Records the result of a probe.
    pub fn record_probe(
        &mut self,
        tablet: TabletId,
        incarnation: Incarnation,
        result: ProbeResult,
        now: Millis,
    ) {
        let new_status = || PortStatus {
            incarnation,
            last_probed: now,
            failing: None,
            confirmed: false,
            tls_problem: None,
        };
        let port = self.0.entry(tablet).or_insert_with(new_status);
        if port.incarnation != incarnation {
            *port = new_status();
        }

        port.last_probed = now;
        if result != ProbeResult::Inconclusive {
            port.tls_problem = None;
        }
        if result == ProbeResult::Alive {
            port.failing = None;
            port.confirmed = false;
            return;
        }

        // Each kind of failure has its own timeout, so the time restarts when the kind changes.
        let refuses = result == ProbeResult::Gone;
        if port.failing.is_none_or(|failures| failures.refuses != refuses) {
            port.failing = Some(ProbeFailures { since: now, refuses });
        }
    }

    /// Records that the tablet's last probe has failed because of TLS.
    fn record_tls_problem(&mut self, tablet: TabletId, problem: String) {
        if let Some(port) = self.0.get_mut(&tablet) {
            port.tls_problem = Some(problem);
        }
    }

    /// Discards the results of all tablets that are not in `tablets`.
    pub fn retain(&mut self, tablets: &BTreeSet<TabletId>) {
        self.0.retain(|tablet, _| tablets.contains(tablet));
    }

    /// Returns the tablets to cross-check with another nameserver. The set is empty if this nameserver cannot reach any
    /// tablet.
    #[must_use]
    pub fn tablets_to_cross_check(&self, now: Millis) -> BTreeSet<TabletId> {
        if self.0.values().all(|port| port.failing.is_some()) {
            return BTreeSet::new();
        }
        let suspects = self.0.iter().filter(|(_, port)| !port.confirmed && port.is_suspect(now));
        suspects.map(|(tablet, _)| *tablet).collect()
    }

    /// Records that no other nameserver can reach the tablet either.
    pub fn confirm(&mut self, tablet: TabletId) {
        if let Some(port) = self.0.get_mut(&tablet) {
            port.confirmed = port.failing.is_some();
        }
    }

    /// Marks the unreachable tablets as silent.
    pub fn mark_unreachable(&self, seen: &mut BTreeMap<TabletId, TabletLiveness>) {
        for (tablet, liveness) in seen {
            let Some(port) = self.0.get(tablet) else { continue };
            if port.confirmed && port.incarnation == liveness.incarnation {
                liveness.alive = false;
                liveness.silent = true;
            }
        }
    }

    /// Returns the reason why this nameserver cannot connect to the incarnation, or `None` if no failure is
    /// established.
    #[must_use]
    pub fn failure_reason(&self, tablet: TabletId, incarnation: Incarnation) -> Option<String> {
        let port = self.0.get(&tablet).filter(|port| port.incarnation == incarnation)?;
        if !port.confirmed && !port.is_suspect(port.last_probed) {
            return None;
        }
        if let Some(problem) = &port.tls_problem {
            return Some(problem.clone());
        }

        let symptom = match port.failing {
            Some(failures) if failures.refuses => {
                "the port refuses connections, or another server answers there"
            }
            _ => "the port does not answer",
        };
        Some(format!("{symptom}: check its --endpoint and --listen, and the firewall"))
    }
}

/// Probes the port of every live tablet while this nameserver is the active controller.
pub(in crate::control) async fn probe_loop(control: &Arc<Control>) {
    loop {
        tokio::time::sleep(PROBE_ROUND_INTERVAL).await;
        let targets = control.update_volatile(select_targets);
        probe_targets(control, targets).await;
        cross_check_suspects(control).await;
    }
}

/// A tablet incarnation that is due for a probe.
struct ProbeTarget {
    last_probed: Millis,
    tablet: TabletId,
    endpoint: String,
    incarnation: Incarnation,
}

/// Selects the live tablets that have waited longest for a probe, and forgets the tablets that are not alive.
fn select_targets(volatile: &mut VolatileState, state: &State) -> Vec<ProbeTarget> {
    let now = Millis::now();
    let alive = state.tablets.keys().copied().filter(|id| volatile.is_alive(state, *id, now));
    let alive: BTreeSet<TabletId> = alive.collect();
    volatile.reachability.retain(&alive);

    let mut targets = Vec::new();
    for (&id, tablet) in state.tablets.iter().filter(|(id, _)| alive.contains(id)) {
        let incarnation = tablet.incarnation;
        if let Some(last_probed) = volatile.reachability.probe_priority(id, incarnation, now) {
            let endpoint = tablet.endpoint.clone();
            targets.push(ProbeTarget { last_probed, tablet: id, endpoint, incarnation });
        }
    }

    targets.sort_unstable_by_key(|target| (target.last_probed, target.tablet));
    targets.truncate(MAX_PROBES_PER_ROUND);
    targets
}

/// Probes the targets concurrently, and records each result as it arrives.
async fn probe_targets(control: &Control, targets: Vec<ProbeTarget>) {
    let handshakes = targets.into_iter().map(|target| async move {
        let diagnosis = probe::diagnose(&target.endpoint, target.incarnation).await;
        (target.tablet, target.incarnation, diagnosis)
    });

    let mut handshakes = stream::iter(handshakes).buffer_unordered(MAX_PROBES_PER_ROUND);
    while let Some((tablet, incarnation, (result, tls_problem))) = handshakes.next().await {
        let mut volatile = control.volatile.lock();
        volatile.reachability.record_probe(tablet, incarnation, result, Millis::now());
        if let Some(problem) = tls_problem {
            volatile.reachability.record_tls_problem(tablet, problem);
        }
    }
}

/// Confirms the failure of each suspect that another nameserver cannot reach either. A sole nameserver decides alone.
async fn cross_check_suspects(control: &Control) {
    let suspects = control.volatile.lock().reachability.tablets_to_cross_check(Millis::now());
    for tablet in suspects {
        let is_alone = control.group.members().len() == 1;
        if is_alone || control.group.reached_by_another(&[tablet].into()).await == Some(false) {
            control.volatile.lock().reachability.confirm(tablet);
            let endpoint = control.endpoint_of(tablet);
            tracing::warn!(%tablet, endpoint, "tablet sends heartbeats but accepts no connections");
            control.planner_wakeup.send_replace(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: TabletId = TabletId(1);
    const B: TabletId = TabletId(2);
    const RUN: Incarnation = Incarnation(5);

    fn seen(reachability: &Reachability, tablet: TabletId) -> TabletLiveness {
        let alive = TabletLiveness { incarnation: RUN, alive: true, ..TabletLiveness::default() };
        let mut all = [(tablet, alive)].into();
        reachability.mark_unreachable(&mut all);
        all[&tablet]
    }

    #[test]
    fn refusing_port_counts_as_silent_until_reached() {
        let mut reachability = Reachability::default();
        reachability.record_probe(A, RUN, ProbeResult::Alive, Millis(0));
        reachability.record_probe(B, RUN, ProbeResult::Gone, Millis(0));
        reachability.record_probe(B, RUN, ProbeResult::Gone, Millis(900));
        assert!(reachability.tablets_to_cross_check(Millis(900)).is_empty());

        reachability.record_probe(B, RUN, ProbeResult::Gone, Millis(1_000));
        assert_eq!(reachability.tablets_to_cross_check(Millis(1_000)), [B].into());
        assert!(seen(&reachability, B).alive, "another nameserver may reach it");
        assert!(reachability.failure_reason(A, RUN).is_none());

        reachability.confirm(B);
        assert!(
            seen(&reachability, B).silent
                && !seen(&reachability, B).alive
                && seen(&reachability, A).alive
        );
        assert!(reachability.failure_reason(B, RUN).unwrap().contains("--listen"));
        assert_eq!(reachability.failure_reason(B, Incarnation(6)), None);

        reachability.record_probe(B, RUN, ProbeResult::Alive, Millis(2_000));
        assert!(seen(&reachability, B).alive && reachability.failure_reason(B, RUN).is_none());
    }

    #[test]
    fn unresponsive_port_gets_longer_and_isolated_nameserver_decides_nothing() {
        let mut it = Reachability::default();
        it.record_probe(A, RUN, ProbeResult::Alive, Millis(0));
        it.record_probe(B, RUN, ProbeResult::Inconclusive, Millis(0));
        assert!(
            it.tablets_to_cross_check(
                Millis(0).plus(UNRESPONSIVE_TIMEOUT - Duration::from_millis(1))
            )
            .is_empty()
        );
        assert_eq!(it.tablets_to_cross_check(Millis(0).plus(UNRESPONSIVE_TIMEOUT)), [B].into());
        it.record_probe(A, RUN, ProbeResult::Inconclusive, Millis(0).plus(UNRESPONSIVE_TIMEOUT));
        it.record_probe(B, RUN, ProbeResult::Inconclusive, Millis(0).plus(UNRESPONSIVE_TIMEOUT));
        assert!(it.tablets_to_cross_check(Millis(0).plus(UNRESPONSIVE_TIMEOUT)).is_empty());
        assert!(
            it.failure_reason(B, RUN).is_some() && seen(&it, B).alive,
            "it is shown all the same"
        );
    }

    #[test]
    fn a_tls_problem_is_the_reason_until_a_probe_is_conclusive() {
        let mut it = Reachability::default();
        it.record_probe(A, RUN, ProbeResult::Inconclusive, Millis(0));
        it.record_tls_problem(A, "expired".into());
        it.record_probe(A, RUN, ProbeResult::Inconclusive, Millis(1));
        it.confirm(A);
        assert_eq!(it.failure_reason(A, RUN).unwrap(), "expired");
        it.record_probe(A, RUN, ProbeResult::Gone, Millis(2));
        assert!(it.failure_reason(A, RUN).unwrap().contains("firewall"));
    }

    #[test]
    fn reachable_tablet_is_reprobed_after_interval() {
        let mut it = Reachability::default();
        assert_eq!(it.probe_priority(A, RUN, Millis(0)), Some(Millis(0)));
        it.record_probe(A, RUN, ProbeResult::Alive, Millis(0));
        assert_eq!(
            it.probe_priority(A, RUN, Millis(0).plus(REPROBE_INTERVAL - Duration::from_millis(1))),
            None
        );
        assert!(it.probe_priority(A, RUN, Millis(0).plus(REPROBE_INTERVAL)).is_some());
        assert!(it.probe_priority(A, Incarnation(6), Millis(1)).is_some(), "another run");
        it.retain(&[B].into());
        assert!(it.probe_priority(A, RUN, Millis(1)).is_some());
    }
}
