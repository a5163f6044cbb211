//! Hands the leadership of the nameservers to one that reaches more tablets (R19b). A leader that is cut off from
//! tablets would otherwise keep its role, because it still reaches the other nameservers, and declare them offline.
//!
//! **Invariants**
//! * The successor reaches strictly more tablets in two consecutive rounds, so the role cannot go back and forth
//!   between nameservers that are equally well connected.
//! * A nameserver that keeps handing over waits longer each time, because a tablet that answers probes may have another
//!   reason for sending no heartbeats.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use stela_common::clock::Millis;
use stela_types::backoff::Backoff;
use stela_types::ids::TabletId;

use super::PROBE_ROUND_INTERVAL;
use crate::control::Control;
use crate::host::{Mistake, makes};

/// The pause after a round in which no other nameserver reached the silent tablets either.
const IDLE_ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum time between the first two handovers of one nameserver. It doubles with each further one.
const INITIAL_BACKOFF: Duration = Duration::from_secs(5);
/// The longest backoff. The backoff starts over after twice this time without a handover.
const MAX_BACKOFF: Duration = Duration::from_secs(300);

/// The time of this process's last handover, and how often its backoff has doubled.
#[derive(Debug, Default)]
pub(in crate::control) struct HandoverBackoff(Option<(Millis, u32)>);

impl HandoverBackoff {
    /// Records a handover, unless the last one was too recent. Returns whether the handover may happen.
    fn try_start(&mut self, now: Millis) -> bool {
        let backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
        let doublings = match self.0 {
            Some((last, doublings)) if now.since(last) < backoff.delay_after(doublings) => {
                return false;
            }
            Some((last, doublings)) if now.since(last) < 2 * MAX_BACKOFF => doublings + 1,
            _ => 0,
        };
        self.0 = Some((now, doublings));
        true
    }
}

/// Looks for a better connected nameserver while this one is the active controller and some tablet is silent.
pub(in crate::control) async fn run(control: Arc<Control>) {
    let mut was_outdone = false;
    loop {
        tokio::time::sleep(PROBE_ROUND_INTERVAL).await;
        let (heard, silent) =
            control.read_state(|volatile, state| volatile.heard_and_silent(state, Millis::now()));
        if silent.is_empty() || makes(Mistake::NoHandover) {
            was_outdone = false;
            continue;
        }

        let successors = better_connected_peers(&control, &heard, &silent).await;
        if successors.is_empty() {
            was_outdone = false;
            tokio::time::sleep(IDLE_ROUND_INTERVAL).await;
            continue;
        }

        // A handover needs a better connected peer in two consecutive rounds, and an expired backoff.
        if !was_outdone {
            was_outdone = true;
            continue;
        }
        if !control.handovers.lock().try_start(Millis::now()) {
            continue;
        }

        tracing::warn!(
            ?successors,
            silent = silent.len(),
            "another nameserver reaches more tablets: handing over to it"
        );
        // The transfer must outlive this task, which ends with the controller role.
        let group = control.group.clone();
        let transfer = tokio::spawn(async move {
            let successors: Vec<&str> = successors.iter().map(String::as_str).collect();
            group.hand_over_because(&successors, "it reached fewer tablets").await
        });
        if let Ok(Err(refusal)) = transfer.await {
            tracing::warn!(%refusal, "the handover has failed");
        }
    }
}

/// Returns the addresses of all nameservers that reach more tablets than this one. Some may be unable to lead.
async fn better_connected_peers(
    control: &Control,
    heard: &BTreeSet<TabletId>,
    silent: &BTreeSet<TabletId>,
) -> Vec<String> {
    let group = &control.group;
    let probes = group.probe_tablets(silent).collect::<BTreeMap<TabletId, bool>>();
    let (mut responders, peers) = tokio::join!(probes, group.reached_by_each_peer(silent));

    // If most tablets are silent although they are registered, this nameserver's probes of them do not count. A firewall
    // that blocks only the connections that tablets open is then likelier than a fault in all of them.
    responders.retain(|_, is_registered| !*is_registered || silent.len() <= heard.len());
    let reached_here: BTreeSet<TabletId> = responders.into_keys().collect();
    if peers.iter().all(|(_, reached)| reached.is_subset(&reached_here)) {
        return Vec::new();
    }

    // A peer may miss tablets that this nameserver hears, so the comparison must cover those too.
    let also_reached = group.reached_by_each_peer(heard).await;
    let totals = peers.into_iter().filter_map(|(endpoint, reached)| {
        let (_, others) = also_reached.iter().find(|(peer, _)| *peer == endpoint)?;
        Some((reached.len() + others.len(), endpoint))
    });

    // A tablet that has just started or resumed answers probes a moment before its first heartbeat arrives.
    let (heard_now, _) =
        control.read_state(|volatile, state| volatile.heard_and_silent(state, Millis::now()));
    let own_total = heard.union(&reached_here).chain(&heard_now).collect::<BTreeSet<_>>().len();
    totals.filter(|(total, _)| *total > own_total).map(|(_, endpoint)| endpoint).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_handovers_become_rare_until_they_have_stopped_for_a_while() {
        let mut backoff = HandoverBackoff::default();
        let handovers: Vec<u64> =
            (0..1000).filter(|second| backoff.try_start(Millis(second * 1000))).collect();
        assert_eq!(handovers, [0, 5, 15, 35, 75, 155, 315, 615, 915]);

        assert!(backoff.try_start(Millis(2_000_000)));
        assert!(backoff.try_start(Millis(2_005_000)));
    }
}
