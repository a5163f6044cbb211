//! Suspects a frozen or isolated tablet before its lease expires, by combining the evidence of this nameserver and of
//! the tablet's replication peers (R18b).
//!
//! **Invariants**
//! * A tablet is suspected only if it has sent no heartbeat for its timeout, at least one peer reports the same
//!   silence, and no peer has heard from it. Peers that are silent themselves do not count.
//! * A suspicion lasts until the tablet's next heartbeat. None starts while most tablets are overdue (R19).
//! * A tablet's timeout is at least twice its longest recent gap between heartbeats. Each false suspicion doubles the
//!   minimum for all tablets, because they usually share its cause, such as an overloaded host.
//! * Silence counts only while this nameserver runs. It is measured up to the last tick, and restarts after a late
//!   tick.
//!
//! This module is pure: the time is an input.

use std::collections::BTreeMap;
use std::time::Duration;

use stela_common::clock::{Millis, ms};
use stela_meta_state::observed::TabletLiveness;
use stela_proto::heartbeat::HeartbeatUp;
use stela_types::ids::{Incarnation, TabletId};

use super::failure_detector::Timing;
use super::mass_failure::is_mass_failure;
use crate::control::TICK_INTERVAL;

/// A gap between heartbeats affects the timeout for at least this long, and at most twice as long.
const JITTER_PERIOD: Duration = Duration::from_secs(30);
/// How long a false suspicion raises the minimum timeout.
const BACKOFF_PERIOD: Duration = Duration::from_secs(600);
/// A longer gap between ticks means that this nameserver was stalled.
const MAX_TICK_GAP: Duration = TICK_INTERVAL.saturating_mul(2);

/// The evidence from and about one tablet incarnation.
#[derive(Debug, Default)]
struct Evidence {
    last_heartbeat: Option<Millis>,
    /// When the last gap between heartbeats that reached the minimum timeout ended.
    returned_at: Option<Millis>,
    /// The longest gaps between heartbeats in the current and the previous jitter period.
    longest_gaps: [Duration; 2],
    /// The silence of each peer, as of the last heartbeat.
    peers: BTreeMap<(TabletId, Incarnation), Duration>,
    is_suspected: bool,
}

/// Decides which tablets are suspected.
#[derive(Debug)]
pub struct Suspicions {
    timing: Timing,
    tablets: BTreeMap<(TabletId, Incarnation), Evidence>,
    last_tick: Millis,
    /// The time since which this nameserver has been controller without a stall.
    running_since: Millis,
    period_started: Millis,
    /// The raised minimum timeout, and the time until which it applies.
    backoff: Option<(Duration, Millis)>,
}

impl Suspicions {
    /// Creates the state of a nameserver that becomes controller at `now`.
    #[must_use]
    pub fn new(timing: Timing, now: Millis) -> Self {
        Self {
            timing,
            tablets: BTreeMap::new(),
            last_tick: now,
            running_since: now,
            period_started: now,
            backoff: None,
        }
    }

    /// Advances the time. This is called every [`TICK_INTERVAL`].
    pub fn tick(&mut self, now: Millis) {
        let gap = now.since(self.last_tick);
        self.last_tick = now;
        if gap > MAX_TICK_GAP {
            self.running_since = now;
        }
        self.backoff.take_if(|(_, until)| now >= *until);

        if now.since(self.period_started) >= JITTER_PERIOD {
            self.period_started = now;
            for evidence in self.tablets.values_mut() {
                evidence.longest_gaps = [Duration::ZERO, evidence.longest_gaps[0]];
            }
        }
    }

