//! Delays failover by one lease when more than half of the tablets, and at least three, fall silent (R19). The likely
//! cause is the network, and a failover would pile all leaders onto the few tablets that happen to remain.
//!
//! **Invariants**
//! * Only failures inferred from silence are delayed. A refused connection or a new incarnation proves that the old
//!   incarnation has exited.
//! * Losing two of three tablets is not delayed (H15).
//! * Any tablet without a recent heartbeat counts towards the threshold, because tablets that fail together do not time
//!   out simultaneously. Nor do they return simultaneously, so the delay keeps applying to the last ones.
//!
//! This module is pure: the time is an input.

use std::collections::BTreeMap;
use std::time::Duration;

use stela_common::clock::Millis;
use stela_meta_state::observed::TabletLiveness;
use stela_meta_state::state::State;
use stela_types::ids::TabletId;

/// The minimum number of silent tablets that counts as a mass failure.
const MIN_SILENT_TABLETS: usize = 3;

/// Returns whether `missing` of `total` tablets are so many that the network may be at fault.
pub(super) fn is_mass_failure(missing: usize, total: usize) -> bool {
    missing >= MIN_SILENT_TABLETS && missing * 2 > total
}

/// Decides whether silent tablets may be declared offline yet.
#[derive(Debug, Default)]
pub struct MassFailure {
    /// The time at which the first tablet of the current mass failure timed out.
    since: Option<Millis>,
}

impl MassFailure {
    /// Clears the `silent` flags during the delay, and the `suspected` flags of a mass failure. `seen` comes from the
    /// failure detector.
    pub fn mask_silence(
        &mut self,
        state: &State,
        seen: &mut BTreeMap<TabletId, TabletLiveness>,
        lease: Duration,
        now: Millis,
    ) {
        let healthy = || seen.iter().filter(|(id, _)| state.is_healthy(**id));
        let missing = || healthy().filter(|(_, liveness)| !liveness.alive && !liveness.refused);
        let is_widespread = is_mass_failure(missing().count(), healthy().count());

        if !missing().any(|(_, liveness)| liveness.silent) {
            self.since = None;
        } else if is_widespread && self.since.is_none() {
            self.since = Some(now);
            tracing::warn!(
                tablets = missing().count(),
                "many tablets are silent; delaying failover"
            );
        }

        // The shorter timeout for tablets that their peers find silent (R18b) must not bypass the delay.
        let masks_suspicions = is_widespread || self.since.is_some();
        let is_delayed = self.since.is_some_and(|since| now.since(since) <= lease);
        for liveness in seen.values_mut() {
            liveness.suspected &= !masks_suspicions;
            liveness.silent &= !is_delayed;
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
    fn r19_pause_restarts_delay() {
        let mut scene = Fixture::of(5);
        let lost = [1, 2, 3];
        scene.silent(&lost, 0);
        // After a pause of this nameserver, the tablets are still missing, but have not timed out.
        scene.seen(1000, |_| TabletLiveness::default(), &lost);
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
