//! The failure detector, which tracks tablet liveness using heartbeats and port probes.
//!
//! An *incarnation* is one process of a tablet, from its start to its exit. The *fast path* detects that the process
//! has exited, without waiting for its lease to expire.
//!
//! **Invariants**
//! * A tablet counts as silent only once `lease * 1.1` has passed since the latest of three events: its last heartbeat,
//!   this nameserver becoming controller, and this nameserver detecting that it was itself paused (R17). Leases are
//!   granted only in response to heartbeats, so the tablet's lease has expired by then.
//! * The fast path requires a stream that broke or never opened, *and* a later failed probe (R18). A probe result is
//!   discarded when a new stream opens, or when this nameserver was paused for longer than a heartbeat interval. (This
//!   state does not outlive the nameserver process, so no recorded stream can have ended because the listener was
//!   replaced.)
//! * Liveness is tracked per incarnation.
//! * A tablet that neither acknowledges an update nor makes progress on it within [`UPDATE_ACK_TIMEOUT`] counts as
//!   silent, even if it sends heartbeats. It does not know its assignments, and would otherwise appear healthy forever.
//!
//! This module is pure: the time is an input.

use std::collections::BTreeMap;
use std::time::Duration;

use stela_common::clock::{Millis, ms};
use stela_meta_state::observed::{LeaseHolders, TabletLiveness};
use stela_meta_state::state::State;
use stela_types::ids::{Incarnation, TabletId};

use crate::control::TICK_INTERVAL;

/// How long a tablet may take to apply an update without reporting progress.
pub const UPDATE_ACK_TIMEOUT: Duration = Duration::from_secs(10);

/// The controller's timeouts and intervals.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Timing {
    /// The lease duration as the tablet counts it, from the time it sent the heartbeat.
    pub lease: Duration,
    /// The interval between heartbeats of a tablet.
    pub heartbeat: Duration,
    /// The minimum silence after which a tablet is suspected, if its peers confirm it (R18b). Zero disables suspicions.
    pub silence: Duration,
    /// How long a tablet may be offline before its replicas are rebuilt on other tablets. Zero disables rebuilding.
    pub replace_after: Duration,
    /// How long a dropped table can still be restored.
    pub drop_keep: Duration,
}

impl Timing {
    /// Creates a timing from a lease and a heartbeat interval in ms. Suspicions, rebuilding replicas and restoring
    /// dropped tables are disabled.
    #[must_use]
    pub const fn new(lease: u64, heartbeat: u64) -> Self {
        Self {
            lease: ms(lease),
            heartbeat: ms(heartbeat),
            silence: Duration::ZERO,
            replace_after: Duration::ZERO,
            drop_keep: Duration::ZERO,
        }
    }

    /// Returns the lease duration as the granting nameserver counts it, which includes a 10% margin.
    #[must_use]
    pub fn lease_with_margin(&self) -> Duration {
        self.lease + self.lease / 10
    }

    /// Returns how recent a tablet's last heartbeat must be for the tablet to be given a role.
    fn max_heartbeat_age(&self) -> Duration {
        self.lease / 2
    }
}

/// The ID of a heartbeat stream, unique within this process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct StreamId(pub u64);

/// The liveness state of one tablet incarnation.
#[derive(Clone, Copy, Debug)]
struct Contact {
    incarnation: Incarnation,
    last_heartbeat: Millis,
    /// The last heartbeat that this controller has received from an earlier incarnation.
    predecessor_heartbeat: Millis,
    /// The open stream.
    stream: Option<StreamId>,
    /// Whether the tablet had a stream that has ended.
    ended: bool,
    /// Whether a later probe found the port closed or used by another incarnation.
    refused: bool,
    /// The first unacknowledged update index, and the time when it was sent or last made progress.
    unacked_update: Option<(u64, Millis)>,
    /// The last progress that the tablet reported for that update.
    progress: u64,
}

impl Contact {
    /// Makes `stream` the current one, which discards the evidence that the process has exited.
    fn attach_stream(&mut self, stream: StreamId) {
        self.stream = Some(stream);
        self.ended = false;
        self.refused = false;
    }

