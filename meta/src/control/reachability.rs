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
use stela_meta_state::plan::TabletLiveness;
use stela_types::ids::{Incarnation, TabletId};

use super::Control;
use crate::probe::{self, Handshake};

/// The interval between two rounds of probes.
const ROUND: Duration = Duration::from_millis(300);
/// The interval at which a reachable tablet is probed again.
const REACHED: Duration = Duration::from_secs(10);
/// A port that refuses connections for this long is assumed not to belong to the tablet.
const REFUSES: Duration = Duration::from_secs(1);
/// A port that does not respond for this long is unreachable. Even a busy tablet responds sooner.
const SILENT: Duration = Duration::from_secs(15);
/// The maximum number of probes per round. Probing hundreds of tablets concurrently would delay heartbeats on a
/// nameserver that has just become controller.
const AT_ONCE: usize = 8;

/// The probe results for each tablet's port.
#[derive(Debug, Default)]
pub struct Reachability(BTreeMap<TabletId, Port>);

#[derive(Debug)]
struct Port {
    run: Incarnation,
    /// The time when the last probe finished.
    tried: Millis,
    /// The time since which probes have failed, and whether connections are refused.
    fails: Option<(Millis, bool)>,
    /// Whether another nameserver has confirmed that the port is unreachable.
    confirmed: bool,
}

impl Port {
    fn suspect(&self, now: Millis) -> bool {
        self.fails.is_some_and(|(since, refuses)| {
            now.since(since) >= if refuses { REFUSES } else { SILENT }
        })
    }
}

impl Reachability {
    /// If the incarnation is due for a probe, returns the time of its last probe. Callers probe the oldest first.
    #[must_use]
    pub fn due(&self, tablet: TabletId, run: Incarnation, now: Millis) -> Option<Millis> {
        match self.0.get(&tablet).filter(|port| port.run == run) {
            None => Some(Millis(0)),
            Some(port) => {
                let due = port.fails.is_some() || now.since(port.tried) >= REACHED;
                due.then_some(port.tried)
            }
        }
    }

    /// Records the result of a probe.
    pub fn tried(&mut self, tablet: TabletId, run: Incarnation, found: Handshake, now: Millis) {
        let new = || Port { run, tried: now, fails: None, confirmed: false };
        let port = self.0.entry(tablet).or_insert_with(new);
        if port.run != run {
            *port = new();
        }
        port.tried = now;
        if found == Handshake::There {
            (port.fails, port.confirmed) = (None, false);
            return;
        }
        let refuses = found == Handshake::Gone;
        let since = port.fails.filter(|(_, before)| *before == refuses).map_or(now, |(at, _)| at);
        port.fails = Some((since, refuses));
    }

    /// Discards the results of all tablets that are not in `tablets`.
    pub fn retain(&mut self, tablets: &BTreeSet<TabletId>) {
        self.0.retain(|tablet, _| tablets.contains(tablet));
    }

    /// Returns the tablets to cross-check with another nameserver. The set is empty if this nameserver cannot reach any
    /// tablet.
    #[must_use]
    pub fn question(&self, now: Millis) -> BTreeSet<TabletId> {
        if self.0.values().all(|port| port.fails.is_some()) {
            return BTreeSet::new();
        }
        let open = self.0.iter().filter(|(_, port)| !port.confirmed && port.suspect(now));
        open.map(|(tablet, _)| *tablet).collect()
    }

    /// Records that no other nameserver can reach the tablet either.
    pub fn confirm(&mut self, tablet: TabletId) {
        if let Some(port) = self.0.get_mut(&tablet) {
            port.confirmed = port.fails.is_some();
        }
    }

    /// Marks the unreachable tablets as silent.
    pub fn weigh(&self, seen: &mut BTreeMap<TabletId, TabletLiveness>) {
        for (tablet, seen) in seen {
            if self.0.get(tablet).is_some_and(|p| p.confirmed && p.run == seen.incarnation) {
                (seen.alive, seen.silent) = (false, true);
            }
        }
    }

    /// Returns the reason why this nameserver cannot connect to the incarnation, or `None` if no failure is
    /// established.
    #[must_use]
    pub fn why(&self, tablet: TabletId, run: Incarnation) -> Option<String> {
        let port = self.0.get(&tablet).filter(|port| port.run == run)?;
        if !port.confirmed && !port.suspect(port.tried) {
            return None;
        }
        let what = match port.fails {
            Some((_, true)) => "the port refuses connections, or another server answers there",
            _ => "the port does not answer",
        };
        Some(format!("{what}: look at its --endpoint and --listen, and at the firewall"))
    }
}

