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
use stela_meta_state::plan::TabletLiveness;
use stela_meta_state::state::State;
use stela_types::ids::TabletId;

/// The minimum number of silent tablets that counts as a mass failure.
const MASS: usize = 3;
/// The interval between cross-checks with another nameserver.
const ASKS: Duration = Duration::from_millis(500);

/// Decides whether silent tablets may be declared offline yet.
#[derive(Debug, Default)]
pub struct MassFailure {
    doubt: Option<Doubt>,
}

/// A suspected mass failure: many tablets are silent, and the cause is not known yet.
#[derive(Debug)]
struct Doubt {
    since: Millis,
    missing: BTreeSet<TabletId>,
    asked: Option<Millis>,
    settled: bool,
}

impl MassFailure {
    /// Clears the `silent` flags while a mass failure is suspected but unconfirmed. `seen` comes from the failure
    /// detector.
    pub fn weigh(
        &mut self,
        state: &State,
        seen: &mut BTreeMap<TabletId, TabletLiveness>,
        lease: Duration,
        now: Millis,
    ) {
        let healthy = |id: &TabletId| state.tablets.get(id).is_some_and(|t| t.healthy);
        let missing: BTreeSet<TabletId> = seen
            .iter()
            .filter(|(id, seen)| healthy(id) && !seen.alive && !seen.refused)
            .map(|(id, _)| *id)
            .collect();
        let all = state.tablets.values().filter(|t| t.healthy).count();
        let any_timed_out = missing.iter().any(|id| seen.get(id).is_some_and(|s| s.silent));
        let mass = missing.len() >= MASS && missing.len() * 2 > all;
        let suspected =
            if self.doubt.is_some() { mass || any_timed_out } else { mass && any_timed_out };
        if !suspected {
            self.doubt = None;
            return;
        }
        let doubt = self.doubt.get_or_insert_with(|| Doubt {
            since: now,
            missing: BTreeSet::new(),
            asked: None,
            settled: false,
        });
        doubt.missing = missing;
        doubt.settled |= now.since(doubt.since) > lease;
        if !doubt.settled {
            seen.values_mut().for_each(|s| s.silent = false);
        }
    }

    /// Discards the suspicion after this nameserver was paused, because the grace period of all tablets restarts.
    pub fn begin_again(&mut self) {
        self.doubt = None;
    }

    /// Returns the tablets to cross-check with another nameserver, if a check is due.
    pub fn question(&mut self, now: Millis) -> Option<BTreeSet<TabletId>> {
        let doubt = self.doubt.as_mut().filter(|d| !d.settled)?;
        if doubt.asked.is_some_and(|at| now.since(at) < ASKS) {
            return None;
        }
        doubt.asked = Some(now);
        Some(doubt.missing.clone())
    }

    /// Records that another nameserver cannot reach any of these tablets either, and that a quorum has confirmed this
    /// nameserver's leadership.
    pub fn unreachable(&mut self, asked: &BTreeSet<TabletId>) {
        if let Some(doubt) = &mut self.doubt {
            doubt.settled |= doubt.missing.is_subset(asked);
        }
    }
}

#[cfg(test)]
mod tests {
    use stela_types::ids::Incarnation;

    use super::*;
    use crate::control::volatile_state::tests::tablet;

    const LEASE: u64 = 2000;

    struct Scene {
        state: State,
        mass_failure: MassFailure,
    }

