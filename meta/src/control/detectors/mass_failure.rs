//! Delays failover when more than half of the tablets, and at least three, fall silent, because this nameserver may be
//! the one that is partitioned (R19).
//!
//! **Invariants**
//! * Only failures inferred from silence are delayed. A refused connection or a new incarnation proves that the old
//!   incarnation has exited.
//! * The delay is at most one lease. It ends early once another nameserver also fails to reach all of these tablets and
//!   a quorum has confirmed this nameserver's leadership. Losing two of three tablets must still cause a failover
//!   (H15).
//! * Any tablet without a recent heartbeat counts towards the threshold, because tablets that fail together do not time
//!   out simultaneously. Nor do they return simultaneously, so the delay keeps applying to the last ones.
//!
//! This module is pure: the time is an input.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use stela_common::clock::Millis;
use stela_meta_state::observed::TabletLiveness;
use stela_meta_state::state::State;
use stela_types::ids::TabletId;

/// The minimum number of silent tablets that counts as a mass failure.
const MIN_SILENT_TABLETS: usize = 3;
/// The interval between cross-checks with another nameserver.
const CROSS_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Returns whether `missing` of `total` tablets are so many that this nameserver may be at fault.
pub(super) fn is_mass_failure(missing: usize, total: usize) -> bool {
    missing >= MIN_SILENT_TABLETS && missing * 2 > total
}

/// Decides whether silent tablets may be declared offline yet.
#[derive(Debug, Default)]
pub struct MassFailure {
    suspicion: Option<Suspicion>,
}

/// A suspected mass failure: many tablets are silent, and the cause is not known yet.
#[derive(Debug)]
struct Suspicion {
    since: Millis,
    /// The tablets that are recorded as healthy, but are neither known to be alive nor known to have exited.
    missing: BTreeSet<TabletId>,
    last_cross_check: Option<Millis>,
    /// Whether failover may proceed, because a cross-check has agreed or one lease has passed.
    confirmed: bool,
}

impl MassFailure {
    /// Clears the `silent` flags while a mass failure is suspected but unconfirmed, and the `suspected` flags of a mass
    /// failure. `seen` comes from the failure detector.
    pub fn mask_silence(
        &mut self,
        state: &State,
        seen: &mut BTreeMap<TabletId, TabletLiveness>,
        lease: Duration,
        now: Millis,
    ) {
        let healthy = |id: &TabletId| state.tablets.get(id).is_some_and(|tablet| tablet.healthy);
        let missing: BTreeSet<TabletId> = seen
            .iter()
            .filter(|(id, liveness)| healthy(id) && !liveness.alive && !liveness.refused)
            .map(|(id, _)| *id)
            .collect();
        let total = state.tablets.values().filter(|tablet| tablet.healthy).count();
        let any_timed_out =
            missing.iter().any(|id| seen.get(id).is_some_and(|liveness| liveness.silent));
        let is_widespread = is_mass_failure(missing.len(), total);

        // The shorter timeout for tablets that their peers find silent (R18b) must not bypass the delay.
        if is_widespread || self.suspicion.is_some() {
            for liveness in seen.values_mut() {
                liveness.suspected = false;
            }
        }

        // A suspicion needs both signs to start but only one to last, so it also covers the last tablets to return.
        let suspected = if self.suspicion.is_some() {
            is_widespread || any_timed_out
        } else {
            is_widespread && any_timed_out
        };
        if !suspected {
            self.suspicion = None;
            return;
        }

        // Failover waits for a confirmation, but no longer than one lease.
        let suspicion = self.suspicion.get_or_insert_with(|| Suspicion {
            since: now,
            missing: BTreeSet::new(),
            last_cross_check: None,
            confirmed: false,
        });
        suspicion.missing = missing;
        suspicion.confirmed |= now.since(suspicion.since) > lease;
        if !suspicion.confirmed {
            for liveness in seen.values_mut() {
                liveness.silent = false;
            }
        }
    }

