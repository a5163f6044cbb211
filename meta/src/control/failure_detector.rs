//! The failure detector, which tracks tablet liveness using heartbeats and port probes.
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
//! * A tablet that neither acknowledges an update nor makes progress on it within [`CONFIRMS`] counts as silent, even
//!   if it sends heartbeats. It does not know its assignments, and would otherwise appear healthy forever.
//!
//! This module is pure: the time is an input.

use std::collections::BTreeMap;
use std::time::Duration;

use stela_common::clock::{Millis, ms};
use stela_meta_state::plan::TabletLiveness;
use stela_meta_state::state::State;
use stela_types::ids::{Incarnation, TabletId};

use super::PULSE;

/// How long a tablet may take to apply an update without reporting progress.
pub const CONFIRMS: Duration = Duration::from_secs(10);

/// The controller's timeouts and intervals.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Timing {
    /// The lease duration as the tablet counts it, from the time it sent the heartbeat.
    pub lease: Duration,
    /// The interval between heartbeats of a tablet.
    pub heartbeat: Duration,
    /// How long a tablet may be offline before its replicas are rebuilt on other tablets. Zero disables rebuilding.
    pub replace_after: Duration,
    /// How long a dropped table can still be restored.
    pub drop_keep: Duration,
}

impl Timing {
    /// Creates a timing from a lease and a heartbeat interval in ms. Rebuilding replicas and restoring dropped tables
    /// are disabled.
    #[must_use]
    pub const fn new(lease: u64, heartbeat: u64) -> Self {
        let (replace_after, drop_keep) = (Duration::ZERO, Duration::ZERO);
        Self { lease: ms(lease), heartbeat: ms(heartbeat), replace_after, drop_keep }
    }

    /// Returns the lease duration as the granting nameserver counts it, which includes a 10% margin.
    #[must_use]
    pub fn granted(&self) -> Duration {
        self.lease + self.lease / 10
    }

    /// Returns how recent a tablet's last heartbeat must be for the tablet to be given a role.
    fn lately(&self) -> Duration {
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
    heard: Millis,
    /// The open stream.
    stream: Option<StreamId>,
    /// Whether the tablet had a stream that has ended.
    ended: bool,
    /// Whether a later probe found the port closed or used by another incarnation.
    refused: bool,
    /// The first unacknowledged update index, and the time when it was sent or last made progress.
    owes: Option<(u64, Millis)>,
    /// The last progress that the tablet reported for that update.
    progress: u64,
}

impl Contact {
    /// Returns whether the tablet must be probed, because its stream ended or it did not open one in time.
    fn suspect(&self, now: Millis, open_timeout: Duration) -> bool {
        self.stream.is_none() && (self.ended || now.since(self.heard) > open_timeout)
    }

    fn is_stuck(&self, now: Millis) -> bool {
        self.owes.is_some_and(|(_, since)| now.since(since) > CONFIRMS)
    }
}

/// Tracks the liveness of all tablets.
#[derive(Debug)]
pub struct FailureDetector {
    timing: Timing,
    contacts: BTreeMap<TabletId, Contact>,
    /// Silence before this time is ignored.
    since: Millis,
    /// The time of the last tick.
    ticked: Millis,
    /// The time when this nameserver last detected that it had been paused for longer than a heartbeat interval.
    awake: Millis,
    /// Whether the tablets that registered before this nameserver became controller have been added.
    acquainted: bool,
}

impl FailureDetector {
    /// Creates the detector of a nameserver that becomes controller at `now` and has received no heartbeats.
    #[must_use]
    pub fn new(timing: Timing, now: Millis) -> Self {
        Self {
            timing,
            contacts: BTreeMap::new(),
            since: now,
            ticked: now,
            awake: now,
            acquainted: false,
        }
    }