    impl Scene {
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
            self.mass_failure.weigh(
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
    fn h15_two_of_three_and_one_of_one_are_judged_at_once() {
        assert_eq!(Scene::of(3).silent(&[1, 2], 0), [1, 2]);
        assert_eq!(Scene::of(1).silent(&[1], 0), [1]);
        assert_eq!(Scene::of(2).silent(&[1, 2], 0), [1, 2]);
        assert_eq!(Scene::of(6).silent(&[1, 2, 3], 0), [1, 2, 3], "half is not more than half");
    }

    #[test]
    fn r19_a_mass_of_silent_tablets_waits_for_one_lease_and_no_longer() {
        let mut scene = Scene::of(5);
        let lost = [1, 2, 3];
        assert!(scene.silent(&lost, 100).is_empty());
        assert!(scene.silent(&lost, 100 + LEASE).is_empty());
        assert_eq!(scene.silent(&lost, 101 + LEASE), lost);
    }

    #[test]
    fn r19_those_who_return_one_after_the_other_get_the_same_time() {
        let mut scene = Scene::of(5);
        assert!(scene.silent(&[1, 2, 3], 0).is_empty());
        assert!(scene.silent(&[1, 2], 10).is_empty(), "too few for a mass failure that begins");
        assert_eq!(scene.silent(&[1], 1 + LEASE), [1]);
        assert!(scene.silent(&[], 2 + LEASE).is_empty());
        assert_eq!(scene.silent(&[1, 2], 3 + LEASE), [1, 2], "all were back before");
        assert!(scene.silent(&[1, 2, 3], 4 + LEASE).is_empty(), "another mass failure");
    }

    #[test]
    fn r19_those_who_fall_silent_one_after_the_other_are_counted_together() {
        let mut scene = Scene::of(5);
        let first = |n| TabletLiveness { silent: n == 1, ..TabletLiveness::default() };
        assert!(scene.seen(0, first, &[1, 2, 3]).is_empty());
    }

    #[test]
    fn r19_who_is_offline_already_or_refuses_is_not_counted() {
        let mut scene = Scene::of(7);
        for n in [5, 6, 7] {
            scene.state.tablets.get_mut(&TabletId(n)).unwrap().healthy = false;
        }
        let away = |n| TabletLiveness {
            silent: [1, 2].contains(&n) || n > 4,
            ..TabletLiveness::default()
        };
        assert_eq!(scene.seen(0, away, &[1, 2, 5, 6, 7]), [1, 2, 5, 6, 7]);
        let dead = |n| TabletLiveness {
            silent: n == 1,
            refused: n == 2 || n == 3,
            ..TabletLiveness::default()
        };
        assert_eq!(Scene::of(4).seen(0, dead, &[1, 2, 3]), [1]);
    }

    #[test]
    fn r19_it_goes_on_at_once_when_another_nameserver_reaches_none_of_them() {
        let mut scene = Scene::of(5);
        let lost = [1, 2, 3];
        assert_eq!(scene.mass_failure.question(Millis(0)), None, "nothing is in doubt");
        scene.silent(&lost, 0);
        let asked = scene.mass_failure.question(Millis(10)).expect("a question");
        assert_eq!(asked, lost.map(TabletId).into());
        assert_eq!(scene.mass_failure.question(Millis(509)), None);
        assert!(scene.mass_failure.question(Millis(510)).is_some());
        assert!(scene.silent(&[1, 2, 3, 4], 600).is_empty());
        scene.mass_failure.unreachable(&asked);
        assert!(scene.silent(&[1, 2, 3, 4], 700).is_empty(), "nobody was asked about the fourth");
        let asked = scene.mass_failure.question(Millis(1100)).expect("a question");
        scene.mass_failure.unreachable(&asked);
        assert_eq!(scene.silent(&[1, 2, 3, 4], 1100), [1, 2, 3, 4]);
        assert_eq!(scene.mass_failure.question(Millis(9999)), None);
    }

    #[test]
    fn r19_after_a_gap_the_doubt_begins_again() {
        let mut scene = Scene::of(5);
        let lost = [1, 2, 3];
        scene.silent(&lost, 0);
        scene.mass_failure.begin_again();
        assert!(scene.silent(&lost, 1900).is_empty());
        assert!(scene.silent(&lost, 1900 + LEASE).is_empty());
        assert_eq!(scene.silent(&lost, 1901 + LEASE), lost);
    }
}