    /// Returns whether the tablet must be probed, because its stream ended or it did not open one in time.
    fn is_suspect(&self, now: Millis, open_timeout: Duration) -> bool {
        self.stream.is_none() && (self.ended || now.since(self.last_heartbeat) > open_timeout)
    }

    fn is_stuck(&self, now: Millis) -> bool {
        self.unacked_update.is_some_and(|(_, since)| now.since(since) > UPDATE_ACK_TIMEOUT)
    }
}

/// Tracks the liveness of all tablets.
#[derive(Debug)]
pub struct FailureDetector {
    timing: Timing,
    contacts: BTreeMap<TabletId, Contact>,
    /// Silence before this time is ignored.
    observing_since: Millis,
    /// The time of the last tick.
    last_tick: Millis,
    /// The time when this nameserver last detected that it had been paused for longer than a heartbeat interval.
    resumed_at: Millis,
    /// Whether the tablets that registered before this nameserver became controller have been added.
    initialized: bool,
}

impl FailureDetector {
    /// Creates the detector of a nameserver that becomes controller at `now` and has received no heartbeats.
    #[must_use]
    pub fn new(timing: Timing, now: Millis) -> Self {
        Self {
            timing,
            contacts: BTreeMap::new(),
            observing_since: now,
            last_tick: now,
            resumed_at: now,
            initialized: false,
        }
    }

    /// Advances the time. This is called every [`TICK_INTERVAL`], so a longer gap means that this nameserver was paused
    /// and could not receive heartbeats.
    pub fn tick(&mut self, now: Millis) {
        let gap = now.since(self.last_tick);
        self.last_tick = now;

        // A slightly late tick does not count as a pause, however short the lease is.
        let gap = if gap > 2 * TICK_INTERVAL { gap } else { Duration::ZERO };
        if gap > self.timing.lease / 2 {
            self.observing_since = now;
        }

        // Probe results from before a pause are discarded (R18).
        if gap > self.timing.heartbeat {
            self.resumed_at = now;
            for contact in self.contacts.values_mut() {
                contact.refused = false;
            }
        }
    }

    /// Records a registration, which counts as a heartbeat and replaces the previous incarnation.
    pub fn registered(&mut self, tablet: TabletId, incarnation: Incarnation, now: Millis) {
        self.contact(tablet, incarnation, now).last_heartbeat = now;
    }

    /// Records that a registered incarnation opened a stream with its first heartbeat.
    pub fn on_stream_opened(
        &mut self,
        tablet: TabletId,
        incarnation: Incarnation,
        stream: StreamId,
        now: Millis,
    ) {
        let contact = self.contact(tablet, incarnation, now);
        contact.attach_stream(stream);
        if !contact.is_stuck(now) {
            contact.last_heartbeat = now;
        }
    }

    /// Records that updates up to `index` were sent to an incarnation.
    pub fn on_update_sent(
        &mut self,
        tablet: TabletId,
        incarnation: Incarnation,
        index: u64,
        now: Millis,
    ) {
        if let Some(contact) = self.existing_contact(tablet, incarnation) {
            contact.unacked_update.get_or_insert((index, now));
        }
    }

    /// Records that an incarnation has applied all updates up to `index`.
    pub fn on_update_acked(&mut self, tablet: TabletId, incarnation: Incarnation, index: u64) {
        if let Some(contact) = self.existing_contact(tablet, incarnation)
            && contact.unacked_update.is_some_and(|(sent_index, _)| sent_index <= index)
        {
            contact.unacked_update = None;
        }
    }

    /// Records an incarnation's progress on an update. A tablet that makes progress is not stuck, however slow its disk
    /// is.
    pub fn on_update_progress(
        &mut self,
        tablet: TabletId,
        incarnation: Incarnation,
        progress: u64,
        now: Millis,
    ) {
        let Some(contact) = self.existing_contact(tablet, incarnation) else { return };
        let has_progressed = contact.progress != progress;
        contact.progress = progress;

        if has_progressed && let Some((_, since)) = &mut contact.unacked_update {
            *since = now;
        }
    }