    /// Records a heartbeat. Returns whether it may start or end a suspicion.
    pub fn on_heartbeat(&mut self, heartbeat: &HeartbeatUp, now: Millis) -> bool {
        if self.timing.silence.is_zero() {
            return false;
        }

        let sender = (TabletId(heartbeat.tablet), Incarnation(heartbeat.incarnation));
        let mut evidence = self.tablets.remove(&sender).unwrap_or_default();
        let previous = evidence.last_heartbeat.replace(now);

        if previous.is_some_and(|previous| now.since(previous) >= self.timing.silence) {
            evidence.returned_at = Some(now);
        }

        // A gap during which this nameserver was stalled says nothing about the tablet.
        if let Some(previous) = previous
            && previous >= self.running_since
            && now.since(self.last_tick) <= MAX_TICK_GAP
        {
            self.record_gap(&mut evidence, now.since(previous), now);
        }

        let peers = heartbeat.peers.iter().map(|peer| {
            ((TabletId(peer.tablet), Incarnation(peer.incarnation)), ms(peer.silence_ms.into()))
        });
        evidence.peers = peers.collect();

        let was_suspected = evidence.is_suspected;
        evidence.is_suspected = false;
        let reports_silent_peer =
            evidence.peers.values().any(|silence| *silence >= self.timing.silence);
        self.tablets.insert(sender, evidence);
        was_suspected || reports_silent_peer
    }

    /// Adapts the timeouts to a gap between two heartbeats, unless it was a real outage. A suspicion was false if the
    /// tablet returned so soon that the failover saved little time.
    fn record_gap(&mut self, evidence: &mut Evidence, gap: Duration, now: Millis) {
        let outage_after = if evidence.is_suspected {
            self.timeout_of(evidence) + self.timing.silence
        } else {
            self.timing.lease
        };
        if gap > outage_after {
            return;
        }
        evidence.longest_gaps[0] = evidence.longest_gaps[0].max(gap);

        // Tablets that stall together raise the minimum only once.
        if evidence.is_suspected && gap >= self.min_timeout() {
            let minimum = (2 * self.min_timeout()).min(self.timing.lease_with_margin());
            self.backoff = Some((minimum, now.plus(BACKOFF_PERIOD)));
        }
    }

    /// Returns the timeout of a tablet whose heartbeats are regular.
    #[must_use]
    pub fn min_timeout(&self) -> Duration {
        self.backoff.map_or(self.timing.silence, |(minimum, _)| minimum)
    }

    /// Returns a tablet's timeout: twice its longest recent gap between heartbeats, but at least the minimum.
    fn timeout_of(&self, evidence: &Evidence) -> Duration {
        let [current, previous] = evidence.longest_gaps;
        self.min_timeout().max(2 * current.max(previous).max(self.timing.heartbeat))
    }

    /// Returns how long a tablet has been silent while this nameserver was running.
    fn silence_of(&self, evidence: &Evidence) -> Duration {
        self.last_tick.since(evidence.last_heartbeat.unwrap_or_default().max(self.running_since))
    }

    /// Returns whether this nameserver and all responsive peers of a tablet find it silent.
    fn is_confirmed_silent(&self, tablet: (TabletId, Incarnation)) -> bool {
        let unknown = Evidence::default();
        let evidence = self.tablets.get(&tablet).unwrap_or(&unknown);
        let timeout = self.timeout_of(evidence);
        if self.silence_of(evidence) < timeout {
            return false;
        }

        // Peers that are silent themselves do not count, and a single peer that has heard from the tablet clears it.
        let witnesses = self.tablets.values().filter(|peer| {
            let reported_at = peer.last_heartbeat.unwrap_or_default();
            self.last_tick.since(reported_at) < self.timeout_of(peer)
        });
        let shortest = witnesses.filter_map(|peer| peer.peers.get(&tablet)).min();
        shortest.is_some_and(|silence| *silence >= timeout)
    }