    /// Discards the suspicion after this nameserver was paused, because the grace period of all tablets restarts.
    pub fn reset(&mut self) {
        self.suspicion = None;
    }

    /// Returns the tablets to cross-check with another nameserver, if a check is due.
    pub fn next_cross_check(&mut self, now: Millis) -> Option<BTreeSet<TabletId>> {
        let suspicion = self.suspicion.as_mut().filter(|suspicion| !suspicion.confirmed)?;
        if suspicion
            .last_cross_check
            .is_some_and(|checked_at| now.since(checked_at) < CROSS_CHECK_INTERVAL)
        {
            return None;
        }
        suspicion.last_cross_check = Some(now);
        Some(suspicion.missing.clone())
    }

    /// Records that another nameserver cannot reach any of these tablets either, and that a quorum has confirmed this
    /// nameserver's leadership.
    pub fn confirm_unreachable(&mut self, unreachable: &BTreeSet<TabletId>) {
        if let Some(suspicion) = &mut self.suspicion {
            suspicion.confirmed |= suspicion.missing.is_subset(unreachable);
        }
    }
}

#[cfg(test)]
mod tests {
    use stela_types::ids::Incarnation;

    use super::*;
    use crate::control::volatile_state::tests::tablet;

    const LEASE: u64 = 2000;

    struct Fixture {
        state: State,
        mass_failure: MassFailure,
    }

    impl Fixture {
        fn of(tablets: u32) -> Self {
            let all = (1..=tablets).map(|n| (TabletId(n), tablet(n)));
            let state = State { tablets: all.collect(), ..State::default() };
            Self { state, mass_failure: MassFailure::default() }
        }

        /// Returns the tablets that count as silent at time `at`, if those in `lost` are down and the others alive.
        fn silent(&mut self, lost: &[u32], at: u64) -> Vec<u32> {
            self.seen(
                at,
                |n| TabletLiveness { silent: lost.contains(&n), ..TabletLiveness::default() },
                lost,
            )
        }

        fn seen(&mut self, at: u64, of: impl Fn(u32) -> TabletLiveness, lost: &[u32]) -> Vec<u32> {
            let seen = |n: u32| {
                let incarnation = Incarnation(n.into());
                TabletLiveness { incarnation, alive: !lost.contains(&n), ..of(n) }
            };
            let mut all: BTreeMap<TabletId, TabletLiveness> =
                self.state.tablets.keys().map(|id| (*id, seen(id.0))).collect();
            self.mass_failure.mask_silence(
                &self.state,
                &mut all,
                Duration::from_millis(LEASE),
                Millis(at),
            );
            all.iter().filter(|(_, s)| s.silent).map(|(id, _)| id.0).collect()
        }
    }

    /// With only the "more than half" condition, three replicas would not survive the failures that they promise to
    /// survive (H15).
    #[test]
    fn h15_small_failures_are_not_delayed() {
        assert_eq!(Fixture::of(3).silent(&[1, 2], 0), [1, 2]);
        assert_eq!(Fixture::of(1).silent(&[1], 0), [1]);
        assert_eq!(Fixture::of(2).silent(&[1, 2], 0), [1, 2]);
        assert_eq!(Fixture::of(6).silent(&[1, 2, 3], 0), [1, 2, 3], "half is not more than half");
    }

    #[test]
    fn r19_mass_failure_is_delayed_by_at_most_one_lease() {
        let mut scene = Fixture::of(5);
        let lost = [1, 2, 3];
        assert!(scene.silent(&lost, 100).is_empty());
        assert!(scene.silent(&lost, 100 + LEASE).is_empty());
        assert_eq!(scene.silent(&lost, 101 + LEASE), lost);
    }