    /// Advances the time. This is called every [`PULSE`], so a longer gap means that this nameserver was paused and
    /// could not receive heartbeats. Returns whether the grace period of all tablets was restarted (R19).
    pub fn tick(&mut self, now: Millis) -> bool {
        let gap = now.since(self.ticked);
        self.ticked = now;
        // A slightly late tick does not count as a pause, however short the lease is.
        let gap = if gap > 2 * PULSE { gap } else { Duration::ZERO };
        let long = gap > self.timing.lease / 2;
        if long {
            self.since = now;
        }
        if gap > self.timing.heartbeat {
            self.awake = now;
            self.contacts.values_mut().for_each(|c| c.refused = false);
        }
        long
    }

    /// Records a registration, which counts as a heartbeat and replaces the previous incarnation.
    pub fn registered(&mut self, tablet: TabletId, incarnation: Incarnation, now: Millis) {
        self.contact(tablet, incarnation, now).heard = now;
    }

    /// Records that a registered incarnation opened a stream with its first heartbeat.
    pub fn opened(
        &mut self,
        tablet: TabletId,
        incarnation: Incarnation,
        stream: StreamId,
        now: Millis,
    ) {
        let contact = self.contact(tablet, incarnation, now);
        (contact.stream, contact.ended, contact.refused) = (Some(stream), false, false);
        if !contact.is_stuck(now) {
            contact.heard = now;
        }
    }

    /// Records that updates up to `index` were sent to an incarnation.
    pub fn told(&mut self, tablet: TabletId, incarnation: Incarnation, index: u64, now: Millis) {
        if let Some(contact) = self.known(tablet, incarnation) {
            contact.owes.get_or_insert((index, now));
        }
    }

    /// Records that an incarnation has applied all updates up to `index`.
    pub fn confirmed(&mut self, tablet: TabletId, incarnation: Incarnation, index: u64) {
        if let Some(contact) = self.known(tablet, incarnation)
            && contact.owes.is_some_and(|(told, _)| told <= index)
        {
            contact.owes = None;
        }
    }

    /// Records an incarnation's progress on an update. A tablet that makes progress is not stuck, however slow its disk
    /// is.
    pub fn progressed(
        &mut self,
        tablet: TabletId,
        incarnation: Incarnation,
        progress: u64,
        now: Millis,
    ) {
        if let Some(contact) = self.known(tablet, incarnation)
            && std::mem::replace(&mut contact.progress, progress) != progress
            && let Some((_, since)) = &mut contact.owes
        {
            *since = now;
        }
    }

    /// Returns whether a tablet has failed to acknowledge an update in time.
    #[must_use]
    pub fn is_stuck(&self, tablet: TabletId, now: Millis) -> bool {
        self.contacts.get(&tablet).is_some_and(|c| c.is_stuck(now))
    }

    /// Records a heartbeat of the registered incarnation. If no stream is open, `stream` becomes the current one,
    /// because of two overlapping streams the one that has since closed may have been recorded last.
    pub fn heard(&mut self, tablet: TabletId, stream: StreamId, now: Millis) {
        let Some(contact) = self.contacts.get_mut(&tablet) else { return };
        if contact.stream.is_none() {
            (contact.stream, contact.ended, contact.refused) = (Some(stream), false, false);
        }
        if contact.stream == Some(stream) && !contact.is_stuck(now) {
            contact.heard = now;
        }
    }

    /// Records the end of a stream. Returns whether it was the tablet's current stream, in which case the tablet must
    /// be probed.
    pub fn closed(&mut self, tablet: TabletId, stream: StreamId) -> bool {
        let Some(contact) = self.contacts.get_mut(&tablet).filter(|c| c.stream == Some(stream))
        else {
            return false;
        };
        contact.stream = None;
        contact.ended = true;
        true
    }

