//! The failure detector: which tablets are alive, by their heartbeats and by handshakes with their ports.
//!
//! **Invariants**
//! * A tablet is judged by its silence only after `lease * 1.1` has passed since it was last heard, since this
//!   nameserver became controller, and since this nameserver last noticed that it had itself been paused (R17). A
//!   tablet that has a lease was heard before, so its lease is over by then.
//! * The fast path needs a stream that broke or never came, *and* a handshake made afterwards (R18). The result of a
//!   handshake is forgotten when a new stream opens, and when this nameserver was paused for longer than a heartbeat
//!   interval. (The contacts are as old as the nameserver's process, so no stream in them can have ended because its
//!   listener was replaced.)
//! * Signs of life of one run say nothing about another run.
//! * A tablet that neither confirms an update nor makes progress with it within [`CONFIRMS`] counts as silent, even if it
//!   sends heartbeats: it does not know its assignments, and would otherwise be shown as healthy for ever.
//!
//! Pure: the time is an input.

use std::collections::BTreeMap;
use std::time::Duration;

use stela_common::clock::{Millis, ms};
use stela_meta_state::plan::Seen;
use stela_meta_state::state::State;
use stela_types::ids::{Incarnation, TabletId};

use super::PULSE;

/// A tablet may take this long to carry out an update.
pub const CONFIRMS: Duration = Duration::from_secs(10);

/// Intervals.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Timing {
    /// The length of a lease for the tablet, from the moment at which it sent the heartbeat.
    pub lease: Duration,
    /// The interval between heartbeats of a tablet.
    pub heartbeat: Duration,
    /// The replicas of a tablet that is offline for this long are rebuilt on others; zero: never.
    pub replace_after: Duration,
    /// A dropped table can be brought back for this long.
    pub drop_keep: Duration,
}

impl Timing {
    /// These two in ms; nothing is rebuilt elsewhere, and a dropped table is gone.
    #[must_use]
    pub const fn new(lease: u64, heartbeat: u64) -> Self {
        let (replace_after, drop_keep) = (Duration::ZERO, Duration::ZERO);
        Self { lease: ms(lease), heartbeat: ms(heartbeat), replace_after, drop_keep }
    }

    /// The length of a lease for the nameserver that grants it.
    #[must_use]
    pub fn granted(&self) -> Duration {
        self.lease + self.lease / 10
    }

    /// A tablet that was heard within this time can be given a role.
    fn lately(&self) -> Duration {
        self.lease / 2
    }
}

/// The number of a heartbeat stream. It is never reused in a process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct StreamId(pub u64);

/// One run of a tablet.
#[derive(Clone, Copy, Debug)]
struct Contact {
    incarnation: Incarnation,
    heard: Millis,
    /// The open stream.
    stream: Option<StreamId>,
    /// It had a stream, which ended.
    ended: bool,
    /// A handshake after that found the port closed or another run.
    refused: bool,
    /// The first index that it was sent and has not confirmed, and when it was sent or last made progress.
    owes: Option<(u64, Millis)>,
    /// What it reported last of its progress with that.
    progress: u64,
}

impl Contact {
    /// Returns whether it must be probed: its stream ended, or it has had enough time to open one.
    fn suspect(&self, now: Millis, waits: Duration) -> bool {
        self.stream.is_none() && (self.ended || now.since(self.heard) > waits)
    }

    fn is_stuck(&self, now: Millis) -> bool {
        self.owes.is_some_and(|(_, since)| now.since(since) > CONFIRMS)
    }
}

/// The contacts with all tablets.
#[derive(Debug)]
pub struct FailureDetector {
    timing: Timing,
    contacts: BTreeMap<TabletId, Contact>,
    /// Silence before this moment does not count.
    since: Millis,
    /// The last tick.
    ticked: Millis,
    /// When this nameserver last noticed that it had been paused for longer than a heartbeat interval.
    awake: Millis,
    /// The tablets that were registered before this nameserver became controller are known.
    acquainted: bool,
}