    #[test]
    fn r19_delay_continues_while_tablets_return() {
        let mut scene = Fixture::of(5);
        assert!(scene.silent(&[1, 2, 3], 0).is_empty());
        assert!(scene.silent(&[1, 2], 10).is_empty(), "too few for a mass failure that begins");
        assert_eq!(scene.silent(&[1], 1 + LEASE), [1]);
        assert!(scene.silent(&[], 2 + LEASE).is_empty());
        assert_eq!(scene.silent(&[1, 2], 3 + LEASE), [1, 2], "all were back before");
        assert!(scene.silent(&[1, 2, 3], 4 + LEASE).is_empty(), "another mass failure");
    }

    #[test]
    fn r19_staggered_failures_are_counted_together() {
        let mut scene = Fixture::of(5);
        let first = |n| TabletLiveness { silent: n == 1, ..TabletLiveness::default() };
        assert!(scene.seen(0, first, &[1, 2, 3]).is_empty());
    }

    #[test]
    fn r19_offline_and_refusing_tablets_are_not_counted() {
        let mut scene = Fixture::of(7);
        for n in [5, 6, 7] {
            scene.state.tablets.get_mut(&TabletId(n)).unwrap().healthy = false;
        }
        let unreachable = |n| TabletLiveness {
            silent: [1, 2].contains(&n) || n > 4,
            ..TabletLiveness::default()
        };
        assert_eq!(scene.seen(0, unreachable, &[1, 2, 5, 6, 7]), [1, 2, 5, 6, 7]);
        let dead = |n| TabletLiveness {
            silent: n == 1,
            refused: n == 2 || n == 3,
            ..TabletLiveness::default()
        };
        assert_eq!(Fixture::of(4).seen(0, dead, &[1, 2, 3]), [1]);
    }

    #[test]
    fn r19_cross_check_ends_delay() {
        let mut scene = Fixture::of(5);
        let lost = [1, 2, 3];
        assert_eq!(scene.mass_failure.next_cross_check(Millis(0)), None, "nothing is in doubt");

        scene.silent(&lost, 0);
        let asked = scene.mass_failure.next_cross_check(Millis(10)).expect("a question");
        assert_eq!(asked, lost.map(TabletId).into());
        assert_eq!(scene.mass_failure.next_cross_check(Millis(509)), None);
        assert!(scene.mass_failure.next_cross_check(Millis(510)).is_some());

        assert!(scene.silent(&[1, 2, 3, 4], 600).is_empty());
        scene.mass_failure.confirm_unreachable(&asked);
        assert!(scene.silent(&[1, 2, 3, 4], 700).is_empty(), "nobody was asked about the fourth");

        let asked = scene.mass_failure.next_cross_check(Millis(1100)).expect("a question");
        scene.mass_failure.confirm_unreachable(&asked);
        assert_eq!(scene.silent(&[1, 2, 3, 4], 1100), [1, 2, 3, 4]);
        assert_eq!(scene.mass_failure.next_cross_check(Millis(9999)), None);
    }

    #[test]
    fn r19_pause_restarts_delay() {
        let mut scene = Fixture::of(5);
        let lost = [1, 2, 3];
        scene.silent(&lost, 0);
        scene.mass_failure.reset();
        assert!(scene.silent(&lost, 1900).is_empty());
        assert!(scene.silent(&lost, 1900 + LEASE).is_empty());
        assert_eq!(scene.silent(&lost, 1901 + LEASE), lost);
    }

    #[test]
    fn r19_also_delays_tablets_that_their_peers_find_silent() {
        let suspected_among_five = |lost: u32| {
            let mut scene = Fixture::of(5);
            let liveness = |n| TabletLiveness {
                alive: n > lost,
                suspected: n <= lost,
                ..TabletLiveness::default()
            };
            let mut seen = (1..=5).map(|n| (TabletId(n), liveness(n))).collect();
            let lease = Duration::from_millis(LEASE);
            scene.mass_failure.mask_silence(&scene.state, &mut seen, lease, Millis(0));
            seen.values().filter(|seen| seen.suspected).count()
        };
        assert_eq!((suspected_among_five(2), suspected_among_five(3)), (2, 0));
    }
}