/// Probes the port of every live tablet while this nameserver is the active controller.
pub(super) async fn keep(control: &Arc<Control>) {
    loop {
        tokio::time::sleep(ROUND).await;
        let due = control.note(|volatile, state| {
            let now = Millis::now();
            let alive: BTreeMap<_, _> = state
                .tablets
                .iter()
                .filter(|(id, t)| volatile.detector.seen_as(**id, t.incarnation, now).alive)
                .map(|(id, t)| (*id, (t.endpoint.clone(), t.incarnation)))
                .collect();
            volatile.reachability.retain(&alive.keys().copied().collect());
            let due = alive.into_iter().filter_map(|(id, (endpoint, run))| {
                Some((volatile.reachability.due(id, run, now)?, id, endpoint, run))
            });
            let mut due: Vec<_> = due.collect();
            due.sort_unstable();
            due.truncate(AT_ONCE);
            due
        });
        let handshakes = due.into_iter().map(|(_, tablet, endpoint, run)| async move {
            (tablet, run, probe::probe(&endpoint, run).await)
        });
        let mut handshakes = stream::iter(handshakes).buffer_unordered(AT_ONCE);
        while let Some((tablet, run, found)) = handshakes.next().await {
            control.volatile.lock().reachability.tried(tablet, run, found, Millis::now());
        }
        let suspects = control.volatile.lock().reachability.question(Millis::now());
        for tablet in suspects {
            let alone = control.group.members().len() == 1;
            if alone || control.group.reached_by_another(&[tablet].into()).await == Some(false) {
                control.volatile.lock().reachability.confirm(tablet);
                let endpoint = control.endpoint_of(tablet);
                tracing::warn!(%tablet, endpoint, "tablet sends heartbeats but accepts no connections");
                control.signs.send_replace(());
            }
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
        reachability.weigh(&mut all);
        all[&tablet]
    }

    #[test]
    fn one_whose_port_refuses_for_a_second_counts_as_silent_until_it_is_reached() {
        let mut it = Reachability::default();
        it.tried(A, RUN, Handshake::There, Millis(0));
        it.tried(B, RUN, Handshake::Gone, Millis(0));
        it.tried(B, RUN, Handshake::Gone, Millis(900));
        assert!(it.question(Millis(900)).is_empty());
        it.tried(B, RUN, Handshake::Gone, Millis(1_000));
        assert_eq!(it.question(Millis(1_000)), [B].into());
        assert!(seen(&it, B).alive, "another nameserver may reach it");
        assert!(it.why(A, RUN).is_none());
        it.confirm(B);
        assert!(seen(&it, B).silent && !seen(&it, B).alive && seen(&it, A).alive);
        assert!(it.why(B, RUN).unwrap().contains("--listen"));
        assert_eq!(it.why(B, Incarnation(6)), None);
        it.tried(B, RUN, Handshake::There, Millis(2_000));
        assert!(seen(&it, B).alive && it.why(B, RUN).is_none());
    }

    #[test]
    fn a_busy_one_has_more_time_and_none_is_judged_by_a_nameserver_that_reaches_nobody() {
        let mut it = Reachability::default();
        it.tried(A, RUN, Handshake::There, Millis(0));
        it.tried(B, RUN, Handshake::Unclear, Millis(0));
        assert!(it.question(Millis(0).plus(SILENT - Duration::from_millis(1))).is_empty());
        assert_eq!(it.question(Millis(0).plus(SILENT)), [B].into());
        it.tried(A, RUN, Handshake::Unclear, Millis(0).plus(SILENT));
        it.tried(B, RUN, Handshake::Unclear, Millis(0).plus(SILENT));
        assert!(it.question(Millis(0).plus(SILENT)).is_empty());
        assert!(it.why(B, RUN).is_some() && seen(&it, B).alive, "it is shown all the same");
    }

    #[test]
    fn one_that_was_reached_is_left_alone_for_a_while() {
        let mut it = Reachability::default();
        assert_eq!(it.due(A, RUN, Millis(0)), Some(Millis(0)));
        it.tried(A, RUN, Handshake::There, Millis(0));
        assert_eq!(it.due(A, RUN, Millis(0).plus(REACHED - Duration::from_millis(1))), None);
        assert!(it.due(A, RUN, Millis(0).plus(REACHED)).is_some());
        assert!(it.due(A, Incarnation(6), Millis(1)).is_some(), "another run");
        it.retain(&[B].into());
        assert!(it.due(A, RUN, Millis(1)).is_some());
    }
}