    /// Returns whether a tablet has failed to acknowledge an update in time.
    #[must_use]
    pub fn is_stuck(&self, tablet: TabletId, now: Millis) -> bool {
        self.contacts.get(&tablet).is_some_and(|contact| contact.is_stuck(now))
    }

    /// Records a heartbeat of the registered incarnation. If no stream is open, `stream` becomes the current one,
    /// because of two overlapping streams the one that has since closed may have been recorded last.
    pub fn on_heartbeat(&mut self, tablet: TabletId, stream: StreamId, now: Millis) {
        let Some(contact) = self.contacts.get_mut(&tablet) else { return };
        if contact.stream.is_none() {
            contact.attach_stream(stream);
        }
        if contact.stream == Some(stream) && !contact.is_stuck(now) {
            contact.last_heartbeat = now;
        }
    }

    /// Records the end of a stream. Returns whether it was the tablet's current stream, in which case the tablet must
    /// be probed.
    pub fn on_stream_closed(&mut self, tablet: TabletId, stream: StreamId) -> bool {
        let Some(contact) =
            self.contacts.get_mut(&tablet).filter(|contact| contact.stream == Some(stream))
        else {
            return false;
        };
        contact.stream = None;
        contact.ended = true;
        true
    }

    /// Records that a probe of a [suspect](Self::suspects) found the port closed or used by another incarnation. The
    /// result is ignored if this nameserver was paused after `started_at` (R18).
    pub fn on_probe_refused(
        &mut self,
        tablet: TabletId,
        incarnation: Incarnation,
        started_at: Millis,
    ) {
        if started_at < self.resumed_at {
            return;
        }

        let open_timeout = self.timing.heartbeat * 2;
        let last_tick = self.last_tick;
        if let Some(contact) = self.existing_contact(tablet, incarnation)
            && contact.is_suspect(last_tick, open_timeout)
        {
            contact.refused = true;
        }
    }

    /// Returns the incarnations that must be probed. Either their stream ended, or they did not open one within two
    /// heartbeat intervals, as live tablets do after a controller change. Incarnations that a probe already found dead
    /// are excluded.
    #[must_use]
    pub fn suspects(&self) -> Vec<(TabletId, Incarnation)> {
        let open_timeout = self.timing.heartbeat * 2;
        self.contacts
            .iter()
            .filter(|(_, contact)| {
                contact.is_suspect(self.last_tick, open_timeout) && !contact.refused
            })
            .map(|(id, contact)| (*id, contact.incarnation))
            .collect()
    }

    /// Starts tracking every registered incarnation. One that registers while this nameserver is controller gets a full
    /// lease to send a heartbeat, regardless of which nameserver handled the registration and even if the reply was
    /// lost. For earlier registrations, the time counts from when this nameserver became controller.
    pub fn track_registered(&mut self, state: &State, now: Millis) {
        let tracked_since = if self.initialized { now } else { self.observing_since };
        for (id, tablet) in &state.tablets {
            self.contact(*id, tablet.incarnation, tracked_since);
        }
        self.initialized = true;
    }

    /// Returns the liveness of every registered tablet.
    #[must_use]
    pub fn seen(&self, state: &State, now: Millis) -> BTreeMap<TabletId, TabletLiveness> {
        state
            .tablets
            .iter()
            .map(|(id, tablet)| (*id, self.liveness_of(*id, tablet.incarnation, now)))
            .collect()
    }

    /// Returns the liveness of one incarnation.
    #[must_use]
    pub fn liveness_of(
        &self,
        tablet: TabletId,
        incarnation: Incarnation,
        now: Millis,
    ) -> TabletLiveness {
        let contact =
            self.contacts.get(&tablet).filter(|contact| contact.incarnation == incarnation);
        let silent_since = contact.map_or(self.observing_since, |contact| {
            contact.last_heartbeat.max(self.observing_since)
        });
        let silence = contact.map_or(Duration::MAX, |contact| now.since(contact.last_heartbeat));

        TabletLiveness {
            incarnation,
            alive: contact.is_some_and(|contact| contact.stream.is_some())
                && silence <= self.timing.max_heartbeat_age(),
            silent: now.since(silent_since) > self.timing.lease_with_margin(),
            refused: contact.is_some_and(|contact| contact.refused),
            suspected: false,
            lease_holders: contact
                .map_or(LeaseHolders::Any, |contact| self.lease_holders(contact, now)),
        }
    }