    /// Records that a probe of a [suspect](Self::suspects) found the port closed or used by another incarnation. The
    /// result is ignored if this nameserver was paused after `started_at` (R18).
    pub fn refused(&mut self, tablet: TabletId, incarnation: Incarnation, started_at: Millis) {
        if started_at < self.awake {
            return;
        }
        let open_timeout = self.timing.heartbeat * 2;
        let ticked = self.ticked;
        let suspect =
            |c: &&mut Contact| c.incarnation == incarnation && c.suspect(ticked, open_timeout);
        if let Some(contact) = self.contacts.get_mut(&tablet).filter(suspect) {
            contact.refused = true;
        }
    }

    /// Returns the incarnations that must be probed. Either their stream ended, or they did not open one within two
    /// heartbeat intervals, as live tablets do after a controller change. Incarnations that a probe already found dead
    /// are excluded.
    #[must_use]
    pub fn suspects(&self) -> Vec<(TabletId, Incarnation)> {
        let suspect = |(id, c): (&TabletId, &Contact)| {
            let suspect = c.suspect(self.ticked, self.timing.heartbeat * 2);
            (suspect && !c.refused).then_some((*id, c.incarnation))
        };
        self.contacts.iter().filter_map(suspect).collect()
    }

    /// Starts tracking every registered incarnation. One that registers while this nameserver is controller gets a full
    /// lease to send a heartbeat, regardless of which nameserver handled the registration and even if the reply was
    /// lost. For earlier registrations, the time counts from when this nameserver became controller.
    pub fn acquaint(&mut self, state: &State, now: Millis) {
        let known = if self.acquainted { now } else { self.since };
        for (id, tablet) in &state.tablets {
            self.contact(*id, tablet.incarnation, known);
        }
        self.acquainted = true;
    }

    /// Returns the liveness of every registered tablet.
    #[must_use]
    pub fn seen(&self, state: &State, now: Millis) -> BTreeMap<TabletId, TabletLiveness> {
        state
            .tablets
            .iter()
            .map(|(id, tablet)| (*id, self.seen_as(*id, tablet.incarnation, now)))
            .collect()
    }

    /// Returns the liveness of one incarnation.
    #[must_use]
    pub fn seen_as(
        &self,
        tablet: TabletId,
        incarnation: Incarnation,
        now: Millis,
    ) -> TabletLiveness {
        let contact = self.contacts.get(&tablet).filter(|c| c.incarnation == incarnation);
        let heard = contact.map_or(self.since, |c| c.heard.max(self.since));
        let silence = contact.map_or(Duration::MAX, |c| now.since(c.heard));
        TabletLiveness {
            incarnation,
            alive: contact.is_some_and(|c| c.stream.is_some()) && silence <= self.timing.lately(),
            silent: now.since(heard) > self.timing.granted(),
            refused: contact.is_some_and(|c| c.refused),
        }
    }

    /// Returns the state of an incarnation, unless another incarnation has replaced it.
    fn known(&mut self, tablet: TabletId, incarnation: Incarnation) -> Option<&mut Contact> {
        self.contacts.get_mut(&tablet).filter(|c| c.incarnation == incarnation)
    }