    /// Marks the suspected tablets in the result of the failure detector, and forgets replaced incarnations.
    pub fn mark_suspected(&mut self, seen: &mut BTreeMap<TabletId, TabletLiveness>) {
        if self.timing.silence.is_zero() {
            return;
        }

        self.tablets.retain(|(id, incarnation), _| {
            seen.get(id).is_some_and(|liveness| liveness.incarnation == *incarnation)
        });

        // No suspicion starts while most tablets are overdue (R19).
        let running = || seen.iter().filter(|(_, liveness)| liveness.may_hold_lease());
        let overdue =
            running().filter(|(id, liveness)| self.is_overdue((**id, liveness.incarnation)));
        let overdue: Vec<TabletId> = overdue.map(|(id, _)| *id).collect();
        let is_mass_failure = is_mass_failure(overdue.len(), running().count());

        for (id, liveness) in seen.iter_mut().filter(|(_, liveness)| !liveness.refused) {
            let tablet = (*id, liveness.incarnation);
            let may_start_suspicion = !liveness.silent && !is_mass_failure;
            if self.is_suspected(tablet)
                || (may_start_suspicion && self.is_confirmed_silent(tablet))
            {
                self.tablets.entry(tablet).or_default().is_suspected = true;
                liveness.alive = false;
                liveness.suspected = true;
            }
        }

        // A tablet may have failed together with a suspected one, without a peer to confirm it. It must not be elected.
        if seen.values().any(|liveness| liveness.suspected && !liveness.silent) {
            for id in overdue {
                seen.entry(id).and_modify(|liveness| liveness.alive = false);
            }
        }
    }

    /// Returns whether a heartbeat is late. Tablets that fail together are all overdue before one of them times out.
    fn is_overdue(&self, tablet: (TabletId, Incarnation)) -> bool {
        let unknown = Evidence::default();
        self.silence_of(self.tablets.get(&tablet).unwrap_or(&unknown))
            > self.timing.heartbeat + self.timing.heartbeat / 4
    }

    /// Returns whether an incarnation is silent, or has been within the last lease, even if it was not suspected because
    /// of jitter, because most tablets were silent, or because this nameserver has stalled meanwhile.
    #[must_use]
    pub fn was_silent(&self, tablet: (TabletId, Incarnation)) -> bool {
        let Some(evidence) = self.tablets.get(&tablet) else { return false };
        let is_recent = |returned_at: Millis| self.last_tick.since(returned_at) < self.timing.lease;
        let silence = self.last_tick.since(evidence.last_heartbeat.unwrap_or_default());
        silence >= self.timing.silence || evidence.returned_at.is_some_and(is_recent)
    }

    /// Returns whether an incarnation has been suspected since its last heartbeat.
    #[must_use]
    pub fn is_suspected(&self, tablet: (TabletId, Incarnation)) -> bool {
        self.tablets.get(&tablet).is_some_and(|evidence| evidence.is_suspected)
    }
}

#[cfg(test)]
mod tests {
    use stela_proto::heartbeat::PeerSilence;

    use super::*;

    const TIMING: Timing = Timing { silence: ms(500), ..Timing::new(2000, 200) };
    const ALL: [u32; 3] = [1, 2, 3];

    /// Three tablets that replicate to each other and send a heartbeat at every tick.
    struct Fixture {
        suspicions: Suspicions,
        now: u64,
        /// When each tablet last sent a message to its peers.
        last_sent: BTreeMap<u32, u64>,
    }

    impl Fixture {
        fn new(timing: Timing) -> Self {
            let suspicions = Suspicions::new(timing, Millis(0));
            let mut fixture = Self { suspicions, now: 0, last_sent: BTreeMap::new() };
            assert_eq!(fixture.run(1000, &ALL, &ALL), None);
            fixture
        }

        /// Runs while only `heartbeating` reach the nameserver and only `replicating` reach their peers. Returns the
        /// time of the first suspicion.
        fn run(&mut self, length: u64, heartbeating: &[u32], replicating: &[u32]) -> Option<u64> {
            let mut first = None;
            for elapsed in (100..=length).step_by(100) {
                self.now += 100;
                self.suspicions.tick(Millis(self.now));
                self.last_sent.extend(replicating.iter().map(|tablet| (*tablet, self.now)));
                heartbeating.iter().for_each(|tablet| self.send_heartbeat(*tablet));
                first = first.or((!self.suspected().is_empty()).then_some(elapsed));
            }
            first
        }