    /// Returns which incarnations of a tablet may still hold a lease.
    fn lease_holders(&self, contact: &Contact, now: Millis) -> LeaseHolders {
        let has_expired = |heartbeat: Millis| {
            now.since(heartbeat.max(self.observing_since)) > self.timing.lease_with_margin()
        };
        if !has_expired(contact.predecessor_heartbeat) {
            LeaseHolders::Any
        } else if has_expired(contact.last_heartbeat) {
            LeaseHolders::AllExpired
        } else {
            LeaseHolders::OnlyRegistered
        }
    }

    /// Returns the state of an incarnation, unless another incarnation has replaced it.
    fn existing_contact(
        &mut self,
        tablet: TabletId,
        incarnation: Incarnation,
    ) -> Option<&mut Contact> {
        self.contacts.get_mut(&tablet).filter(|contact| contact.incarnation == incarnation)
    }

    /// Returns or creates the state of an incarnation, replacing that of any other incarnation.
    fn contact(&mut self, tablet: TabletId, incarnation: Incarnation, now: Millis) -> &mut Contact {
        let fresh = Contact {
            incarnation,
            last_heartbeat: now,
            predecessor_heartbeat: Millis(0),
            stream: None,
            ended: false,
            refused: false,
            unacked_update: None,
            progress: 0,
        };

        let contact = self.contacts.entry(tablet).or_insert(fresh);
        if contact.incarnation != incarnation {
            *contact = Contact { predecessor_heartbeat: contact.last_heartbeat, ..fresh };
        }
        contact
    }
}

#[cfg(test)]
mod tests {
    use stela_meta_state::state::Tablet;

    use super::*;

    const T: TabletId = TabletId(1);
    const RUN: Incarnation = Incarnation(10);
    const NEXT: Incarnation = Incarnation(11);
    const ACK_TIMEOUT_MS: u64 = UPDATE_ACK_TIMEOUT.as_millis() as u64;
    const TIMING: Timing = Timing::new(2000, 200);

    fn ms(at: u64) -> Millis {
        Millis(1_000_000 + at)
    }

    fn state(incarnation: Incarnation) -> State {
        let tablet = Tablet {
            endpoint: "t:1".into(),
            incarnation,
            starts: vec![incarnation],
            healthy: true,
            version: 1.into(),
            ..Default::default()
        };
        State { tablets: BTreeMap::from([(T, tablet)]), ..State::default() }
    }

    /// Ticks every 100 ms up to `to`.
    fn run(detector: &mut FailureDetector, from: u64, to: u64) {
        for at in (from..=to).step_by(100) {
            detector.tick(ms(at));
        }
    }

    fn seen(detector: &FailureDetector, at: u64) -> TabletLiveness {
        detector.seen(&state(RUN), ms(at))[&T]
    }

    #[test]
    fn grace_period_starts_at_takeover() {
        let mut detector = FailureDetector::new(TIMING, ms(0));
        run(&mut detector, 0, 2200);
        assert_eq!(
            seen(&detector, 2200),
            TabletLiveness { incarnation: RUN, ..TabletLiveness::default() }
        );
        assert!(seen(&detector, 2201).silent);
    }

    #[test]
    fn grace_period_starts_at_later_registration() {
        let mut detector = FailureDetector::new(TIMING, ms(0));
        detector.track_registered(&state(RUN), ms(100));
        run(&mut detector, 0, 5000);
        detector.track_registered(&state(NEXT), ms(5000));
        let silent =
            |detector: &FailureDetector, at| detector.seen(&state(NEXT), ms(at))[&T].silent;
        assert!(!silent(&detector, 7200) && silent(&detector, 7201));
        let mut detector = FailureDetector::new(TIMING, ms(0));
        detector.track_registered(&state(RUN), ms(2000));
        assert!(seen(&detector, 2201).silent, "it was there when this nameserver took over");
    }