    /// Returns or creates the state of an incarnation, replacing that of any other incarnation.
    fn contact(&mut self, tablet: TabletId, incarnation: Incarnation, now: Millis) -> &mut Contact {
        let fresh = Contact {
            incarnation,
            heard: now,
            stream: None,
            ended: false,
            refused: false,
            owes: None,
            progress: 0,
        };
        let contact = self.contacts.entry(tablet).or_insert(fresh);
        if contact.incarnation != incarnation {
            *contact = fresh;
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
    const OWES: u64 = CONFIRMS.as_millis() as u64;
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
    fn one_that_was_never_heard_has_a_lease_and_a_tenth_from_the_take_over() {
        let mut detector = FailureDetector::new(TIMING, ms(0));
        run(&mut detector, 0, 2200);
        assert_eq!(
            seen(&detector, 2200),
            TabletLiveness { incarnation: RUN, ..TabletLiveness::default() }
        );
        assert!(seen(&detector, 2201).silent);
    }

    #[test]
    fn one_that_registers_later_has_a_lease_and_a_tenth_to_be_heard() {
        let mut detector = FailureDetector::new(TIMING, ms(0));
        detector.acquaint(&state(RUN), ms(100));
        run(&mut detector, 0, 5000);
        detector.acquaint(&state(NEXT), ms(5000));
        let silent =
            |detector: &FailureDetector, at| detector.seen(&state(NEXT), ms(at))[&T].silent;
        assert!(!silent(&detector, 7200) && silent(&detector, 7201));
        let mut detector = FailureDetector::new(TIMING, ms(0));
        detector.acquaint(&state(RUN), ms(2000));
        assert!(seen(&detector, 2201).silent, "it was there when this nameserver took over");
    }

    #[test]
    fn silence_counts_from_the_last_heartbeat() {
        let mut detector = FailureDetector::new(TIMING, ms(0));
        detector.opened(T, RUN, StreamId(1), ms(100));
        run(&mut detector, 0, 5000);
        detector.heard(T, StreamId(1), ms(3000));
        assert!(
            seen(&detector, 4000).alive && !seen(&detector, 4001).alive,
            "half a lease without a word: no candidate"
        );
        assert!(!seen(&detector, 5200).silent && seen(&detector, 5201).silent);
        detector.heard(T, StreamId(9), ms(5200));
        assert!(seen(&detector, 5201).silent, "what came on another stream does not count");
    }

    #[test]
    fn a_nameserver_that_stood_still_begins_the_grace_again() {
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
    fn the_fast_path_takes_a_broken_stream_and_then_a_refusal() {
        let mut detector = FailureDetector::new(TIMING, ms(0));
        detector.opened(T, RUN, StreamId(1), ms(0));
        detector.refused(T, RUN, ms(0));
        assert!(!seen(&detector, 10).refused, "its stream is open");
        assert!(detector.suspects().is_empty());
        assert!(detector.closed(T, StreamId(1)));
        assert!(!detector.closed(T, StreamId(1)));
        assert_eq!(detector.suspects(), [(T, RUN)]);
        assert!(!seen(&detector, 10).alive && !seen(&detector, 10).refused);
        detector.refused(T, NEXT, ms(0));
        assert!(!seen(&detector, 10).refused);
        detector.refused(T, RUN, ms(0));
        assert!(seen(&detector, 10).refused && detector.suspects().is_empty());
        // The tablet reconnects.
        detector.opened(T, RUN, StreamId(2), ms(20));
        assert!(seen(&detector, 20).alive && !seen(&detector, 20).refused);
        assert!(!detector.closed(T, StreamId(1)), "the end of an old stream is no news");
    }

    /// Covers an update that is too large to arrive: the tablet keeps reconnecting for it, but must not appear healthy.
    #[test]
    fn one_that_does_not_confirm_what_it_was_told_counts_as_silent_until_it_does() {
        let mut detector = FailureDetector::new(TIMING, ms(0));
        for at in (0..=14_000).step_by(100) {
            detector.tick(ms(at));
            detector.opened(T, RUN, StreamId(at), ms(at));
            detector.told(T, RUN, 70 + at, ms(at));
            detector.heard(T, StreamId(at), ms(at));
            let it = seen(&detector, at);
            assert_eq!(it.alive, at <= OWES + 1_000, "at {at}");
            assert_eq!(it.silent, at > OWES + 2_200, "at {at}");
            detector.confirmed(T, RUN, 69);
            detector.confirmed(T, NEXT, 100_000);
            detector.closed(T, StreamId(at));
        }
        assert!(detector.is_stuck(T, ms(14_000)));
        detector.opened(T, RUN, StreamId(14_001), ms(14_050));
        detector.confirmed(T, RUN, 70);
        detector.heard(T, StreamId(14_001), ms(14_050));
        assert!(seen(&detector, 14_050).alive && !detector.is_stuck(T, ms(14_050)));
    }

    #[test]
    fn one_that_makes_progress_with_what_it_was_told_is_not_stuck() {
        let mut detector = FailureDetector::new(TIMING, ms(0));
        detector.opened(T, RUN, StreamId(1), ms(0));
        detector.told(T, RUN, 70, ms(0));
        for at in (0..60_000).step_by(200) {
            detector.tick(ms(at));
            // The tablet writes one file every 4 s, then hangs.
            detector.progressed(T, RUN, at.min(40_000) / 4_000, ms(at));
            detector.heard(T, StreamId(1), ms(at));
            assert_eq!(detector.is_stuck(T, ms(at)), at > 40_000 + OWES, "at {at}");
        }
    }

    /// The leading nameserver and a tablet fail together (D3), so the next leader never had a stream from that tablet.
    #[test]
    fn one_that_opens_no_stream_when_a_nameserver_takes_over_is_looked_for() {
        let mut detector = FailureDetector::new(TIMING, ms(0));
        detector.acquaint(&state(RUN), ms(100));
        run(&mut detector, 0, 400);
        assert!(detector.suspects().is_empty(), "it has had two heartbeats to come");
        detector.tick(ms(500));
        assert_eq!(detector.suspects(), [(T, RUN)]);
        assert!(!seen(&detector, 500).refused);
        detector.refused(T, RUN, ms(0));
        assert!(seen(&detector, 500).refused && !seen(&detector, 500).silent);
        detector.opened(T, RUN, StreamId(1), ms(600));
        assert!(!seen(&detector, 600).refused && detector.suspects().is_empty());
    }

    #[test]
    fn a_nameserver_that_stood_still_makes_the_handshake_again() {
        let mut detector = FailureDetector::new(TIMING, ms(0));
        detector.opened(T, RUN, StreamId(1), ms(0));
        detector.closed(T, StreamId(1));
        detector.refused(T, RUN, ms(0));
        detector.tick(ms(200));
        assert!(seen(&detector, 200).refused);
        detector.tick(ms(401));
        assert!(!seen(&detector, 401).refused);
        assert_eq!(detector.suspects(), [(T, RUN)]);
        detector.refused(T, RUN, ms(400));
        assert!(!seen(&detector, 401).refused, "it was begun before (R18)");
        detector.refused(T, RUN, ms(401));
        assert!(seen(&detector, 401).refused);
    }

    #[test]
    fn signs_of_one_run_say_nothing_of_another() {
        let mut detector = FailureDetector::new(TIMING, ms(0));
        detector.opened(T, RUN, StreamId(1), ms(0));
        detector.registered(T, NEXT, ms(100));
        assert!(!seen(&detector, 100).alive);
        let next = detector.seen(&state(NEXT), ms(100))[&T];
        assert_eq!(
            next,
            TabletLiveness { incarnation: NEXT, ..TabletLiveness::default() },
            "registered, and its stream is not there yet"
        );
        assert!(
            !detector.closed(T, StreamId(1)),
            "the old stream ends: no suspicion against the new run"
        );
        run(&mut detector, 0, 2300);
        let next = detector.seen(&state(NEXT), ms(2301))[&T];
        assert!(next.silent, "it registered and was not heard again");
    }

    /// A paused nameserver may serve a tablet's old stream after its newer one. The tablet must not count as silent
    /// while it sends heartbeats.
    #[test]
    fn who_speaks_on_the_newer_stream_is_alive_though_the_older_one_was_noted_last() {
        let mut detector = FailureDetector::new(TIMING, ms(0));
        detector.opened(T, RUN, StreamId(2), ms(10));
        detector.opened(T, RUN, StreamId(1), ms(11));
        assert!(detector.closed(T, StreamId(1)));
        detector.refused(T, RUN, ms(12));
        detector.heard(T, StreamId(2), ms(200));
        run(&mut detector, 0, 200);
        assert_eq!(
            seen(&detector, 200),
            TabletLiveness { incarnation: RUN, alive: true, ..TabletLiveness::default() }
        );
        assert!(detector.closed(T, StreamId(2)), "it is the stream that counts");
    }
}