        fn send_heartbeat(&mut self, tablet: u32) {
            let peers = self.last_sent.iter().filter(|(peer, _)| **peer != tablet);
            let peers = peers.map(|(peer, sent)| PeerSilence {
                tablet: *peer,
                incarnation: 0,
                silence_ms: u32::try_from(self.now - sent).unwrap(),
            });
            let heartbeat = HeartbeatUp { tablet, peers: peers.collect(), ..Default::default() };
            self.suspicions.on_heartbeat(&heartbeat, Millis(self.now));
        }

        fn suspected(&mut self) -> Vec<u32> {
            let alive = TabletLiveness { alive: true, ..TabletLiveness::default() };
            let mut seen = ALL.map(|tablet| (TabletId(tablet), alive)).into();
            self.suspicions.mark_suspected(&mut seen);
            assert!(!seen.values().any(|seen| seen.alive && seen.suspected));
            seen.iter().filter(|(_, seen)| seen.suspected).map(|(id, _)| id.0).collect()
        }

        /// Freezes a tablet for `length` ms and resumes it. Returns when it was suspected.
        fn freeze(&mut self, tablet: u32, length: u64) -> Option<u64> {
            let others: Vec<u32> = ALL.into_iter().filter(|other| *other != tablet).collect();
            let suspected_after = self.run(length, &others, &others);
            assert_eq!(self.run(100, &ALL, &ALL), None, "a heartbeat ends the suspicion");
            suspected_after
        }
    }

    #[test]
    fn a_frozen_tablet_is_suspected_after_the_minimum_every_time() {
        let mut fixture = Fixture::new(TIMING);
        for length in [5000, 1200, 5000] {
            assert_eq!(fixture.freeze(1, length), Some(500));
        }
    }

    #[test]
    fn neither_the_nameserver_nor_the_peers_decide_alone() {
        assert_eq!(Fixture::new(TIMING).run(2000, &[2, 3], &ALL), None);
        assert_eq!(Fixture::new(TIMING).run(2000, &ALL, &[2, 3]), None);
        assert_eq!(Fixture::new(TIMING).run(2000, &[], &[]), None);
    }

    #[test]
    fn one_peer_that_hears_the_tablet_prevents_a_suspicion() {
        let mut fixture = Fixture::new(TIMING);
        let peers = vec![PeerSilence { tablet: 1, incarnation: 0, silence_ms: 100 }];
        let heartbeat = HeartbeatUp { tablet: 3, peers, ..Default::default() };
        for _ in 0..20 {
            fixture.suspicions.on_heartbeat(&heartbeat, Millis(fixture.now));
            assert_eq!(fixture.run(100, &[2], &[2, 3]), None);
        }
    }

    #[test]
    fn tablets_that_freeze_together_do_not_vouch_for_each_other() {
        let mut fixture = Fixture::new(TIMING);
        assert_eq!(fixture.run(500, &[3], &[3]), Some(500));
        assert_eq!(fixture.suspected(), [1, 2]);
    }

    #[test]
    fn a_tablet_that_failed_with_a_suspected_one_gets_no_role() {
        let mut fixture = Fixture::new(TIMING);
        fixture.last_sent.remove(&2);
        fixture.run(200, &[2, 3], &[3]);
        assert_eq!(fixture.run(500, &[3], &[3]), Some(500));
        let alive = TabletLiveness { alive: true, ..TabletLiveness::default() };
        let mut seen = ALL.map(|tablet| (TabletId(tablet), alive)).into();
        fixture.suspicions.mark_suspected(&mut seen);
        let flags: Vec<_> = seen.values().map(|seen| (seen.alive, seen.suspected)).collect();
        assert_eq!(flags, [(false, true), (false, false), (true, false)]);
    }