    #[test]
    fn silence_counts_from_the_last_heartbeat() {
        let mut detector = FailureDetector::new(TIMING, ms(0));
        detector.on_stream_opened(T, RUN, StreamId(1), ms(100));
        run(&mut detector, 0, 5000);
        detector.on_heartbeat(T, StreamId(1), ms(3000));
        assert!(
            seen(&detector, 4000).alive && !seen(&detector, 4001).alive,
            "half a lease without a word: no candidate"
        );
        assert!(!seen(&detector, 5200).silent && seen(&detector, 5201).silent);
        detector.on_heartbeat(T, StreamId(9), ms(5200));
        assert!(seen(&detector, 5201).silent, "what came on another stream does not count");
    }

    #[test]
    fn nameserver_pause_restarts_grace_period() {
        let mut detector = FailureDetector::new(TIMING, ms(0));
        run(&mut detector, 0, 1000);
        detector.tick(ms(2001));
        assert!(!seen(&detector, 4201).silent && seen(&detector, 4202).silent);
        // A gap of half a lease does not count as a pause.
        run(&mut detector, 2001, 4201);
        detector.tick(ms(5201));
        assert!(seen(&detector, 5201).silent);
    }

    #[test]
    fn fast_path_requires_broken_stream_then_failed_probe() {
        let mut detector = FailureDetector::new(TIMING, ms(0));
        detector.on_stream_opened(T, RUN, StreamId(1), ms(0));
        detector.on_probe_refused(T, RUN, ms(0));
        assert!(!seen(&detector, 10).refused, "its stream is open");
        assert!(detector.suspects().is_empty());

        assert!(detector.on_stream_closed(T, StreamId(1)));
        assert!(!detector.on_stream_closed(T, StreamId(1)));
        assert_eq!(detector.suspects(), [(T, RUN)]);
        assert!(!seen(&detector, 10).alive && !seen(&detector, 10).refused);

        detector.on_probe_refused(T, NEXT, ms(0));
        assert!(!seen(&detector, 10).refused);
        detector.on_probe_refused(T, RUN, ms(0));
        assert!(seen(&detector, 10).refused && detector.suspects().is_empty());

        // The tablet reconnects.
        detector.on_stream_opened(T, RUN, StreamId(2), ms(20));
        assert!(seen(&detector, 20).alive && !seen(&detector, 20).refused);
        assert!(!detector.on_stream_closed(T, StreamId(1)), "the end of an old stream is no news");
    }

    /// Covers an update that is too large to arrive: the tablet keeps reconnecting for it, but must not appear healthy.
    #[test]
    fn tablet_counts_as_silent_until_it_acks_update() {
        let mut detector = FailureDetector::new(TIMING, ms(0));
        for at in (0..=14_000).step_by(100) {
            detector.tick(ms(at));
            detector.on_stream_opened(T, RUN, StreamId(at), ms(at));
            detector.on_update_sent(T, RUN, 70 + at, ms(at));
            detector.on_heartbeat(T, StreamId(at), ms(at));
            let liveness = seen(&detector, at);
            assert_eq!(liveness.alive, at <= ACK_TIMEOUT_MS + 1_000, "at {at}");
            assert_eq!(liveness.silent, at > ACK_TIMEOUT_MS + 2_200, "at {at}");

            detector.on_update_acked(T, RUN, 69);
            detector.on_update_acked(T, NEXT, 100_000);
            detector.on_stream_closed(T, StreamId(at));
        }
        assert!(detector.is_stuck(T, ms(14_000)));

        detector.on_stream_opened(T, RUN, StreamId(14_001), ms(14_050));
        detector.on_update_acked(T, RUN, 70);
        detector.on_heartbeat(T, StreamId(14_001), ms(14_050));
        assert!(seen(&detector, 14_050).alive && !detector.is_stuck(T, ms(14_050)));
    }