impl FailureDetector {
    /// The state of a nameserver that becomes controller at `now` and has heard no tablet.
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

    /// Notes the time. Called every [`PULSE`]: a gap means that this nameserver was paused and could not receive
    /// heartbeats. Returns whether all tablets get their full time again (R19).
    pub fn tick(&mut self, now: Millis) -> bool {
        let gap = now.since(self.ticked);
        self.ticked = now;
        // A late tick is no pause, however short the lease is.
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

    /// A run is registered, which is a sign of life and ends the run before it.
    pub fn registered(&mut self, tablet: TabletId, incarnation: Incarnation, now: Millis) {
        self.contact(tablet, incarnation, now).heard = now;
    }

    /// A stream of a registered run opens with its first heartbeat.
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

    /// A run was sent an update up to that index.
    pub fn told(&mut self, tablet: TabletId, incarnation: Incarnation, index: u64, now: Millis) {
        if let Some(contact) = self.known(tablet, incarnation) {
            contact.owes.get_or_insert((index, now));
        }
    }

    /// A run has carried out all updates up to that index.
    pub fn confirmed(&mut self, tablet: TabletId, incarnation: Incarnation, index: u64) {
        if let Some(contact) = self.known(tablet, incarnation)
            && contact.owes.is_some_and(|(told, _)| told <= index)
        {
            contact.owes = None;
        }
    }

    /// A run reports how far it is with an update. One that makes progress is not stuck, however slow its disk is.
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

    /// Returns whether a tablet fails to confirm an update.
    #[must_use]
    pub fn is_stuck(&self, tablet: TabletId, now: Millis) -> bool {
        self.contacts.get(&tablet).is_some_and(|c| c.is_stuck(now))
    }

    /// A heartbeat arrived on a stream of the registered run. If no stream is open, this becomes the current one: of
    /// two streams that were open at the same time, the closed one may have been noted last.
    pub fn heard(&mut self, tablet: TabletId, stream: StreamId, now: Millis) {
        let Some(contact) = self.contacts.get_mut(&tablet) else { return };
        if contact.stream.is_none() {
            (contact.stream, contact.ended, contact.refused) = (Some(stream), false, false);
        }
        if contact.stream == Some(stream) && !contact.is_stuck(now) {
            contact.heard = now;
        }
    }

    /// A stream ended. Returns whether it was the tablet's current one, which must be probed now.
    pub fn closed(&mut self, tablet: TabletId, stream: StreamId) -> bool {
        let Some(contact) = self.contacts.get_mut(&tablet).filter(|c| c.stream == Some(stream))
        else {
            return false;
        };
        contact.stream = None;
        contact.ended = true;
        true
    }

    /// A handshake that began at `begun` with a [suspect](Self::suspects) found its port closed or another run. It does
    /// not count if this nameserver has been paused since (R18).
    pub fn refused(&mut self, tablet: TabletId, incarnation: Incarnation, begun: Millis) {
        if begun < self.awake {
            return;
        }
        let waits = self.timing.heartbeat * 2;
        let ticked = self.ticked;
        let suspect = |c: &&mut Contact| c.incarnation == incarnation && c.suspect(ticked, waits);
        if let Some(contact) = self.contacts.get_mut(&tablet).filter(suspect) {
            contact.refused = true;
        }
    }

    /// Runs that must be probed. Their stream ended, or they have not opened one within two heartbeat intervals, as
    /// live tablets do when the controller changes. Runs that a handshake found gone are left out.
    #[must_use]
    pub fn suspects(&self) -> Vec<(TabletId, Incarnation)> {
        let suspect = |(id, c): (&TabletId, &Contact)| {
            let suspect = c.suspect(self.ticked, self.timing.heartbeat * 2);
            (suspect && !c.refused).then_some((*id, c.incarnation))
        };
        self.contacts.iter().filter_map(suspect).collect()
    }

    /// Adds every registered run. A run that registers while this nameserver is controller has a full lease to be
    /// heard, whichever nameserver took its registration, and even if the answer was lost. For runs of before, the time
    /// starts when this nameserver became controller.
    pub fn acquaint(&mut self, state: &State, now: Millis) {
        let known = if self.acquainted { now } else { self.since };
        for (id, tablet) in &state.tablets {
            self.contact(*id, tablet.incarnation, known);
        }
        self.acquainted = true;
    }

    /// The observations of every registered tablet.
    #[must_use]
    pub fn seen(&self, state: &State, now: Millis) -> BTreeMap<TabletId, Seen> {
        state
            .tablets
            .iter()
            .map(|(id, tablet)| (*id, self.seen_as(*id, tablet.incarnation, now)))
            .collect()
    }

    /// The observations of that run.
    #[must_use]
    pub fn seen_as(&self, tablet: TabletId, incarnation: Incarnation, now: Millis) -> Seen {
        let contact = self.contacts.get(&tablet).filter(|c| c.incarnation == incarnation);
        let heard = contact.map_or(self.since, |c| c.heard.max(self.since));
        let silence = contact.map_or(Duration::MAX, |c| now.since(c.heard));
        Seen {
            incarnation,
            alive: contact.is_some_and(|c| c.stream.is_some()) && silence <= self.timing.lately(),
            silent: now.since(heard) > self.timing.granted(),
            refused: contact.is_some_and(|c| c.refused),
        }
    }

    /// The contact of that run, unless another run has replaced it.
    fn known(&mut self, tablet: TabletId, incarnation: Incarnation) -> Option<&mut Contact> {
        self.contacts.get_mut(&tablet).filter(|c| c.incarnation == incarnation)
    }

    /// The contact of that run. It replaces the contact of another run.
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

    fn seen(detector: &FailureDetector, at: u64) -> Seen {
        detector.seen(&state(RUN), ms(at))[&T]
    }

    #[test]
    fn one_that_was_never_heard_has_a_lease_and_a_tenth_from_the_take_over() {
        let mut detector = FailureDetector::new(TIMING, ms(0));
        run(&mut detector, 0, 2200);
        assert_eq!(seen(&detector, 2200), Seen { incarnation: RUN, ..Seen::default() });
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
        // It comes back.
        detector.opened(T, RUN, StreamId(2), ms(20));
        assert!(seen(&detector, 20).alive && !seen(&detector, 20).refused);
        assert!(!detector.closed(T, StreamId(1)), "the end of an old stream is no news");
    }

    /// An update was too large and never arrived. The tablet came back for it again and again, and was shown as
    /// healthy.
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
            // A file every 4 s, until it hangs.
            detector.progressed(T, RUN, at.min(40_000) / 4_000, ms(at));
            detector.heard(T, StreamId(1), ms(at));
            assert_eq!(detector.is_stuck(T, ms(at)), at > 40_000 + OWES, "at {at}");
        }
    }

    /// D3: the leading nameserver and a tablet fail together. The next leader never had a stream of that tablet.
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
            Seen { incarnation: NEXT, ..Seen::default() },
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

    /// Found by the simulation: a nameserver that was paused served an old stream of a tablet after the newer one, and
    /// counted the tablet as silent although it sent heartbeats.
    #[test]
    fn who_speaks_on_the_newer_stream_is_alive_though_the_older_one_was_noted_last() {
        let mut detector = FailureDetector::new(TIMING, ms(0));
        detector.opened(T, RUN, StreamId(2), ms(10));
        detector.opened(T, RUN, StreamId(1), ms(11));
        assert!(detector.closed(T, StreamId(1)));
        detector.refused(T, RUN, ms(12));
        detector.heard(T, StreamId(2), ms(200));
        run(&mut detector, 0, 200);
        assert_eq!(seen(&detector, 200), Seen { incarnation: RUN, alive: true, ..Seen::default() });
        assert!(detector.closed(T, StreamId(2)), "it is the stream that counts");
    }
}