    #[test]
    fn r19_no_suspicion_starts_when_most_tablets_fail_one_after_another() {
        let mut fixture = Fixture::new(TIMING);
        let alive = TabletLiveness { alive: true, ..TabletLiveness::default() };
        for elapsed in (100..=1000).step_by(100) {
            fixture.now += 100;
            fixture.suspicions.tick(Millis(fixture.now));
            for tablet in (1..=5).filter(|tablet| *tablet > 3 || elapsed < 100 * tablet) {
                fixture.last_sent.insert(tablet, fixture.now);
                fixture.send_heartbeat(tablet);
            }
            let mut seen = (1..=5).map(|tablet| (TabletId(tablet), alive)).collect();
            fixture.suspicions.mark_suspected(&mut seen);
            assert!(seen.values().all(|seen| !seen.suspected), "after {elapsed} ms");
        }
    }

    #[test]
    fn a_suspicion_outlasts_the_streams_of_the_peers() {
        let mut fixture = Fixture::new(TIMING);
        fixture.run(500, &[2, 3], &[2, 3]);
        fixture.last_sent.remove(&1);
        fixture.run(200, &[2, 3], &[2, 3]);
        assert_eq!(fixture.suspected(), [1]);
    }

    #[test]
    fn jitter_lengthens_the_timeout_of_that_tablet_for_a_while() {
        let mut fixture = Fixture::new(TIMING);
        assert_eq!(fixture.freeze(1, 300), None);
        assert_eq!(fixture.freeze(1, 5000), Some(800));
        assert_eq!(fixture.freeze(2, 5000), Some(500));
        fixture.run(60_000, &ALL, &ALL);
        assert_eq!(fixture.freeze(1, 5000), Some(500));
    }

    #[test]
    fn a_false_suspicion_doubles_the_minimum_for_ten_minutes() {
        let mut fixture = Fixture::new(TIMING);
        assert_eq!(fixture.freeze(1, 600), Some(500));
        fixture.run(590_000, &ALL, &ALL);
        assert_eq!(fixture.freeze(2, 5000), Some(1000));
        fixture.run(5000, &ALL, &ALL);
        assert_eq!(fixture.freeze(2, 5000), Some(500));
    }

    #[test]
    fn a_stall_of_the_nameserver_is_neither_silence_nor_jitter() {
        let mut fixture = Fixture::new(TIMING);
        fixture.now += 900;
        fixture.send_heartbeat(2);
        assert!(fixture.suspected().is_empty(), "the late tick has not run yet");
        assert_eq!(fixture.freeze(1, 5000), Some(600));
        assert_eq!(fixture.freeze(2, 5000), Some(500));
    }

    #[test]
    fn tablets_that_pause_together_are_not_suspected_but_were_silent_for_a_lease() {
        let mut fixture = Fixture::new(TIMING);
        let was_silent =
            |fixture: &Fixture| fixture.suspicions.was_silent((TabletId(1), Incarnation(0)));
        fixture.run(400, &[], &[]);
        assert!(!was_silent(&fixture));
        assert_eq!(fixture.run(700, &[], &[]), None);
        assert!(was_silent(&fixture));

        fixture.run(2000, &ALL, &ALL);
        assert!(was_silent(&fixture));
        fixture.run(100, &ALL, &ALL);
        assert!(!was_silent(&fixture));
    }

    #[test]
    fn a_stall_of_the_nameserver_does_not_hide_that_a_tablet_was_silent() {
        let mut fixture = Fixture::new(TIMING);
        fixture.run(600, &[], &[]);
        fixture.now += 300;
        fixture.run(200, &ALL, &ALL);
        assert!(fixture.suspicions.was_silent((TabletId(1), Incarnation(0))));
    }

    #[test]
    fn a_minimum_of_zero_disables_suspicions() {
        assert_eq!(Fixture::new(Timing::new(2000, 200)).freeze(1, 5000), None);
    }
}