    #[test]
    fn tablet_making_progress_is_not_stuck() {
        let mut detector = FailureDetector::new(TIMING, ms(0));
        detector.on_stream_opened(T, RUN, StreamId(1), ms(0));
        detector.on_update_sent(T, RUN, 70, ms(0));
        for at in (0..60_000).step_by(200) {
            detector.tick(ms(at));
            // The tablet writes one file every 4 s, then hangs.
            detector.on_update_progress(T, RUN, at.min(40_000) / 4_000, ms(at));
            detector.on_heartbeat(T, StreamId(1), ms(at));
            assert_eq!(detector.is_stuck(T, ms(at)), at > 40_000 + ACK_TIMEOUT_MS, "at {at}");
        }
    }

    /// The leading nameserver and a tablet fail together, so the next leader never had a stream from that tablet.
    #[test]
    fn tablet_without_stream_after_takeover_is_probed() {
        let mut detector = FailureDetector::new(TIMING, ms(0));
        detector.track_registered(&state(RUN), ms(100));
        run(&mut detector, 0, 400);
        assert!(detector.suspects().is_empty(), "it has had two heartbeats to come");
        detector.tick(ms(500));
        assert_eq!(detector.suspects(), [(T, RUN)]);
        assert!(!seen(&detector, 500).refused);
        detector.on_probe_refused(T, RUN, ms(0));
        assert!(seen(&detector, 500).refused && !seen(&detector, 500).silent);
        detector.on_stream_opened(T, RUN, StreamId(1), ms(600));
        assert!(!seen(&detector, 600).refused && detector.suspects().is_empty());
    }

    #[test]
    fn nameserver_pause_invalidates_probe_result() {
        let mut detector = FailureDetector::new(TIMING, ms(0));
        detector.on_stream_opened(T, RUN, StreamId(1), ms(0));
        detector.on_stream_closed(T, StreamId(1));
        detector.on_probe_refused(T, RUN, ms(0));
        detector.tick(ms(200));
        assert!(seen(&detector, 200).refused);

        detector.tick(ms(401));
        assert!(!seen(&detector, 401).refused);
        assert_eq!(detector.suspects(), [(T, RUN)]);

        detector.on_probe_refused(T, RUN, ms(400));
        assert!(!seen(&detector, 401).refused, "it was begun before (R18)");
        detector.on_probe_refused(T, RUN, ms(401));
        assert!(seen(&detector, 401).refused);
    }

    #[test]
    fn liveness_is_tracked_per_incarnation() {
        let mut detector = FailureDetector::new(TIMING, ms(0));
        detector.on_stream_opened(T, RUN, StreamId(1), ms(0));
        detector.registered(T, NEXT, ms(100));
        assert!(!seen(&detector, 100).alive);
        let next = detector.seen(&state(NEXT), ms(100))[&T];
        assert_eq!(
            next,
            TabletLiveness { incarnation: NEXT, ..TabletLiveness::default() },
            "registered, and its stream is not there yet"
        );
        assert!(
            !detector.on_stream_closed(T, StreamId(1)),
            "the old stream ends: no suspicion against the new run"
        );
        run(&mut detector, 0, 2300);
        let next = detector.seen(&state(NEXT), ms(2301))[&T];
        assert!(next.silent, "it registered and was not heard again");
    }

    /// A paused nameserver may serve a tablet's old stream after its newer one. The tablet must not count as silent
    /// while it sends heartbeats.
    #[test]
    fn heartbeat_on_newer_stream_counts_when_older_was_recorded_last() {
        let mut detector = FailureDetector::new(TIMING, ms(0));
        detector.on_stream_opened(T, RUN, StreamId(2), ms(10));
        detector.on_stream_opened(T, RUN, StreamId(1), ms(11));
        assert!(detector.on_stream_closed(T, StreamId(1)));
        detector.on_probe_refused(T, RUN, ms(12));
        detector.on_heartbeat(T, StreamId(2), ms(200));
        run(&mut detector, 0, 200);
        assert_eq!(
            seen(&detector, 200),
            TabletLiveness { incarnation: RUN, alive: true, ..TabletLiveness::default() }
        );
        assert!(detector.on_stream_closed(T, StreamId(2)), "it is the stream that counts");
    }
}
